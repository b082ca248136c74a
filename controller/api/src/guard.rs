//! The request pipeline in front of the gRPC services.
//!
//! For the client API it runs these steps in order: authenticate the caller, check the caller's type, apply impersonation, receive and
//! check the body, call the service, and limit unread responses. The `Node` and `Join` services authenticate their callers themselves,
//! so only their request bodies are limited.

pub(crate) mod bearer;
mod body;
pub(crate) mod buffer_quota;
mod caller_type;
pub(crate) mod impersonate;
mod memory_cost;
mod unread_responses;
pub(crate) mod watch_body;
pub(crate) mod wire;

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{Request, Response};
use identity::listen::Caller;
use identity::principal::Identity;
use nodes::process_metrics::ProcessMetrics;
use rpc::load::{self, Quota};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::{Code, Status};
use tower::Service;

use crate::audit::{Audit, Entry};
use crate::handlers::{LARGE_READS, read};
use bearer::{Direction, Invalidation, TokenVerifier};
use body::Checks;
use buffer_quota::{BufferQuota, Charge};
use watch_body::EventStreamSlot;
use wire::MethodInfo;

/// A service behind the guard.
#[derive(Clone)]
pub(crate) struct Guard<S> {
    inner: S,
    /// Cheap to clone, because the service is cloned several times for each call.
    policy: Policy,
}

#[derive(Clone)]
enum Policy {
    /// Every step of the pipeline.
    ClientApi(Arc<Shared>),
    /// Only the limits for request bodies. Even small messages add up over many streams.
    BodyLimits {
        intake: BufferQuota,
        unary_bytes_max: usize,
    },
}

/// The dependencies and quotas that all calls of the client API share.
struct Shared {
    token_verifier: TokenVerifier,
    audit: Audit,
    metrics: ProcessMetrics,
    request_bytes: BufferQuota,
    /// Unread responses. They are counted apart from requests, so a client that does not read can still write.
    unread_responses: BufferQuota,
    /// The memory of expensive requests in progress, including those of the Kubernetes endpoint.
    work: Quota,
    watches: watch_body::Limits,
}

impl<S> Guard<S> {
    /// Limits only the request bodies of a service that authenticates its callers itself.
    pub(crate) fn new(inner: S, unary_bytes_max: usize) -> Self {
        let intake = BufferQuota::default();
        Self {
            inner,
            policy: Policy::BodyLimits {
                intake,
                unary_bytes_max,
            },
        }
    }

    /// Runs the whole pipeline. Rejected callers are recorded in `audit`.
    pub(crate) fn for_client_api(
        inner: S,
        bearers: TokenVerifier,
        audit: Audit,
        figures: ProcessMetrics,
    ) -> Self {
        let shared = Arc::new(Shared {
            token_verifier: bearers,
            audit,
            metrics: figures,
            request_bytes: BufferQuota::default(),
            unread_responses: BufferQuota::default(),
            work: Quota::new(load::USER_BYTES_MAX, load::ALL_BYTES_MAX),
            watches: watch_body::Limits::default(),
        });
        Self {
            inner,
            policy: Policy::ClientApi(shared),
        }
    }
}

impl<S: NamedService> NamedService for Guard<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Guard<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // Call the instance that `poll_ready` was called on.
        let next = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, next);
        let input = wire::method_info(request.uri().path());
        match self.policy.clone() {
            Policy::ClientApi(shared) => Box::pin(async move {
                let began = Instant::now();
                let serving = Box::pin(serve(inner, request, input, shared.clone()));
                let response = match load::run::<memory_cost::Threads, _>(serving).await {
                    Ok((Ok(response), None)) => response,
                    Ok((Ok(response), Some(share))) => {
                        response.map(|body| kube_api::hold_until_sent(body, share))
                    }
                    Ok((Err(status), _)) | Err(status) => status.into_http(),
                };
                // An error response carries its status in the headers.
                let code =
                    Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code());
                let call = input.map_or("unknown", |input| input.call.as_str());
                shared.metrics.record_response(call, code, began.elapsed());
                Ok(response)
            }),
            Policy::BodyLimits {
                intake,
                unary_bytes_max,
            } => {
                let caller = request.extensions().get::<Caller>().map(quota_key);
                let charge = intake.start_charge(caller.unwrap_or_default());
                let is_streamed = input.is_some_and(|input| input.streams_request);
                Box::pin(async move {
                    let (parts, body) = request.into_parts();
                    match body::receive(
                        body,
                        Checks::SizeOnly {
                            is_streamed,
                            unary_bytes_max,
                        },
                        charge,
                    )
                    .await
                    {
                        Ok((body, _charge)) => inner.call(Request::from_parts(parts, body)).await,
                        Err(status) => Ok(status.into_http()),
                    }
                })
            }
        }
    }
}

/// Admits a request, calls the service, and applies the limits for unread responses.
async fn serve<S>(
    mut inner: S,
    request: Request<Body>,
    input: Option<&'static MethodInfo>,
    shared: Arc<Shared>,
) -> Result<Response<Body>, Status>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
{
    let (mut request, end, charge) = authenticate_and_receive(request, input, &shared).await?;
    let call = input.map_or("", |input| input.call.as_str());
    let reader = request.extensions().get::<Identity>();
    let reader = reader.filter(|_| call == "Watch" || LARGE_READS.contains(&call));
    let reader = reader.zip(request.extensions().get::<Caller>());
    let reader = reader.map(|(who, caller)| (who.to_string(), caller.dismissed.clone()));
    let response = match reader {
        Some((user, dismissed)) if call == "Watch" => {
            let (backlog, outlet) = (
                shared.watches.admit(&user, dismissed)?,
                EventStreamSlot::default(),
            );
            request.extensions_mut().insert(outlet.clone());
            let Ok(response) = inner.call(request).await;
            match outlet.take() {
                Some(events) => response.map(|_| backlog.into_body(events)),
                None => response,
            }
        }
        Some((user, dismissed)) => {
            let (response, charge) = (inner.call(request), shared.unread_responses.start_charge(user));
            let counted = async move {
                let Ok(response) = response.await;
                unread_responses::charge_response(response, charge, dismissed).await
            };
            read::with_scan_permit(counted).await?
        }
        None => {
            let Ok(response) = inner.call(request).await;
            response
        }
    };
    drop(charge);
    Ok(match end {
        Some(end) => response.map(|body| bearer::terminate_on_invalidation(body, end, Direction::Response)),
        None => response,
    })
}

/// Authenticates and checks a request. For a streamed response it also returns the expiry of the credentials. For a unary request it also
/// returns the request's charge against the user's `BufferQuota`.
async fn authenticate_and_receive(
    mut request: Request<Body>,
    input: Option<&'static MethodInfo>,
    shared: &Shared,
) -> Result<(Request<Body>, Option<Invalidation>, Option<Charge>), Status> {
    let Shared {
        token_verifier: bearers,
        audit,
        ..
    } = shared;
    let recognised = bearers.authenticate(&mut request).await;
    let path = request.uri().path();
    let checked = recognised
        .and_then(|bearer| caller_type::check(path, request.extensions()).map(|identity| (identity, bearer)));
    let (identity, bearer) = checked.inspect_err(|status| {
        audit.record_unauthenticated(denial_audit_entry(path, request.extensions(), status));
    })?;
    let acting = impersonate::resolve_identity(request.headers(), path, identity, bearers).await;
    let (identity, real) = acting.inspect_err(|status| {
        audit.record_unauthenticated(denial_audit_entry(path, request.extensions(), status));
    })?;
    let Some(input) = input else {
        return Err(Status::unimplemented(format!("unknown method {path}")));
    };
    let (mut parts, body) = request.into_parts();
    let caller = parts.extensions.get::<Caller>();
    let certificate = caller.map(|caller| caller.authenticated.clone());
    let end = || match &bearer {
        Some(bearer) => Some(bearer.invalidation()),
        None => certificate.clone().map(bearer::certificate_expiry),
    };
    let user = identity.to_string();
    load::set_request_user(&user, &shared.work);
    let charge = shared.request_bytes.start_charge(user);
    parts.extensions.insert(identity);
    if let Some(real) = real {
        parts.extensions.insert(real);
    }
    let (mut body, charge) = body::receive(body, Checks::Strict(input), charge).await?;
    if let Some(end) = input.streams_request.then(end).flatten() {
        body = bearer::terminate_on_invalidation(body, end, Direction::Request);
    }
    // A unary response is never cut off: the client would mistake a completed write for a rejected one.
    let end = input.streams_response.then(end).flatten();
    Ok((Request::from_parts(parts, body), end, charge))
}

/// Builds the audit entry of a rejected call.
fn denial_audit_entry(path: &str, extensions: &http::Extensions, status: &Status) -> Entry {
    let caller = extensions.get::<Caller>();
    let user = caller.map_or_else(String::new, |caller| caller.authenticated.identity.to_string());
    let groups: &[String] = match caller.map(|caller| &caller.authenticated.identity) {
        Some(Identity::User { groups, .. }) => groups,
        _ => &[],
    };
    let call = path.rsplit('/').next().unwrap_or_default();
    let mut entry = Entry::new(call, &user, groups, caller.map(|caller| caller.address));
    entry.refused = Some(status.message().to_owned());
    entry
}

/// Returns the key under which a caller's quota is counted. Anonymous callers are counted by address, so that one of them cannot block the
/// others.
fn quota_key(caller: &Caller) -> String {
    match &caller.authenticated.identity {
        Identity::Anonymous => caller.address.ip().to_string(),
        identity => identity.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use identity::ca::Subject;
    use identity::principal::ADMINS;
    use rpc::v1::WatchRequest;

    use super::*;
    use crate::tests::service::TestMember;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn open_watch_is_terminated_when_the_certificate_expires() {
        let one = TestMember::new().await;
        let brief = Subject::User {
            name: "ann".to_owned(),
            groups: vec![ADMINS.to_owned()],
            life: Duration::from_secs(15),
        };
        let mut client = one.client(Some(brief)).await;
        let watch = WatchRequest {
            kind: "ConfigMap".to_owned(),
            ..Default::default()
        };
        let mut events = client.watch(watch).await.unwrap().into_inner();
        let ended = async {
            loop {
                match events.message().await {
                    Ok(event) => assert!(event.is_some(), "it ended without a reason"),
                    Err(status) => return status,
                }
            }
        };
        let ended = tokio::time::timeout(testkit::TIMEOUT, ended)
            .await
            .expect("it ends");
        assert_eq!(ended.code(), Code::Unauthenticated, "{ended}");
        assert!(ended.message().contains("has expired"), "{ended}");
    }
}

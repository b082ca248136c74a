//! The Kubernetes REST API for kubectl, Helm and client libraries. It translates requests to the cluster's gRPC API in the same process.
//!
//! Each HTTP request becomes calls of `service Api` with the client's credentials, and the response gets Kubernetes' format. So RBAC,
//! limits, audit, history and admission are the same as for every other client, and this crate has no rules about objects. It translates
//! paths (`path`), bodies (`body`, `protobuf`), objects (`response`, `table`) and errors (`failure`), and serves `discovery`
//! and `openapi`.
//!
//! Invariant: a request for an unsupported feature fails with a `Status`. No part of a request that changes its meaning is ignored.

mod admission_report;
mod aggregation;
mod body;
mod component_status;
mod context;
mod convert;
mod crd;
mod delete;
mod discovery;
mod encoding;
mod event;
mod failure;
mod list;
mod metrics;
mod non_resource;
mod oidc;
mod openapi;
mod path;
mod permission;
mod protobuf;
pub mod proxy;
mod query;
pub mod request_info;
mod request_metrics;
mod response;
mod review;
mod scale;
mod spdy;
mod streaming;
mod strict;
mod subresource;
mod table;
mod versions;
mod watch;
mod write;

/// The checks of the fuzzers, which call private parsers.
#[cfg(any(test, fuzzing))]
#[path = "../../../tests/fuzz/parsers/checks"]
pub mod fuzz {
    pub mod api_path;
    pub mod protobuf;
}

use std::convert::Infallible;
use std::sync::Arc;

use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use model::Kind;
use model::crd::Definitions;
use rpc::apply_mode::ApplyMode;
use rpc::load::{self, BlockingPool, Share};
use rpc::v1::WhoAmIRequest;
use rpc::v1::api_client::ApiClient;
use serde_json::json;
use tonic::body::Body;
use tower::util::BoxCloneSyncService;

use context::RequestContext;
use failure::Failure;
pub use failure::{CONTINUE_EXPIRED, PERMISSION_DENIED};
pub use list::page::{PageItem, PageSlot};
pub use oidc::TokenIssuer;
use path::{Route, Target};
pub use permission::RequestPermission;
use request_metrics::{MetricsSource, RequestMetrics, RequestTimer};

pub use admission_report::AdmissionReport;
pub use crd::RequestedVersion;
pub use response::to_autoscaling_v1;

/// The Kubernetes version that this API reports: the one whose manifests it supports. kubectl warns about a skew of more than one minor
/// version. The product name follows a plus, because Helm treats a suffix after a minus as a pre-release.
const VERSION: &str = model::client_view::KUBERNETES_VERSION;
const MINOR: &str = "36";

/// An in-process channel to the cluster's gRPC API, including that API's authentication and request limits.
pub type Channel = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;
/// Charges the bytes of a request to its user, or rejects them at the limit. Dropping it releases the charge.
pub type ByteCharge = Box<dyn FnMut(usize) -> Result<(), tonic::Status> + Send>;

/// The Kubernetes endpoint.
#[derive(Clone)]
pub struct KubeEndpoint {
    api: ApiClient<Channel>,
    /// The service behind `api`.
    channel: Channel,
    converter: convert::Converter,
    openapi: openapi::Cache,
    process: Arc<dyn Process>,
    line_cache: Arc<watch::line_cache::LineCache>,
    request_metrics: Arc<RequestMetrics>,
    process_metrics: Option<MetricsSource>,
}

/// The controller is not ready, because the cluster has no leader.
#[derive(Debug, thiserror::Error)]
#[error("no controller leads")]
pub struct NoLeader;

/// Information from the controller process that no gRPC call provides.
pub trait Process: Send + Sync {
    /// Returns the reason if the controller is not ready.
    fn ready(&self) -> Result<(), NoLeader>;
    /// Seconds since 1970.
    fn now(&self) -> i64;
    /// Returns the CRDs. Every authenticated user may discover them.
    fn definitions(&self) -> Definitions;
    /// Returns the issuer of ServiceAccount tokens; `None` while the cluster signs no tokens with a public key.
    fn token_issuer(&self) -> Option<TokenIssuer>;
    /// Whether RBAC allows anonymous users to `get` a path. The gRPC API accepts no call of theirs.
    fn is_public(&self, path: &str) -> bool;
    /// Returns the longest lifetime of a requested ServiceAccount token.
    fn token_seconds_max(&self) -> u32;
    /// Whether the cluster uses Kubernetes' defaults where Bulkhead's are stricter.
    fn is_compatibility_mode(&self) -> bool;
    /// Whether an APIService delegates this group version to a Service.
    fn is_aggregated(&self, group: &str, version: &str) -> bool;
    /// Starts accounting for one request body of this user.
    fn start_charge(&self, user: &str) -> ByteCharge;
}

impl KubeEndpoint {
    /// Creates an endpoint that forwards to `api`.
    pub fn new(api: Channel, process: impl Process + 'static) -> Self {
        Self {
            // Both ends are in this process, and the API has limits of its own.
            api: ApiClient::new(api.clone()).max_decoding_message_size(usize::MAX),
            channel: api,
            converter: convert::Converter::default(),
            openapi: openapi::Cache::default(),
            process: Arc::new(process),
            line_cache: Arc::default(),
            request_metrics: Arc::default(),
            process_metrics: None,
        }
    }

    /// Adds metrics in Prometheus' text format to `/metrics`.
    pub fn with_metrics(self, source: impl Fn() -> std::io::Result<String> + Send + Sync + 'static) -> Self {
        Self {
            process_metrics: Some(Arc::new(source)),
            ..self
        }
    }

    /// Serves a request. Its extensions must identify the connection to the gRPC API.
    pub async fn serve(&self, request: Request<Body>) -> Response<Body> {
        let endpoint = self.clone();
        let serving = Box::pin(async move {
            let mut request = request;
            let report = AdmissionReport::attach(&mut request);
            let response = endpoint.translate_or_refuse(request).await;
            match report {
                Some(report) => report.amend(response),
                None => response,
            }
        });
        match load::run::<BlockingPool, _>(serving).await {
            Ok((response, None)) => response,
            Ok((response, Some(share))) => response.map(|body| hold_until_sent(body, share)),
            Err(status) => Failure::from(status).into_response(),
        }
    }

    async fn translate_or_refuse(&self, request: Request<Body>) -> Response<Body> {
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
        let mut timer = None;
        let response = match self.translate(request, &mut timer).await {
            Ok(response) => response,
            Err(failure) => {
                tracing::debug!(%method, path, code = failure.code().as_u16(), "refused");
                failure.into_response()
            }
        };
        if let Some(timer) = timer {
            self.request_metrics.record(timer, response.status());
        }
        response
    }

    /// Starts `timer` if the request is for objects.
    async fn translate(
        &self,
        mut request: Request<Body>,
        timer: &mut Option<RequestTimer>,
    ) -> Result<Response<Body>, Failure> {
        if let Some(target) = proxy::ProxyPath::parse(request.uri().path()) {
            let call = RequestContext::for_proxy(self, &request);
            return Box::pin(proxy::serve(&call, target, request)).await;
        }
        let group_version = aggregation::group_version(request.uri().path());
        if group_version.is_some_and(|(group, version)| self.process.is_aggregated(group, version)) {
            let call = RequestContext::for_proxy(self, &request);
            return Box::pin(aggregation::serve(&call, request)).await;
        }
        if let Some(uri) =
            watch::rewrite_legacy_path(request.uri()).filter(|_| request.method() == Method::GET)
        {
            *request.uri_mut() = uri;
        }
        let definitions = self.process.definitions();
        let path = request.uri().path();
        let place = match Route::parse(path) {
            Ok(Route::Objects(target)) if target.kind.is_replaceable() => {
                crd::resolve_path(&definitions, path).unwrap_or(Route::Objects(target))
            }
            Ok(place) => place,
            Err(failure) => crd::resolve_path(&definitions, path).ok_or(failure)?,
        };
        let query = query::Query::parse(request.uri().query().unwrap_or_default());
        if !is_long_running(&place, &query) {
            query.check_timeout()?;
        }
        if let Some(response) = self.serve_unauthenticated(&place, request.method()) {
            return response;
        }
        if let Route::Objects(Target { crd: Some(crd), .. }) = &place {
            request.extensions_mut().insert(crd.requested_version());
        }
        if let Route::Objects(target) = &place {
            *timer = Some(RequestTimer::start(target, &request));
        }
        RequestPermission::attach(&place, &mut request);
        let older = matches!(&place, Route::Objects(target) if target.is_older_version);
        let (call, request) = RequestContext::new(self, request, older)?;
        // A read authenticates through its own API call. Every other request authenticates here, so that no unauthenticated body is
        // buffered.
        let reads = *request.method() == Method::GET || *request.method() == Method::HEAD;
        match &place {
            Route::Objects(target) if reads => self.read(&call, target, request).await,
            Route::Metrics(asked) if reads => metrics::serve(&call, asked).await,
            _ => {
                let who = call
                    .api()
                    .who_am_i(call.grpc_request(WhoAmIRequest {}))
                    .await?
                    .into_inner();
                match &place {
                    Route::Objects(target) => self.write(&call, target, request, &who.name).await,
                    Route::Oidc(document) => {
                        require_method(&Method::GET, request.method())?;
                        oidc::serve(&call, *document, self.process.token_issuer(), &who.name).await
                    }
                    Route::Prometheus => {
                        require_method(&Method::GET, request.method())?;
                        let process = self.process_metrics.as_ref();
                        self.request_metrics.serve(&call, process, &who.name).await
                    }
                    Route::Bindings { namespace } => {
                        require_method(&Method::POST, request.method())?;
                        let body = body::read(request, self.process.start_charge(&who.name)).await?;
                        subresource::binding::create_in_namespace(&call, namespace, &body).await
                    }
                    Route::ComponentStatuses { name } => {
                        require_method(&Method::GET, request.method())?;
                        component_status::serve(&call, name, &who.name, self.process.ready()).await
                    }
                    Route::Review { review, namespace } => {
                        require_method(&Method::POST, request.method())?;
                        let body = body::read(request, self.process.start_charge(&who.name)).await?;
                        review::serve(&call, review, namespace, &body, &who).await
                    }
                    Route::OpenApiV2 | Route::OpenApiV3Index | Route::OpenApiV3(_) => {
                        require_method(&Method::GET, request.method())?;
                        let headers = request.into_parts().0.headers;
                        openapi::serve(&self.openapi, &place, &call.query, &headers, &definitions).await
                    }
                    _ => {
                        require_method(&Method::GET, request.method())?;
                        let local = discovery::serve(&place, request.headers(), &definitions);
                        aggregation::add_to_discovery(&call, &place, local).await
                    }
                }
            }
        }
    }

    /// Serves the paths that need no authentication.
    fn serve_unauthenticated(
        &self,
        place: &Route,
        method: &Method,
    ) -> Option<Result<Response<Body>, Failure>> {
        let text = |code, text: String| response::with_content(code, "text/plain; charset=utf-8", text);
        let response = match place {
            Route::Version => response::json(
                StatusCode::OK,
                &json!({
                    "major": "1", "minor": MINOR, "gitVersion": VERSION, "gitCommit": "", "gitTreeState": "clean",
                    "emulationMajor": "1", "emulationMinor": MINOR, "minCompatibilityMajor": "1", "minCompatibilityMinor": "35",
                    "buildDate": "1970-01-01T00:00:00Z", "goVersion": "", "compiler": "rustc",
                    "platform": format!("linux/{}", base::ARCHITECTURE),
                }),
            ),
            Route::Liveness => text(StatusCode::OK, "ok".to_owned()),
            Route::Readiness => match self.process.ready() {
                Ok(()) => text(StatusCode::OK, "ok".to_owned()),
                Err(cause) => text(StatusCode::SERVICE_UNAVAILABLE, cause.to_string()),
            },
            Route::Oidc(document) if method == Method::GET && self.process.is_public(document.path()) => {
                return Some(oidc::render(*document, self.process.token_issuer()));
            }
            _ => return None,
        };
        Some(require_method(&Method::GET, method).map(|()| response))
    }

    async fn read(
        &self,
        call: &Arc<RequestContext>,
        target: &Target,
        request: Request<Body>,
    ) -> Result<Response<Body>, Failure> {
        match (target.subresource, target.name.as_str()) {
            (Some(part), _) => subresource::read(call, target, part, request).await,
            (None, "") if call.query.flag("watch")? => {
                streaming::one_way::upgrade_watch(request, watch::serve_watch(call, target).await?)
            }
            (None, "") => list::list_all(call, target).await,
            (None, _) => list::get_one(call, target).await,
        }
    }

    async fn write(
        &self,
        call: &Arc<RequestContext>,
        target: &Target,
        request: Request<Body>,
        user: &str,
    ) -> Result<Response<Body>, Failure> {
        let method = request.method().clone();
        let hold = self.process.start_charge(user);
        if let Some(part) = target.subresource {
            return subresource::write(call, target, part, request, hold).await;
        }
        match (&method, target.name.is_empty()) {
            (&Method::POST | &Method::PUT | &Method::PATCH, _) if target.kind == Kind::Event => {
                event::write(call, target, request, hold).await
            }
            (&Method::POST, true) => write::create(call, target, body::read(request, hold).await?).await,
            (&Method::PUT, false) => {
                write::replace(call, target, body::read(request, hold).await?, ApplyMode::Replace).await
            }
            (&Method::PATCH, false) => {
                let patch = body::Patch::read(request, hold).await?;
                write::patch(call, target, patch, ApplyMode::Patch).await
            }
            (&Method::DELETE, named) => {
                let options = delete::DeleteOptions::read(call, body::read_optional(request, hold).await?)?;
                match named {
                    true => delete::delete_collection(call, target, &options).await,
                    false => delete::delete_one(call, target, &options).await,
                }
            }
            _ => Err(failure::method_not_allowed(&method)),
        }
    }
}

/// Keeps a request's share of the memory quota until the server has sent the response body or dropped it.
pub fn hold_until_sent(body: Body, share: Share) -> Body {
    let share = Arc::new(share);
    Body::new(body.map_frame(move |frame| frame.map_data(|data| load::hold_until_sent(data, share.clone()))))
}

/// Whether Kubernetes serves a request without a deadline, and so ignores its `timeout`.
fn is_long_running(route: &Route, query: &query::Query) -> bool {
    let Route::Objects(target) = route else {
        return false;
    };
    match target.subresource {
        Some(subresource) => ["attach", "exec", "log", "portforward"].contains(&subresource.name),
        None => matches!(query.flag("watch"), Ok(true)),
    }
}

fn require_method(wanted: &Method, method: &Method) -> Result<(), Failure> {
    match method == wanted || (wanted == Method::GET && method == Method::HEAD) {
        true => Ok(()),
        false => Err(failure::method_not_allowed(method)),
    }
}

//! Proxies HTTP requests to pods, Services, nodes and aggregated APIs.
//!
//! The call carries one HTTP request and not a byte stream, so that RBAC decides on the method and the path that the server receives.

mod node;
mod target;

use std::time::Duration;

use authorization::access::{Requirement, RequirementKind};
use base::error_chain;
use bytes::Bytes;
use extensions::aggregator;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use host::wait_for_stop;
use http::header::HOST;
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyDataStream, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::TokioIo;
use kube_api::proxy::headers;
use model::admission::Operation;
use nodes::tunnel::{Permit, Purpose, Tls, Trust, TunnelError};
use proto::Feature;
use proto::state::v1::Key;
use rpc::v1::proxy_input::Input;
use rpc::v1::proxy_output::Output;
use rpc::v1::{ProxyHead, ProxyInput, ProxyOutput, ProxyStart};
use state::rbac::RbacUser;
use tokio::io::AsyncWriteExt;
use tokio_util::io::ReaderStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::{Status, Streaming};

use super::pod_calls::START_TIMEOUT;
use crate::Service;
use crate::audited_call::{AuthorizedCall, CallInfo, Requester};
use target::ProxyTarget;

/// An aggregated API must begin its response within this time: kube-apiserver's default request timeout. As in Kubernetes, a request to a
/// pod has no time limit.
const AGGREGATED_HEAD_TIMEOUT: Duration = Duration::from_secs(60);

type Chunks = BoxStream<'static, Result<Bytes, Status>>;

impl Service {
    pub(crate) async fn do_proxy(
        &self,
        requester: Requester,
        mut input: Streaming<ProxyInput>,
    ) -> Result<BoxStream<'static, Result<ProxyOutput, Status>>, Status> {
        let start = receive_start(&mut input).await?;
        let mut request = parse_request(&start)?;
        let (target, access) = ProxyTarget::parse(&start, &request)?;
        if let Some(address) = requester.address {
            headers::append_forwarded_for(request.headers_mut(), address.ip().to_canonical());
        }
        let call = match target.is_read_only(&request) {
            true => CallInfo::reads("Proxy"),
            false => CallInfo::writes("Proxy"),
        };
        let needs = access.map(|access| Requirement {
            item: 0,
            kind: RequirementKind::Permission(access),
        });
        let authorized = self
            .authorize(call, requester, |_| Ok(Vec::from_iter(needs)))
            .await?;

        if let ProxyTarget::Node { name, port } = &target {
            let scraping = async {
                self.review_proxy(&authorized, &start, name).await?;
                self.scrape_node(&authorized.who, (name, *port), &start).await
            };
            let outputs = scraping.await;
            return authorized.finish(outputs).await;
        }
        let is_upgrade = headers::is_upgrade(request.headers());
        let (body, upgraded_input) = match (is_upgrade, start.has_body) {
            (true, _) => (Body::empty(), Some(input_chunks(input))),
            (false, true) => (
                Body::new(StreamBody::new(input_chunks(input).map_ok(Frame::data))),
                None,
            ),
            (false, false) => (Body::empty(), None),
        };
        let sent = async {
            if let ProxyTarget::Workload { name, .. } = &target {
                self.review_proxy(&authorized, &start, name).await?;
            }
            let request = request.map(|()| body);
            self.send_proxied(&authorized.who, &target, request).await
        };
        let sent = sent.await;
        let (response, permit) = authorized.finish(sent).await?;
        let head = ProxyHead {
            status: response.status().as_u16().into(),
            headers: headers::encode_response(response.status(), response.headers()),
        };
        let chunks = match (
            response.status() == StatusCode::SWITCHING_PROTOCOLS,
            upgraded_input,
        ) {
            (true, Some(input)) => relay_upgraded(response, input).await?,
            (true, None) => {
                return Err(Status::unavailable(
                    "the server switched protocols without a request to do so",
                ));
            }
            // After a refused upgrade the client's further input is dropped, so it cannot become a second, unauthorized request.
            (false, _) => BodyDataStream::new(response.into_body())
                .map_err(|cause| broken(&cause))
                .boxed(),
        };
        let chunks =
            end_at_stop(chunks, self.stopped.clone(), permit).map_ok(|bytes| Output::Data(bytes.into()));
        let outputs = stream::iter([Ok(Output::Head(head))]).chain(chunks);
        Ok(outputs
            .map_ok(|output| ProxyOutput { output: Some(output) })
            .boxed())
    }

    /// Runs the admission webhooks and policies for CONNECT on the `proxy` subresource.
    async fn review_proxy(
        &self,
        authorized: &AuthorizedCall,
        start: &ProxyStart,
        name: &str,
    ) -> Result<(), Status> {
        let key = Key {
            kind: start.kind.clone(),
            namespace: start.namespace.clone(),
            name: name.to_owned(),
        };
        let (kind, path) = (
            format!("{}ProxyOptions", start.kind),
            start.path.split('?').next(),
        );
        let options = || serde_json::json!({ "apiVersion": "v1", "kind": kind, "path": path });
        let origin = authorized.origin();
        self.review_subresource(origin, Operation::Connect, Some(&key), "proxy", options)
            .await
    }

    async fn send_proxied(
        &self,
        who: &RbacUser,
        target: &ProxyTarget,
        mut request: Request<Body>,
    ) -> Result<(Response<Incoming>, Permit), Status> {
        if !self.node.local_state().supports(Feature::AggregatedApis) {
            return Err(Status::failed_precondition(
                "proxying needs a newer version on every controller: finish the upgrade first",
            ));
        }
        let user = format!("user {}", who.name);
        match target {
            ProxyTarget::Workload {
                route,
                name,
                is_https,
            } => {
                let tls = is_https.then(|| Tls {
                    server_name: name.clone(),
                    trust: Trust::Any,
                    identity: None,
                });
                set_default_host(&mut request, name);
                let permit = self.tunnel.admit_proxy(&user, route).await.map_err(to_status)?;
                let response = self.tunnel.send(route, tls.as_ref(), request).await;
                Ok((response.map_err(to_status)?, permit))
            }
            ProxyTarget::Node { .. } => Err(Status::internal("a node is not reached through the tunnel")),
            ProxyTarget::Aggregated { group, version } => {
                let api = aggregator::find_remote(&self.node.local_state(), group, version).cloned();
                let api =
                    api.ok_or_else(|| Status::not_found(format!("no APIService serves {group}/{version}")))?;
                let unavailable = |cause: &dyn std::fmt::Display| {
                    Status::unavailable(format!(
                        "the server is currently unable to handle the request: APIService {version}.{group}: {cause}"
                    ))
                };
                if let Some(cause) = aggregator::unavailability(&api) {
                    return Err(unavailable(&cause));
                }
                let (route, tls) = self.aggregator.connection_settings(&api).map_err(to_status)?;
                aggregator::add_user_headers(request.headers_mut(), who).map_err(to_status)?;
                set_default_host(&mut request, &tls.server_name);
                let permit = self
                    .tunnel
                    .admit(Purpose::AggregatedApi, &user)
                    .await
                    .map_err(to_status)?;
                let sending = tokio::time::timeout(
                    AGGREGATED_HEAD_TIMEOUT,
                    self.tunnel.send(&route, Some(&tls), request),
                );
                match sending.await {
                    Ok(response) => Ok((response.map_err(|cause| unavailable(&cause))?, permit)),
                    Err(_) => Err(Status::deadline_exceeded(format!(
                        "APIService {version}.{group} did not respond within {} s",
                        AGGREGATED_HEAD_TIMEOUT.as_secs()
                    ))),
                }
            }
        }
    }
}

async fn receive_start(input: &mut Streaming<ProxyInput>) -> Result<ProxyStart, Status> {
    let first = tokio::time::timeout(START_TIMEOUT, input.message()).await;
    let first = first.map_err(|_| {
        Status::deadline_exceeded("timed out waiting for the `start` message of the proxy call")
    })??;
    match first.and_then(|first| first.input) {
        Some(Input::Start(start)) => Ok(start),
        _ => Err(Status::invalid_argument(
            "the first message of a proxy call must be `start`",
        )),
    }
}

/// Builds the request for the server, without the caller's credentials.
fn parse_request(start: &ProxyStart) -> Result<Request<()>, Status> {
    let method = Method::from_bytes(start.method.as_bytes()).ok();
    let method = method.filter(|method| *method != Method::CONNECT);
    let method =
        method.ok_or_else(|| Status::invalid_argument("the HTTP method is invalid or cannot be proxied"))?;
    let path = start
        .path
        .parse::<PathAndQuery>()
        .ok()
        .filter(|_| start.path.starts_with('/'));
    let path =
        path.ok_or_else(|| Status::invalid_argument("the path must be percent-encoded and begin with /"))?;
    let mut request = Request::new(());
    *request.method_mut() = method;
    *request.uri_mut() = path.into();
    *request.headers_mut() = headers::decode_request(&start.headers, start.has_body)?;
    Ok(request)
}

fn set_default_host(request: &mut Request<Body>, host: &str) {
    if let Ok(host) = HeaderValue::try_from(host) {
        request.headers_mut().entry(HOST).or_insert(host);
    }
}

fn input_chunks(input: Streaming<ProxyInput>) -> Chunks {
    let chunks = input.map(|message| match message?.input {
        Some(Input::Data(bytes)) => Ok(Bytes::from(bytes)),
        Some(Input::Start(_)) => Err(Status::invalid_argument(
            "a proxy call must have only one `start` message",
        )),
        None => Err(Status::cancelled("the client aborted its request")),
    });
    chunks.boxed()
}

/// Copies the client's input to an upgraded connection, and returns the server's output.
async fn relay_upgraded(response: Response<Incoming>, mut input: Chunks) -> Result<Chunks, Status> {
    let upgraded = hyper::upgrade::on(response)
        .await
        .map_err(|cause| broken(&cause))?;
    let (from_server, mut to_server) = tokio::io::split(TokioIo::new(upgraded));
    let sending = AbortOnDropHandle::new(tokio::spawn(async move {
        let copying = async {
            while let Some(Ok(bytes)) = input.next().await {
                to_server.write_all(&bytes).await?;
                to_server.flush().await?;
            }
            to_server.shutdown().await
        };
        if let Err(cause) = copying.await {
            tracing::debug!(%cause, "the server of an upgraded connection stopped reading");
        }
    }));
    let output = ReaderStream::new(from_server).map(move |chunk| {
        let _runs_while_the_output_is_read = &sending;
        chunk.map_err(|cause| broken(&cause))
    });
    Ok(output.boxed())
}

/// Holds the request's permit until the response ends, and fails the response when this member stops.
fn end_at_stop(chunks: Chunks, stopped: tokio::sync::watch::Receiver<bool>, permit: Permit) -> Chunks {
    let start = Some((chunks, Box::pin(wait_for_stop(stopped)), permit));
    let bounded = stream::unfold(start, |response| async move {
        let (mut chunks, mut stop, permit) = response?;
        tokio::select! {
            biased;
            () = &mut stop => Some((Err(Status::unavailable("this controller is stopping")), None)),
            chunk = chunks.next() => Some((chunk?, Some((chunks, stop, permit)))),
        }
    });
    bounded.boxed()
}

fn broken(cause: &dyn std::error::Error) -> Status {
    Status::unavailable(format!("the server's response broke off: {}", error_chain(cause)))
}

fn to_status(error: TunnelError) -> Status {
    let message = error.to_string();
    match error {
        TunnelError::NotFound { .. } => Status::not_found(message),
        TunnelError::NoServicePort { .. } | TunnelError::NoEndpoints { .. } => Status::unavailable(message),
        TunnelError::Invalid(_) => Status::failed_precondition(message),
        TunnelError::Busy(_) => Status::resource_exhausted(message),
        TunnelError::Connect { .. } | TunnelError::Request(_) | TunnelError::ResponseTooLarge { .. } => {
            Status::unavailable(format!("error trying to reach service: {message}"))
        }
    }
}

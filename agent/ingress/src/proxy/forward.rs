//! Forwards one request and its response.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::header::CONTENT_LENGTH;
use http::request::Parts;
use hyper::body::{Body, Incoming};
use hyper::upgrade::{self, OnUpgrade};
use hyper::{Method, Request, Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use model::kinds::ingress::Redirect;
use tokio::io::copy_bidirectional;

use super::Server;
use super::body::{Activity, ProxyBody, TrackedStream};
use super::client_limits::RequestGuard;
use super::connection::ClientInfo;
use super::framing::{frame_request, frame_response, has_unknown_coding};
use super::headers::{
    Host, count_external_hop, head_bytes, is_grpc, redirect_to_https, rewrite_for_backend, set_forwarded,
    set_upgrade, strip_hop_by_hop, text_response,
};
use super::path::has_dot_segment;
use super::pool::{Reuse, SendError, StreamSlot, Target};
use super::replay::ReplayBody;
use super::routes::Route;
use super::table::{EndpointSelection, HttpVersion, Table};

/// Log filters depend on this name, so it does not follow the module path.
const LOG_TARGET: &str = "agent::ingress::proxy::exchange";

/// The maximum number of pods that are tried for one request.
const PODS_TRIED_MAX: usize = 3;
/// The maximum number of attempts per pod. A pod that is shutting down a connection can refuse several attempts in a row.
const ATTEMPTS_PER_POD_MAX: usize = 3;
/// Bytes of a request body that are kept until the response begins, to resend the request after a GOAWAY.
const REPLAY_BYTES_MAX: usize = 64 << 10;
/// How long an exchange may be silent before the response begins, unless the Ingress sets a timeout. nginx's default.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a response, an upgraded connection or a gRPC call may be silent in both directions.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The bodies of error responses. They reveal no cause; operators find that with `ctl why`.
const NO_ROUTE: &str = "no Ingress matches this host and path";
const NO_ENDPOINT: &str = "no backend is available; try again";
const MALFORMED_REQUEST: &str = "the request is malformed";
const TOO_LARGE: &str = "the request is too large";
const BACKEND_FAILED: &str = "the backend sent no valid response";

impl Server {
    /// Returns the response to a request. An error becomes a response too.
    pub(super) async fn handle_request(
        self: Arc<Self>,
        request: Request<Incoming>,
        client: ClientInfo,
    ) -> Response<ProxyBody> {
        let is_head = request.method() == Method::HEAD;
        let mut response = match client.connection.begin_request(head_bytes(&request)) {
            Some(guard) => self.route(request, client, guard).await,
            None => text_response(
                StatusCode::TOO_MANY_REQUESTS,
                "too many requests from this address are in progress",
            ),
        };
        // Remove the body from an error response to a HEAD request. hyper would send it over HTTP/2, where clients treat it as a protocol
        // error.
        if is_head && !response.body().is_end_stream() {
            let length = std::mem::replace(response.body_mut(), ProxyBody::text("")).size_hint();
            response
                .headers_mut()
                .insert(CONTENT_LENGTH, length.lower().into());
        }
        response
    }

    async fn route(
        &self,
        request: Request<Incoming>,
        client: ClientInfo,
        guard: RequestGuard,
    ) -> Response<ProxyBody> {
        let is_invalid = request.method() == Method::CONNECT || has_dot_segment(request.uri().path());
        let Some(host) = Host::from_request(&request).filter(|_| !is_invalid) else {
            return text_response(StatusCode::BAD_REQUEST, MALFORMED_REQUEST);
        };
        if has_unknown_coding(request.headers()) {
            return text_response(
                StatusCode::NOT_IMPLEMENTED,
                "the transfer coding is not supported",
            );
        }
        let table = self.table.load_full();
        let Some(route) = table.routes.find(&host.name, request.uri().path()) else {
            return text_response(StatusCode::NOT_FOUND, NO_ROUTE);
        };
        if !client.is_secure && should_redirect_to_https(&table, route, &host) {
            return redirect_to_https(&host, request.uri());
        }
        let limit = route.annotations.body_bytes_max;
        if limit.is_some_and(|limit| request.body().size_hint().lower() > limit) {
            return text_response(StatusCode::PAYLOAD_TOO_LARGE, TOO_LARGE);
        }
        let turn = self.round_robin.fetch_add(1, Ordering::Relaxed);
        let Some(selection) = table.select_endpoints(route, client.address, turn, PODS_TRIED_MAX) else {
            tracing::debug!(target: LOG_TARGET,
                ingress = &*route.ingress,
                service = route.service,
                "the Service has no ready endpoint"
            );
            return text_response(StatusCode::SERVICE_UNAVAILABLE, NO_ENDPOINT);
        };
        self.forward(request, &client, &host, route, &selection, guard)
            .await
    }

    async fn forward(
        &self,
        mut request: Request<Incoming>,
        client: &ClientInfo,
        host: &Host,
        route: &Route,
        selection: &EndpointSelection,
        guard: RequestGuard,
    ) -> Response<ProxyBody> {
        let version = request.version();
        let upgrade_protocol = strip_hop_by_hop(request.headers_mut());
        if selection.external_name.is_some() && !count_external_hop(request.headers_mut()) {
            return text_response(
                StatusCode::LOOP_DETECTED,
                "the backend routes back to this Ingress",
            );
        }
        // HTTP/2 has no `Upgrade` (RFC 9113, 8.6).
        let upgrade_protocol = upgrade_protocol
            .filter(|_| selection.http_version == HttpVersion::Http1 && version == Version::HTTP_11);
        let client_upgrade = upgrade_protocol.as_ref().map(|_| upgrade::on(&mut request));
        set_forwarded(
            request.headers_mut(),
            client.address,
            client.is_secure,
            host,
            request_id(),
        );
        let rewrite = route.rewrite_path(request.uri().path());
        if rewrite_for_backend(&mut request, selection, host, rewrite.as_deref()).is_err() {
            return text_response(StatusCode::BAD_REQUEST, MALFORMED_REQUEST);
        }
        if let Some(upgrade_protocol) = upgrade_protocol {
            set_upgrade(request.headers_mut(), upgrade_protocol);
        }
        frame_request(&mut request, selection.http_version);
        let own = route.annotations.backend_timeout_seconds;
        let own = own.map(|seconds| Duration::from_secs(seconds.into()));
        let idle_timeout = own.unwrap_or(STREAM_IDLE_TIMEOUT);
        // A gRPC server sends its response head with the first message, and a call carries its own deadline.
        let head_timeout = match selection.http_version == HttpVersion::Http2 && is_grpc(request.headers()) {
            true => idle_timeout,
            false => own.unwrap_or(RESPONSE_TIMEOUT),
        };
        let (activity, guard) = (Activity::new(), Arc::new(guard));
        let (head, body) = request.into_parts();
        let body = ProxyBody::forwarded(body, version, activity.clone(), idle_timeout);
        let body = body
            .with_limit(route.annotations.body_bytes_max)
            .with_guard(guard.clone());
        let recorded_max = match selection.http_version {
            HttpVersion::Http1 => 0,
            HttpVersion::Http2 => REPLAY_BYTES_MAX,
        };
        let body = ReplayBody::new(body, recorded_max);
        let sent = tokio::select! {
            sent = self.send(&head, &body, route, selection) => sent,
            () = activity.idle_for(head_timeout) => Err(match body.is_waiting() {
                true => StatusCode::REQUEST_TIMEOUT,
                false => StatusCode::GATEWAY_TIMEOUT,
            }),
        };
        let (mut response, slot) = match sent {
            Ok(sent) => sent,
            Err(status) => return error_response(body.error_status().unwrap_or(status)),
        };
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return complete_upgrade(response, client_upgrade, idle_timeout, guard);
        }
        if has_unknown_coding(response.headers()) {
            return error_response(StatusCode::BAD_GATEWAY);
        }
        strip_hop_by_hop(response.headers_mut());
        let has_body = frame_response(&mut response, &head.method);
        let version = std::mem::replace(response.version_mut(), Version::HTTP_11);
        response.map(|body| match has_body {
            true => ProxyBody::forwarded(body, version, activity, idle_timeout).with_guard((guard, slot)),
            false => ProxyBody::text(""),
        })
    }

    /// Sends a request to the first pod that accepts it. A request that a pod may have processed goes to no other pod.
    async fn send(
        &self,
        head: &Parts,
        body: &ReplayBody,
        route: &Route,
        selection: &EndpointSelection,
    ) -> Result<(Response<Incoming>, Option<StreamSlot>), StatusCode> {
        for pod in &selection.pods {
            let target = Target {
                address: *pod,
                is_secure: selection.is_secure,
                name: selection.external_name.clone(),
            };
            let mut reuse = Reuse::Pooled;
            for _ in 0..ATTEMPTS_PER_POD_MAX {
                let request =
                    Request::from_parts(head.clone(), body.next_attempt().ok_or(StatusCode::BAD_GATEWAY)?);
                match self
                    .pool
                    .send(&target, selection.http_version, reuse, request)
                    .await
                {
                    Ok(sent) => return Ok(sent),
                    Err(SendError::Unreachable(cause)) => {
                        tracing::debug!(target: LOG_TARGET, ingress = &*route.ingress, %pod, cause, "cannot connect to a pod");
                        break;
                    }
                    Err(SendError::Retryable(error)) => {
                        tracing::debug!(target: LOG_TARGET, ingress = &*route.ingress, %pod, %error, "retrying a request");
                        reuse = Reuse::Never;
                    }
                    Err(SendError::MaybeProcessed(error)) => {
                        tracing::debug!(target: LOG_TARGET, ingress = &*route.ingress, %pod, %error, "a pod did not respond");
                        return Err(StatusCode::BAD_GATEWAY);
                    }
                }
            }
        }
        Err(StatusCode::SERVICE_UNAVAILABLE)
    }
}

/// Returns the response for an exchange that failed with this status.
fn error_response(status: StatusCode) -> Response<ProxyBody> {
    let text = match status {
        StatusCode::BAD_REQUEST => MALFORMED_REQUEST,
        StatusCode::REQUEST_TIMEOUT => "timed out waiting for the request body",
        StatusCode::PAYLOAD_TOO_LARGE => TOO_LARGE,
        StatusCode::SERVICE_UNAVAILABLE => NO_ENDPOINT,
        StatusCode::GATEWAY_TIMEOUT => "timed out waiting for the backend",
        _ => BACKEND_FAILED,
    };
    text_response(status, text)
}

/// Returns whether a plain request is redirected. By default that needs a certificate, because an issuer may validate the host over HTTP.
fn should_redirect_to_https(table: &Table, route: &Route, host: &Host) -> bool {
    match route.annotations.redirect {
        Redirect::Always => true,
        Redirect::Never => false,
        Redirect::IfCertificate => {
            route.has_tls_for(&host.name) && table.certificates.find(&host.name).is_some()
        }
    }
}

/// Completes a protocol upgrade, and copies bytes in both directions.
fn complete_upgrade(
    mut response: Response<Incoming>,
    client: Option<OnUpgrade>,
    idle_timeout: Duration,
    guard: Arc<RequestGuard>,
) -> Response<ProxyBody> {
    let pod = upgrade::on(&mut response);
    let (Some(client), Some(protocol)) = (client, strip_hop_by_hop(response.headers_mut())) else {
        return text_response(StatusCode::BAD_GATEWAY, BACKEND_FAILED);
    };
    tokio::spawn(async move {
        let (client, pod) = match tokio::try_join!(client, pod) {
            Ok(both) => both,
            Err(error) => return tracing::debug!(target: LOG_TARGET, %error, "a protocol upgrade failed"),
        };
        let activity = Activity::new();
        let mut client = TrackedStream::new(TokioIo::new(client), activity.clone());
        let mut pod = TokioIo::new(pod);
        tokio::select! {
            copied = copy_bidirectional(&mut client, &mut pod) => if let Err(error) = copied {
                tracing::debug!(target: LOG_TARGET, %error, "an upgraded connection failed");
            },
            () = activity.idle_for(idle_timeout) => {}
            () = guard.connection.evicted() => {}
        }
    });
    set_upgrade(response.headers_mut(), protocol);
    response.map(|_| ProxyBody::text(""))
}

fn request_id() -> String {
    let mut bytes = [0; 16];
    match getrandom::fill(&mut bytes) {
        Ok(()) => hex::encode(bytes),
        Err(_) => String::new(), // getrandom(2) does not fail after boot; an empty id means none
    }
}

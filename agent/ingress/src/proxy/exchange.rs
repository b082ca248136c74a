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
use super::clients::Busy;
use super::flow::{Felt, Flow, Pulse};
use super::framing::{frame_request, frame_response, has_unknown_coding};
use super::headers::{
    Host, address, count_external_hop, head_bytes, introduce, is_grpc, say, strip, switch, to_https,
};
use super::path::has_dot_segment;
use super::pods::{Failure, Reuse, StreamSlot, Target};
use super::replay::Replay;
use super::routes::Route;
use super::table::{Choice, Speech, Table};
use super::visitor::Visitor;

/// Pods that are tried for one request.
const TRIES_MAX: usize = 3;
/// Attempts at one pod. A pod that shuts down a connection can refuse several in a row.
const ATTEMPTS_EACH_MAX: usize = 3;
/// Bytes of a request body that are kept until the response begins, to resend the request after a GOAWAY.
const REPLAY_BYTES_MAX: usize = 64 << 10;
/// How long an exchange may be silent before the response begins, unless the Ingress sets a timeout. nginx's default.
const ANSWER_MAX: Duration = Duration::from_secs(60);
/// How long a response, an upgraded connection or a gRPC call may be silent in both directions.
const SILENCE_MAX: Duration = Duration::from_secs(3_600);

/// The bodies of error responses. They reveal no cause; operators find that with `ctl why`.
const NO_ROUTE: &str = "no Ingress matches this host and path";
const NO_POD: &str = "no backend is available; try again";
const UNREADABLE: &str = "the request is malformed";
const TOO_LARGE: &str = "the request is too large";
const BROKEN: &str = "the backend sent no valid response";

impl Server {
    /// Returns the response to a request. An error becomes a response too.
    pub(super) async fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        visitor: Visitor,
    ) -> Response<Flow> {
        let is_head = request.method() == Method::HEAD;
        let mut response = match visitor.connection.begin_request(head_bytes(&request)) {
            Some(busy) => self.route(request, visitor, busy).await,
            None => say(
                StatusCode::TOO_MANY_REQUESTS,
                "too many requests from this address are in progress",
            ),
        };
        // hyper would send the text of an error over HTTP/2, where clients treat it as a protocol error.
        if is_head && !response.body().is_end_stream() {
            let length = std::mem::replace(response.body_mut(), Flow::text("")).size_hint();
            response
                .headers_mut()
                .insert(CONTENT_LENGTH, length.lower().into());
        }
        response
    }

    async fn route(&self, request: Request<Incoming>, visitor: Visitor, busy: Busy) -> Response<Flow> {
        let is_invalid = request.method() == Method::CONNECT || has_dot_segment(request.uri().path());
        let Some(host) = Host::of(&request).filter(|_| !is_invalid) else {
            return say(StatusCode::BAD_REQUEST, UNREADABLE);
        };
        if has_unknown_coding(request.headers()) {
            return say(
                StatusCode::NOT_IMPLEMENTED,
                "the transfer coding is not supported",
            );
        }
        let table = self.table.load_full();
        let Some(route) = table.routes.find(&host.name, request.uri().path()) else {
            return say(StatusCode::NOT_FOUND, NO_ROUTE);
        };
        if !visitor.is_secure && is_sent_to_https(&table, route, &host) {
            return to_https(&host, request.uri());
        }
        let most = route.wishes.body_bytes_max;
        if most.is_some_and(|most| request.body().size_hint().lower() > most) {
            return say(StatusCode::PAYLOAD_TOO_LARGE, TOO_LARGE);
        }
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let Some(choice) = table.choose(route, visitor.address, turn, TRIES_MAX) else {
            tracing::debug!(
                ingress = &*route.ingress,
                service = route.service,
                "the Service has no ready endpoint"
            );
            return say(StatusCode::SERVICE_UNAVAILABLE, NO_POD);
        };
        self.pass_on(request, &visitor, &host, route, &choice, busy).await
    }

    async fn pass_on(
        &self,
        mut request: Request<Incoming>,
        visitor: &Visitor,
        host: &Host,
        route: &Route,
        choice: &Choice,
        busy: Busy,
    ) -> Response<Flow> {
        let version = request.version();
        let asked = strip(request.headers_mut());
        if choice.external_name.is_some() && !count_external_hop(request.headers_mut()) {
            return say(
                StatusCode::LOOP_DETECTED,
                "the backend routes back to this Ingress",
            );
        }
        // HTTP/2 has no `Upgrade` (RFC 9113, 8.6).
        let asked = asked.filter(|_| choice.speech == Speech::Http1 && version == Version::HTTP_11);
        let switches = asked.as_ref().map(|_| upgrade::on(&mut request));
        introduce(
            request.headers_mut(),
            visitor.address,
            visitor.is_secure,
            host,
            request_id(),
        );
        let rewrite = route.rewritten(request.uri().path());
        if address(&mut request, choice, host, rewrite.as_deref()).is_err() {
            return say(StatusCode::BAD_REQUEST, UNREADABLE);
        }
        if let Some(asked) = asked {
            switch(request.headers_mut(), asked);
        }
        frame_request(&mut request, choice.speech);
        let own = route.wishes.silence_seconds;
        let own = own.map(|seconds| Duration::from_secs(seconds.into()));
        let silence = own.unwrap_or(SILENCE_MAX);
        // A gRPC server sends its response head with the first message, and a call carries its own deadline.
        let head_silence = match choice.speech == Speech::Http2 && is_grpc(request.headers()) {
            true => silence,
            false => own.unwrap_or(ANSWER_MAX),
        };
        let (pulse, busy) = (Pulse::new(), Arc::new(busy));
        let (head, body) = request.into_parts();
        let body = Flow::of(body, version, pulse.clone(), silence);
        let body = body.at_most(route.wishes.body_bytes_max).with(busy.clone());
        let recorded_max = match choice.speech {
            Speech::Http1 => 0,
            Speech::Http2 => REPLAY_BYTES_MAX,
        };
        let body = Replay::new(body, recorded_max);
        let sent = tokio::select! {
            sent = self.send(&head, &body, route, choice) => sent,
            () = pulse.silent(head_silence) => Err(match body.is_waiting() {
                true => StatusCode::REQUEST_TIMEOUT,
                false => StatusCode::GATEWAY_TIMEOUT,
            }),
        };
        let (mut response, slot) = match sent {
            Ok(sent) => sent,
            Err(status) => return failure(body.fault().unwrap_or(status)),
        };
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return switched(response, switches, silence, busy);
        }
        if has_unknown_coding(response.headers()) {
            return failure(StatusCode::BAD_GATEWAY);
        }
        strip(response.headers_mut());
        let has_body = frame_response(&mut response, &head.method);
        let version = std::mem::replace(response.version_mut(), Version::HTTP_11);
        response.map(|body| match has_body {
            true => Flow::of(body, version, pulse, silence).with((busy, slot)),
            false => Flow::text(""),
        })
    }

    /// Sends a request to the first pod that accepts it. A request that a pod may have processed goes to no other pod.
    async fn send(
        &self,
        head: &Parts,
        body: &Replay,
        route: &Route,
        choice: &Choice,
    ) -> Result<(Response<Incoming>, Option<StreamSlot>), StatusCode> {
        for pod in &choice.pods {
            let target = Target {
                address: *pod,
                is_secure: choice.is_secure,
                name: choice.external_name.clone(),
            };
            let mut reuse = Reuse::Pooled;
            for _ in 0..ATTEMPTS_EACH_MAX {
                let request =
                    Request::from_parts(head.clone(), body.attempt().ok_or(StatusCode::BAD_GATEWAY)?);
                match self.pods.send(&target, choice.speech, reuse, request).await {
                    Ok(sent) => return Ok(sent),
                    Err(Failure::Unreachable(cause)) => {
                        tracing::debug!(ingress = &*route.ingress, %pod, cause, "cannot connect to a pod");
                        break;
                    }
                    Err(Failure::Retryable(error)) => {
                        tracing::debug!(ingress = &*route.ingress, %pod, %error, "retrying a request");
                        reuse = Reuse::Never;
                    }
                    Err(Failure::Sent(error)) => {
                        tracing::debug!(ingress = &*route.ingress, %pod, %error, "a pod did not respond");
                        return Err(StatusCode::BAD_GATEWAY);
                    }
                }
            }
        }
        Err(StatusCode::SERVICE_UNAVAILABLE)
    }
}

/// Returns the response for an exchange that failed with this status.
fn failure(status: StatusCode) -> Response<Flow> {
    let text = match status {
        StatusCode::BAD_REQUEST => UNREADABLE,
        StatusCode::REQUEST_TIMEOUT => "timed out waiting for the request body",
        StatusCode::PAYLOAD_TOO_LARGE => TOO_LARGE,
        StatusCode::SERVICE_UNAVAILABLE => NO_POD,
        StatusCode::GATEWAY_TIMEOUT => "timed out waiting for the backend",
        _ => BROKEN,
    };
    say(status, text)
}

/// Returns whether a plain request is redirected. By default that needs a certificate, because an issuer may validate the host over HTTP.
fn is_sent_to_https(table: &Table, route: &Route, host: &Host) -> bool {
    match route.wishes.redirect {
        Redirect::Always => true,
        Redirect::Never => false,
        Redirect::Secured => route.is_secured(&host.name) && table.certificates.find(&host.name).is_some(),
    }
}

/// Completes a protocol upgrade, and copies bytes in both directions.
fn switched(
    mut response: Response<Incoming>,
    visitor: Option<OnUpgrade>,
    silence: Duration,
    busy: Arc<Busy>,
) -> Response<Flow> {
    let pod = upgrade::on(&mut response);
    let (Some(visitor), Some(spoken)) = (visitor, strip(response.headers_mut())) else {
        return say(StatusCode::BAD_GATEWAY, BROKEN);
    };
    tokio::spawn(async move {
        let (visitor, pod) = match tokio::try_join!(visitor, pod) {
            Ok(both) => both,
            Err(error) => return tracing::debug!(%error, "a protocol upgrade failed"),
        };
        let pulse = Pulse::new();
        let mut visitor = Felt::new(TokioIo::new(visitor), pulse.clone());
        let mut pod = TokioIo::new(pod);
        tokio::select! {
            copied = copy_bidirectional(&mut visitor, &mut pod) => if let Err(error) = copied {
                tracing::debug!(%error, "an upgraded connection failed");
            },
            () = pulse.silent(silence) => {}
            () = busy.connection.evicted() => {}
        }
    });
    switch(response.headers_mut(), spoken);
    response.map(|_| Flow::text(""))
}

fn request_id() -> String {
    let mut bytes = [0; 16];
    match getrandom::fill(&mut bytes) {
        Ok(()) => hex::encode(bytes),
        Err(_) => String::new(), // getrandom(2) does not fail after boot; an empty id means none
    }
}

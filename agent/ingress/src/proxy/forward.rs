//! Serves one request, in any HTTP version: lets the routing table decide, forwards the request, and reports the outcome.
//!
//! | file | job |
//! |---|---|
//! | `relay.rs` | sends the request to a pod, with retries, and moves the bodies |
//! | `attempt.rs` | decides whether an attempt counts against its pod; pure |
//! | `buffering.rs` | reads a body of unknown length before the first attempt |
//! | `spool.rs` | stores the larger of those bodies in temporary files |
//! | `request_body.rs` | limits the request's body, and records it for a retry |
//! | `timeouts.rs` | computes the deadlines; pure |

mod attempt;
mod buffering;
mod relay;
mod request_body;
mod spool;
mod timeouts;

use std::future::poll_fn;
use std::net::SocketAddr;

use http::StatusCode;

use super::client_limits::{RequestGuard, source_address};
use super::connection::Session;
use super::head::{LocalResponse, RequestHead};
use super::hop_by_hop::count_external_hop;
use super::message::{Client, Frame, Length, PeerError, Rejection, Request, Response};
use super::net::Timer;
use super::pump::Pumps;
use super::routing::{Decision, Exchange, HttpVersion, Outcome, Upstream};
use attempt::Attempt;
use relay::{Failure, Relay};
pub(crate) use spool::Spool;
use spool::{SpoolFile, Uploader};
pub(crate) use timeouts::STREAM_IDLE_TIMEOUT;

/// The status that is reported if the client left before the response began. nginx introduced it.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// A request in progress. Dropping it reports the outcome, also if its connection is closed meanwhile.
struct Forwarder<'a> {
    session: &'a Session,
    request: &'a mut Request,
    client: &'a mut dyn Client,
    exchange: Exchange,
    traffic: Traffic,
}

/// The facts about a request that logs and metrics need.
#[derive(Default)]
struct Traffic {
    /// The status that was sent to the client.
    status: Option<StatusCode>,
    /// The pod of the last attempt.
    pod: Option<SocketAddr>,
    attempt: Attempt,
    pumps: Pumps,
}

/// Serves a request. If that fails after the response has begun, the response stays incomplete.
///
/// The request counts towards the limits of its source until the result is dropped.
pub(crate) async fn handle(
    session: &Session,
    request: &mut Request,
    client: &mut dyn Client,
    timer: &mut Timer,
) -> Option<RequestGuard> {
    let admitted = session.connection.begin_request(head_bytes(&request.head));
    let mut forwarder = Forwarder {
        session,
        request,
        client,
        exchange: Exchange::begin(),
        traffic: Traffic::default(),
    };
    let mut decision = match admitted {
        Some(_) => forwarder.route().await?,
        None => Decision::Respond(forwarder.refuse(StatusCode::TOO_MANY_REQUESTS)),
    };
    let response = match decision {
        Decision::Respond(response) => response,
        Decision::Forward(ref mut upstream) => match forwarder.forward(upstream, timer).await {
            Err(Failure::Status(status)) if forwarder.traffic.status.is_none() => {
                forwarder.error_response(status)
            }
            Ok(()) | Err(_) => return admitted,
        },
    };
    if let Err(error) = forwarder.respond(response).await {
        tracing::debug!(%error, "cannot send a response");
    }
    admitted
}

/// Queues the response to a request that cannot be routed.
pub(crate) fn reject(session: &Session, rejection: Rejection, client: &mut dyn Client) {
    let response = LocalResponse::text(rejection.status(), error_text(rejection.status()));
    if let Err(error) = queue_local(session, response, client) {
        tracing::debug!(%error, "cannot send a response");
    }
}

impl Forwarder<'_> {
    /// Returns `None` if the client cancels the request while it waits, for example for an authentication service.
    async fn route(&mut self) -> Option<Decision> {
        let Session { worker, info, .. } = self.session;
        let head = &mut self.request.head;
        worker.stamps.borrow_mut().add_request_id(&mut head.fields);
        let table = worker.server.table.load();
        tokio::select! {
            biased;
            decision = self.exchange.on_request(&table, head, info, &worker.subrequests) => Some(decision),
            () = poll_fn(|context| self.client.poll_cancelled(context)) => None,
        }
    }

    async fn forward(&mut self, upstream: &mut Upstream, timer: &mut Timer) -> Result<(), Failure> {
        prepare(self.request, upstream).map_err(Failure::Status)?;
        let worker = &self.session.worker;
        let mut buffered = None;
        if buffering::is_buffered(self.request, upstream) {
            let uploader = Uploader {
                namespace: self.exchange.namespace().to_owned(),
                client: source_address(self.exchange.client),
            };
            let file = SpoolFile::new(&worker.server.spool, uploader);
            let read = buffering::read_body(self.request, upstream, self.client, timer, file);
            // Boxed, so that other requests do not pay for the size of this future.
            buffered = Some(Box::pin(read).await.map_err(Failure::Status)?);
            self.exchange
                .refresh_pods(&worker.server.table.load(), &mut upstream.pods);
        }
        let mut relay = Relay::new(
            self.request,
            buffered,
            upstream,
            self.client,
            timer,
            &mut self.traffic,
            &worker.recorder,
        );
        let is_endpoint = |pod| self.exchange.is_endpoint(&worker.server.table.load(), pod);
        let (mut backend, mut response) = relay.send(&worker.pool, &is_endpoint).await?;
        self.exchange
            .on_response(&self.request.head, &mut response.head, relay.pod());
        worker.stamps.borrow_mut().add_date(&mut response.head.fields);
        relay.deliver(&mut backend, response).await?;
        worker.pool.release(backend);
        Ok(())
    }

    /// Creates the response to a request that is not routed.
    fn refuse(&mut self, status: StatusCode) -> LocalResponse {
        let Session { worker, info, .. } = self.session;
        self.exchange
            .identify_client(&worker.server.table.load(), &mut self.request.head, info);
        self.error_response(status)
    }

    fn error_response(&mut self, status: StatusCode) -> LocalResponse {
        self.exchange.error_response(status, error_text(status))
    }

    /// Sends a response of the proxy itself.
    async fn respond(&mut self, mut response: LocalResponse) -> Result<(), PeerError> {
        self.exchange
            .on_response(&self.request.head, &mut response.head, None);
        self.traffic.status = Some(response.head.status);
        self.traffic.pumps.download.bytes = response.body.len() as u64;
        queue_local(self.session, response, self.client)?;
        poll_fn(|context| self.client.poll_flush(context)).await
    }
}

impl Drop for Forwarder<'_> {
    fn drop(&mut self) {
        let Traffic {
            status,
            pod,
            attempt,
            pumps,
        } = &self.traffic;
        let outcome = Outcome {
            status: status.map_or(CLIENT_CLOSED_REQUEST, |status| status.as_u16()),
            request_bytes: pumps.upload.bytes,
            response_bytes: pumps.download.bytes,
            pod: *pod,
            attempt: attempt.result(pumps),
        };
        let recorder = &self.session.worker.recorder;
        self.exchange.finish(recorder, &self.request.head, outcome);
    }
}

/// Checks a request against the settings of its backend, and adapts it to them.
fn prepare(request: &mut Request, upstream: &Upstream) -> Result<(), StatusCode> {
    if let (Length::Exact(length), Some(limit)) = (request.length, upstream.body_bytes_max)
        && length > limit
    {
        return Err(StatusCode::PAYLOAD_TOO_LARGE);
    }
    if upstream.external_name.is_some() && !count_external_hop(&mut request.head.fields) {
        return Err(StatusCode::LOOP_DETECTED);
    }
    if upstream.http_version == HttpVersion::Http2 {
        request.upgrade = None; // RFC 9113, 8.6
    }
    Ok(())
}

/// Returns the size of a request's target and header fields.
fn head_bytes(head: &RequestHead) -> usize {
    // RFC 9113, 6.5.2 counts this much overhead for each field.
    let fields = head
        .fields
        .iter()
        .map(|(name, value)| name.len() + value.len() + 32);
    fields.sum::<usize>() + head.target.len() + head.host.authority.len()
}

fn queue_local(session: &Session, response: LocalResponse, client: &mut dyn Client) -> Result<(), PeerError> {
    let LocalResponse { mut head, body } = response;
    session.worker.stamps.borrow_mut().add_date(&mut head.fields);
    client.send_head(&Response {
        head,
        length: Length::Exact(body.len() as u64),
        upgrade: None,
    })?;
    client.send(Frame::Last(body))
}

/// Returns the body of an error response. It reveals no cause; operators find that with `ctl why`.
fn error_text(status: StatusCode) -> &'static str {
    match status {
        StatusCode::BAD_REQUEST => "the request is malformed",
        StatusCode::REQUEST_TIMEOUT => "timed out waiting for the request body",
        StatusCode::PAYLOAD_TOO_LARGE => "the request is too large",
        StatusCode::TOO_MANY_REQUESTS => "too many requests from this address are in progress",
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => "the request's header fields are too large",
        StatusCode::NOT_IMPLEMENTED => "the transfer coding is not supported",
        StatusCode::SERVICE_UNAVAILABLE => "no backend is available; try again",
        StatusCode::GATEWAY_TIMEOUT => "timed out waiting for the backend",
        StatusCode::INSUFFICIENT_STORAGE => {
            "cannot buffer the request body; try again, or send Content-Length"
        }
        StatusCode::LOOP_DETECTED => "the backend routes back to this Ingress",
        _ => "the backend sent no valid response",
    }
}

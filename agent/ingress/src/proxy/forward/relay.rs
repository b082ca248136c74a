//! Sends a request to a backend, with retries, and moves the bodies in both directions.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::{Method, StatusCode};
use model::kinds::ingress::retry::RetryCause;
use tokio::time::Instant;

use super::Traffic;
use super::attempt::Attempt;
use super::buffering::BufferedBody;
use super::request_body::RequestBody;
use super::timeouts::{Timeouts, Wait};
use crate::proxy::http2::BackendStream;
use crate::proxy::message::{Client, Frame, PeerError, Request, Response, may_have_body};
use crate::proxy::net::Timer;
use crate::proxy::pool::{Backend, Connection, Pool, Reuse, Target};
use crate::proxy::pump::{Pump, PumpError, Stage};
use crate::proxy::reports::{AttemptResult, Recorder, Stall};
use crate::proxy::routing::{HttpVersion, Upstream};

/// The maximum number of attempts per pod. A pod that is shutting down a connection can refuse several attempts in a row.
const ATTEMPTS_PER_POD_MAX: usize = 3;
/// Bytes of a request body that are kept until the response begins, to send the request again.
const REPLAY_BYTES_MAX: usize = 64 << 10;
/// A pod that owes data and is silent for this long is reported, so that a hanging canary is not promoted before its requests time out.
const STALL_AFTER: Duration = Duration::from_secs(2);

/// Why a request has no complete response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The client gets this status, unless its response has begun.
    Status(StatusCode),
    /// The client disconnected or cancelled the request.
    Cancelled,
}

/// Why an attempt has no response.
enum AttemptError {
    /// No connection was established.
    Unreachable,
    /// Sending the request again is safe.
    Retryable,
    /// The pod may have processed the request, so the route decides whether another pod gets it.
    Failed(RetryCause),
    Final(Failure),
}

/// The destination of a request after a failed attempt.
enum NextAttempt {
    SamePod,
    OtherPod,
}

const BAD_GATEWAY: Failure = Failure::Status(StatusCode::BAD_GATEWAY);
const UNAVAILABLE: Failure = Failure::Status(StatusCode::SERVICE_UNAVAILABLE);
const GATEWAY_TIMEOUT: Failure = Failure::Status(StatusCode::GATEWAY_TIMEOUT);

/// A request between its client and its backend.
pub(super) struct Relay<'a> {
    request: &'a Request,
    upstream: &'a Upstream,
    client: &'a mut dyn Client,
    timer: &'a mut Timer,
    traffic: &'a mut Traffic,
    body: RequestBody,
    timeouts: Timeouts,
    recorder: &'a Recorder,
    stall: Option<Stall<'a>>,
}

impl AttemptError {
    fn from_interruption(failure: Failure) -> Self {
        match failure == GATEWAY_TIMEOUT {
            true => Self::Failed(RetryCause::Timeout),
            false => Self::Final(failure),
        }
    }
}

impl<'a> Relay<'a> {
    pub(super) fn new(
        request: &'a Request,
        buffered: Option<Box<BufferedBody>>,
        upstream: &'a Upstream,
        client: &'a mut dyn Client,
        timer: &'a mut Timer,
        traffic: &'a mut Traffic,
        recorder: &'a Recorder,
    ) -> Self {
        let may_repeat =
            upstream.pods.len() > 1 && upstream.retries.may_repeat(request.head.method.is_idempotent());
        let recorded_max = match may_repeat || upstream.http_version == HttpVersion::Http2 {
            true => REPLAY_BYTES_MAX,
            false => 0,
        };
        Self {
            request,
            upstream,
            client,
            timer,
            traffic,
            recorder,
            stall: None,
            body: RequestBody::new(request, buffered, upstream.body_bytes_max, recorded_max),
            timeouts: Timeouts::new(upstream, &request.head, Instant::now()),
        }
    }

    /// Sends the request to one pod after another, until one responds or the route allows no further attempt (nginx,
    /// `ngx_http_upstream_next`).
    pub(super) async fn send(
        &mut self,
        pool: &Pool,
        is_endpoint: &dyn Fn(SocketAddr) -> bool,
    ) -> Result<(Backend, Response), Failure> {
        let Request {
            head,
            length,
            upgrade,
        } = self.request;
        let is_repeatable = head.method.is_safe() && length.is_empty() && upgrade.is_none();
        let start = self.timeouts.last_activity;
        let mut now = start;
        for (pod, tried) in self.upstream.pods.iter().zip(1..) {
            // An attempt can take minutes, after which the address may belong to a pod of another namespace.
            if tried > 1 && !is_endpoint(*pod) {
                continue;
            }
            let target = Target {
                address: *pod,
                is_secure: self.upstream.is_secure,
                name: self.upstream.external_name.clone(),
            };
            let mut reuse = match is_repeatable {
                true => Reuse::Any,
                false => Reuse::Fresh,
            };
            for _ in 0..ATTEMPTS_PER_POD_MAX {
                if !self.body.rewind() {
                    return Err(BAD_GATEWAY);
                }
                let attempted = self.attempt(pool, &target, reuse, now).await;
                self.stall = None;
                let next = match attempted {
                    Ok((_, response))
                        if self.may_repeat(RetryCause::Status(response.head.status.as_u16()))
                            && self.has_next_pod(tried, start) =>
                    {
                        NextAttempt::OtherPod
                    }
                    // A WSGI program takes a chunked body for an empty one. Its client must not receive a success.
                    Ok((_, response))
                        if self.body.is_oversized_and_unsent()
                            && matches!(response.head.status.as_u16(), 200..=303) =>
                    {
                        return Err(Failure::Status(StatusCode::PAYLOAD_TOO_LARGE));
                    }
                    Ok(responded) => return Ok(responded),
                    Err(error) => self.plan_retry(error, self.has_next_pod(tried, start))?,
                };
                if let Some(result) = std::mem::take(&mut self.traffic.attempt).result(&self.traffic.pumps) {
                    self.recorder.count_attempt(*pod, result);
                }
                now = Instant::now();
                match next {
                    NextAttempt::SamePod => reuse = Reuse::Never,
                    NextAttempt::OtherPod => break,
                }
            }
        }
        Err(UNAVAILABLE)
    }

    pub(super) fn pod(&self) -> Option<SocketAddr> {
        self.traffic.pod
    }

    /// Sends the response to the client, and the rest of the request to the backend.
    pub(super) async fn deliver(&mut self, backend: &mut Backend, response: Response) -> Result<(), Failure> {
        self.body.stop_recording();
        self.client.send_head(&response).map_err(|error| {
            self.log(&error, "cannot send a response");
            self.traffic.attempt = Attempt::Failed;
            BAD_GATEWAY
        })?;
        let status = response.head.status;
        self.traffic.status = Some(status);
        if status != StatusCode::SWITCHING_PROTOCOLS {
            // Dropped after the first poll, because a stream can stay open for hours.
            let mut response = Some(response);
            return poll_fn(|context| {
                let polled = self.poll_bodies(context, backend, status);
                if let (Some(response), Poll::Pending) = (response.take(), polled) {
                    let now = self.timeouts.last_activity;
                    self.traffic
                        .attempt
                        .classify_unfinished(&self.request.head, &response, now);
                }
                polled
            })
            .await;
        }
        drop(response);
        let pumps = &mut self.traffic.pumps;
        let tunnel = pumps.tunnel(self.client, backend.peer(), self.timer, self.timeouts.idle);
        tunnel.await.map_err(|error| {
            self.log(&error, "an upgraded connection failed");
            Failure::Cancelled
        })
    }

    fn plan_retry(&self, error: AttemptError, has_next_pod: bool) -> Result<NextAttempt, Failure> {
        match error {
            AttemptError::Retryable => Ok(NextAttempt::SamePod),
            AttemptError::Unreachable if has_next_pod => Ok(NextAttempt::OtherPod),
            AttemptError::Unreachable => Err(UNAVAILABLE),
            AttemptError::Failed(cause) if has_next_pod && self.may_repeat(cause) => {
                Ok(NextAttempt::OtherPod)
            }
            AttemptError::Failed(RetryCause::Timeout) => Err(GATEWAY_TIMEOUT),
            AttemptError::Failed(_) => Err(BAD_GATEWAY),
            AttemptError::Final(failure) => Err(failure),
        }
    }

    /// Returns whether a request that a pod may have processed can be sent again.
    fn may_repeat(&self, cause: RetryCause) -> bool {
        let policy = &self.upstream.retries;
        // Most responses are successes, which no policy covers.
        !matches!(cause, RetryCause::Status(..400))
            && policy.covers(cause)
            && policy.may_repeat(self.request.head.method.is_idempotent())
            && self.body.can_rewind()
    }

    /// Returns whether another pod may follow the `tried` pods, the first of which was tried at `start`.
    fn has_next_pod(&self, tried: usize, start: Instant) -> bool {
        let policy = &self.upstream.retries;
        let timeout = Duration::from_secs(policy.timeout_seconds.into());
        tried < self.upstream.pods.len()
            && (policy.tries == 0 || tried < policy.tries as usize)
            && (timeout.is_zero() || start.elapsed() < timeout)
    }

    async fn attempt(
        &mut self,
        pool: &Pool,
        target: &Target,
        reuse: Reuse,
        now: Instant,
    ) -> Result<(Backend, Response), AttemptError> {
        self.timeouts.begin_attempt(now);
        self.traffic.pod = Some(target.address);
        self.traffic.attempt = Attempt::AwaitingHead;
        self.traffic.pumps.upload = Pump::default();
        let (connection, is_reused) = match pool.take(target, self.upstream.http_version, reuse, now) {
            Some(connection) => (connection, true),
            None => (Box::pin(self.connect(pool, target)).await?, false),
        };
        let mut backend = connection.send_head(self.request).map_err(|error| {
            self.log(&error, "cannot send a request");
            self.traffic.attempt = Attempt::Uncounted;
            match error {
                PeerError::Http2(_) => AttemptError::Retryable,
                _ => AttemptError::Final(Failure::Status(StatusCode::BAD_REQUEST)),
            }
        })?;
        let response = poll_fn(|context| self.poll_head(context, &mut backend, is_reused)).await?;
        self.traffic.attempt = Attempt::from_response(&response);
        if self.upstream.http_version == HttpVersion::Http2 && response.length.is_empty() {
            // gRPC sends the status of a call without messages in the head ("Trailers-Only").
            self.traffic.attempt.record_trailers(&response.head.fields);
        }
        Ok((backend, response))
    }

    async fn connect(&mut self, pool: &Pool, target: &Target) -> Result<Connection, AttemptError> {
        let connected = tokio::select! {
            biased;
            connected = pool.connect(target, self.upstream.http_version) => connected,
            failure = poll_fn(|context| self.poll_interrupted(context, Wait::ResponseHead)) => {
                return Err(AttemptError::from_interruption(failure));
            }
        };
        connected.map_err(|error| {
            self.log(&error, "cannot connect to a pod");
            AttemptError::Unreachable
        })
    }

    /// Sends the request until the head of the response arrives. A backend may respond before it has read the body.
    fn poll_head(
        &mut self,
        context: &mut Context<'_>,
        backend: &mut Backend,
        is_reused: bool,
    ) -> Poll<Result<Response, AttemptError>> {
        if let Poll::Ready(Err(failure)) = self.poll_upload(context, backend) {
            return Poll::Ready(Err(AttemptError::Final(failure)));
        }
        let Poll::Ready(response) = backend.poll_head(context) else {
            let failure = ready!(self.poll_interrupted(context, Wait::ResponseHead));
            return Poll::Ready(Err(AttemptError::from_interruption(failure)));
        };
        let checked = response.and_then(|response| self.check_upgrade(response));
        Poll::Ready(checked.map_err(|error| {
            let is_retryable = match &error {
                // RFC 9112, 9.3.1: a server may close an idle connection while a request is on its way.
                PeerError::Closed | PeerError::Io(_) => is_reused && self.request.head.method.is_safe(),
                PeerError::Http2(error) => BackendStream::is_unprocessed(error),
                PeerError::Invalid(_) | PeerError::TooLarge => false,
            };
            // Closing an idle connection is no failure. A pod that is broken also fails the next attempt, on a new connection.
            self.traffic.attempt = if is_retryable && is_reused {
                Attempt::Uncounted
            } else {
                Attempt::Failed
            };
            if is_retryable {
                self.log(&error, "retrying a request");
                return AttemptError::Retryable;
            }
            self.log(&error, "a pod did not respond");
            AttemptError::Failed(match error {
                PeerError::Invalid(_) => RetryCause::InvalidHeader,
                _ => RetryCause::Error,
            })
        }))
    }

    /// Accepts a switch of protocols only if the client has requested it and the request is complete (RFC 9110, 7.8).
    fn check_upgrade(&self, response: Response) -> Result<Response, PeerError> {
        let is_agreed = self.request.upgrade.is_some()
            && response.upgrade.is_some()
            && self.traffic.pumps.upload.stage == Stage::Done;
        match response.head.status.is_informational() && !is_agreed {
            true => Err(PeerError::Invalid("the switch of protocols was not requested")),
            false => Ok(response),
        }
    }

    /// Is ready when the request is sent or the backend refuses more of it. The response then shows the backend's reason.
    fn poll_upload(&mut self, context: &mut Context<'_>, backend: &mut Backend) -> Poll<Result<(), Failure>> {
        let fields = &self.request.head.fields;
        let sender = &mut |context: &mut Context<'_>| self.body.poll_receive(context, self.client, fields);
        let Err(error) = ready!(self.traffic.pumps.upload.poll(context, sender, backend.peer())) else {
            return Poll::Ready(Ok(()));
        };
        self.log(&error, "cannot forward the body of a request");
        let status = match error {
            PumpError::Sender(PeerError::TooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
            PumpError::Sender(PeerError::Io(error)) if error.kind() == ErrorKind::StorageFull => {
                StatusCode::INSUFFICIENT_STORAGE
            }
            PumpError::Sender(_) | PumpError::Receiver(PeerError::Invalid(_)) => StatusCode::BAD_REQUEST,
            PumpError::Receiver(_) => return Poll::Ready(Ok(())),
        };
        if self.traffic.attempt != Attempt::Failed {
            self.traffic.attempt = Attempt::Uncounted;
        }
        Poll::Ready(Err(Failure::Status(status)))
    }

    fn poll_bodies(
        &mut self,
        context: &mut Context<'_>,
        backend: &mut Backend,
        status: StatusCode,
    ) -> Poll<Result<(), Failure>> {
        let upload = self.poll_upload(context, backend)?;
        let Pump { stage, bytes, .. } = self.traffic.pumps.download;
        let has_body = may_have_body(self.request.head.method == Method::HEAD, status);
        let sender = &mut |context: &mut Context<'_>| match has_body {
            true => {
                let received = backend.peer().poll_receive(context);
                if let Poll::Ready(Ok(Frame::Trailers(fields))) = &received {
                    self.traffic.attempt.record_trailers(fields);
                }
                received
            }
            false => Poll::Ready(Ok(Frame::END)),
        };
        let wait = match self.traffic.pumps.download.poll(context, sender, self.client) {
            // A backend that has refused a request does not need the rest of it.
            Poll::Ready(Ok(())) if upload.is_ready() || !status.is_success() => return Poll::Ready(Ok(())),
            Poll::Ready(Ok(())) => Wait::RequestBody,
            Poll::Ready(Err(error)) => {
                self.log(&error, "cannot forward the body of a response");
                let (PumpError::Sender(cause) | PumpError::Receiver(cause)) = &error;
                self.client.abort(cause);
                if matches!(error, PumpError::Sender(_)) {
                    self.traffic.attempt = Attempt::Failed;
                } else if self.traffic.pumps.download.bytes == bytes {
                    // The cancellation of an HTTP/2 client appears as this error. The attempt is judged by the wait that it interrupted.
                    self.traffic.pumps.download.stage = stage;
                }
                return Poll::Ready(Err(BAD_GATEWAY));
            }
            Poll::Pending if self.traffic.pumps.download.stage == Stage::WaitingForSender => {
                Wait::ResponseBody
            }
            Poll::Pending => Wait::SlowClient,
        };
        self.poll_interrupted(context, wait).map(Err)
    }

    /// Is ready when the client has cancelled the request or a deadline has passed.
    fn poll_interrupted(&mut self, context: &mut Context<'_>, wait: Wait) -> Poll<Failure> {
        if self.client.poll_cancelled(context).is_ready() {
            return Poll::Ready(Failure::Cancelled);
        }
        if self.traffic.pumps.take_activity() {
            self.timeouts.last_activity = Instant::now();
            self.traffic.attempt.record_activity(self.timeouts.last_activity);
            self.stall = None;
        }
        let deadline = self.timeouts.deadline(wait);
        if self.stall.is_none()
            && self.traffic.attempt.result(&self.traffic.pumps) == Some(AttemptResult::Failure)
            && let Some(SocketAddr::V4(pod)) = self.traffic.pod
        {
            let stalled_at = self.timeouts.last_activity + STALL_AFTER;
            ready!(self.timer.poll_until(context, deadline.min(stalled_at)));
            self.stall = Some(self.recorder.begin_stall(pod.ip().to_bits()));
        }
        ready!(self.timer.poll_until(context, deadline));
        if wait == Wait::ResponseBody && self.traffic.pumps.upload.stage != Stage::WaitingForSender {
            self.traffic.attempt = Attempt::Failed;
        }
        Poll::Ready(Failure::Status(match self.traffic.pumps.upload.stage {
            Stage::WaitingForSender if self.timeouts.total_deadline != Some(deadline) => {
                StatusCode::REQUEST_TIMEOUT
            }
            _ => StatusCode::GATEWAY_TIMEOUT,
        }))
    }

    fn log(&self, error: &dyn std::error::Error, message: &str) {
        let (host, pod) = (
            &self.request.head.host.name,
            self.traffic.pod.map(tracing::field::display),
        );
        tracing::debug!(host, pod, %error, "{message}");
    }
}

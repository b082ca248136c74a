//! The deadlines of a forwarded request. Pure.

use std::time::Duration;

use tokio::time::Instant;

use crate::proxy::head::RequestHead;
use crate::proxy::routing::{HttpVersion, Upstream};

/// How long an exchange may be silent before the response begins, unless its route sets a timeout. nginx's default.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a response, an upgraded connection or a gRPC call may be silent in both directions.
pub(crate) const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The event that an exchange waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    ResponseHead,
    ResponseBody,
    /// The client has not accepted the data so far. That is no silence of the backend.
    SlowClient,
    /// The response is complete, and the request is not.
    RequestBody,
}

/// The time limits of one request.
#[derive(Debug)]
pub(super) struct Timeouts {
    /// The longest silence before the response begins.
    head: Duration,
    /// The longest silence afterwards.
    pub(super) idle: Duration,
    /// When data last moved in either direction.
    pub(super) last_activity: Instant,
    /// Gateway API's `timeouts.request`.
    request_deadline: Option<Instant>,
    /// Gateway API's `timeouts.backendRequest`, which applies to each attempt.
    attempt_timeout: Option<Duration>,
    /// The earlier of these two for the current attempt.
    pub(super) total_deadline: Option<Instant>,
}

impl Timeouts {
    pub(super) fn new(upstream: &Upstream, head: &RequestHead, now: Instant) -> Self {
        let total = upstream.request_timeout.max(upstream.backend_timeout);
        let idle = upstream.idle_timeout;
        let idle = idle.unwrap_or(STREAM_IDLE_TIMEOUT.max(total.unwrap_or_default()));
        // A gRPC server sends its response head with the first message, and a call carries its own deadline.
        let is_grpc = upstream.http_version == HttpVersion::Http2 && head.is_grpc();
        let has_default = upstream.idle_timeout.is_none() && total.is_none() && !is_grpc;
        // GEP-1742: a timeout of zero disables the limit.
        let limit = |timeout: Option<Duration>| timeout.filter(|timeout| !timeout.is_zero());
        Self {
            head: if has_default { RESPONSE_TIMEOUT } else { idle },
            idle,
            last_activity: now,
            request_deadline: limit(upstream.request_timeout).map(|timeout| now + timeout),
            attempt_timeout: limit(upstream.backend_timeout),
            total_deadline: None,
        }
    }

    pub(super) fn begin_attempt(&mut self, now: Instant) {
        self.last_activity = now;
        let attempt = self.attempt_timeout.map(|timeout| now + timeout);
        self.total_deadline = self.request_deadline.into_iter().chain(attempt).min();
    }

    pub(super) fn deadline(&self, wait: Wait) -> Instant {
        let silence = match wait {
            Wait::ResponseHead => self.head,
            Wait::ResponseBody => self.idle,
            Wait::SlowClient => self.idle.max(STREAM_IDLE_TIMEOUT),
            Wait::RequestBody => self.idle.min(RESPONSE_TIMEOUT),
        };
        let deadline = self.last_activity + silence;
        self.total_deadline.map_or(deadline, |total| total.min(deadline))
    }
}

//! Decides whether an attempt counts against its pod. Canary rollouts compare these counts. Pure.

use std::time::Duration;

use tokio::time::Instant;

use crate::proxy::head::{Fields, RequestHead};
use crate::proxy::message::{Length, Response};
use crate::proxy::pump::{Pumps, Stage};
use crate::proxy::reports::AttemptResult;

/// The prefixes of the media types whose responses may be idle for any time.
const STREAM_TYPES: [&str; 7] = [
    "text/event-stream",
    "application/grpc",
    "application/connect+",
    "application/x-ndjson",
    "application/json-seq",
    "application/stream+json",
    "multipart/x-mixed-replace",
];
/// A body of unknown length that still moves this long after its head is a stream, whatever its media type.
const STREAM_AFTER: Duration = Duration::from_secs(1);

/// The state of one attempt to get a response from a pod. An attempt can end in any state, because the client may disconnect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Attempt {
    /// No attempt is in progress, or its failure is not the pod's fault.
    #[default]
    Uncounted,
    AwaitingHead,
    /// The pod is sending a body, and the client waits for its end.
    Responding,
    /// Like `Responding`, but the body has no declared length and may prove to be a stream. It began at this time.
    OpenEnded(Instant),
    /// A gRPC call with a deadline. The pod owes one message, after which the call may be a stream.
    AwaitingMessage,
    /// The pod is sending a response that may be endless, so it is normal that the client closes it.
    Streaming,
    Failed,
}

impl Attempt {
    pub(super) fn from_response(response: &Response) -> Self {
        match response.head.status.as_u16() {
            500.. => Self::Failed,
            101 => Self::Streaming,
            _ => Self::Responding,
        }
    }

    /// Decides whether a response may be endless. A response that has arrived in one piece needs no such decision.
    pub(super) fn classify_unfinished(&mut self, request: &RequestHead, response: &Response, now: Instant) {
        if *self == Self::Responding && response.length == Length::Unknown {
            *self = match declares_stream(&response.head.fields) {
                true if request.fields.contains("grpc-timeout") => Self::AwaitingMessage,
                true => Self::Streaming,
                false => Self::OpenEnded(now),
            };
        }
    }

    pub(super) fn record_activity(&mut self, now: Instant) {
        if matches!(*self, Self::OpenEnded(start) if now >= start + STREAM_AFTER) {
            *self = Self::Streaming;
        }
    }

    /// Fails the attempt if the last fields of its response have a gRPC status that corresponds to 5xx (googleapis,
    /// google/rpc/code.proto): UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE or DATA_LOSS.
    pub(super) fn record_trailers(&mut self, fields: &Fields) {
        if matches!(
            fields.get("grpc-status"),
            Some(b"2" | b"4" | b"12" | b"13" | b"14" | b"15")
        ) {
            *self = Self::Failed;
        }
    }

    /// Returns the result of an attempt that ends now, or `None` if it does not count.
    pub(super) fn result(self, pumps: &Pumps) -> Option<AttemptResult> {
        let is_body_awaited = pumps.download.stage == Stage::WaitingForSender;
        let owes_data = match self {
            Self::Uncounted => return None,
            Self::Failed => return Some(AttemptResult::Failure),
            Self::AwaitingHead => true,
            Self::Responding | Self::OpenEnded(_) => is_body_awaited,
            Self::AwaitingMessage => is_body_awaited && pumps.download.bytes == 0,
            Self::Streaming => false,
        };
        match owes_data {
            // The pod was waiting for the client's body.
            true if pumps.upload.stage == Stage::WaitingForSender => None,
            true => Some(AttemptResult::Failure),
            false => Some(AttemptResult::Success),
        }
    }
}

/// Whether the fields of a response announce a stream. Programs that stream through nginx disable its buffering.
fn declares_stream(fields: &Fields) -> bool {
    let has_prefix = |value: Option<&[u8]>, prefix: &str| {
        value
            .and_then(|it| it.get(..prefix.len()))
            .is_some_and(|it| it.eq_ignore_ascii_case(prefix.as_bytes()))
    };
    let media_type = fields.get("content-type");
    STREAM_TYPES.iter().any(|prefix| has_prefix(media_type, prefix))
        || has_prefix(fields.get("x-accel-buffering"), "no")
}

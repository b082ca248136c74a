//! A request body that can be sent again if the backend has not processed the first attempt.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::StatusCode;
use hyper::body::{Body, Frame};

use super::body::{BodyError, ProxyBody};
use super::headers::remove_forwarded;

/// The body of one request, shared by its attempts.
pub(super) struct ReplayBody(Arc<Mutex<ReplayState>>);

/// The body of one attempt. It fails once a later attempt has begun.
pub(super) struct AttemptBody {
    shared: Arc<Mutex<ReplayState>>,
    number: usize,
    /// The data of earlier attempts, which is sent first.
    prefix: Option<Bytes>,
}

struct ReplayState {
    source: ProxyBody,
    attempt: usize,
    /// All data read so far; `None` once the body cannot be sent again.
    recorded: Option<Vec<u8>>,
    recorded_max: usize,
    is_finished: bool,
    /// Whether the last read had to wait for the client.
    is_waiting: bool,
    /// The status for the client after the body has failed.
    error_status: Option<StatusCode>,
}

impl ReplayBody {
    /// Wraps a body. It can be sent again until more than `recorded_max` bytes were read.
    pub(super) fn new(source: ProxyBody, recorded_max: usize) -> Self {
        Self(Arc::new(Mutex::new(ReplayState {
            is_finished: source.is_end_stream(),
            source,
            attempt: 0,
            recorded: Some(Vec::new()),
            recorded_max,
            is_waiting: false,
            error_status: None,
        })))
    }

    /// Returns the body for the next attempt, or `None` if its beginning is lost.
    pub(super) fn next_attempt(&self) -> Option<AttemptBody> {
        let mut shared = lock(&self.0);
        let prefix = Bytes::copy_from_slice(shared.recorded.as_ref()?);
        shared.attempt += 1;
        Some(AttemptBody {
            shared: self.0.clone(),
            number: shared.attempt,
            prefix: Some(prefix).filter(|prefix| !prefix.is_empty()),
        })
    }

    /// Returns whether the backend waits for more of the body from the client.
    pub(super) fn is_waiting(&self) -> bool {
        lock(&self.0).is_waiting
    }

    /// Returns the status for the client if the body has failed.
    pub(super) fn error_status(&self) -> Option<StatusCode> {
        lock(&self.0).error_status
    }
}

impl Drop for ReplayBody {
    fn drop(&mut self) {
        lock(&self.0).recorded = None;
    }
}

impl ReplayState {
    fn record(&mut self, frame: &Frame<Bytes>) {
        self.is_finished = frame.is_trailers() || self.source.is_end_stream();
        match (&mut self.recorded, frame.data_ref()) {
            // Copy the data instead of keeping the `Bytes`, because a small `Bytes` can keep a whole read buffer alive.
            (Some(recorded), Some(data)) if recorded.len() + data.len() <= self.recorded_max => {
                recorded.extend_from_slice(data);
            }
            _ => self.recorded = None,
        }
    }
}

impl Body for AttemptBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let mut shared = lock(&this.shared);
        if shared.attempt != this.number {
            return Poll::Ready(Some(Err(BodyError::Superseded)));
        }
        if let Some(prefix) = this.prefix.take() {
            return Poll::Ready(Some(Ok(Frame::data(prefix))));
        }
        if shared.is_finished {
            return Poll::Ready(None);
        }
        let polled = Pin::new(&mut shared.source).poll_frame(context);
        let polled = polled.map_ok(without_forwarded_trailers);
        shared.is_waiting = polled.is_pending();
        match &polled {
            Poll::Pending => {}
            Poll::Ready(None) => shared.is_finished = true,
            Poll::Ready(Some(Ok(frame))) => shared.record(frame),
            Poll::Ready(Some(Err(error))) => {
                shared.recorded = None;
                shared.error_status = Some(match error {
                    BodyError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
                    BodyError::IdleTimeout => StatusCode::REQUEST_TIMEOUT,
                    BodyError::Connection(_) | BodyError::Truncated | BodyError::Superseded => {
                        StatusCode::BAD_REQUEST
                    }
                });
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        let shared = lock(&self.shared);
        self.prefix.is_none() && shared.attempt == self.number && shared.is_finished
    }
}

/// Removes the fields that only the proxy may set from a trailers frame, because some backends merge trailer fields into the header fields.
fn without_forwarded_trailers(frame: Frame<Bytes>) -> Frame<Bytes> {
    match frame.into_trailers() {
        Ok(mut trailers) => {
            remove_forwarded(&mut trailers);
            Frame::trailers(trailers)
        }
        Err(frame) => frame,
    }
}

fn lock(shared: &Mutex<ReplayState>) -> MutexGuard<'_, ReplayState> {
    // After a panic the exchange fails, and nothing else uses this state.
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

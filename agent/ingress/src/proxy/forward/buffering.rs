//! Reads a request body of unknown length before it is forwarded (nginx, `proxy_request_buffering`).
//!
//! WSGI and CGI programs read only a body that has a `Content-Length`. The proxy has no access to files, so it buffers in memory. A body
//! above [`BODY_BYTES_MAX`] is forwarded chunked. Other requests can delay a body, but never change its framing.

use std::future::poll_fn;
use std::net::IpAddr;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use tokio::time::{Instant, timeout};

use super::LOG_TARGET;
use super::buffer_slots::{BODY_BYTES_MAX, BufferSlots, Slot};
use super::timeouts::{Timeouts, Wait};
use crate::proxy::message::{Client, Length, Request};
use crate::proxy::net::Timer;
use crate::proxy::routing::{HttpVersion, Upstream};

/// How long a body waits for a slot. A parallel upload of the same client needs this time to fill the largest slot at 28 kB/s.
const SLOT_TIMEOUT: Duration = Duration::from_secs(600);
/// A body up to this size needs no slot, so that slow uploads cannot affect ordinary forms. The limit on requests bounds this memory.
pub(super) const UNCOUNTED_BYTES_MAX: usize = 64 << 10;

/// Data that occupies its slot until it is dropped.
#[derive(Default)]
struct Buffer {
    data: Vec<u8>,
    slot: Option<Slot>,
}

/// Returns whether the body of a request is buffered. An HTTP/2 backend needs no length, and its calls may stream in both directions.
pub(super) fn is_buffered(request: &Request, upstream: &Upstream) -> bool {
    request.length == Length::Unknown
        && upstream.buffers_requests
        && upstream.http_version == HttpVersion::Http1
        && !request.head.is_grpc()
}

/// Returns the body, or its beginning if it is too large. For a whole body, it sets the request's length and drops the trailers.
pub(super) async fn read_body(
    request: &mut Request,
    upstream: &Upstream,
    client: &mut dyn Client,
    timer: &mut Timer,
    slots: &BufferSlots,
    source: IpAddr,
) -> Result<Bytes, StatusCode> {
    let mut buffer = Buffer::default();
    let mut timeouts = Timeouts::new(upstream, &request.head, Instant::now());
    loop {
        let frame = poll_fn(|context| match client.poll_receive(context) {
            Poll::Ready(frame) => Poll::Ready(frame.map_err(|error| {
                tracing::debug!(target: LOG_TARGET, %error, "cannot read the body of a request");
                StatusCode::BAD_REQUEST
            })),
            Poll::Pending => timer
                .poll_until(context, timeouts.deadline(Wait::ResponseHead))
                .map(|()| Err(StatusCode::REQUEST_TIMEOUT)),
        })
        .await?;
        let length = (buffer.data.len() + frame.data().len()) as u64;
        if upstream.body_bytes_max.is_some_and(|limit| length > limit) {
            return Err(StatusCode::PAYLOAD_TOO_LARGE);
        }
        tokio::select! {
            biased;
            appended = timeout(SLOT_TIMEOUT, buffer.append(frame.data(), slots, source)) => {
                appended.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
            }
            () = poll_fn(|context| client.poll_cancelled(context)) => return Err(StatusCode::BAD_REQUEST),
        }
        timeouts.last_activity = Instant::now();
        if frame.is_last() {
            request.length = Length::Exact(length);
        }
        if frame.is_last() || buffer.data.len() > BODY_BYTES_MAX {
            return Ok(Bytes::from_owner(buffer));
        }
    }
}

impl Buffer {
    /// Appends the data of one frame. No frame may follow the one that exceeds [`BODY_BYTES_MAX`].
    async fn append(&mut self, data: &[u8], slots: &BufferSlots, source: IpAddr) {
        let length = self.data.len() + data.len();
        let capacity = length.next_power_of_two().min(BODY_BYTES_MAX);
        if capacity > self.slot.as_ref().map_or(UNCOUNTED_BYTES_MAX, |slot| slot.bytes) {
            self.slot = slots.acquire(source, capacity).await;
        }
        self.data.reserve_exact(capacity.max(length) - self.data.len());
        self.data.extend_from_slice(data);
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

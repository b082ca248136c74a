//! Reads a request body of unknown length before it is forwarded (nginx, `proxy_request_buffering`).
//!
//! WSGI and CGI programs read only a body that has a `Content-Length`. The proxy has no access to files, so it buffers in memory. A body
//! that exceeds a limit is forwarded chunked.

use std::future::poll_fn;
use std::task::Poll;

use bytes::Bytes;
use http::StatusCode;
use tokio::time::Instant;

use super::LOG_TARGET;
use super::timeouts::{Timeouts, Wait};
use crate::proxy::budget::{Budget, Reservation};
use crate::proxy::message::{Client, Length, Request};
use crate::proxy::net::Timer;
use crate::proxy::routing::{HttpVersion, Upstream};

/// The limit for one body. By default, ingress-nginx refuses bodies above 1 MiB.
const BODY_BYTES_MAX: usize = 16 << 20;
/// The limit for all bodies of a proxy together.
pub(crate) const BUFFERED_BYTES_MAX: usize = 128 << 20;
/// A body up to this size is always buffered, so that slow uploads cannot affect ordinary forms. The limit on requests bounds this memory.
const UNCOUNTED_BYTES_MAX: usize = 64 << 10;

/// Data that counts towards the budget until it is dropped.
struct Buffer {
    data: Vec<u8>,
    reservation: Reservation,
}

/// Returns whether the body of a request is buffered. An HTTP/2 backend needs no length, and its calls may stream in both directions.
pub(super) fn is_buffered(request: &Request, upstream: &Upstream) -> bool {
    request.length == Length::Unknown
        && upstream.buffers_requests
        && upstream.http_version == HttpVersion::Http1
        && !request.head.is_grpc()
}

/// Returns the body, or its beginning if it exceeds a limit. For a whole body, it sets the request's length and drops the trailers.
pub(super) async fn read_body(
    request: &mut Request,
    upstream: &Upstream,
    client: &mut dyn Client,
    timer: &mut Timer,
    budget: &Budget,
) -> Result<Bytes, StatusCode> {
    let mut buffer = Buffer::new(budget);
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
        timeouts.last_activity = Instant::now();
        let fits = buffer.append(frame.data());
        let length = buffer.data.len() as u64;
        if upstream.body_bytes_max.is_some_and(|limit| length > limit) {
            return Err(StatusCode::PAYLOAD_TOO_LARGE);
        }
        if frame.is_last() {
            request.length = Length::Exact(length);
        }
        if frame.is_last() || !fits {
            return Ok(Bytes::from_owner(buffer));
        }
    }
}

impl Buffer {
    fn new(budget: &Budget) -> Self {
        Self {
            data: Vec::new(),
            reservation: budget.empty_reservation(),
        }
    }

    /// Appends the data of one frame. Returns false if that exceeds a limit; no frame may follow then.
    fn append(&mut self, data: &[u8]) -> bool {
        let length = self.data.len() + data.len();
        let fits = self.reserve(length.next_power_of_two());
        let capacity = if fits { length.next_power_of_two() } else { length };
        self.data.reserve_exact(capacity - self.data.len());
        self.data.extend_from_slice(data);
        fits
    }

    fn reserve(&mut self, capacity: usize) -> bool {
        capacity <= UNCOUNTED_BYTES_MAX || (capacity <= BODY_BYTES_MAX && self.reservation.grow_to(capacity))
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exhausted_budget_admits_only_small_bodies_until_a_buffer_is_dropped() {
        let budget = Budget::new(BUFFERED_BYTES_MAX);
        let mut large =
            Vec::from_iter((0..BUFFERED_BYTES_MAX / BODY_BYTES_MAX).map(|_| Buffer::new(&budget)));
        assert!(large.iter_mut().all(|buffer| buffer.reserve(BODY_BYTES_MAX)));
        let mut small = Buffer::new(&budget);
        assert!(small.append(&[0; UNCOUNTED_BYTES_MAX]));
        assert!(!small.append(b"x"));
        large.pop();
        assert!(Buffer::new(&budget).reserve(BODY_BYTES_MAX));
    }
}

//! Reads a request body of unknown length before it is forwarded (nginx, `proxy_request_buffering`).
//!
//! WSGI and CGI programs read only a body that has a `Content-Length`. A small body stays in memory, and a larger one goes to the spool.
//! A body that outgrows the spool is forwarded chunked, and its request fails if the backend responds without reading it.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::StatusCode;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;

use super::spool::{SpoolError, SpoolFile};
use super::timeouts::{Timeouts, Wait};
use crate::proxy::message::{Client, Length, Request};
use crate::proxy::net::{BUFFER_BYTES, Timer};
use crate::proxy::routing::{HttpVersion, Upstream};

/// A body has at most this much data in memory, and one frame. The limit on requests bounds the total.
const MEMORY_BYTES_MAX: usize = 64 << 10;
/// A smaller body is never forwarded chunked. It could fit into the socket buffers, which would hide that the backend has not read it.
const CHUNKED_BYTES_MIN: u64 = 32 << 20;

/// The data that was read before the first attempt: `spooled` bytes in the file, followed by `tail`.
pub(super) struct BufferedBody {
    file: Arc<SpoolFile>,
    spooled: u64,
    tail: Bytes,
    /// The number of bytes that the current attempt has received.
    sent: u64,
    reading: Option<JoinHandle<Result<Vec<u8>, SpoolError>>>,
}

/// Returns whether the body of a request is buffered. An HTTP/2 backend needs no length, and its calls may stream in both directions.
/// gRPC-Web has no client streams, so it is buffered like any other request.
pub(super) fn is_buffered(request: &Request, upstream: &Upstream) -> bool {
    let is_grpc_web = || {
        request
            .head
            .fields
            .get("content-type")
            .is_some_and(|value| value.starts_with(b"application/grpc-web"))
    };
    request.length == Length::Unknown
        && upstream.buffers_requests
        && upstream.http_version == HttpVersion::Http1
        && (!request.head.is_grpc() || is_grpc_web())
}

/// Returns the body, or its beginning if it is too large. For a whole body, it sets the request's length and drops the trailers.
pub(super) async fn read_body(
    request: &mut Request,
    upstream: &Upstream,
    client: &mut dyn Client,
    timer: &mut Timer,
    file: SpoolFile,
) -> Result<Box<BufferedBody>, StatusCode> {
    let (mut body, mut data) = (Box::new(BufferedBody::new(file)), Vec::new());
    let mut timeouts = Timeouts::new(upstream, &request.head, Instant::now());
    loop {
        let frame = poll_fn(|context| match client.poll_receive(context) {
            Poll::Ready(frame) => Poll::Ready(frame.map_err(|error| {
                tracing::debug!(%error, "cannot read the body of a request");
                StatusCode::BAD_REQUEST
            })),
            Poll::Pending => timer
                .poll_until(context, timeouts.deadline(Wait::ResponseHead))
                .map(|()| Err(StatusCode::REQUEST_TIMEOUT)),
        })
        .await?;
        let length = body.spooled + (data.len() + frame.data().len()) as u64;
        if upstream.body_bytes_max.is_some_and(|limit| length > limit) {
            return Err(StatusCode::PAYLOAD_TOO_LARGE);
        }
        data.extend_from_slice(frame.data());
        if frame.is_last() {
            (request.length, body.tail) = (Length::Exact(length), data.into());
            return Ok(body);
        }
        if data.len() > MEMORY_BYTES_MAX
            && let Err(error) = body.spool(std::mem::take(&mut data).into()).await
        {
            let host = &request.head.host.name;
            if body.spooled < CHUNKED_BYTES_MIN || matches!(error, SpoolError::Evicted) {
                tracing::warn!(host, length, %error, "cannot buffer the body of a request");
                return Err(StatusCode::INSUFFICIENT_STORAGE);
            }
            tracing::warn!(host, length, %error, "forwarding the body of a request without Content-Length");
            return Ok(body);
        }
        timeouts.last_activity = Instant::now();
    }
}

impl BufferedBody {
    fn new(file: SpoolFile) -> Self {
        Self {
            file: Arc::new(file),
            spooled: 0,
            tail: Bytes::new(),
            sent: 0,
            reading: None,
        }
    }

    pub(super) fn length(&self) -> u64 {
        self.spooled + self.tail.len() as u64
    }

    pub(super) fn is_spooled(&self) -> bool {
        self.spooled > 0
    }

    pub(super) fn is_sent(&self) -> bool {
        self.sent == self.length()
    }

    pub(super) fn rewind(&mut self) {
        (self.sent, self.reading) = (0, None);
    }

    /// Returns the next data. Do not call it once the body is sent.
    pub(super) fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Result<Bytes, SpoolError>> {
        if self.sent == self.spooled {
            self.sent = self.length();
            return Poll::Ready(Ok(self.tail.clone()));
        }
        let reading = self.reading.get_or_insert_with(|| {
            let (file, offset) = (self.file.clone(), self.sent);
            let bytes = BUFFER_BYTES.min(usize::try_from(self.spooled - offset).unwrap_or(usize::MAX));
            spawn_blocking(move || file.read(offset, bytes))
        });
        let read = ready!(Pin::new(reading).poll(context));
        self.reading = None;
        let data = read.map_err(io::Error::from)??;
        self.sent += data.len() as u64;
        Poll::Ready(Ok(data.into()))
    }

    /// Appends data to the file. After a failure, the data is the tail.
    async fn spool(&mut self, data: Bytes) -> Result<(), SpoolError> {
        self.tail = data.clone();
        let (file, length) = (self.file.clone(), self.spooled);
        spawn_blocking(move || file.append(length, &data))
            .await
            .map_err(io::Error::from)??;
        self.spooled += std::mem::take(&mut self.tail).len() as u64;
        Ok(())
    }
}

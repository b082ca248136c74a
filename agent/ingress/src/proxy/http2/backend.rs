//! An HTTP/2 connection to a backend.

use std::cell::Cell;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::RecvStream;
use h2::client::{Builder, ResponseFuture, SendRequest};
use http::uri::Scheme;

use super::convert::{export_request, import_response};
use super::stream::{SEND_QUEUE_BYTES, Sender, poll_receive};
use crate::proxy::message::{Frame, Peer, PeerError, RESPONSE_HEAD_BYTES_MAX, Request, Response};
use crate::proxy::net::Socket;

/// The maximum number of concurrent requests on one connection. Servers should allow this many (RFC 9113, 6.5.2); further requests could
/// wait behind long streams.
const STREAMS_MAX: usize = 100;
/// Response bytes that the proxy buffers for one slow client.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The flow-control window of a connection. It covers the windows of all streams, because a few slow clients would otherwise stall every
/// response on the connection.
const CONNECTION_WINDOW_BYTES: u32 = STREAM_WINDOW_BYTES * (STREAMS_MAX as u32 + 1);

/// A handle of a connection. The connection closes after the last handle and stream are dropped.
#[derive(Clone)]
pub(crate) struct BackendConnection {
    requests: SendRequest<Bytes>,
    scheme: Scheme,
    /// Whether the backend has refused a stream. Each stream has a clone, so the reference count is also the number of streams.
    has_refused: Rc<Cell<bool>>,
}

/// The stream of one request.
pub(crate) struct BackendStream {
    sender: Sender,
    response: ResponseFuture,
    /// `None` until the head of the response has arrived.
    body: Option<RecvStream>,
    has_refused: Rc<Cell<bool>>,
}

impl BackendConnection {
    /// Begins HTTP/2 with prior knowledge (RFC 9113, 3.3), and starts the task that serves the connection.
    pub(crate) async fn start(socket: Socket, pod: SocketAddr) -> Result<Self, PeerError> {
        let scheme = match socket {
            Socket::Plain(_) => Scheme::HTTP,
            Socket::Tls(_) => Scheme::HTTPS,
        };
        let handshake = Builder::new()
            .enable_push(false)
            .initial_max_send_streams(STREAMS_MAX)
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_header_list_size(RESPONSE_HEAD_BYTES_MAX as u32)
            .max_send_buffer_size(SEND_QUEUE_BYTES)
            .handshake(socket);
        let (requests, connection) = handshake.await?;
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%pod, %error, "a connection to a pod failed");
            }
        });
        Ok(Self {
            requests,
            scheme,
            has_refused: Rc::default(),
        })
    }

    /// Returns whether the connection has neither failed nor refused requests.
    pub(crate) fn is_open(&mut self) -> bool {
        let ready = self.requests.poll_ready(&mut Context::from_waker(Waker::noop()));
        !self.has_refused.get() && !matches!(ready, Poll::Ready(Err(_)))
    }

    pub(crate) fn has_free_stream(&self) -> bool {
        Rc::strong_count(&self.has_refused) <= STREAMS_MAX
    }

    /// Queues the head of a request. After [`PeerError::Http2`], the backend has not received it.
    pub(crate) fn send_head(mut self, request: &Request) -> Result<BackendStream, PeerError> {
        let is_end = request.length.is_empty();
        let head = export_request(request, self.scheme)?;
        let (response, stream) = self.requests.send_request(head, is_end)?;
        Ok(BackendStream {
            sender: Sender::new(stream, is_end),
            response,
            body: None,
            has_refused: self.has_refused,
        })
    }
}

impl BackendStream {
    /// Returns the head of the final response.
    pub(crate) fn poll_head(&mut self, context: &mut Context<'_>) -> Poll<Result<Response, PeerError>> {
        let response = ready!(Pin::new(&mut self.response).poll(context));
        let response = response.inspect_err(|error| {
            if Self::is_unprocessed(error) {
                self.has_refused.set(true);
            }
        });
        let (parts, body) = response?.into_parts();
        Poll::Ready(import_response(&parts, self.body.insert(body).is_end_stream()))
    }

    /// Returns whether the backend guarantees that it has not processed a request (RFC 9113, 8.7).
    ///
    /// `h2` reports a received GOAWAY only for streams above its last stream identifier.
    pub(crate) fn is_unprocessed(error: &h2::Error) -> bool {
        error.is_remote() && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM))
    }
}

impl Peer for BackendStream {
    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<Result<Frame, PeerError>> {
        poll_receive(self.body.as_mut().ok_or(PeerError::Closed)?, context)
    }

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), PeerError>> {
        self.sender.poll_ready(context)
    }

    fn send(&mut self, frame: Frame) -> Result<(), PeerError> {
        self.sender.send(frame, std::convert::identity)
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<Result<(), PeerError>> {
        self.sender.poll_flush(context)
    }
}

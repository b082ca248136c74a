//! Serves the HTTP/2 connection of a client. The connection's task also runs all of its streams.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use h2::RecvStream;
use h2::server::{Builder, Connection, SendResponse};
use http::Method;
use tokio::time::Instant;

use super::batch::Batch;
use super::convert::{export_response, import_request};
use super::stream::{SEND_QUEUE_BYTES, Sender, poll_receive};
use super::window::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES, Window};
use crate::proxy::client_limits::RequestGuard;
use crate::proxy::connection::{CLOSE_TIMEOUT, IDLE_TIMEOUT, Session};
use crate::proxy::forward::{handle, reject};
use crate::proxy::message::{
    Client, Frame, Peer, PeerError, REQUEST_HEAD_BYTES_MAX, Rejection, Request, Response, may_have_body,
};
use crate::proxy::net::{Timer, Wire};

/// Concurrent requests on one connection.
const STREAMS_MAX: u32 = 256;
/// The memory overhead of one connection's small DATA frames. By default, `h2` would allow half of the connection's window.
const FRAME_OVERHEAD_BYTES_MAX: usize = 512 << 10;
/// A response body up to this size may wait in the queue without counting as a request. All streams together then hold 1 MiB.
const UNCOUNTED_BYTES_MAX: usize = 4 << 10;

/// Serves requests until the connection ends. The input begins with the connection preface.
pub(crate) async fn serve(session: &Session, wire: &mut Wire) -> Result<(), PeerError> {
    let (batch, mut lifetime) = (Batch::new(wire), Lifetime::new());
    let mut handshake = Builder::new()
        .max_header_list_size(REQUEST_HEAD_BYTES_MAX as u32)
        .max_concurrent_streams(STREAMS_MAX)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .data_frame_budget(FRAME_OVERHEAD_BYTES_MAX)
        .max_send_buffer_size(SEND_QUEUE_BYTES)
        .handshake(&batch);
    let handshake = poll_fn(|context| {
        if let Poll::Ready(connection) = Pin::new(&mut handshake).poll(context) {
            return Poll::Ready(Ok(connection?));
        }
        batch.flush(context)?;
        let expired = lifetime
            .timer
            .poll_until(context, lifetime.idle_since + CLOSE_TIMEOUT);
        expired.map(|()| Err(PeerError::Closed))
    });
    let mut connection: Connection<_, Bytes> = handshake.await?;
    let mut window = Window::new(&session.worker.server.window_budget);
    let mut draining = pin!(session.worker.draining.cancelled());
    // The timers of finished streams are still registered with the runtime, so new streams take them over.
    let (mut streams, mut timers) = (FuturesUnordered::new(), Vec::new());
    poll_fn(|context| {
        loop {
            while let Poll::Ready(Some(timer)) = streams.poll_next_unpin(context) {
                timers.push(timer);
                lifetime.record_request(streams.is_empty());
            }
            let is_draining = draining.as_mut().poll(context).is_ready() || batch.may_lose_entries();
            match lifetime.poll(context, streams.len(), is_draining) {
                Poll::Ready(Shutdown::Graceful) => {
                    connection.graceful_shutdown();
                    continue;
                }
                Poll::Ready(Shutdown::Immediate) => return Poll::Ready(Ok(())),
                Poll::Pending => {}
            }
            let known = streams.len();
            while let Poll::Ready(accepted) = connection.poll_accept(context) {
                let Some((request, responder)) = accepted.transpose()? else {
                    return Poll::Ready(Ok(()));
                };
                let (stream, request) = ClientStream::new(request, responder, &window);
                if let Some(size) = window.grow() {
                    connection.set_target_window_size(size);
                }
                streams.push(stream.serve(session, request, timers.pop().unwrap_or_default()));
            }
            if streams.len() == known {
                batch.flush(context)?;
                return Poll::Pending;
            }
        }
    })
    .await
}

/// Decides when a connection closes.
struct Lifetime {
    timer: Timer,
    /// When the connection opened, or when its last request ended.
    idle_since: Instant,
    was_used: bool,
    phase: Phase,
}

#[derive(Clone, Copy)]
enum Phase {
    Open,
    /// GOAWAY was sent because the proxy drains or the client needs a new connection. Requests in progress are completed.
    Draining,
    /// GOAWAY was sent because the connection had no request.
    Expired,
}

enum Shutdown {
    /// Send GOAWAY (RFC 9113, 6.8).
    Graceful,
    Immediate,
}

impl Lifetime {
    fn new() -> Self {
        Self {
            timer: Timer::default(),
            idle_since: Instant::now(),
            was_used: false,
            phase: Phase::Open,
        }
    }

    fn record_request(&mut self, is_last: bool) {
        self.was_used = true;
        if is_last {
            self.idle_since = Instant::now();
        }
    }

    fn poll(&mut self, context: &mut Context<'_>, streams: usize, is_draining: bool) -> Poll<Shutdown> {
        let (limit, next) = match (self.phase, is_draining) {
            (Phase::Open, true) if self.was_used || streams > 0 => {
                self.phase = Phase::Draining;
                return Poll::Ready(Shutdown::Graceful);
            }
            _ if streams > 0 => return Poll::Pending,
            // Clients retry when a reused connection closes, but not when a new one does. So a first request is still served.
            (Phase::Open, true) => (CLOSE_TIMEOUT, Some(Phase::Expired)),
            (Phase::Open, false) => (IDLE_TIMEOUT, Some(Phase::Expired)),
            (Phase::Draining, _) => (IDLE_TIMEOUT, None),
            (Phase::Expired, _) => (CLOSE_TIMEOUT, None),
        };
        ready!(self.timer.poll_until(context, self.idle_since + limit));
        let Some(next) = next else {
            return Poll::Ready(Shutdown::Immediate);
        };
        (self.phase, self.idle_since) = (next, Instant::now());
        Poll::Ready(Shutdown::Graceful)
    }
}

/// The stream of one request.
struct ClientStream {
    body: RecvStream,
    _upload: Option<Rc<()>>,
    responder: SendResponse<Bytes>,
    /// `None` until the head of the response is sent.
    sender: Option<Sender>,
    is_head_request: bool,
    /// The size of the response's body so far.
    sent_bytes: usize,
    /// Receives the guard when the whole response is queued.
    guard: Option<Arc<OnceLock<RequestGuard>>>,
}

/// Data in the queue of `h2`. Its request stays in progress until it is written, so the limits also bound the memory that a client pins
/// by withholding flow-control credit.
struct QueuedData {
    data: Bytes,
    _guard: Arc<OnceLock<RequestGuard>>,
}

impl AsRef<[u8]> for QueuedData {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl ClientStream {
    fn new(
        request: http::Request<RecvStream>,
        responder: SendResponse<Bytes>,
        window: &Window,
    ) -> (Self, Result<Request, Rejection>) {
        let (parts, body) = request.into_parts();
        let request = import_request(&parts, body.is_end_stream());
        let stream = Self {
            _upload: (!body.is_end_stream()).then(|| window.begin_upload()),
            body,
            responder,
            sender: None,
            is_head_request: parts.method == Method::HEAD,
            sent_bytes: 0,
            guard: None,
        };
        (stream, request)
    }

    /// Returns the timer for reuse. If the response is incomplete, `h2` resets the stream when it is dropped.
    async fn serve(
        mut self,
        session: &Session,
        mut request: Result<Request, Rejection>,
        mut timer: Timer,
    ) -> Timer {
        // A stream that was reset in the same read as its head must not cost a backend anything.
        if poll_fn(|context| Poll::Ready(self.poll_cancelled(context).is_ready())).await {
            return timer;
        }
        match &mut request {
            Ok(request) => {
                let admitted = handle(session, request, &mut self, &mut timer).await;
                if let (Some(admitted), Some(guard)) = (admitted, &self.guard) {
                    guard.get_or_init(|| admitted);
                }
            }
            Err(rejection) => reject(session, *rejection, &mut self),
        }
        timer
    }

    fn sender(&mut self) -> Result<&mut Sender, PeerError> {
        self.sender.as_mut().ok_or(PeerError::Closed)
    }
}

impl Peer for ClientStream {
    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<Result<Frame, PeerError>> {
        poll_receive(&mut self.body, context)
    }

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), PeerError>> {
        self.sender()?.poll_ready(context)
    }

    fn send(&mut self, frame: Frame) -> Result<(), PeerError> {
        self.sent_bytes = self.sent_bytes.saturating_add(frame.data().len());
        let is_counted = self.sent_bytes > UNCOUNTED_BYTES_MAX;
        let guard = is_counted.then(|| self.guard.get_or_insert_default().clone());
        self.sender()?.send(frame, |data| match guard {
            Some(_guard) => Bytes::from_owner(QueuedData { data, _guard }),
            None => data,
        })
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<Result<(), PeerError>> {
        self.sender()?.poll_flush(context)
    }
}

impl Client for ClientStream {
    fn send_head(&mut self, response: &Response) -> Result<(), PeerError> {
        let is_end = response.length.is_empty() || !may_have_body(self.is_head_request, response.head.status);
        let stream = self.responder.send_response(export_response(response)?, is_end)?;
        self.sender = Some(Sender::new(stream, is_end));
        Ok(())
    }

    fn abort(&mut self, cause: &PeerError) {
        if let Some(sender) = &mut self.sender {
            sender.reset(cause);
        }
    }

    fn poll_cancelled(&mut self, context: &mut Context<'_>) -> Poll<()> {
        match &mut self.sender {
            Some(sender) => sender.poll_reset(context),
            None => self.responder.poll_reset(context).map(drop),
        }
    }
}

//! Serves the HTTP/1 connection of a client.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use tokio::time::Instant;
use tokio_util::sync::WaitForCancellationFuture;

use super::decode::Decoder;
use super::encode::{CONTINUE, Encoder, put_response, response_framing};
use super::parse::{Framing, HeadParser, RequestOptions};
use super::stream::BodyStream;
use crate::proxy::connection::{CLOSE_TIMEOUT, IDLE_TIMEOUT, Session};
use crate::proxy::forward::{handle, reject};
use crate::proxy::message::{Client, Frame, Peer, PeerError, Rejection, Request, Response};
use crate::proxy::net::{Socket, Timer, Wire};

/// The beginning of the HTTP/2 connection preface, up to the byte at which an HTTP/1 parser fails (RFC 9113, 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2";

/// The connection of a client, which carries one request at a time.
pub(crate) struct ClientConnection<'a> {
    session: &'a Session,
    stream: BodyStream,
    parser: HeadParser,
    /// The options of the current request.
    options: RequestOptions,
    /// A response has begun on this connection.
    was_used: bool,
}

/// Why a connection carries no further HTTP/1 request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Closed,
    /// The client has begun HTTP/2 instead of a first request.
    Http2,
}

/// The result of waiting for a request.
enum Arrival {
    Request(Request),
    Rejected(Rejection),
    /// The client closed the connection, or the proxy stops waiting.
    None,
}

impl<'a> ClientConnection<'a> {
    pub(crate) fn new(session: &'a Session, socket: Socket) -> Self {
        Self {
            session,
            stream: BodyStream::new(socket),
            parser: HeadParser::default(),
            options: RequestOptions::default(),
            was_used: false,
        }
    }

    pub(crate) fn wire(&mut self) -> &mut Wire {
        &mut self.stream.wire
    }

    /// Serves requests until the connection ends.
    pub(crate) async fn serve(&mut self) -> Ending {
        let (session, mut timer) = (self.session, Timer::default());
        let mut draining = pin!(session.worker.draining.cancelled());
        let has_unread_input = loop {
            let mut deadline = Instant::now() + IDLE_TIMEOUT;
            let arrival =
                poll_fn(|context| self.poll_arrival(context, &mut timer, draining.as_mut(), &mut deadline));
            match arrival.await {
                Arrival::Request(ref mut request) => drop(handle(session, request, self, &mut timer).await),
                Arrival::Rejected(_) if !self.was_used && self.wire().input().starts_with(HTTP2_PREFACE) => {
                    return Ending::Http2;
                }
                Arrival::Rejected(rejection) => {
                    self.options = RequestOptions::default();
                    self.options.is_head = self.wire().input().starts_with(b"HEAD ");
                    reject(session, rejection, self);
                    break true;
                }
                Arrival::None => break false,
            }
            self.skip_buffered_body();
            if !self.options.is_persistent || !self.stream.is_between_messages() {
                break !self.stream.decoder.is_done() || !self.wire().input().is_empty();
            }
        };
        // A regular close, with TLS's close_notify, would present an aborted body as complete.
        if self.stream.encoder != Encoder::UntilClose {
            self.close(&mut timer, has_unread_input).await;
        }
        Ending::Closed
    }

    /// Waits for the next request until `deadline`, which a drain brings forward.
    fn poll_arrival(
        &mut self,
        context: &mut Context<'_>,
        timer: &mut Timer,
        draining: Pin<&mut WaitForCancellationFuture<'_>>,
        deadline: &mut Instant,
    ) -> Poll<Arrival> {
        if let Poll::Ready(arrival) = self.poll_head(context) {
            return Poll::Ready(arrival);
        }
        if draining.poll(context).is_ready() {
            // Clients retry when a reused connection closes, but not when a new one does. So a first request is still served.
            if self.was_used && self.wire().input().is_empty() {
                return Poll::Ready(Arrival::None);
            }
            *deadline = (*deadline).min(Instant::now() + CLOSE_TIMEOUT);
        }
        timer.poll_until(context, *deadline).map(|()| Arrival::None)
    }

    fn poll_head(&mut self, context: &mut Context<'_>) -> Poll<Arrival> {
        loop {
            match self.parser.tolerant_request(self.stream.wire.input()) {
                Ok(None) => {}
                Ok(Some((request, options))) => {
                    self.stream.decoder = Decoder::new(request.length.into());
                    self.options = options;
                    // A request that gets no response must be the last.
                    self.stream.encoder = Encoder::Length(0);
                    self.stream.wire.park();
                    return Poll::Ready(Arrival::Request(request));
                }
                Err(rejection) => return Poll::Ready(Arrival::Rejected(rejection)),
            }
            match ready!(self.stream.wire.poll_fill(context)) {
                Ok(1..) => {}
                Ok(0) => return Poll::Ready(Arrival::None),
                Err(error) => {
                    tracing::debug!(address = %self.session.info.peer, %error, "a client connection failed");
                    return Poll::Ready(Arrival::None);
                }
            }
        }
    }

    /// Drops the part of the request's body that has arrived but was not forwarded. After an error, the decoder is never done.
    fn skip_buffered_body(&mut self) {
        let BodyStream { wire, decoder, .. } = &mut self.stream;
        while !decoder.is_done() && matches!(decoder.decode(wire.input()), Ok(Some(_))) {}
    }

    /// Sends the queued output and closes the connection.
    ///
    /// Closing a socket with unread input sends a reset, which can destroy the response before the client reads it. So the proxy first reads
    /// until the client closes (RFC 9112, 9.6).
    async fn close(&mut self, timer: &mut Timer, has_unread_input: bool) {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        let (wire, mut is_shut_down) = (&mut self.stream.wire, false);
        let closed = poll_fn(|context| {
            if timer.poll_until(context, deadline).is_ready() {
                return Poll::Ready(Ok(()));
            }
            if !is_shut_down {
                ready!(wire.poll_shutdown(context))?;
                is_shut_down = true;
            }
            while has_unread_input && ready!(wire.poll_fill(context))? > 0 {
                wire.input().clear();
            }
            Poll::Ready(std::io::Result::Ok(()))
        });
        if let Err(error) = closed.await {
            tracing::debug!(address = %self.session.info.peer, %error, "a client connection failed");
        }
    }
}

impl Peer for ClientConnection<'_> {
    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<Result<Frame, PeerError>> {
        // RFC 9110, 10.1.1. The body is requested only now, when a backend is ready for it.
        if self.options.expects_continue {
            if self.wire().queued() == 0 {
                self.wire().output().extend_from_slice(CONTINUE);
            }
            ready!(self.wire().poll_flush(context))?;
            self.options.expects_continue = false;
        }
        self.stream.poll_receive(context)
    }

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), PeerError>> {
        self.stream.poll_ready(context)
    }

    fn send(&mut self, frame: Frame) -> Result<(), PeerError> {
        self.stream.send(frame)
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<Result<(), PeerError>> {
        self.stream.poll_flush(context)
    }
}

impl Client for ClientConnection<'_> {
    fn send_head(&mut self, response: &Response) -> Result<(), PeerError> {
        self.options.expects_continue = false;
        self.was_used = true;
        // Only after a success does the proxy wait for the rest of the request's body.
        let buffered = self.wire().input().len();
        let reads_body = response.head.status.is_success() || self.stream.decoder.ends_within(buffered);
        self.options.is_persistent &= reads_body
            && response_framing(response, &self.options) != Some(Framing::UntilClose)
            && !self.session.worker.draining.is_cancelled();
        self.stream.encoder = put_response(self.stream.wire.output(), response, &self.options);
        if response.upgrade.is_some() {
            self.stream.switch_protocols();
        }
        Ok(())
    }

    fn abort(&mut self, _: &PeerError) {
        self.options.is_persistent = false;
    }

    fn poll_cancelled(&mut self, context: &mut Context<'_>) -> Poll<()> {
        // While a body arrives, its reader notices the end of the connection. After a pipelined request, the next write notices it.
        if !self.stream.decoder.is_done() || !self.wire().input().is_empty() {
            return Poll::Pending;
        }
        match ready!(self.wire().poll_fill(context)) {
            Ok(1..) => Poll::Pending,
            Ok(0) | Err(_) => Poll::Ready(()),
        }
    }
}

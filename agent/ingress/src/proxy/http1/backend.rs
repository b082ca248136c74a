//! An HTTP/1.1 connection to a backend.

use std::io;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use http::Method;

use super::decode::Decoder;
use super::encode::put_request;
use super::parse::HeadParser;
use super::stream::BodyStream;
use crate::proxy::message::{PeerError, Request, Response};
use crate::proxy::net::Socket;

/// A connection that carries one exchange at a time.
pub(crate) struct BackendConnection {
    pub(crate) stream: BodyStream,
    parser: HeadParser,
    is_head_request: bool,
    /// The current response has arrived, and it allows another request.
    is_persistent: bool,
    has_delivery_timeout: bool,
}

impl BackendConnection {
    pub(crate) fn new(socket: Socket) -> Self {
        Self {
            stream: BodyStream::new(socket),
            parser: HeadParser::default(),
            is_head_request: false,
            is_persistent: false,
            has_delivery_timeout: false,
        }
    }

    /// Makes the next exchange fail unless the backend's kernel acknowledges the request within this time. The request must have no body,
    /// because the limit also applies while a backend does not read.
    pub(crate) fn limit_delivery(&mut self, timeout: Duration) -> io::Result<()> {
        self.has_delivery_timeout = true;
        self.stream.wire.socket().set_delivery_timeout(Some(timeout))
    }

    /// Queues the head of a request.
    pub(crate) fn send_head(&mut self, request: &Request) {
        self.stream.encoder = put_request(self.stream.wire.output(), request);
        self.is_head_request = request.head.method == Method::HEAD;
        self.is_persistent = false;
    }

    /// Returns the head of the final response.
    pub(crate) fn poll_head(&mut self, context: &mut Context<'_>) -> Poll<Result<Response, PeerError>> {
        loop {
            let parsed = self
                .parser
                .response(self.stream.wire.input(), self.is_head_request);
            if let Some((response, options)) = parsed.map_err(PeerError::Invalid)? {
                self.stream.decoder = Decoder::for_response(options.framing);
                self.is_persistent = options.is_persistent;
                if response.upgrade.is_some() {
                    self.stream.switch_protocols();
                }
                return Poll::Ready(Ok(response));
            }
            if ready!(self.stream.wire.poll_fill(context))? == 0 {
                return Poll::Ready(Err(PeerError::Closed));
            }
        }
    }

    /// Ends the exchange, and returns whether the connection can carry another.
    pub(crate) fn finish(&mut self) -> bool {
        self.stream.wire.park();
        if std::mem::take(&mut self.has_delivery_timeout) {
            self.is_persistent &= self.stream.wire.socket().set_delivery_timeout(None).is_ok();
        }
        self.is_persistent
            && !self.stream.decoder.has_tolerated_defect()
            && self.stream.is_between_messages()
            && self.stream.wire.input().is_empty()
    }

    /// Returns whether the backend has neither closed the idle connection nor sent anything. Unless it has, this needs no system call.
    pub(crate) fn is_silent(&mut self) -> bool {
        let context = &mut Context::from_waker(Waker::noop());
        self.stream.wire.poll_fill(context).is_pending()
    }
}

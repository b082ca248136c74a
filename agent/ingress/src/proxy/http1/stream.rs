//! Sends and receives bodies on an HTTP/1 connection.

use std::task::{Context, Poll, ready};

use super::decode::Decoder;
use super::encode::Encoder;
use super::parse::Framing;
use crate::proxy::message::{Frame, Peer, PeerError};
use crate::proxy::net::{Socket, Wire};

/// A connection, and the state of the two bodies that it currently carries.
pub(crate) struct BodyStream {
    pub(super) wire: Wire,
    pub(super) decoder: Decoder,
    pub(super) encoder: Encoder,
}

impl BodyStream {
    /// Wraps a connection that is between two messages.
    pub(super) fn new(socket: Socket) -> Self {
        Self {
            wire: Wire::new(socket),
            decoder: Decoder::new(Framing::Length(0)),
            encoder: Encoder::Done,
        }
    }

    /// Wraps a connection whose bytes are forwarded unchanged.
    pub(crate) fn opaque(socket: Socket) -> Self {
        let mut stream = Self::new(socket);
        stream.switch_protocols();
        stream
    }

    /// Treats all further bytes in each direction as one body.
    pub(super) fn switch_protocols(&mut self) {
        self.decoder = Decoder::new(Framing::UntilClose);
        self.encoder = Encoder::UntilClose;
    }

    /// Returns whether both messages are complete, so that the next ones could follow.
    pub(super) fn is_between_messages(&self) -> bool {
        self.decoder.is_done() && self.encoder == Encoder::Done && self.wire.queued() == 0
    }
}

impl Peer for BodyStream {
    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<Result<Frame, PeerError>> {
        loop {
            if let Some(frame) = self
                .decoder
                .decode(self.wire.input())
                .map_err(PeerError::Invalid)?
            {
                return Poll::Ready(Ok(frame));
            }
            if ready!(self.wire.poll_fill(context))? == 0 {
                return Poll::Ready(self.decoder.decode_end().ok_or(PeerError::Closed));
            }
        }
    }

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), PeerError>> {
        self.wire.poll_ready(context).map_err(PeerError::Io)
    }

    fn send(&mut self, frame: Frame) -> Result<(), PeerError> {
        let encoded = self.encoder.encode(frame, self.wire.output());
        let (data, suffix) = encoded.map_err(PeerError::Invalid)?;
        self.wire.queue(data, suffix);
        Ok(())
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<Result<(), PeerError>> {
        let flushed = match self.encoder {
            Encoder::Closing => self.wire.poll_shutdown(context),
            _ => self.wire.poll_flush(context),
        };
        flushed.map_err(PeerError::Io)
    }
}

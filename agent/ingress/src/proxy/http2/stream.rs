//! Sends and receives the bodies of one HTTP/2 stream.

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream};

use super::convert::{export_fields, import_trailers};
use crate::proxy::message::{Frame, Length, PeerError};
use crate::proxy::net::BUFFER_BYTES;

/// Data that may wait in the queue of one stream, in addition to one frame.
pub(super) const SEND_QUEUE_BYTES: usize = 2 * BUFFER_BYTES;
/// Smaller data is copied before it is queued, because it would keep the whole buffer that it was read into.
const SHARED_BYTES_MIN: usize = BUFFER_BYTES / 4;

/// The sending half of a stream whose head was sent.
pub(super) struct Sender {
    stream: SendStream<Bytes>,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// One frame may be queued regardless of flow control. Most bodies have only one.
    Ready,
    /// The next frame must wait until flow control has room beyond the queued data.
    Queued,
    Ended,
}

impl Sender {
    /// `is_end` is the flag END_STREAM of the head.
    pub(super) fn new(stream: SendStream<Bytes>, is_end: bool) -> Self {
        let state = if is_end { State::Ended } else { State::Ready };
        Self { stream, state }
    }

    pub(super) fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), PeerError>> {
        if self.state == State::Queued {
            self.stream.reserve_capacity(1);
            while self.stream.capacity() == 0 {
                ready!(self.stream.poll_capacity(context)).ok_or(PeerError::Closed)??;
            }
            // A stream that keeps its reservation while it has no data withholds a part of the connection's window from the others.
            self.stream.reserve_capacity(0);
            self.state = State::Ready;
        }
        Poll::Ready(Ok(()))
    }

    /// Queues a frame. `wrap` may attach an owner to its data, which is dropped when the data is written.
    pub(super) fn send(&mut self, frame: Frame, wrap: impl FnOnce(Bytes) -> Bytes) -> Result<(), PeerError> {
        if self.state == State::Ended {
            return Ok(());
        }
        let is_last = frame.is_last();
        self.state = if is_last { State::Ended } else { State::Queued };
        let data = match frame {
            Frame::Trailers(fields) => {
                return Ok(self
                    .stream
                    .send_trailers(export_fields(&fields, Length::Absent)?)?);
            }
            Frame::Data(data) | Frame::Last(data) if data.len() < SHARED_BYTES_MIN => {
                Bytes::copy_from_slice(&data)
            }
            Frame::Data(data) | Frame::Last(data) => data,
        };
        Ok(self.stream.send_data(wrap(data), is_last)?)
    }

    /// Fails if the peer has reset a stream that has more to send. The connection writes the queued frames by itself.
    pub(super) fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<Result<(), PeerError>> {
        match self.state != State::Ended && self.poll_reset(context).is_ready() {
            true => Poll::Ready(Err(PeerError::Closed)),
            false => Poll::Ready(Ok(())),
        }
    }

    /// Resets the stream. gRPC clients derive a status from the code, so the code of a backend's reset is passed on.
    pub(super) fn reset(&mut self, cause: &PeerError) {
        let received = match cause {
            PeerError::Http2(error) if error.is_remote() && error.is_reset() => error.reason(),
            _ => None,
        };
        // These two would claim that the response is complete, or that the request may be sent again.
        let received = received.filter(|code| ![Reason::NO_ERROR, Reason::REFUSED_STREAM].contains(code));
        self.stream.send_reset(received.unwrap_or(Reason::INTERNAL_ERROR));
    }

    /// Is ready when the stream was reset or its connection has failed.
    pub(super) fn poll_reset(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.stream.poll_reset(context).map(drop)
    }
}

/// Returns the next frame of a body. A reset before END_STREAM is an error, whatever its code.
pub(super) fn poll_receive(
    body: &mut RecvStream,
    context: &mut Context<'_>,
) -> Poll<Result<Frame, PeerError>> {
    Poll::Ready(Ok(match ready!(body.poll_data(context)).transpose()? {
        Some(data) => {
            body.flow_control().release_capacity(data.len())?;
            match body.is_end_stream() {
                true => Frame::Last(data),
                false => Frame::Data(data),
            }
        }
        None => match ready!(body.poll_trailers(context))? {
            Some(trailers) => Frame::Trailers(import_trailers(&trailers)),
            None => Frame::END,
        },
    }))
}

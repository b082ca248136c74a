//! The body of a request on its way to a backend: its size limit, and a copy for another attempt.

use std::io;
use std::task::{Context, Poll, ready};

use bytes::Bytes;

use super::buffering::BufferedBody;
use crate::proxy::forwarded::{is_ambiguous_name, remove_forwarded};
use crate::proxy::head::Fields;
use crate::proxy::message::{Frame, Length, Peer, PeerError, Request};

/// The body of one request, shared by its attempts.
pub(super) struct RequestBody {
    /// Bytes that remain until the size limit.
    left: u64,
    buffered: Option<Box<BufferedBody>>,
    was_buffered: bool,
    /// All data read since; `None` once the body cannot be sent again.
    recorded: Option<Vec<u8>>,
    recorded_max: usize,
    /// The current attempt has not received the recorded data yet.
    is_rewound: bool,
    is_finished: bool,
}

impl RequestBody {
    /// The body can be sent again until more than `recorded_max` bytes were read after `buffered`.
    pub(super) fn new(
        request: &Request,
        buffered: Option<Box<BufferedBody>>,
        limit: Option<u64>,
        recorded_max: usize,
    ) -> Self {
        let length = buffered.as_ref().map_or(0, |body| body.length());
        Self {
            left: limit.unwrap_or(u64::MAX).saturating_sub(length),
            recorded: Some(Vec::new()),
            recorded_max,
            is_rewound: false,
            is_finished: request.length.is_empty() || request.length == Length::Exact(length),
            was_buffered: buffered.is_some(),
            buffered,
        }
    }

    /// Whether the body was too large to be buffered, and the backend has not received its end.
    pub(super) fn is_oversized_and_unsent(&self) -> bool {
        self.was_buffered && !self.is_finished
    }

    pub(super) fn can_rewind(&self) -> bool {
        self.recorded.is_some()
    }

    /// Prepares an attempt. Returns false if the beginning of the body is lost.
    pub(super) fn rewind(&mut self) -> bool {
        self.is_rewound = self.recorded.as_ref().is_some_and(|data| !data.is_empty());
        if let Some(body) = &mut self.buffered {
            body.rewind();
        }
        self.can_rewind()
    }

    /// Frees the copy, unless it is still to be sent. Call it when the response has begun.
    pub(super) fn stop_recording(&mut self) {
        self.recorded.take_if(|_| !self.is_rewound);
        self.release_buffer();
    }

    /// Frees the buffered data, once it is sent and no attempt can follow.
    fn release_buffer(&mut self) {
        if !self.can_rewind() {
            self.buffered.take_if(|body| body.is_sent());
        }
    }

    /// Returns the next frame for the current attempt. `fields` are the header fields of the request.
    pub(super) fn poll_receive(
        &mut self,
        context: &mut Context<'_>,
        client: &mut dyn Peer,
        fields: &Fields,
    ) -> Poll<Result<Frame, PeerError>> {
        if let Some(body) = self.buffered.as_mut().filter(|body| !body.is_sent()) {
            // A request that no other pod may receive must not occupy disk space while it waits for its response.
            self.recorded
                .take_if(|_| self.recorded_max == 0 && body.is_spooled());
            let data = ready!(body.poll_data(context))
                .map_err(|error| io::Error::new(io::ErrorKind::StorageFull, error))?;
            return Poll::Ready(Ok(Frame::Data(data)));
        }
        self.release_buffer();
        if std::mem::take(&mut self.is_rewound)
            && let Some(recorded) = &self.recorded
        {
            return Poll::Ready(Ok(Frame::Data(Bytes::copy_from_slice(recorded))));
        }
        if self.is_finished {
            return Poll::Ready(Ok(Frame::END));
        }
        let mut frame = ready!(client.poll_receive(context))?;
        let left = self.left.checked_sub(frame.data().len() as u64);
        self.left = left.ok_or(PeerError::TooLarge)?;
        self.is_finished = frame.is_last();
        match (&mut frame, &mut self.recorded) {
            (Frame::Trailers(trailers), recorded) => {
                restrict_trailers(trailers, fields);
                *recorded = None;
            }
            (Frame::Data(data) | Frame::Last(data), Some(recorded))
                if recorded.len() + data.len() <= self.recorded_max =>
            {
                recorded.extend_from_slice(data);
            }
            (_, recorded) => *recorded = None,
        }
        Poll::Ready(Ok(frame))
    }
}

/// Removes the trailer fields that only the proxy may set, and those that would override a header field. Some backends merge trailer fields
/// into the header fields (RFC 9110, 6.5.1).
fn restrict_trailers(trailers: &mut Fields, headers: &Fields) {
    remove_forwarded(trailers);
    trailers.retain(|name, _| {
        !is_ambiguous_name(name) && str::from_utf8(name).is_ok_and(|name| !headers.contains(name))
    });
}

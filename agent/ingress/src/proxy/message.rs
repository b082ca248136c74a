//! Messages in transit, and the interface that hides the HTTP version of a client or backend.

use std::io;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{Method, StatusCode};

use super::head::{Fields, RequestHead, ResponseHead};

/// The size limit of a request's header fields. In HTTP/1 it includes the request line.
pub(crate) const REQUEST_HEAD_BYTES_MAX: usize = 64 << 10;
/// The size limit of a response head, in both HTTP versions.
pub(crate) const RESPONSE_HEAD_BYTES_MAX: usize = 128 << 10;

/// The head of a request, and the facts that its connection-specific fields state.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) head: RequestHead,
    pub(crate) length: Length,
    /// The protocol that the client wants to switch to.
    pub(crate) upgrade: Option<Box<[u8]>>,
}

/// The head of a response, and the facts that its connection-specific fields state.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Response {
    pub(crate) head: ResponseHead,
    /// In a response to HEAD and with status 304, this is the length of the body that a GET would return.
    pub(crate) length: Length,
    /// The protocol that the connection switches to, with status 101.
    pub(crate) upgrade: Option<Box<[u8]>>,
}

/// The length of a body.
///
/// The proxy never copies `Content-Length` or `Transfer-Encoding`. It writes them from this value, which the parser also uses, so both peers
/// agree with the proxy on the end of each message (RFC 9112, 6.3 and 11.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Length {
    /// The message has no body and declares no length.
    Absent,
    Exact(u64),
    Unknown,
}

/// A part of a body. Every body ends with `Last` or `Trailers`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    Data(Bytes),
    /// The last data, which may be empty.
    Last(Bytes),
    Trailers(Fields),
}

/// The reason why the proxy does not route a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    Malformed,
    HeadTooLarge,
    UnknownCoding,
}

/// The reason why a message was not transferred completely.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error("the peer closed the connection or the stream before the end of the message")]
    Closed,
    #[error("the message is invalid: {0}")]
    Invalid(&'static str),
    /// The body exceeds the limit of its route.
    #[error("the body is too large")]
    TooLarge,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Http2(#[from] h2::Error),
}

/// A client or backend during one exchange. The proxy receives one body from it and sends it another.
pub(crate) trait Peer {
    /// Returns the next frame of the peer's body.
    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<Result<Frame, PeerError>>;

    /// Is ready when [`Peer::send`] may be called. This bounds the data that is queued for a slow peer.
    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), PeerError>>;

    /// Queues a frame. If the message cannot have a body, the frame is dropped.
    fn send(&mut self, frame: Frame) -> Result<(), PeerError>;

    /// Sends the head and the frames that are queued.
    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<Result<(), PeerError>>;
}

/// The peer that sent the request.
pub(crate) trait Client: Peer {
    /// Queues the head of the response.
    fn send_head(&mut self, response: &Response) -> Result<(), PeerError>;

    /// Ends a response that has begun and cannot be completed.
    fn abort(&mut self, cause: &PeerError);

    /// Is ready when the client no longer waits for the response.
    fn poll_cancelled(&mut self, context: &mut Context<'_>) -> Poll<()>;
}

impl Request {
    /// Returns the length to declare to a backend.
    pub(crate) fn declared_length(&self) -> Length {
        match (self.length, &self.head.method) {
            // RFC 9110, 8.6: these methods declare an empty body too. Some servers respond with 411 otherwise.
            (Length::Absent, &Method::POST | &Method::PUT | &Method::PATCH) => Length::Exact(0),
            (length, _) => length,
        }
    }
}

impl Length {
    pub(crate) fn is_empty(self) -> bool {
        matches!(self, Self::Absent | Self::Exact(0))
    }
}

impl Frame {
    /// The end of a body, without data.
    pub(crate) const END: Self = Self::Last(Bytes::new());

    pub(crate) fn data(&self) -> &[u8] {
        match self {
            Self::Data(data) | Self::Last(data) => data,
            Self::Trailers(_) => &[],
        }
    }

    pub(crate) fn is_last(&self) -> bool {
        !matches!(self, Self::Data(_))
    }
}

impl Rejection {
    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::Malformed => StatusCode::BAD_REQUEST,
            Self::HeadTooLarge => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Self::UnknownCoding => StatusCode::NOT_IMPLEMENTED,
        }
    }
}

/// Returns whether a final response may have a body (RFC 9110, 6.4.1).
pub(crate) fn may_have_body(is_head_request: bool, status: StatusCode) -> bool {
    !is_head_request && !matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED)
}

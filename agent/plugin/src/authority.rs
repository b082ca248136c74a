//! Overwrites the `:authority` of incoming HTTP/2 requests.
//!
//! Go plugins send the socket's path, plain or percent-encoded, and h2 resets such a request as malformed. The value has no meaning on
//! a Unix socket, so its bytes are replaced in place with letters. Frame lengths do not change, and nothing is buffered or decompressed.
//!
//! HPACK's dynamic table stays usable. Encoders choose Huffman coding when it is shorter, so the replaced entry is no larger than the
//! client's. The server's table then has all of the client's entries at the same indexes (RFC 7541, 2.3.3 and 4.4).
//! This module validates nothing, because h2 parses the result.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;

// RFC 9113, 3.4, 4.1, 6.2 and 6.10.
const PREFACE_BYTES: usize = 24;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
/// The name at index 1 of HPACK's static table.
const AUTHORITY: &[u8] = b":authority";
/// The bit that marks a Huffman-coded string, or an integer with further bytes (RFC 7541, 5.1 and 5.2).
const HIGH_BIT: u8 = 0x80;

/// The server's side of a connection.
pub(crate) struct MaskedStream {
    stream: UnixStream,
    frames: FrameScanner,
}

impl MaskedStream {
    pub(crate) fn new(stream: UnixStream) -> Self {
        // The preface is skipped like the payload of a DATA frame.
        let frames = FrameScanner {
            remaining: PREFACE_BYTES,
            ..FrameScanner::default()
        };
        Self { stream, frames }
    }
}

impl AsyncRead for MaskedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        for byte in &mut buffer.filled_mut()[start..] {
            self.frames.advance(byte);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for MaskedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// Finds the bytes of header blocks in a sequence of frames.
#[derive(Default)]
struct FrameScanner {
    header: [u8; 9],
    header_bytes: usize,
    /// The number of payload bytes that were read, and that are still to come.
    offset: usize,
    remaining: usize,
    padding: usize,
    position: Position,
}

impl FrameScanner {
    fn advance(&mut self, byte: &mut u8) {
        let [high, middle, low, kind, flags, ..] = self.header;
        if self.remaining == 0 {
            self.header[self.header_bytes] = *byte;
            self.header_bytes += 1;
            if self.header_bytes == self.header.len() {
                self.remaining = u32::from_be_bytes([0, high, middle, low]) as usize;
                (self.header_bytes, self.offset, self.padding) = (0, 0, 0);
            }
            return;
        }
        let has = |flag: u8| kind == HEADERS && flags & flag != 0;
        if has(PADDED) && self.offset == 0 {
            self.padding = usize::from(*byte);
        }
        let block_start = usize::from(has(PADDED)) + usize::from(has(PRIORITY)) * PRIORITY_BYTES;
        if matches!(kind, HEADERS | CONTINUATION)
            && self.offset >= block_start
            && self.remaining > self.padding
        {
            self.position = self.position.advance(byte);
        }
        self.offset += 1;
        self.remaining -= 1;
    }
}

/// The meaning of the next byte of a header block (RFC 7541, 6).
#[derive(Clone, Copy, Default)]
enum Position {
    #[default]
    FieldStart,
    /// A further byte of an index or a table size, and the string that follows that integer.
    Integer(Option<Literal>),
    StringStart(Literal),
    Length {
        literal: Literal,
        length: usize,
        scale: usize,
    },
    String {
        literal: Literal,
        remaining: usize,
    },
}

#[derive(Clone, Copy, PartialEq)]
enum Literal {
    /// A name that equals `:authority` so far.
    AuthorityName,
    OtherName,
    AuthorityValue,
    OtherValue,
}

impl Position {
    fn advance(self, byte: &mut u8) -> Self {
        let (has_high_bit, low_bits) = (*byte & HIGH_BIT != 0, *byte & !HIGH_BIT);
        match self {
            Self::FieldStart => match *byte {
                // An indexed field, or a new table size.
                0xff | 0x3f => Self::Integer(None),
                0x80..=0xfe | 0x20..=0x3e => Self::FieldStart,
                // The three forms of a literal field: with a new name, with name 1, and with a long index.
                0x40 | 0x00 | 0x10 => Self::StringStart(Literal::AuthorityName),
                0x41 | 0x01 | 0x11 => Self::StringStart(Literal::AuthorityValue),
                0x7f | 0x0f | 0x1f => Self::Integer(Some(Literal::OtherValue)),
                _ => Self::StringStart(Literal::OtherValue),
            },
            Self::Integer(_) if has_high_bit => self,
            Self::Integer(next) => next.map_or(Self::FieldStart, Self::StringStart),
            Self::StringStart(mut literal) => {
                match literal {
                    Literal::AuthorityValue => *byte = low_bits,
                    Literal::AuthorityName if usize::from(*byte) != AUTHORITY.len() => {
                        literal = Literal::OtherName
                    }
                    _ => {}
                }
                match usize::from(low_bits) {
                    length @ 0x7f => Self::Length {
                        literal,
                        length,
                        scale: 1,
                    },
                    length => Self::within(literal, length),
                }
            }
            Self::Length {
                literal,
                length,
                scale,
            } => {
                let length = length.saturating_add(scale.saturating_mul(low_bits.into()));
                let scale = scale.saturating_mul(128);
                match has_high_bit {
                    true => Self::Length {
                        literal,
                        length,
                        scale,
                    },
                    false => Self::within(literal, length),
                }
            }
            Self::String {
                mut literal,
                remaining,
            } => {
                match literal {
                    Literal::AuthorityValue => *byte = b'x',
                    Literal::AuthorityName if AUTHORITY[AUTHORITY.len() - remaining] != *byte => {
                        literal = Literal::OtherName
                    }
                    _ => {}
                }
                Self::within(literal, remaining - 1)
            }
        }
    }

    /// Returns the position before the last `remaining` bytes of a string.
    fn within(literal: Literal, remaining: usize) -> Self {
        match (literal, remaining) {
            (Literal::AuthorityName, 0) => Self::StringStart(Literal::AuthorityValue),
            (Literal::OtherName, 0) => Self::StringStart(Literal::OtherValue),
            (_, 0) => Self::FieldStart,
            _ => Self::String { literal, remaining },
        }
    }
}

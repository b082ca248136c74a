//! Finds the data and the end of an HTTP/1 body (RFC 9112, 6.3 and 7.1). Pure.
//!
//! Lines of a chunked body must end with CRLF. Parsers that also accept a bare LF disagree on where a chunk begins.

use bytes::{Buf, Bytes, BytesMut};
use httparse::Status;

use super::parse::{FIELDS_MAX, Framing};
use crate::proxy::head::Fields;
use crate::proxy::message::Frame;

/// The size limit for all chunk extensions and trailer fields of one body together. They do not count towards the body's size limit.
pub(super) const METADATA_BYTES_MAX: usize = 16 << 10;
/// The hexadecimal digits of the largest chunk size.
const SIZE_DIGITS_MAX: usize = 16;
const CRLF: &[u8] = b"\r\n";

/// Removes one body from the input of a connection.
#[derive(Debug)]
pub(super) struct Decoder {
    state: State,
    /// The part of [`METADATA_BYTES_MAX`] that is unused.
    metadata_left: usize,
}

#[derive(Debug)]
enum State {
    /// This many bytes remain. The number is not 0.
    Length(u64),
    UntilClose,
    ChunkSize,
    /// This many bytes of the chunk remain. The number is not 0.
    ChunkData(u64),
    /// The CRLF after the data of a chunk.
    ChunkEnd,
    Trailers(Fields),
    Done,
    /// The framing was invalid, so the start of the next message is unknown.
    Failed(&'static str),
}

impl Decoder {
    pub(super) fn new(framing: Framing) -> Self {
        Self {
            state: match framing {
                Framing::Length(0) => State::Done,
                Framing::Length(length) => State::Length(length),
                Framing::Chunked => State::ChunkSize,
                Framing::UntilClose => State::UntilClose,
            },
            metadata_left: METADATA_BYTES_MAX,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.state, State::Done)
    }

    /// Returns whether the body is known to end within this many bytes of input.
    pub(super) fn ends_within(&self, bytes: usize) -> bool {
        self.is_done() || matches!(self.state, State::Length(left) if left <= bytes as u64)
    }

    /// Returns the next frame, or `None` if more input is needed.
    pub(super) fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Frame>, &'static str> {
        let decoded = self.advance(input);
        decoded.inspect_err(|cause| self.state = State::Failed(cause))
    }

    /// Returns the last frame at the end of the input, or `None` if the body is incomplete.
    pub(super) fn decode_end(&mut self) -> Option<Frame> {
        matches!(self.state, State::UntilClose).then(|| self.finish())
    }

    fn advance(&mut self, input: &mut BytesMut) -> Result<Option<Frame>, &'static str> {
        loop {
            match &mut self.state {
                State::Failed(cause) => return Err(cause),
                State::Done => return Ok(Some(Frame::END)),
                _ if input.is_empty() => return Ok(None),
                State::UntilClose => return Ok(Some(Frame::Data(input.split().freeze()))),
                State::Length(left) => {
                    let data = take_data(input, left);
                    if *left > 0 {
                        return Ok(Some(Frame::Data(data)));
                    }
                    self.state = State::Done;
                    return Ok(Some(Frame::Last(data)));
                }
                State::ChunkData(left) => {
                    let data = take_data(input, left);
                    if *left == 0 {
                        self.state = State::ChunkEnd;
                    }
                    return Ok(Some(Frame::Data(data)));
                }
                State::ChunkEnd if input.starts_with(CRLF) => {
                    input.advance(CRLF.len());
                    self.state = State::ChunkSize;
                }
                State::ChunkEnd if CRLF.starts_with(input) => return Ok(None),
                State::ChunkEnd => return Err("a chunk is longer than its size"),
                State::ChunkSize => {
                    let Some(line) = take_line(input, SIZE_DIGITS_MAX + self.metadata_left)? else {
                        return Ok(None);
                    };
                    self.state = match self.read_chunk_size(&line)? {
                        0 => State::Trailers(Fields::default()),
                        size => State::ChunkData(size),
                    };
                }
                State::Trailers(fields) => match take_line(input, self.metadata_left)? {
                    None => return Ok(None),
                    Some(line) if line.is_empty() => return Ok(Some(self.finish())),
                    Some(line) => {
                        self.metadata_left -= line.len();
                        read_trailer(&line, fields)?;
                    }
                },
            }
        }
    }

    fn finish(&mut self) -> Frame {
        match std::mem::replace(&mut self.state, State::Done) {
            State::Trailers(fields) if fields.iter().len() > 0 => Frame::Trailers(fields),
            _ => Frame::END,
        }
    }

    fn read_chunk_size(&mut self, line: &[u8]) -> Result<u64, &'static str> {
        let digits = line.iter().map_while(|byte| char::from(*byte).to_digit(16));
        let (count, size) = digits.take(SIZE_DIGITS_MAX).fold((0, 0), |(count, size), digit| {
            (count + 1, size << 4 | u64::from(digit))
        });
        let extensions = &line[count..];
        let is_valid = count > 0
            && matches!(extensions.trim_ascii_start(), [] | [b';', ..])
            && !extensions
                .iter()
                .any(|byte| byte.is_ascii_control() && *byte != b'\t');
        let left = self.metadata_left.checked_sub(extensions.len());
        self.metadata_left = left.ok_or("the chunk extensions are too large")?;
        is_valid.then_some(size).ok_or("a chunk size is malformed")
    }
}

/// Removes up to `left` bytes, and subtracts their number.
fn take_data(input: &mut BytesMut, left: &mut u64) -> Bytes {
    let count = usize::try_from(*left).map_or(input.len(), |left| left.min(input.len()));
    *left -= count as u64;
    input.split_to(count).freeze()
}

/// Removes a line of at most `limit` bytes, and returns it without its CRLF.
fn take_line(input: &mut BytesMut, limit: usize) -> Result<Option<BytesMut>, &'static str> {
    let mut searched = input.iter().take(limit + CRLF.len());
    let Some(end) = searched.position(|byte| *byte == b'\n') else {
        return match input.len() < limit + CRLF.len() {
            true => Ok(None),
            false => Err("the chunk extensions or trailer fields are too large"),
        };
    };
    let mut line = input.split_to(end + 1);
    let length = line.strip_suffix(CRLF).ok_or("a line ends without CR")?.len();
    line.truncate(length);
    Ok(Some(line))
}

fn read_trailer(line: &[u8], fields: &mut Fields) -> Result<(), &'static str> {
    let section = [line, CRLF, CRLF].concat();
    match httparse::parse_headers(&section, &mut [httparse::EMPTY_HEADER]) {
        _ if fields.iter().len() == FIELDS_MAX => return Err("there are too many trailer fields"),
        Ok(Status::Complete((_, [field]))) => fields.append_parsed(field.name.as_bytes(), field.value),
        _ => return Err("a trailer field is malformed"),
    }
    Ok(())
}

//! Finds the data and the end of an HTTP/1 body (RFC 9112, 6.3 and 7.1). Pure.
//!
//! Lines of a chunked body must end with CRLF. Parsers that also accept a bare LF disagree on where a chunk begins.
//! Only a response may have a bare LF, on a line without chunk extensions, and its connection is then not reused.

use bytes::{Buf, Bytes, BytesMut};
use httparse::Status;

use super::parse::{FIELDS_MAX, Framing};
use crate::proxy::head::Fields;
use crate::proxy::message::Frame;

/// The size limit for all chunk extensions and trailer fields of one body together. They do not count towards the body's size limit.
pub(super) const METADATA_BYTES_MAX: usize = 16 << 10;
/// The hexadecimal digits of the largest chunk size.
const SIZE_DIGITS_MAX: usize = 16;
const BARE_LF: &str = "a line ends without CR";
const CRLF: &[u8] = b"\r\n";

/// Removes one body from the input of a connection.
#[derive(Debug)]
pub(super) struct Decoder {
    state: State,
    /// The part of [`METADATA_BYTES_MAX`] that is unused.
    metadata_left: usize,
    /// The length of the incomplete line at the start of the input. These bytes are not searched again.
    searched: usize,
    tolerance: Tolerance,
}

/// Whether a bare LF and a malformed trailer field are accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tolerance {
    Strict,
    Unused,
    Used,
}

impl Tolerance {
    fn accept(&mut self, defect: &'static str) -> Result<(), &'static str> {
        if *self == Self::Strict {
            return Err(defect);
        }
        *self = Self::Used;
        Ok(())
    }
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
            searched: 0,
            tolerance: Tolerance::Strict,
        }
    }

    pub(super) fn for_response(framing: Framing) -> Self {
        Self {
            tolerance: Tolerance::Unused,
            ..Self::new(framing)
        }
    }

    pub(super) fn has_tolerated_defect(&self) -> bool {
        self.tolerance == Tolerance::Used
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
                State::ChunkEnd if input.starts_with(b"\n") => {
                    self.tolerance.accept(BARE_LF)?;
                    input.advance(1);
                    self.state = State::ChunkSize;
                }
                State::ChunkEnd if CRLF.starts_with(input) => return Ok(None),
                State::ChunkEnd => return Err("a chunk is longer than its size"),
                State::ChunkSize => {
                    let Some(line) = take_line(
                        input,
                        SIZE_DIGITS_MAX + self.metadata_left,
                        &mut self.searched,
                        &mut self.tolerance,
                    )?
                    else {
                        return Ok(None);
                    };
                    self.state = match self.read_chunk_size(&line)? {
                        0 => State::Trailers(Fields::default()),
                        size => State::ChunkData(size),
                    };
                }
                State::Trailers(fields) => {
                    match take_line(input, self.metadata_left, &mut self.searched, &mut self.tolerance)? {
                        None => return Ok(None),
                        Some(line) if line.is_empty() => return Ok(Some(self.finish())),
                        Some(line) => {
                            self.metadata_left = self
                                .metadata_left
                                .checked_sub(line.len())
                                .ok_or("the trailer fields are too large")?;
                            read_trailer(&line, fields).or_else(|defect| self.tolerance.accept(defect))?;
                        }
                    }
                }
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
        let left = left.ok_or("the chunk extensions are too large")?;
        // A response has no size limit to evade, and may have an extension on each of its chunks.
        if self.tolerance == Tolerance::Strict {
            self.metadata_left = left;
        }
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
fn take_line(
    input: &mut BytesMut,
    limit: usize,
    searched: &mut usize,
    tolerance: &mut Tolerance,
) -> Result<Option<BytesMut>, &'static str> {
    let start = std::mem::take(searched);
    let Some(end) = (start..input.len().min(limit + CRLF.len())).find(|at| input[*at] == b'\n') else {
        *searched = input.len();
        return match input.len() < limit + CRLF.len() {
            true => Ok(None),
            false => Err("the chunk extensions or trailer fields are too large"),
        };
    };
    let mut line = input.split_to(end + 1);
    let length = match line.strip_suffix(CRLF) {
        Some(text) => text.len(),
        None if line.contains(&b';') => return Err(BARE_LF),
        None => tolerance.accept(BARE_LF).map(|()| end)?,
    };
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

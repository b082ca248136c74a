//! Percent-encodes the characters of `:path` that nginx accepts and that `h2` refuses, as in `/query?q=up{job="web"}`. Pure.
//!
//! `h2` resets such a stream before the proxy sees it, so the HEADERS frame is rewritten on its way to `h2`. Anything unexpected passes
//! unchanged. `h2` validates the result like any other input, so a mistake here cannot admit a request that a client could not send.

use bytes::{Buf, BytesMut};

use crate::proxy::routing::push_escaped;

/// The printable characters that the crate `http` refuses in a path or in a query.
pub(super) const REFUSED: &[u8] = b"\"<>`";
/// RFC 9113, 3.4, 4.1 and 6.2. The proxy does not raise SETTINGS_MAX_FRAME_SIZE.
const PREFACE_BYTES: usize = 24;
const FRAME_HEAD_BYTES: usize = 9;
const TYPE_OFFSET: usize = 3;
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// HEADERS frames of this total size fill about half of the dynamic table, which has 4,096 bytes.
const UNEVICTED_BYTES_MAX: usize = 768;
/// `:path` is among these first entries of a block: two table size updates, and five pseudo-header fields.
const LEADING_ENTRIES_MAX: usize = 7;
/// The lengths of the Huffman codes that cover printable ASCII, each with its symbols (RFC 7541, appendix B). The code is canonical:
/// the symbols have consecutive values in this order.
const HUFFMAN: [(u32, &[u8]); 11] = [
    (5, b"012aceiost"),
    (6, b" %-./3456789=A_bdfghlmnpru"),
    (7, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, b"&*,;XZ"),
    (10, b"!\"()?"),
    (11, b"'+|"),
    (12, b"#>"),
    (13, b"\0$@[]~"),
    (14, b"^}"),
    (15, b"<`{"),
    (19, b"\\"),
];

/// Follows the frames of one client.
pub(super) struct PathEscaper {
    /// The number of upcoming bytes that pass unchanged.
    unchanged: usize,
    /// The part of a rewritten frame that is not released yet.
    rewritten: BytesMut,
    has_indexed_escapes: bool,
    /// The total size of the HEADERS frames so far.
    header_bytes: usize,
}

/// The frame at the start of some input.
enum NextFrame {
    Incomplete,
    Unchanged {
        bytes: usize,
    },
    Rewritten {
        bytes: usize,
        frame: Vec<u8>,
        is_indexed: bool,
    },
}

impl PathEscaper {
    pub(super) fn new() -> Self {
        Self {
            unchanged: PREFACE_BYTES,
            rewritten: BytesMut::new(),
            has_indexed_escapes: false,
            header_bytes: 0,
        }
    }

    /// Whether the connection should be closed gracefully. With a longer path in its dynamic table, `h2` evicts entries before the client
    /// does. An index then never selects a wrong entry, but may select a missing one.
    pub(super) fn may_lose_entries(&self) -> bool {
        self.has_indexed_escapes && self.header_bytes > UNEVICTED_BYTES_MAX
    }

    pub(super) fn has_output(&self) -> bool {
        !self.rewritten.is_empty()
    }

    /// Returns the number of leading bytes that pass unchanged. The remaining input must leave through [`Self::release`] before the next call.
    pub(super) fn pass(&mut self, input: &[u8]) -> usize {
        while let Some(NextFrame::Unchanged { bytes }) = input.get(self.unchanged..).map(next_frame) {
            self.count(input[self.unchanged + TYPE_OFFSET], bytes);
            self.unchanged += bytes;
        }
        let passed = self.unchanged.min(input.len());
        self.unchanged -= passed;
        passed
    }

    /// Removes and returns up to `limit` bytes of the input, rewritten if necessary. Returns no bytes if the next frame is incomplete.
    pub(super) fn release(&mut self, input: &mut BytesMut, limit: usize) -> BytesMut {
        if self.unchanged == 0 && !self.has_output() {
            match next_frame(input) {
                NextFrame::Incomplete => {}
                NextFrame::Unchanged { bytes } => {
                    self.count(input[TYPE_OFFSET], bytes);
                    self.unchanged = bytes;
                }
                NextFrame::Rewritten {
                    bytes,
                    frame,
                    is_indexed,
                } => {
                    input.advance(bytes);
                    self.rewritten = frame[..].into();
                    self.has_indexed_escapes |= is_indexed;
                    self.count(HEADERS, frame.len());
                }
            }
        }
        if self.has_output() {
            return self.rewritten.split_to(limit.min(self.rewritten.len()));
        }
        let released = self.unchanged.min(input.len()).min(limit);
        self.unchanged -= released;
        input.split_to(released)
    }

    fn count(&mut self, kind: u8, bytes: usize) {
        if kind == HEADERS {
            self.header_bytes = self.header_bytes.saturating_add(bytes);
        }
    }
}

fn next_frame(input: &[u8]) -> NextFrame {
    let Some(&[high, middle, low, kind, ..]) = input.first_chunk::<FRAME_HEAD_BYTES>() else {
        return NextFrame::Incomplete;
    };
    let payload = u32::from_be_bytes([0, high, middle, low]) as usize;
    let bytes = FRAME_HEAD_BYTES + payload;
    if kind != HEADERS || payload > PAYLOAD_BYTES_MAX {
        return NextFrame::Unchanged { bytes };
    }
    input.get(..bytes).map_or(NextFrame::Incomplete, |frame| {
        rewrite(frame).unwrap_or(NextFrame::Unchanged { bytes })
    })
}

/// Returns `None` unless a complete HEADERS frame has a path that needs escapes.
fn rewrite(original: &[u8]) -> Option<NextFrame> {
    let has = |flag: u8| usize::from(original[4] & flag != 0);
    let padding_bytes = has(PADDED) * usize::from(*original.get(FRAME_HEAD_BYTES)?);
    let (unpadded, padding) = original.split_at(original.len().checked_sub(padding_bytes)?);
    let mut rest = unpadded.get(FRAME_HEAD_BYTES + has(PADDED) + 5 * has(PRIORITY)..)?;
    let is_indexed = skip_to_path(&mut rest)?;
    let before = &unpadded[..unpadded.len() - rest.len()];
    let path = match take_string(&mut rest)? {
        (true, code) if has_long_code(code) => escape(&decode_huffman(code)?)?,
        (true, _) => return None,
        (false, text) => escape(text)?,
    };
    let mut frame = [before, &encode_length(path.len()), path.as_bytes(), rest, padding].concat();
    let payload = Some(frame.len() - FRAME_HEAD_BYTES).filter(|bytes| *bytes <= PAYLOAD_BYTES_MAX)?;
    frame[1..3].copy_from_slice(&u16::try_from(payload).ok()?.to_be_bytes());
    Some(NextFrame::Rewritten {
        bytes: original.len(),
        frame,
        is_indexed,
    })
}

/// Returns `None` if `h2` accepts the path, or should refuse it.
fn escape(path: &[u8]) -> Option<String> {
    let is_needed =
        path.iter().any(|byte| REFUSED.contains(byte)) && http::uri::PathAndQuery::try_from(path).is_err();
    (is_needed && path.iter().all(u8::is_ascii_graphic)).then(|| {
        let mut escaped = String::new();
        push_escaped(&mut escaped, path, REFUSED);
        escaped
    })
}

/// Advances to the literal value of `:path`, and returns whether it is added to the dynamic table (RFC 7541, 6 and appendix A).
fn skip_to_path(block: &mut &[u8]) -> Option<bool> {
    for _ in 0..LEADING_ENTRIES_MAX {
        let (mask, is_literal) = match block.first()? {
            0x80.. => (0x7f, false),
            0x40.. => (0x3f, true),
            0x20.. => (0x1f, false),
            _ => (0x0f, true),
        };
        match take_integer(block, mask)? {
            _ if !is_literal => continue,
            4 | 5 => return Some(mask == 0x3f),
            0 => return None, // encoders refer to the static table for the names of pseudo-header fields
            _ => take_string(block)?,
        };
    }
    None
}

/// RFC 7541, 5.1.
fn take_integer(block: &mut &[u8], mask: u8) -> Option<usize> {
    let mut value = usize::from(block.split_off_first()? & mask);
    if value < mask.into() {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Returns whether a string is Huffman-coded, and its bytes (RFC 7541, 5.2).
fn take_string<'b>(block: &mut &'b [u8]) -> Option<(bool, &'b [u8])> {
    let is_huffman = block.first()? & 0x80 != 0;
    let length = take_integer(block, 0x7f)?;
    Some((is_huffman, block.split_off(..length)?))
}

/// Encodes the length of a string that fits into a frame.
fn encode_length(length: usize) -> Vec<u8> {
    let low_bits = |number: usize| number.to_le_bytes()[0];
    match length.checked_sub(0x7f) {
        None => vec![low_bits(length)],
        Some(rest) => vec![0x7f, low_bits(rest) | 0x80, low_bits(rest >> 7)],
    }
}

/// Whether seven consecutive bits are set. The codes of all [`REFUSED`] characters begin so, and most paths need no decoding.
fn has_long_code(code: &[u8]) -> bool {
    code.windows(2)
        .any(|pair| pair[0] == 0xfe || pair[0].trailing_ones() + pair[1].leading_ones() >= 7)
}

/// Returns `None` for a symbol that [`HUFFMAN`] lacks, and for invalid padding.
fn decode_huffman(mut code: &[u8]) -> Option<Vec<u8>> {
    // The unread bits are the `count` highest of `bits`.
    let (mut text, mut bits, mut count) = (Vec::with_capacity(2 * code.len()), 0_u32, 0);
    loop {
        while count <= 24
            && let Some(byte) = code.split_off_first()
        {
            bits |= u32::from(*byte) << (24 - count);
            count += 8;
        }
        if count < 8 && bits.leading_ones() == count {
            return Some(text);
        }
        let mut offset = bits as usize;
        let (length, symbol) = HUFFMAN.iter().find_map(|(length, symbols)| {
            let symbol = symbols.get(offset >> (32 - length));
            offset = offset.saturating_sub(symbols.len() << (32 - length));
            Some((*length, *symbol?))
        })?;
        (bits, count) = (bits << length, count.checked_sub(length)?);
        text.push(symbol);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// Returns the output for frames that arrive in pieces of this size.
    fn filter(frames: &[u8], piece: usize) -> Vec<u8> {
        let (mut escaper, mut held, mut output) = (PathEscaper::new(), BytesMut::new(), Vec::new());
        for input in [&[0; PREFACE_BYTES], frames].concat().chunks(piece) {
            let passed = if held.is_empty() { escaper.pass(input) } else { 0 };
            output.extend(&input[..passed]);
            held.extend(&input[passed..]);
            let released = std::iter::repeat_with(|| escaper.release(&mut held, piece));
            output.extend(released.take_while(|bytes| !bytes.is_empty()).flatten());
        }
        output.split_off(PREFACE_BYTES)
    }

    #[test]
    fn only_the_path_changes_however_the_input_is_split() {
        let frames = |path: &[u8]| {
            let block = [b"\x01\0\0\0\0\x10\x20\x82\x41\x01\"\x04", path, b"\x86\0"].concat();
            [
                frame(0, 0, b"\x04\x03/?\""),
                frame(HEADERS, PADDED | PRIORITY, &block),
            ]
            .concat()
            .repeat(2)
        };
        for piece in 1..130 {
            assert_eq!(filter(&frames(b"\x03/?\""), piece), frames(b"\x05/?%22"));
        }
        for path in [b"\x03/a\"", b"\x03/<\n", b"\x70/?\""] {
            assert_eq!(filter(&frames(path), 7), frames(path));
        }
    }

    #[test]
    fn path_that_extends_into_the_padding_is_unchanged() {
        for padding_bytes in 1..=u8::MAX {
            let padded = frame(
                HEADERS,
                PADDED,
                &[&[padding_bytes], &b"\x82\x04\x03/?\""[..]].concat(),
            );
            assert_eq!(filter(&padded, 7), padded);
        }
    }

    #[test]
    fn frame_that_would_exceed_the_size_limit_is_unchanged() {
        let long = frame(
            HEADERS,
            0,
            &[&[4], &encode_length(6_000)[..], &b"/<<<<<<<<<".repeat(600)].concat(),
        );
        assert_eq!(filter(&long, 999), long);
    }

    #[test]
    fn connection_with_an_indexed_escape_is_closed_before_its_table_is_full() {
        for (block, is_closed) in [(b"\x44\x03/?\"", true), (b"\x04\x03/?\"", false)] {
            let mut escaper = PathEscaper::new();
            escaper.pass(&[0; PREFACE_BYTES]);
            escaper.release(&mut frame(HEADERS, 0, block)[..].into(), usize::MAX);
            assert!(!escaper.may_lose_entries());
            escaper.pass(&frame(HEADERS, 0, &[0x82; UNEVICTED_BYTES_MAX]));
            assert_eq!(escaper.may_lose_entries(), is_closed);
        }
    }

    proptest! {
        #[test]
        fn arbitrary_block_stays_one_frame(flags: u8, is_huffman: bool, value: Vec<u8>) {
            let start = [4, u8::from(is_huffman) << 7 | u8::try_from(value.len() / 8).unwrap()];
            let output = filter(&frame(HEADERS, flags, &[&start, &value[..]].concat()), 16);
            prop_assert_eq!(frame(HEADERS, flags, &output[FRAME_HEAD_BYTES..]), output);
        }
    }
}

#[cfg(test)]
#[path = "../../../../../tests/fuzz/parsers/checks/http2_path.rs"]
mod fuzz;

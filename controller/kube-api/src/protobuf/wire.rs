//! Reads and writes the protobuf wire format (protobuf.dev, "Encoding").

use crate::failure::{self, Failure};

const LENGTH_DELIMITED: u64 = 2;

/// The value of an encoded field.
#[derive(Clone, Copy, Debug)]
pub(super) enum WireValue<'a> {
    Number(u64),
    Double(f64),
    Bytes(&'a [u8]),
}

/// Iterates over the fields of an encoded message.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    fn varint(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let (byte, rest) = self.0.split_first()?;
            self.0 = rest;
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(number);
            }
        }
        None
    }

    fn bytes(&mut self, length: u64) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(usize::try_from(length).ok()?)?;
        self.0 = rest;
        Some(bytes)
    }

    fn field(&mut self) -> Option<(u64, WireValue<'a>)> {
        let tag = self.varint()?;
        let wire = match tag & 7 {
            0 => WireValue::Number(self.varint()?),
            1 => WireValue::Double(f64::from_le_bytes(self.bytes(8)?.try_into().ok()?)),
            2 => {
                let length = self.varint()?;
                WireValue::Bytes(self.bytes(length)?)
            }
            // Kubernetes' messages have no other fixed-length numbers.
            _ => return None,
        };
        Some((tag >> 3, wire))
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u64, WireValue<'a>), Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let field = self.field();
        if field.is_none() {
            self.0 = &[]; // parsing cannot resume after an invalid field
        }
        Some(field.ok_or_else(|| failure::bad_request("the body is not valid protobuf")))
    }
}

/// Appends a bool or an integer field. A negative integer must be sign-extended to 64 bits.
pub(super) fn put_number(number: u32, value: u64, out: &mut Vec<u8>) {
    put_varint(u64::from(number) << 3, out);
    put_varint(value, out);
}

/// Appends a string, bytes or message field.
pub(super) fn put_bytes(number: u32, bytes: &[u8], out: &mut Vec<u8>) {
    put_header(number, bytes.len(), out);
    out.extend_from_slice(bytes);
}

/// Appends the tag and the length of a field whose content follows.
pub(super) fn put_header(number: u32, length: usize, out: &mut Vec<u8>) {
    put_varint(u64::from(number) << 3 | LENGTH_DELIMITED, out);
    put_varint(length as u64, out);
}

/// A length-delimited field whose content is being appended.
#[must_use]
pub(super) struct OpenField {
    start: usize,
}

impl OpenField {
    /// Reserves one byte for the length, which is enough for most messages.
    pub(super) fn begin(number: u32, out: &mut Vec<u8>) -> Self {
        put_header(number, 0, out);
        Self { start: out.len() }
    }

    /// Writes the length, and moves the content if the length needs more bytes.
    pub(super) fn end(self, out: &mut Vec<u8>) {
        let (content_end, length) = (out.len(), out.len() - self.start);
        if let Ok(short @ ..0x80) = u8::try_from(length) {
            out[self.start - 1] = short;
            return;
        }
        put_varint(length as u64, out);
        let length_bytes = out.len() - content_end;
        let mut encoded = [0; 10];
        encoded[..length_bytes].copy_from_slice(&out[content_end..]);
        out.pop();
        out.copy_within(self.start..content_end, self.start + length_bytes - 1);
        out[self.start - 1..][..length_bytes].copy_from_slice(&encoded[..length_bytes]);
    }
}

fn put_varint(mut value: u64, out: &mut Vec<u8>) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_field_gets_the_same_bytes_as_a_field_of_known_length() {
        for length in [0, 1, 127, 128, 16_383, 16_384, 3 << 20] {
            let content: Vec<u8> = (0..length).map(|at| at as u8).collect();
            let (mut streamed, mut whole) = (vec![7], vec![7]);
            let field = OpenField::begin(20, &mut streamed);
            streamed.extend_from_slice(&content);
            field.end(&mut streamed);
            put_bytes(20, &content, &mut whole);
            assert!(streamed == whole, "{length}");
        }
    }
}

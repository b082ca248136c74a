//! Extends [`model::encoding::wire`] with errors for malformed bodies, and with fields whose length is not known in advance.

pub(super) use model::encoding::wire::{Value as WireValue, put_bytes, put_header, put_number};
use model::encoding::wire::{put_varint, read_field};

use crate::failure::{self, Failure};

/// Iterates over the fields of an encoded message.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u64, WireValue<'a>), Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        // Kubernetes' messages have no fixed-width numbers except doubles.
        let field = read_field(&mut self.0).filter(|(_, value)| !matches!(value, WireValue::Fixed));
        if field.is_none() {
            self.0 = &[]; // parsing cannot resume after an invalid field
        }
        Some(field.ok_or_else(|| failure::bad_request("the body is not valid protobuf")))
    }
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

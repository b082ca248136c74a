//! Decodes a container's output, in which a chunk may end inside a character.

/// Holds the bytes of an incomplete character between chunks.
#[derive(Default)]
pub(crate) struct Decoder(Vec<u8>);

impl Decoder {
    /// Returns the complete characters. Invalid bytes become U+FFFD.
    pub(crate) fn decode(&mut self, bytes: &[u8]) -> String {
        self.0.extend_from_slice(bytes);
        let tail = self
            .0
            .utf8_chunks()
            .last()
            .map_or(&[][..], |chunk| chunk.invalid());
        let is_incomplete = str::from_utf8(tail).is_err_and(|error| error.error_len().is_none());
        let complete = self.0.len() - if is_incomplete { tail.len() } else { 0 };
        let text = String::from_utf8_lossy(&self.0[..complete]).into_owned();
        self.0.drain(..complete);
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_does_not_depend_on_the_chunk_size() {
        let bytes = ["a€😀".as_bytes(), b"\xff\xe2\x82z"].concat();
        for size in 1..=bytes.len() {
            let mut decoder = Decoder::default();
            let text: String = bytes.chunks(size).map(|chunk| decoder.decode(chunk)).collect();
            assert_eq!(text, "a€😀\u{fffd}\u{fffd}z", "chunks of {size}");
        }
    }
}

//! Readers that limit or pad a stream.

use std::io::{self, Read};

/// A size limit was exceeded. A bounded reader wraps this error in its `io::Error`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct TooLarge(String);

impl TooLarge {
    pub(super) fn error(reason: String) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, TooLarge(reason))
    }

    /// Returns the description of the exceeded limit, if a limit caused `error`.
    pub(super) fn of(error: &io::Error) -> Option<&str> {
        let inner = error.get_ref()?.downcast_ref::<TooLarge>()?;
        Some(&inner.0)
    }
}

/// A reader that fails if the stream is longer than a limit.
pub(super) struct Capped<R> {
    stream: R,
    most: u64,
    left: u64,
}

impl<R: Read> Capped<R> {
    pub(super) fn new(stream: R, most: u64) -> Self {
        let left = most;
        Self { stream, most, left }
    }
}

impl<R: Read> Read for Capped<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.stream.read(buffer)?;
        self.left = self
            .left
            .checked_sub(count as u64)
            .ok_or_else(|| TooLarge::error(format!("more than {} bytes when decompressed", self.most)))?;
        Ok(count)
    }
}

/// Pads a tar stream with zeros to a whole block. Some tools (umoci's `insert`) omit the padding of the last entry, and Docker
/// and Podman accept such archives.
pub(super) struct Padded<R> {
    stream: R,
    bytes: u64,
}

/// The tar block size.
const BLOCK_BYTES: u64 = 512;

impl<R: Read> Padded<R> {
    pub(super) fn new(stream: R) -> Self {
        Self { stream, bytes: 0 }
    }
}

impl<R: Read> Read for Padded<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut count = self.stream.read(buffer)?;
        if count == 0 {
            let missing = self.bytes.next_multiple_of(BLOCK_BYTES) - self.bytes;
            count = buffer.len().min(usize::try_from(missing).unwrap_or(0));
            if let Some(padding) = buffer.get_mut(..count) {
                padding.fill(0);
            }
        }
        self.bytes = self.bytes.saturating_add(count as u64);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_capped_stream_ends_with_its_last_byte_or_fails() {
        let read =
            |bytes: u64, most| io::copy(&mut Capped::new(io::repeat(1).take(bytes), most), &mut io::sink());
        assert_eq!(read(100, 100).unwrap(), 100);
        assert!(TooLarge::of(&read(101, 100).unwrap_err()).is_some());
    }
}

//! Readers that limit or pad a stream.

use std::io::{self, Read};

pub(super) use agent_transfer::archive::reader::LimitExceeded;

/// A reader that fails if the stream is longer than a limit.
pub(super) struct LimitedReader<R> {
    stream: R,
    limit: u64,
    left: u64,
}

impl<R: Read> LimitedReader<R> {
    pub(super) fn new(stream: R, most: u64) -> Self {
        let left = most;
        Self {
            stream,
            limit: most,
            left,
        }
    }
}

impl<R: Read> Read for LimitedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.stream.read(buffer)?;
        self.left = self.left.checked_sub(count as u64).ok_or_else(|| {
            LimitExceeded::error(format!("more than {} bytes when decompressed", self.limit))
        })?;
        Ok(count)
    }
}

/// Pads a tar stream with zeros to a whole block. Some tools (umoci's `insert`) omit the padding of the last entry, and Docker
/// and Podman accept such archives.
pub(super) struct PaddedReader<R> {
    stream: R,
    bytes: u64,
}

/// The tar block size.
const BLOCK_BYTES: u64 = 512;

impl<R: Read> PaddedReader<R> {
    pub(super) fn new(stream: R) -> Self {
        Self { stream, bytes: 0 }
    }
}

impl<R: Read> Read for PaddedReader<R> {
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
    fn reader_fails_only_above_its_limit() {
        let read = |bytes: u64, limit| {
            io::copy(
                &mut LimitedReader::new(io::repeat(1).take(bytes), limit),
                &mut io::sink(),
            )
        };
        assert_eq!(read(100, 100).unwrap(), 100);
        assert!(LimitExceeded::find_in(&read(101, 100).unwrap_err()).is_some());
    }
}

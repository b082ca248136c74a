//! Decompresses and unpacks one layer, and computes its compressed and uncompressed digests.

use std::io::{self, BufReader, Read};
use std::os::fd::BorrowedFd;

use super::bounded::{LimitedReader, PaddedReader};
use super::digest::{Digest, HashingReader};
use super::lower_layers::LowerLayers;
use super::read_ahead;
use super::unpack::{self, UnpackError, UnpackSummary};

/// The result of reading a layer.
#[derive(Debug)]
pub(super) struct Layer {
    /// The digest of the blob as received.
    pub blob_digest: Digest,
    /// The digest of the uncompressed archive.
    pub diff_id: Digest,
    /// A summary of the unpacked content.
    pub unpacked: UnpackSummary,
}

/// Decompresses a layer and unpacks it into the empty directory `root`, on top of the layers `lower_layers`. After an error, the caller
/// must remove the partial content. Set `checked` if the digests will be verified. The last entry's padding may then be missing,
/// because the digests detect truncation.
pub(super) fn read(
    root: BorrowedFd,
    lower_layers: &LowerLayers,
    compressed: impl Read + Send,
    compressed_bytes: u64,
    checked: bool,
) -> Result<Layer, UnpackError> {
    read_with_limit(
        root,
        lower_layers,
        compressed,
        compressed_bytes,
        unpack::unpacked_bytes_max(compressed_bytes),
        checked,
    )
}

fn read_with_limit(
    root: BorrowedFd,
    lower_layers: &LowerLayers,
    compressed: impl Read + Send,
    compressed_bytes: u64,
    limit: u64,
    checked: bool,
) -> Result<Layer, UnpackError> {
    let (producer, consumer) = read_ahead::channel();
    let inflate = move || -> io::Result<Digest> {
        let mut blob = HashingReader::new(compressed);
        match producer.forward(decompress(BufReader::with_capacity(64 << 10, &mut blob))) {
            true => blob.finish(),
            false => Err(io::ErrorKind::BrokenPipe.into()), // the consumer reports the cause
        }
    };
    // One thread decompresses and the other writes, so that a single large layer uses two CPUs.
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("image-inflate".to_owned());
        let thread = thread
            .spawn_scoped(scope, inflate)
            .map_err(UnpackError::archive)?;
        // The limit covers the padding after the archive's end, which is part of the digest and could be endless.
        let mut content = HashingReader::new(LimitedReader::new(consumer, limit));
        let unpacked = if checked {
            unpack::unpack(
                root,
                lower_layers,
                PaddedReader::new(&mut content),
                compressed_bytes,
            )?
        } else {
            unpack::unpack(root, lower_layers, &mut content, compressed_bytes)?
        };
        let diff_id = content.finish().map_err(UnpackError::archive)?;
        let blob = thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok(Layer {
            blob_digest: blob.map_err(UnpackError::archive)?,
            diff_id,
            unpacked,
        })
    })
}

pub(super) enum Compression {
    None,
    Gzip,
    Zstd,
}

/// Detects the compression format from the magic bytes.
pub(super) fn detect_compression(magic: &[u8]) -> Compression {
    match magic {
        [0x1f, 0x8b, ..] => Compression::Gzip,
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Compression::Zstd,
        // RFC 8878, 3.1.2: a stream may start with skippable frames, which are empty or hold a table of contents.
        [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Compression::Zstd,
        _ => Compression::None,
    }
}

/// Detects the compression format of a stream and returns a decompressing reader.
pub(super) fn decompress<'a>(mut reader: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = Vec::new();
    (&mut reader).take(4).read_to_end(&mut magic)?;
    let kind = detect_compression(&magic);
    let whole = io::Cursor::new(magic).chain(reader);
    Ok(match kind {
        Compression::None => Box::new(whole),
        Compression::Gzip => Box::new(flate2::read::MultiGzDecoder::new(whole)),
        Compression::Zstd => Box::new(zstd::stream::read::Decoder::new(whole)?),
    })
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn excessive_data_after_the_archive_is_rejected() {
        let temp = tempfile::tempdir().unwrap();
        let root = File::open(temp.path()).unwrap();
        let plain = tar::Builder::new(Vec::new()).into_inner().unwrap();
        for (zeros, good) in [(1 << 20, true), (4 << 20, false)] {
            let compressed = zstd::stream::encode_all(plain.chain(io::repeat(0).take(zeros)), 1).unwrap();
            let read = read_with_limit(
                root.as_fd(),
                &LowerLayers::default(),
                &compressed[..],
                compressed.len() as u64,
                2 << 20,
                false,
            );
            assert_eq!(read.is_ok(), good, "{zeros}: {read:?}");
            assert!(
                good || matches!(read, Err(UnpackError::TooLarge { .. })),
                "{zeros}: {read:?}"
            );
        }
    }

    #[test]
    fn zstd_stream_may_start_with_skippable_frames() {
        let mut stream = vec![0x5d, 0x2a, 0x4d, 0x18, 3, 0, 0, 0, 1, 2, 3];
        stream.extend(zstd::encode_all(&b"content"[..], 1).unwrap());
        stream.extend([0x50, 0x2a, 0x4d, 0x18, 0, 0, 0, 0]);
        let mut content = String::new();
        decompress(&stream[..])
            .unwrap()
            .read_to_string(&mut content)
            .unwrap();
        assert_eq!(content, "content");
    }
}

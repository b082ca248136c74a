//! Unpacks a tar archive, plain or compressed with gzip, into a tree.
//!
//! The v7, ustar, GNU and pax formats are supported, with GNU tar's sparse files and extended attributes. Owners are the numeric ids. The
//! `tar` crate only decodes header fields here: its reader has no limit on the size of extended headers, expands holes, and accepts an
//! archive that stops between two entries.

mod members;
pub mod pax;
pub mod reader;
#[cfg(test)]
mod tests;

use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Component, Path, PathBuf};

use flate2::bufread::MultiGzDecoder;

use self::members::{Content, Members};
use crate::tree::{Origin, TreeError, Writer};
use crate::{Cancelled, Progress};

/// The size of reads and writes.
const BUFFER_BYTES: usize = 256 << 10;
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
/// The first bytes of other compression formats, and their programs.
const OTHER_FORMATS: [(&[u8], &str); 3] = [
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"\xfd7zXZ\0", "xz"),
    (b"1AY&SY", "bzip2"),
];

/// The reason why an archive was not unpacked.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // the messages describe the variants
pub enum ArchiveError {
    #[error(transparent)]
    Tree(#[from] TreeError),
    #[error(transparent)]
    Cancelled(#[from] Cancelled),
    #[error("failed to read the archive")]
    Read(#[source] io::Error),
    #[error("the archive is truncated after {offset} bytes; check the program that wrote it")]
    Truncated { offset: u64 },
    #[error("the archive is invalid at byte {offset}: {reason}")]
    Invalid { offset: u64, reason: String },
    #[error("the archive has no entries; check the program that wrote it")]
    Empty,
    #[error("the archive is compressed with {program}; pipe it through `{program} -dc`")]
    Compression { program: &'static str },
}

/// Unpacks the archive in `input`, and reads `input` to its end. Returns warnings about parts that were left out. After an error the tree
/// is incomplete.
pub fn unpack(
    input: &mut dyn Read,
    root: BorrowedFd<'_>,
    progress: &Progress,
) -> Result<Vec<String>, ArchiveError> {
    let mut members = Members::new(decompress(input)?);
    let mut writer = Writer::new(root, Origin::User)?;
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Some(member) = members.next()? {
        progress.add_file()?;
        let path = relative(&member.path);
        if member.has_text_acl {
            writer.omit("ACLs in text form (create the archive with --xattrs)", &path);
        }
        match &member.content {
            Content::File { size, extents } => {
                let file = writer.create_file(&path)?;
                for (offset, length) in extents.iter().flat_map(pieces) {
                    members.read(&mut buffer[..length])?;
                    writer.write_sparse(&path, &file, offset, &buffer[..length])?;
                    progress.add_bytes(length as u64, length as u64)?;
                }
                writer.finish_file(&path, &file, *size, &member.attributes)?;
            }
            Content::HardLink(first) => writer.hard_link(&path, &relative(first))?,
            Content::Other(kind) => writer.create(&path, kind, &member.attributes)?,
        }
    }
    // tar(1) writes such an archive if none of its arguments exists. It must not replace a volume.
    if progress.counts().files == 0 {
        return Err(ArchiveError::Empty);
    }
    Ok(writer.finish()?)
}

fn decompress(input: &mut dyn Read) -> Result<Box<dyn BufRead + '_>, ArchiveError> {
    let mut start = Vec::new();
    Read::take(&mut *input, 10)
        .read_to_end(&mut start)
        .map_err(ArchiveError::Read)?;
    // The magic number of bzip2's first block follows a header of four bytes.
    let has_magic =
        |magic: &[u8]| start.starts_with(magic) || (start.starts_with(b"BZh") && start.ends_with(magic));
    if let Some((_, program)) = OTHER_FORMATS.into_iter().find(|(magic, _)| has_magic(magic)) {
        return Err(ArchiveError::Compression { program });
    }
    let is_gzip = start.starts_with(GZIP_MAGIC);
    let input = BufReader::new(io::Cursor::new(start).chain(input));
    Ok(match is_gzip {
        true => Box::new(BufReader::new(MultiGzDecoder::new(input))),
        false => Box::new(input),
    })
}

/// Divides a part of a file into offsets and lengths that fit the buffer.
fn pieces(extent: &Range<u64>) -> impl Iterator<Item = (u64, usize)> {
    let offsets = extent.clone().step_by(BUFFER_BYTES);
    offsets.map(|offset| (offset, (extent.end - offset).min(BUFFER_BYTES as u64) as usize))
}

/// Removes a leading `/` and all `.` components, as tar(1) does. The writer rejects `..`.
fn relative(path: &Path) -> PathBuf {
    let is_kept = |part: &Component<'_>| !matches!(part, Component::RootDir | Component::CurDir);
    path.components().filter(is_kept).collect()
}

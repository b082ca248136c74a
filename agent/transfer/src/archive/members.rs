//! Decodes the headers of an uncompressed tar stream.

use std::ffi::OsString;
use std::io::{self, BufRead, Read};
use std::ops::Range;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use tar::{GnuExtSparseHeader, GnuSparseHeader, Header};

use super::ArchiveError;
use super::pax::{Overrides, decimal};
use crate::tree::{Attributes, Kind, Time, is_zero};

const BLOCK_BYTES: usize = 512;
/// The limit for all extended headers and long names of one member.
const EXTENSION_BYTES_MAX: u64 = 4 << 20;
/// The most parts with data in a sparse file. Their map takes 32 MiB.
const EXTENTS_MAX: usize = 1 << 20;
/// The most zeros after the last member. tar(1) pads the archive to its blocking factor.
const PADDING_BYTES_MAX: u64 = 16 << 20;
/// The longest line of a sparse map: a 64-bit number and a newline.
const NUMBER_BYTES_MAX: u64 = 21;

/// An entry of an archive.
pub(super) struct Member {
    pub(super) path: PathBuf,
    pub(super) content: Content,
    pub(super) attributes: Attributes,
    /// The member has an ACL that `attributes` lacks.
    pub(super) has_text_acl: bool,
}

pub(super) enum Content {
    /// The data of the extents follows in the stream. The rest of the file is holes.
    File {
        size: u64,
        extents: Vec<Range<u64>>,
    },
    HardLink(PathBuf),
    Other(Kind),
}

pub(super) struct Members<'a> {
    input: Box<dyn BufRead + 'a>,
    offset: u64,
    /// The owner and time from global headers. Their other keywords make no sense for all members.
    global: Overrides,
}

impl<'a> Members<'a> {
    pub(super) fn new(input: Box<dyn BufRead + 'a>) -> Self {
        Self {
            input,
            offset: 0,
            global: Overrides::default(),
        }
    }

    /// Returns the next member, or `None` after a complete archive.
    pub(super) fn next(&mut self) -> Result<Option<Member>, ArchiveError> {
        let (mut overrides, mut budget) = (self.global.clone(), EXTENSION_BYTES_MAX);
        while let Some(header) = self.read_header()? {
            let flag = header.as_old().linkflag[0];
            if !matches!(flag, b'x' | b'g' | b'L' | b'K' | b'V') {
                return self.decode(&header, overrides).map(Some);
            }
            let text = self.read_extension(&header, &mut budget)?;
            let name = || text.split(|byte| *byte == 0).next().map(Vec::from);
            match flag {
                b'L' => overrides.path = name(),
                b'K' => overrides.link = name(),
                b'V' => {} // the archive's label
                _ => overrides.parse(&text).map_err(|reason| self.invalid(reason))?,
            }
            if flag == b'g' {
                let global = &mut self.global;
                (global.uid, global.gid, global.mtime) = (overrides.uid, overrides.gid, overrides.mtime);
            }
        }
        self.read_padding().map(|()| None)
    }

    /// Reads the next part of the current member's data.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> Result<(), ArchiveError> {
        self.input
            .read_exact(buffer)
            .map_err(|error| self.read_error(error))?;
        self.offset += buffer.len() as u64;
        Ok(())
    }

    /// Returns `None` for a block of zeros, which marks the end.
    fn read_header(&mut self) -> Result<Option<Header>, ArchiveError> {
        let mut block = [0; BLOCK_BYTES];
        let padding = self.offset.next_multiple_of(BLOCK_BYTES as u64) - self.offset;
        self.read(&mut block[..padding as usize])?;
        self.read(&mut block)?;
        if is_zero(&block) {
            return Ok(None);
        }
        let header = Header::from_byte_slice(&block).clone();
        let mut summed = header.clone();
        summed.set_cksum();
        if header.cksum().ok() != summed.cksum().ok() {
            self.offset -= BLOCK_BYTES as u64;
            return Err(self.invalid("this is not a tar header"));
        }
        Ok(Some(header))
    }

    fn read_extension(&mut self, header: &Header, budget: &mut u64) -> Result<Vec<u8>, ArchiveError> {
        let size = match header.as_old().linkflag {
            [b'V'] => 0, // a label leaves the field empty
            _ => header.entry_size().map_err(|error| self.invalid(error))?,
        };
        let too_large = || {
            self.invalid(format!(
                "a member has more than {EXTENSION_BYTES_MAX} bytes of headers"
            ))
        };
        *budget = budget
            .checked_sub(size.saturating_add(BLOCK_BYTES as u64))
            .ok_or_else(too_large)?;
        let mut text = vec![0; size as usize];
        self.read(&mut text)?;
        Ok(text)
    }

    /// Checks that only zeros follow. Otherwise a damaged header or a second archive would hide files. This also verifies gzip's checksum.
    fn read_padding(&mut self) -> Result<(), ArchiveError> {
        let mut padding = Vec::new();
        let read = self
            .input
            .by_ref()
            .take(PADDING_BYTES_MAX + 1)
            .read_to_end(&mut padding);
        match read.map_err(|error| self.read_error(error))? as u64 <= PADDING_BYTES_MAX && is_zero(&padding) {
            true => Ok(()),
            false => Err(self.invalid("data follows the end of the archive")),
        }
    }

    fn decode(&mut self, header: &Header, mut overrides: Overrides) -> Result<Member, ArchiveError> {
        let path = overrides.sparse_path.take().or(overrides.path.take());
        let path = path.unwrap_or_else(|| header.path_bytes().into_owned());
        let link = overrides.link.take();
        let link =
            || to_path(link.unwrap_or_else(|| header.link_name_bytes().unwrap_or_default().into_owned()));
        let content = match header.as_old().linkflag[0] {
            // Before POSIX, a slash marked a directory.
            b'0' | 0 if path.ends_with(b"/") => Content::Other(Kind::Directory),
            b'0' | 0 | b'7' | b'S' => self.decode_file(header, &mut overrides)?,
            b'1' => Content::HardLink(link()),
            b'2' => Content::Other(Kind::Symlink(link())),
            b'3' => Content::Other(Kind::CharDevice(0)), // devices are left out, so the number does not matter
            b'4' => Content::Other(Kind::BlockDevice(0)),
            b'5' => Content::Other(Kind::Directory),
            b'6' => Content::Other(Kind::Fifo),
            flag => {
                let (path, flag) = (to_path(path), char::from(flag));
                return Err(self.invalid(format!(
                    "{path:?} has the type {flag:?}; incremental and multi-volume archives are not supported"
                )));
            }
        };
        Ok(Member {
            path: to_path(path),
            content,
            has_text_acl: overrides.has_only_text_acl(),
            attributes: attributes(header, overrides).map_err(|error| self.invalid(error))?,
        })
    }

    fn decode_file(&mut self, header: &Header, overrides: &mut Overrides) -> Result<Content, ArchiveError> {
        let stored = overrides.size.map_or_else(|| header.entry_size(), Ok);
        let stored = stored.map_err(|error| self.invalid(error))?;
        let mut map = std::mem::take(&mut overrides.sparse_map);
        let size = match (header.as_gnu(), overrides.sparse_size) {
            (Some(gnu), _) if header.entry_type().is_gnu_sparse() => {
                map = self.read_gnu_map(gnu)?;
                gnu.real_size().map_err(|error| self.invalid(error))?
            }
            (_, Some(size)) => size,
            (_, None) => {
                map = vec![0, stored];
                stored
            }
        };
        let data_end = self.offset.saturating_add(stored);
        if overrides.has_inline_map {
            map = self.read_inline_map()?;
        }
        let extents = extents(&map, size, data_end.wrapping_sub(self.offset));
        let extents =
            extents.ok_or_else(|| self.invalid("the map of a sparse file does not match its size"))?;
        Ok(Content::File { size, extents })
    }

    /// Reads the map of the old GNU format, which continues in further blocks.
    fn read_gnu_map(&mut self, header: &tar::GnuHeader) -> Result<Vec<u64>, ArchiveError> {
        let mut map = Vec::new();
        add_extents(&mut map, &header.sparse).map_err(|error| self.invalid(error))?;
        let (mut continues, mut extents) = (header.is_extended(), 0);
        while continues {
            let mut block = GnuExtSparseHeader::new();
            self.read(block.as_mut_bytes())?;
            extents += block.sparse.len() as u64;
            self.check_extents(extents)?;
            add_extents(&mut map, &block.sparse).map_err(|error| self.invalid(error))?;
            continues = block.is_extended();
        }
        Ok(map)
    }

    /// Reads the map of the pax format 1.0: the number of extents, then their offsets and lengths, one per line and padded to a block.
    fn read_inline_map(&mut self) -> Result<Vec<u64>, ArchiveError> {
        let count = self.read_number()?;
        self.check_extents(count)?;
        let map = (0..2 * count)
            .map(|_| self.read_number())
            .collect::<Result<_, _>>()?;
        let padding = self.offset.next_multiple_of(BLOCK_BYTES as u64) - self.offset;
        self.read(&mut [0; BLOCK_BYTES][..padding as usize])?;
        Ok(map)
    }

    fn read_number(&mut self) -> Result<u64, ArchiveError> {
        let mut line = Vec::new();
        let read = self
            .input
            .by_ref()
            .take(NUMBER_BYTES_MAX)
            .read_until(b'\n', &mut line);
        self.offset += read.map_err(|error| self.read_error(error))? as u64;
        let number = line.strip_suffix(b"\n").and_then(decimal);
        number.ok_or_else(|| self.invalid("the map of a sparse file is malformed or truncated"))
    }

    fn check_extents(&self, count: u64) -> Result<(), ArchiveError> {
        match count <= EXTENTS_MAX as u64 {
            true => Ok(()),
            false => Err(self.invalid(format!(
                "a sparse file has more than {EXTENTS_MAX} parts; create the archive without --sparse"
            ))),
        }
    }

    fn invalid(&self, reason: impl ToString) -> ArchiveError {
        ArchiveError::Invalid {
            offset: self.offset,
            reason: reason.to_string(),
        }
    }

    fn read_error(&self, error: io::Error) -> ArchiveError {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => ArchiveError::Truncated { offset: self.offset },
            // The errors of the gzip decoder.
            io::ErrorKind::InvalidInput | io::ErrorKind::InvalidData => self.invalid(error),
            _ => ArchiveError::Read(error),
        }
    }
}

fn to_path(bytes: Vec<u8>) -> PathBuf {
    OsString::from_vec(bytes).into()
}

fn add_extents(map: &mut Vec<u64>, extents: &[GnuSparseHeader]) -> io::Result<()> {
    for extent in extents.iter().filter(|extent| !extent.is_empty()) {
        map.extend([extent.offset()?, extent.length()?]);
    }
    Ok(())
}

/// Converts offsets and lengths to ranges. Returns `None` unless they ascend, fit into `size`, and add up to `stored`.
fn extents(map: &[u64], size: u64, stored: u64) -> Option<Vec<Range<u64>>> {
    let (pairs, []) = map.as_chunks() else {
        return None;
    };
    let (mut extents, mut end, mut total) = (Vec::new(), 0, 0);
    for [offset, length] in pairs {
        if *offset < end {
            return None;
        }
        end = offset.checked_add(*length)?;
        total += length;
        extents.push(*offset..end);
    }
    (end <= size && total == stored).then_some(extents)
}

fn attributes(header: &Header, overrides: Overrides) -> io::Result<Attributes> {
    let id =
        |id: io::Result<u64>| u32::try_from(id?).map_err(|_| io::Error::other("an owner's id is too large"));
    let seconds = |seconds: u64| Time {
        seconds: seconds.cast_signed(), // GNU tar stores a time before 1970 in two's complement
        nanos: 0,
    };
    Ok(Attributes {
        uid: id(overrides.uid.map_or_else(|| header.uid(), Ok))?,
        gid: id(overrides.gid.map_or_else(|| header.gid(), Ok))?,
        mode: header.mode()?,
        mtime: overrides.mtime.map_or_else(|| header.mtime().map(seconds), Ok)?,
        xattrs: overrides.xattrs,
    })
}

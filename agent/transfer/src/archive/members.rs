//! Interprets the entries of an archive as GNU tar does.

use std::ffi::OsString;
use std::io::{self, BufRead, Read};
use std::ops::Range;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use tar::Header;

use super::ArchiveError;
use super::pax::Overrides;
use super::reader::{BLOCK_BYTES, Limits, Reader};
use crate::tree::{Attributes, Kind, Time, is_zero};

/// The map of the largest sparse file takes 32 MiB.
const LIMITS: Limits = Limits {
    extension_bytes: 4 << 20,
    extents: 1 << 20,
};
/// The most zeros after the last member. tar(1) pads the archive to its blocking factor.
const PADDING_BYTES_MAX: u64 = 16 << 20;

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
    input: Reader<Box<dyn BufRead + 'a>>,
    /// The owner and time from global headers. Their other keywords make no sense for all members.
    global: Overrides,
}

impl<'a> Members<'a> {
    pub(super) fn new(input: Box<dyn BufRead + 'a>) -> Self {
        Self {
            input: Reader::new(input, LIMITS),
            global: Overrides::default(),
        }
    }

    /// Returns the next member, or `None` after a complete archive.
    pub(super) fn next(&mut self) -> Result<Option<Member>, ArchiveError> {
        let (mut overrides, mut extension_bytes) = (self.global.clone(), 0);
        while let Some(header) = self.read_header()? {
            let flag = header.as_old().linkflag[0];
            if !matches!(flag, b'x' | b'g' | b'L' | b'K' | b'V') {
                return self.decode(&header, overrides).map(Some);
            }
            let text = self.input.read_extension(&header, &mut extension_bytes);
            let text = text.map_err(|error| self.read_error(error))?;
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
            .map_err(|error| self.read_error(error))
    }

    /// Returns `None` for a block of zeros, which marks the end.
    fn read_header(&mut self) -> Result<Option<Header>, ArchiveError> {
        let start = self.input.offset().next_multiple_of(BLOCK_BYTES as u64);
        let header = self.input.read_header().map_err(|error| self.read_error(error))?;
        if self.input.offset() == start {
            return Err(ArchiveError::Truncated { offset: start });
        }
        Ok(header)
    }

    /// Checks that only zeros follow. Otherwise a damaged header or a second archive would hide files. This also verifies gzip's checksum.
    fn read_padding(&mut self) -> Result<(), ArchiveError> {
        let (offset, mut padding) = (self.input.offset(), Vec::new());
        let read = self
            .input
            .by_ref()
            .take(PADDING_BYTES_MAX + 1)
            .read_to_end(&mut padding);
        match read.map_err(|error| self.read_error(error))? as u64 <= PADDING_BYTES_MAX && is_zero(&padding) {
            true => Ok(()),
            false => Err(ArchiveError::Invalid {
                offset,
                reason: "data follows the end of the archive".to_owned(),
            }),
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
        let extents = self.input.read_extents(header, overrides, stored);
        let (size, extents) = extents.map_err(|error| self.read_error(error))?;
        Ok(Content::File { size, extents })
    }

    fn invalid(&self, reason: impl ToString) -> ArchiveError {
        ArchiveError::Invalid {
            offset: self.input.offset(),
            reason: reason.to_string(),
        }
    }

    fn read_error(&self, error: io::Error) -> ArchiveError {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => ArchiveError::Truncated {
                offset: self.input.offset(),
            },
            // The errors of the reader and of the gzip decoder.
            io::ErrorKind::InvalidInput | io::ErrorKind::InvalidData => self.invalid(error),
            _ => ArchiveError::Read(error),
        }
    }
}

fn to_path(bytes: Vec<u8>) -> PathBuf {
    OsString::from_vec(bytes).into()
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

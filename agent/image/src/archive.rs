//! Interprets the entries of layers and image archives as Go's archive/tar does, which containerd uses.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io::{self, Read};
use std::ops::{ControlFlow, Range};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use agent_transfer::archive::pax::{Overrides, records};
use agent_transfer::archive::reader::{Limits, Reader, invalid_data};
use tar::{EntryType, Header};

/// File systems allow at most 4 KiB for a path and 64 KiB for an extended attribute. The map of the largest sparse file takes 16 MiB.
const LIMITS: Limits = Limits {
    extension_bytes: 2 << 20,
    extents: 1 << 19,
};

/// Calls `visit` for each entry until it returns `Break`.
pub(super) fn walk<R: Read, E>(
    stream: R,
    failed: impl Fn(io::Error) -> E,
    mut visit: impl FnMut(&mut Entry<R>) -> Result<ControlFlow<()>, E>,
) -> Result<(), E> {
    let mut reader = Reader::new(stream, LIMITS);
    while let Some(mut entry) = Entry::next(&mut reader).map_err(&failed)? {
        if visit(&mut entry)?.is_break() {
            break;
        }
        let unread = entry.extents.iter().map(|extent| extent.end - extent.start).sum();
        if io::copy(&mut reader.by_ref().take(unread), &mut io::sink()).map_err(&failed)? < unread {
            return Err(failed(io::ErrorKind::UnexpectedEof.into()));
        }
    }
    Ok(())
}

/// An archive entry. Reading from it yields its content.
pub(super) struct Entry<'a, R> {
    reader: &'a mut Reader<R>,
    header: Header,
    path: Vec<u8>,
    link: Option<Vec<u8>>,
    records: Vec<u8>,
    /// The size of the content, including the holes of a sparse file.
    pub(super) size: u64,
    /// The offset of the content in the archive.
    pub(super) position: u64,
    /// The unread parts of the content that the archive stores. The rest reads as zeros.
    extents: VecDeque<Range<u64>>,
    read_offset: u64,
}

impl<'a, R: Read> Entry<'a, R> {
    fn next(reader: &'a mut Reader<R>) -> io::Result<Option<Self>> {
        let (mut name, mut link, mut records) = (None, None, Vec::new());
        let mut head = 0;
        let header = loop {
            let Some(header) = reader.read_header()? else {
                return match head {
                    0 => Ok(None),
                    _ => Err(invalid_data("the archive ends after an extension header")),
                };
            };
            match header.entry_type() {
                EntryType::GNULongName => name = Some(reader.read_extension(&header, &mut head)?),
                EntryType::GNULongLink => link = Some(reader.read_extension(&header, &mut head)?),
                EntryType::XHeader => records = reader.read_extension(&header, &mut head)?,
                // A global header applies to the whole archive. Tools such as git store a comment in it.
                EntryType::XGlobalHeader => {
                    reader.read_extension(&header, &mut head)?;
                }
                _ => break header,
            }
        };
        let mut entry = Self {
            path: header.path_bytes().into_owned(),
            link: header.link_name_bytes().map(|link| link.into_owned()),
            size: match header.as_old().size.iter().all(|byte| matches!(byte, 0 | b' ')) {
                true => 0,
                false => header.entry_size()?,
            },
            position: 0,
            reader,
            header,
            records,
            extents: VecDeque::new(),
            read_offset: 0,
        };
        entry.apply_extensions(name, link)?;
        Ok(Some(entry))
    }

    /// Applies the extension headers that precede the entry's own header.
    fn apply_extensions(&mut self, name: Option<Vec<u8>>, link: Option<Vec<u8>>) -> io::Result<()> {
        let terminated = |mut text: Vec<u8>| {
            while text.last() == Some(&0) {
                text.pop();
            }
            text
        };
        let mut overrides = Overrides::default();
        for record in records(&self.records) {
            match record? {
                (b"mtime", _) => {} // an invalid time must not make a layer unusable
                record => overrides.add(record)?,
            }
        }
        let is_regular = self.kind() == EntryType::Regular;
        let sparse_path = overrides.sparse_path.take().filter(|_| is_regular);
        if let Some(path) = sparse_path.or(name.map(terminated)).or(overrides.path.take()) {
            self.path = path;
        }
        if let Some(link) = link.map(terminated).or(overrides.link.take()) {
            self.link = Some(link);
        }
        if let Some(uid) = overrides.uid {
            self.header.set_uid(uid);
        }
        if let Some(gid) = overrides.gid {
            self.header.set_gid(gid);
        }
        self.size = overrides.size.unwrap_or(self.size);
        // Before POSIX, a trailing slash marked a directory.
        // Header-only entry types have no content, even if the header specifies a size.
        if self.header.as_old().linkflag == [0] && self.path.ends_with(b"/") {
            self.header.set_entry_type(EntryType::Directory);
        }
        if matches!(self.header.as_old().linkflag, [b'1'..=b'6']) {
            self.size = 0;
        }
        // Only a regular file can have a sparse map in a pax format.
        if self.kind() != EntryType::Regular {
            overrides = Overrides::default();
        }
        let (size, extents) = self
            .reader
            .read_extents(&self.header, &mut overrides, self.size)?;
        (self.size, self.extents, self.position) = (size, extents.into(), self.reader.offset());
        Ok(())
    }

    pub(super) fn kind(&self) -> EntryType {
        self.header.entry_type()
    }

    pub(super) fn header(&self) -> &Header {
        &self.header
    }

    pub(super) fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.path))
    }

    /// Returns the link target.
    pub(super) fn link(&self) -> Option<&OsStr> {
        self.link.as_deref().map(OsStr::from_bytes)
    }

    /// Returns the keys and values of the entry's pax header.
    pub(super) fn records(&self) -> impl Iterator<Item = io::Result<(&[u8], &[u8])>> {
        records(&self.records)
    }
}

impl<R: Read> Read for Entry<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.extents.front().is_some_and(Range::is_empty) {
            self.extents.pop_front();
        }
        let mut end = self.size..self.size;
        let extent = self.extents.front_mut().unwrap_or(&mut end);
        let count = if self.read_offset < extent.start {
            io::repeat(0).take(extent.start - self.read_offset).read(buffer)?
        } else if extent.start == extent.end || buffer.is_empty() {
            0
        } else {
            let count = self.reader.take(extent.end - extent.start).read(buffer)?;
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            extent.start += count as u64;
            count
        };
        self.read_offset += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests;

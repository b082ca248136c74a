//! Reads tar archives with a memory limit for each entry.
//!
//! pax(1), "pax Extended Header": a record is `LENGTH KEY=VALUE\n` and is delimited by its length, because extended attributes
//! can contain newlines. The `tar` crate splits a record at the first newline and then misses the names and sizes that follow.
//! This module therefore uses that crate's header types but not its reader.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use tar::{EntryType, GnuExtSparseHeader, Header};

use super::bounded::LimitExceeded;

/// Size limit of an entry's metadata: name, link target, extension headers and sparse map. The metadata is held in memory. File
/// systems allow at most 4 KiB for a path and 64 KiB for an extended attribute.
const METADATA_BYTES_MAX: u64 = 2 << 20;
/// The tar block size. Every header and file content starts at a block boundary.
const BLOCK_BYTES: usize = 512;

/// Calls `visit` for each entry until it returns `Break`.
pub(super) fn walk<R: Read, E>(
    stream: R,
    failed: impl Fn(io::Error) -> E,
    mut visit: impl FnMut(&mut Entry<R>) -> Result<ControlFlow<()>, E>,
) -> Result<(), E> {
    let mut blocks = BlockReader { stream, position: 0 };
    loop {
        let Some(mut entry) = Entry::next(&mut blocks).map_err(&failed)? else {
            return Ok(());
        };
        if visit(&mut entry)?.is_break() {
            return Ok(());
        }
        let left = entry.unread_bytes;
        let padding = entry.stored_bytes.next_multiple_of(BLOCK_BYTES as u64) - entry.stored_bytes;
        blocks.skip(left.saturating_add(padding)).map_err(&failed)?;
    }
}

struct BlockReader<R> {
    stream: R,
    position: u64,
}

impl<R: Read> BlockReader<R> {
    /// Reads the next block. Returns `None` at the end of the stream.
    fn next_block(&mut self) -> io::Result<Option<[u8; BLOCK_BYTES]>> {
        let mut block = [0; BLOCK_BYTES];
        let mut filled = 0;
        while let Some(rest) = block.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            match self.stream.read(rest) {
                Ok(0) if filled == 0 => return Ok(None),
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.position = self.position.saturating_add(BLOCK_BYTES as u64);
        Ok(Some(block))
    }

    fn skip(&mut self, bytes: u64) -> io::Result<()> {
        let skipped = io::copy(&mut (&mut self.stream).take(bytes), &mut io::sink())?;
        self.position = self.position.saturating_add(skipped);
        match skipped == bytes {
            true => Ok(()),
            false => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Reads the content of an extension header, which describes the next entry.
    fn read_extension(&mut self, size: u64, head: &mut u64) -> io::Result<Vec<u8>> {
        *head = head.saturating_add(size);
        if *head > METADATA_BYTES_MAX {
            let reason = format!("an entry's name and extensions take more than {METADATA_BYTES_MAX} bytes");
            return Err(LimitExceeded::error(reason));
        }
        let mut content = Vec::new();
        (&mut self.stream).take(size).read_to_end(&mut content)?;
        if content.len() as u64 != size {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.position = self.position.saturating_add(size);
        self.skip(size.next_multiple_of(BLOCK_BYTES as u64) - size)?;
        Ok(content)
    }
}

/// An archive entry. Reading from it yields its content.
pub(super) struct Entry<'a, R> {
    blocks: &'a mut BlockReader<R>,
    header: Header,
    path: Vec<u8>,
    link: Option<Vec<u8>>,
    records: Vec<u8>,
    /// The size of the content, including the holes of a sparse file.
    pub(super) size: u64,
    /// The offset of the content in the archive.
    pub(super) position: u64,
    /// The number of content bytes stored in the archive. `unread_bytes` counts the unread ones.
    stored_bytes: u64,
    unread_bytes: u64,
    /// The data regions of a sparse file, as offset and length. The rest reads as zeros.
    data_regions: Option<VecDeque<(u64, u64)>>,
    read_offset: u64,
}

impl<'a, R: Read> Entry<'a, R> {
    fn next(blocks: &'a mut BlockReader<R>) -> io::Result<Option<Self>> {
        let (mut name, mut link, mut records) = (None, None, Vec::new());
        let mut head = 0;
        let header = loop {
            let Some(block) = blocks
                .next_block()?
                .filter(|block| block.iter().any(|byte| *byte != 0))
            else {
                return match head {
                    0 => Ok(None),
                    _ => Err(invalid_data("the archive ends after an extension header")),
                };
            };
            let header = Header::from_byte_slice(&block).clone();
            // Old Sun archivers summed signed bytes. The checksum's own eight bytes count as spaces.
            let sum = |value: fn(u8) -> i64| {
                let add = |bytes: &[u8]| bytes.iter().copied().map(value).sum::<i64>();
                add(&block) - add(&header.as_old().cksum) + 8 * i64::from(b' ')
            };
            let sums = [sum(i64::from), sum(|byte| byte.cast_signed().into())];
            if !sums.contains(&header.cksum()?.into()) {
                return Err(invalid_data("the checksum of a header is wrong"));
            }
            match header.entry_type() {
                EntryType::GNULongName => {
                    name = Some(blocks.read_extension(header.entry_size()?, &mut head)?)
                }
                EntryType::GNULongLink => {
                    link = Some(blocks.read_extension(header.entry_size()?, &mut head)?)
                }
                EntryType::XHeader => records = blocks.read_extension(header.entry_size()?, &mut head)?,
                // A global header applies to the whole archive. Tools such as git store a comment in it.
                EntryType::XGlobalHeader => {
                    blocks.read_extension(header.entry_size()?, &mut head)?;
                }
                _ => break header,
            }
            head = head.saturating_add(1);
        };
        let mut entry = Self {
            path: header.path_bytes().into_owned(),
            link: header.link_name_bytes().map(|link| link.into_owned()),
            size: match header.as_old().size.iter().all(|byte| matches!(byte, 0 | b' ')) {
                true => 0,
                false => header.entry_size()?,
            },
            position: blocks.position,
            blocks,
            header,
            records,
            stored_bytes: 0,
            unread_bytes: 0,
            data_regions: None,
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
        for record in records(&self.records) {
            match record? {
                (b"path", value) => self.path = value.to_vec(),
                (b"linkpath", value) => self.link = Some(value.to_vec()),
                (b"size", value) => self.size = parse_number(value)?,
                (b"uid", value) => self.header.set_uid(parse_number(value)?),
                (b"gid", value) => self.header.set_gid(parse_number(value)?),
                _ => {}
            }
        }
        if let Some(name) = name {
            self.path = terminated(name);
        }
        if let Some(link) = link {
            self.link = Some(terminated(link));
        }
        // Follows Go's archive/tar (reader.go), which containerd uses. Before POSIX, a trailing slash marked a directory.
        // Header-only entry types have no content, even if the header specifies a size.
        if self.header.as_old().linkflag == [0] && self.path.ends_with(b"/") {
            self.header.set_entry_type(EntryType::Directory);
        }
        if matches!(self.header.as_old().linkflag, [b'1'..=b'6']) {
            self.size = 0;
        }
        self.stored_bytes = self.size;
        self.unread_bytes = self.stored_bytes;
        match self.kind() {
            EntryType::GNUSparse => self.read_gnu_sparse_map(),
            EntryType::Regular => self.read_pax_sparse_map(),
            _ => Ok(()),
        }
    }

    /// Reads the table of a sparse file in the pax formats 0.0, 0.1 and 1.0 (GNU tar's manual, "Storing Sparse Files").
    fn read_pax_sparse_map(&mut self) -> io::Result<()> {
        let (mut size, mut is_in_content) = (None, false);
        let mut table: Vec<u64> = Vec::new();
        for record in records(&self.records) {
            let (key, value) = record?;
            match key.strip_prefix(b"GNU.sparse.") {
                Some(b"major") => is_in_content = value != b"0",
                Some(b"name") => self.path = value.to_vec(),
                Some(b"size" | b"realsize") => size = Some(parse_number(value)?),
                Some(b"offset" | b"numbytes" | b"map") if !value.is_empty() => {
                    for item in value.split(|byte| *byte == b',') {
                        table.push(parse_number(item)?);
                    }
                }
                _ => {}
            }
        }
        let Some(size) = size else {
            return match is_in_content || !table.is_empty() {
                true => Err(invalid_data("a sparse file has no size")),
                false => Ok(()),
            };
        };
        if is_in_content {
            table = self.read_inline_sparse_map()?;
        }
        let (pairs, []) = table.as_chunks() else {
            return Err(invalid_data("the table of a sparse file is incomplete"));
        };
        self.set_data_regions(
            size,
            pairs.iter().map(|[offset, length]| (*offset, *length)).collect(),
        )
    }

    /// Reads a sparse map in pax format 1.0. It fills whole blocks with decimal lines: first the number of data regions, then the offset
    /// and length of each region.
    fn read_inline_sparse_map(&mut self) -> io::Result<Vec<u64>> {
        let (mut count, mut head): (Option<u64>, u64) = (None, 0);
        let (mut table, mut line): (Vec<u64>, Vec<u8>) = (Vec::new(), Vec::new());
        loop {
            let left = self.unread_bytes.checked_sub(BLOCK_BYTES as u64);
            self.unread_bytes =
                left.ok_or_else(|| invalid_data("the table of a sparse file is incomplete"))?;
            for byte in self.blocks.read_extension(BLOCK_BYTES as u64, &mut head)? {
                if byte != b'\n' {
                    line.push(byte);
                    continue;
                }
                let value = parse_number(&std::mem::take(&mut line))?;
                match count {
                    None => count = Some(value),
                    Some(_) => table.push(value),
                }
                if count.and_then(|count| count.checked_mul(2)) == Some(table.len() as u64) {
                    return Ok(table);
                }
            }
        }
    }

    /// Validates the offsets and lengths of a sparse file's content, which follows in the archive.
    fn set_data_regions(&mut self, size: u64, pieces: VecDeque<(u64, u64)>) -> io::Result<()> {
        let (mut end, mut stored) = (0u64, 0u64);
        for (offset, length) in &pieces {
            let next = offset.checked_add(*length).filter(|_| *offset >= end);
            end = next.ok_or_else(|| invalid_data("the parts of a sparse file overlap"))?;
            stored += length;
        }
        if end > size || stored != self.unread_bytes {
            return Err(invalid_data("the parts of a sparse file do not match its header"));
        }
        self.size = size;
        self.position = self.blocks.position;
        self.data_regions = Some(pieces);
        Ok(())
    }

    /// Reads the table of a sparse file (GNU tar's manual, "Storing Sparse Files", the old GNU format).
    fn read_gnu_sparse_map(&mut self) -> io::Result<()> {
        let gnu = self
            .header
            .as_gnu()
            .ok_or_else(|| invalid_data("a sparse file without a GNU header"))?;
        let size = gnu.real_size()?;
        let mut pieces = VecDeque::new();
        let mut take = |piece: &tar::GnuSparseHeader| -> io::Result<()> {
            if !piece.is_empty() {
                pieces.push_back((piece.offset()?, piece.length()?));
            }
            Ok(())
        };
        gnu.sparse.iter().try_for_each(&mut take)?;
        let (mut more, mut head) = (gnu.is_extended(), 0);
        while more {
            let bytes = self.blocks.read_extension(BLOCK_BYTES as u64, &mut head)?;
            let mut table = GnuExtSparseHeader::new();
            table.as_mut_bytes().copy_from_slice(&bytes);
            table.sparse.iter().try_for_each(&mut take)?;
            more = table.is_extended();
        }
        self.set_data_regions(size, pieces)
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
        let mut limit = self.unread_bytes;
        if let Some(pieces) = &mut self.data_regions {
            while pieces
                .front()
                .is_some_and(|(offset, length)| offset + length <= self.read_offset)
            {
                pieces.pop_front();
            }
            let next = pieces.front().copied().unwrap_or((self.size, 0));
            if self.read_offset < next.0 {
                let hole = usize::try_from(next.0 - self.read_offset).unwrap_or(usize::MAX);
                let count = buffer.len().min(hole);
                buffer.iter_mut().take(count).for_each(|byte| *byte = 0);
                self.read_offset += count as u64;
                return Ok(count);
            }
            limit = next.0 + next.1 - self.read_offset;
        }
        let count = buffer.len().min(usize::try_from(limit).unwrap_or(usize::MAX));
        let buffer = buffer.get_mut(..count).unwrap_or_default();
        if buffer.is_empty() {
            return Ok(0);
        }
        let count = self.blocks.stream.read(buffer)?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.blocks.position = self.blocks.position.saturating_add(count as u64);
        self.unread_bytes -= count as u64;
        self.read_offset += count as u64;
        Ok(count)
    }
}

fn invalid_data(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

fn parse_number(value: &[u8]) -> io::Result<u64> {
    let text = str::from_utf8(value).ok();
    text.and_then(|text| text.parse().ok())
        .ok_or_else(|| invalid_data("a pax header contains an invalid number"))
}

/// Parses the records of a pax header.
fn records(mut bytes: &[u8]) -> impl Iterator<Item = io::Result<(&[u8], &[u8])>> {
    std::iter::from_fn(move || {
        if bytes.is_empty() {
            return None;
        }
        let record = (|| {
            let space = bytes.iter().position(|byte| *byte == b' ')?;
            let length: usize = str::from_utf8(bytes.get(..space)?).ok()?.parse().ok()?;
            let (record, rest) = bytes.split_at_checked(length)?;
            let record = record.get(space + 1..)?.strip_suffix(b"\n")?;
            let equals = record.iter().position(|byte| *byte == b'=')?;
            bytes = rest;
            Some((record.get(..equals)?, record.get(equals + 1..)?))
        })();
        if record.is_none() {
            bytes = &[];
        }
        Some(record.ok_or_else(|| invalid_data("a record of a pax header is malformed")))
    })
}

#[cfg(test)]
mod tests;

//! Reads the structure of an uncompressed tar stream in bounded memory: headers, extended headers and the maps of sparse files.
//!
//! The callers interpret the entries, because their rules differ: volume imports follow GNU tar, and image layers follow Go's archive/tar.
//! A malformed archive causes an error of the kind `InvalidData`, and a truncated one `UnexpectedEof`.

use std::io::{self, Read};
use std::ops::Range;

use tar::{GnuExtSparseHeader, GnuHeader, GnuSparseHeader, Header};

use super::pax::{Overrides, decimal};
use crate::tree::is_zero;

/// Every header and file content starts at a multiple of this size.
pub const BLOCK_BYTES: usize = 512;
/// The longest line of a sparse map: a 64-bit number and a newline.
const NUMBER_BYTES_MAX: usize = 21;

/// The limits on the metadata of one entry, which is held in memory.
#[derive(Clone, Copy)]
pub struct Limits {
    /// The size of all extended headers and long names.
    pub extension_bytes: u64,
    /// The parts with data in a sparse file. Each takes 32 bytes.
    pub extents: u64,
}

/// A size limit was exceeded. A bounded reader wraps this error in its `io::Error`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LimitExceeded(String);

impl LimitExceeded {
    /// Returns the error of a reader, with the description of the limit.
    pub fn error(reason: String) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, LimitExceeded(reason))
    }

    /// Returns the description of the exceeded limit, if a limit caused `error`.
    pub fn find_in(error: &io::Error) -> Option<&str> {
        let inner = error.get_ref()?.downcast_ref::<LimitExceeded>()?;
        Some(&inner.0)
    }
}

/// A tar stream. The caller reads the content of entries through [`Read`].
pub struct Reader<R> {
    input: R,
    offset: u64,
    limits: Limits,
}

impl<R: Read> Reader<R> {
    /// `input` must be at the start of an archive.
    pub fn new(input: R, limits: Limits) -> Self {
        Self {
            input,
            offset: 0,
            limits,
        }
    }

    /// Returns the position in the archive.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Reads the next header. Returns `None` for a block of zeros, and if the stream has no further block.
    pub fn read_header(&mut self) -> io::Result<Option<Header>> {
        self.skip_padding()?;
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        if self.take(BLOCK_BYTES as u64).read_to_end(&mut block)? % BLOCK_BYTES != 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if is_zero(&block) {
            return Ok(None);
        }
        let header = Header::from_byte_slice(&block);
        // Old Sun archivers summed signed bytes. The checksum's own eight bytes count as spaces.
        let sum = |value: fn(u8) -> i64| {
            let add = |bytes: &[u8]| bytes.iter().copied().map(value).sum::<i64>();
            add(&block) - add(&header.as_old().cksum) + 8 * i64::from(b' ')
        };
        let sums = [sum(i64::from), sum(|byte| byte.cast_signed().into())];
        if !header.cksum().is_ok_and(|sum| sums.contains(&sum.into())) {
            self.offset -= BLOCK_BYTES as u64;
            return Err(invalid_data("this is not a tar header"));
        }
        Ok(Some(header.clone()))
    }

    /// Reads the content of an extended header or a long name. `total` adds up their sizes for one entry.
    pub fn read_extension(&mut self, header: &Header, total: &mut u64) -> io::Result<Vec<u8>> {
        let size = match header.as_old().linkflag {
            [b'V'] => 0, // a label leaves the field empty
            _ => header.entry_size().map_err(invalid_data)?,
        };
        *total = size.saturating_add(*total + BLOCK_BYTES as u64);
        let limit = self.limits.extension_bytes;
        if *total > limit {
            let reason = format!("a member has more than {limit} bytes of headers");
            return Err(LimitExceeded::error(reason));
        }
        let mut text = vec![0; size as usize];
        self.read_exact(&mut text)?;
        Ok(text)
    }

    /// Returns the size of a file that takes `stored` bytes of the archive, and its extents, whose data follows in the stream. The rest
    /// of the file is holes (the GNU tar manual, "Sparse Formats").
    pub fn read_extents(
        &mut self,
        header: &Header,
        overrides: &mut Overrides,
        stored: u64,
    ) -> io::Result<(u64, Vec<Range<u64>>)> {
        let mut map = std::mem::take(&mut overrides.sparse_map);
        let size = if header.entry_type().is_gnu_sparse() {
            let gnu = header.as_gnu();
            let gnu = gnu.ok_or_else(|| invalid_data("a sparse file without a GNU header"))?;
            map = self.read_gnu_map(gnu)?;
            gnu.real_size().map_err(invalid_data)?
        } else if let Some(size) = overrides.sparse_size {
            size
        } else if map.is_empty() && !overrides.has_inline_map {
            map = vec![0, stored];
            stored
        } else {
            return Err(invalid_data("a sparse file has no size"));
        };
        let start = self.offset;
        if overrides.has_inline_map {
            map = self.read_inline_map()?;
        }
        let data_bytes = stored.checked_sub(self.offset - start);
        match data_bytes.and_then(|bytes| extents(&map, size, bytes)) {
            Some(extents) => Ok((size, extents)),
            None => Err(invalid_data("the map of a sparse file does not match its size")),
        }
    }

    /// Reads the map of the old GNU format, which continues in further blocks.
    fn read_gnu_map(&mut self, header: &GnuHeader) -> io::Result<Vec<u64>> {
        let mut map = Vec::new();
        add_extents(&mut map, &header.sparse).map_err(invalid_data)?;
        let (mut continues, mut extents) = (header.is_extended(), 0);
        while continues {
            let mut block = GnuExtSparseHeader::new();
            self.read_exact(block.as_mut_bytes())?;
            extents += block.sparse.len() as u64;
            self.check_extents(extents)?;
            add_extents(&mut map, &block.sparse).map_err(invalid_data)?;
            continues = block.is_extended();
        }
        Ok(map)
    }

    /// Reads the map of the pax format 1.0: the number of extents, then their offsets and lengths, one per line and padded to a block.
    fn read_inline_map(&mut self) -> io::Result<Vec<u64>> {
        let count = self.read_number()?;
        self.check_extents(count)?;
        let map = (0..2 * count)
            .map(|_| self.read_number())
            .collect::<Result<_, _>>()?;
        self.skip_padding()?;
        Ok(map)
    }

    fn read_number(&mut self) -> io::Result<u64> {
        let (mut line, mut byte) = (Vec::new(), [0]);
        while byte != *b"\n" && line.len() < NUMBER_BYTES_MAX {
            self.read_exact(&mut byte)?;
            line.extend(byte);
        }
        let number = line.strip_suffix(b"\n").and_then(decimal);
        number.ok_or_else(|| invalid_data("the map of a sparse file is malformed or truncated"))
    }

    fn check_extents(&self, count: u64) -> io::Result<()> {
        let limit = self.limits.extents;
        if count <= limit {
            return Ok(());
        }
        let reason =
            format!("a sparse file has more than {limit} parts; create the archive without --sparse");
        Err(LimitExceeded::error(reason))
    }

    fn skip_padding(&mut self) -> io::Result<()> {
        let padding = self.offset.next_multiple_of(BLOCK_BYTES as u64) - self.offset;
        self.read_exact(&mut [0; BLOCK_BYTES][..padding as usize])
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.offset += count as u64;
        Ok(count)
    }
}

/// Returns the error for a malformed archive.
pub fn invalid_data(reason: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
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

//! Reads and writes packs, the files that hold blobs (restic, "References: Design", "Pack Format").

use std::collections::BTreeMap;

use bytes::Bytes;
use rustic_core::repofile::BlobType;
use rustic_core::{FileType, Id};
use serde::{Deserialize, Serialize};

use crate::backend::hash;
use crate::error::{Error, damage_as_none};
use crate::repository::Repository;

/// The size of packs, several of which are in memory at once.
pub(crate) const PACK_BYTES: usize = 8 << 20;
/// The blobs of a new pack. This keeps its header far below `HEADER_BYTES_MAX`.
const BLOBS_MAX: usize = 50_000;
/// restic's limit for a header.
const HEADER_BYTES_MAX: u64 = 16 << 20;
/// The limit for one blob. The largest ones are trees, with about 400 bytes for each entry of the directory.
const BLOB_BYTES_MAX: u64 = 1 << 30;
/// The nonce and the MAC of the header, and the field with its length.
const HEADER_OVERHEAD: u64 = 16 + 16 + 4;
/// The bits in the first byte of a header's entry.
const TREE_BIT: u8 = 1;
const COMPRESSED_BIT: u8 = 2;

/// Identifies a blob. A file and a directory can have the same bytes, and therefore the same ID.
pub(crate) type BlobKey = (BlobType, Id);

/// The contents of a pack, as an index file lists them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Pack {
    pub(crate) id: Id,
    pub(crate) blobs: Vec<Blob>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Blob {
    offset: u32,
    length: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    uncompressed_length: Option<u32>,
    #[serde(rename = "type")]
    pub(crate) kind: BlobType,
    id: Id,
}

/// The content of a blob, which matches its ID.
pub(crate) struct CheckedBlob {
    pub(crate) blob: Blob,
    pub(crate) plain: Bytes,
    encrypted: Bytes,
}

/// Copies blobs into new packs. Each pack has blobs of one type.
pub(crate) struct PackWriter<'a> {
    repository: &'a Repository,
    open: BTreeMap<BlobType, (Vec<Blob>, Vec<u8>)>,
    written: Vec<Pack>,
}

impl Blob {
    pub(crate) fn key(&self) -> BlobKey {
        (self.kind, self.id)
    }

    /// Returns the bytes that the blob takes in its pack, with its entry in the header.
    pub(crate) fn size(&self) -> u64 {
        u64::from(self.length)
            + if self.uncompressed_length.is_some() {
                41
            } else {
                37
            }
    }
}

impl Pack {
    /// Reads the list of blobs from the end of a pack with `size` bytes.
    pub(crate) fn read_header(repository: &Repository, id: Id, size: u64) -> Result<Self, Error> {
        let malformed = || Error::damaged(format!("the header of pack {id} is malformed"));
        let end = size.checked_sub(4).ok_or_else(malformed)?;
        let length = repository.backend.read_pack(&id, end, size)?;
        let length = u64::from(take_u32(&mut &length[..]).ok_or_else(malformed)?);
        let start = end.checked_sub(length).filter(|_| length <= HEADER_BYTES_MAX);
        let header = repository
            .backend
            .read_pack(&id, start.ok_or_else(malformed)?, end)?;
        let blobs = repository
            .cipher
            .decrypt(&header)
            .and_then(|header| parse_header(&header));
        Ok(Self {
            id,
            blobs: blobs.ok_or_else(malformed)?,
        })
    }

    pub(crate) fn size(&self) -> u64 {
        self.blobs.iter().map(Blob::size).sum::<u64>() + HEADER_OVERHEAD
    }

    /// Fails if a listing of the stored packs lacks this one, or shows it truncated.
    pub(crate) fn check_size(&self, stored: &BTreeMap<Id, u64>) -> Result<(), Error> {
        match stored.get(&self.id) {
            Some(size) if *size >= self.size() => Ok(()),
            Some(_) => Err(Error::damaged(format!("pack {} is truncated", self.id))),
            None => Err(Error::damaged(format!("pack {} is missing", self.id))),
        }
    }

    pub(crate) fn read(&self, repository: &Repository, blob: &Blob) -> Result<CheckedBlob, Error> {
        repository.tracker.check()?;
        let largest = blob.length.max(blob.uncompressed_length.unwrap_or_default());
        Error::check_limit(largest.into(), BLOB_BYTES_MAX, "bytes in a blob")?;
        let start = u64::from(blob.offset);
        let encrypted = repository
            .backend
            .read_pack(&self.id, start, start + u64::from(blob.length))?;
        let plain =
            repository
                .cipher
                .decrypt(&encrypted)
                .and_then(|content| match blob.uncompressed_length {
                    Some(length) => zstd::bulk::decompress(&content, length as usize).ok(),
                    None => Some(content),
                });
        match plain.filter(|plain| hash(plain) == blob.id) {
            Some(plain) => Ok(CheckedBlob {
                blob: *blob,
                plain: plain.into(),
                encrypted,
            }),
            None => Err(Error::damaged(format!(
                "the content of blob {} in pack {} does not match its ID",
                blob.id, self.id
            ))),
        }
    }
}

impl<'a> PackWriter<'a> {
    pub(crate) fn new(repository: &'a Repository) -> Self {
        Self {
            repository,
            open: BTreeMap::new(),
            written: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, checked: &CheckedBlob) -> Result<(), Error> {
        let (blobs, content) = self.open.entry(checked.blob.kind).or_default();
        let offset = content.len() as u32; // less than `PACK_BYTES`
        blobs.push(Blob {
            offset,
            ..checked.blob
        });
        content.extend_from_slice(&checked.encrypted);
        match content.len() >= PACK_BYTES || blobs.len() >= BLOBS_MAX {
            true => self.flush(checked.blob.kind),
            false => Ok(()),
        }
    }

    /// Copies blobs of a pack, and returns the number of damaged ones, which it skips.
    pub(crate) fn copy_intact<'b>(
        &mut self,
        pack: &Pack,
        blobs: impl IntoIterator<Item = &'b Blob>,
    ) -> Result<usize, Error> {
        let mut damaged = 0;
        for blob in blobs {
            match damage_as_none(pack.read(self.repository, blob))? {
                Some(checked) => self.add(&checked)?,
                None => damaged += 1,
            }
        }
        Ok(damaged)
    }

    /// Returns the new packs, which no index file lists yet.
    pub(crate) fn finish(mut self) -> Result<Vec<Pack>, Error> {
        self.flush(BlobType::Data)?;
        self.flush(BlobType::Tree)?;
        Ok(self.written)
    }

    fn flush(&mut self, kind: BlobType) -> Result<(), Error> {
        let Some((blobs, mut content)) = self.open.remove(&kind) else {
            return Ok(());
        };
        let type_bit = if kind == BlobType::Tree { TREE_BIT } else { 0 };
        let mut header = Vec::new();
        for blob in &blobs {
            header.push(type_bit | blob.uncompressed_length.map_or(0, |_| COMPRESSED_BIT));
            header.extend(blob.length.to_le_bytes());
            header.extend(blob.uncompressed_length.into_iter().flat_map(u32::to_le_bytes));
            header.extend(hex::decode(blob.id.to_hex().as_str()).map_err(Error::invalid)?);
        }
        let header = self.repository.cipher.encrypt(&header)?;
        content.extend_from_slice(&header);
        content.extend((header.len() as u32).to_le_bytes());
        let id = self
            .repository
            .backend
            .write_and_read_back(FileType::Pack, &content)?;
        self.written.push(Pack { id, blobs });
        Ok(())
    }
}

fn parse_header(mut header: &[u8]) -> Option<Vec<Blob>> {
    let (mut blobs, mut offset) = (Vec::new(), 0_u32);
    while let Some([bits]) = take(&mut header) {
        let kind = match bits & !COMPRESSED_BIT {
            0 => BlobType::Data,
            TREE_BIT => BlobType::Tree,
            _ => return None,
        };
        let length = take_u32(&mut header)?;
        let uncompressed_length = match bits & COMPRESSED_BIT {
            0 => None,
            _ => Some(take_u32(&mut header)?),
        };
        let id = Id::new(take(&mut header)?);
        blobs.push(Blob {
            offset,
            length,
            uncompressed_length,
            kind,
            id,
        });
        offset = offset.checked_add(length)?;
    }
    Some(blobs)
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

fn take_u32(bytes: &mut &[u8]) -> Option<u32> {
    take(bytes).map(u32::from_le_bytes)
}

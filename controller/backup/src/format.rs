//! The backup file: a snapshot's records, encrypted chunk by chunk with the operator's key.
//!
//! | content |                                                                                     |
//! |---------|-------------------------------------------------------------------------------------|
//! | 0       | header of a sealed file (crate `seal`), magic `BHBACKUP`                            |
//! | 80      | version of this format, u32                                                         |
//! | 84      | length of the description, u32                                                      |
//! | 88      | description of the backup: `BackupStart`, unencrypted                               |
//! | then    | salt of the file's single part (see `seal`), 32 bytes                               |
//! | then    | CRC-32C of all preceding bytes, u32                                                 |
//! | chunks  | length u32, sealed records with their tag, CRC-32C of both, u32                     |
//! | last    | a length of 0, the tag of an empty last chunk, SHA-256 of all preceding bytes       |
//!
//! Numbers are little-endian. Each tag authenticates the chunk's number, the file's header and whether the chunk is the last, so the
//! tags detect altered, moved, missing and truncated chunks. The checksums detect damage without the key, but an attacker can
//! recompute them.

use std::io::{self, Read, Write};

use proto::Message;
use rpc::v1::BackupStart;
use seal::{HEADER_BYTES, HeaderError, Key, KeyId, Keys, Opener, SALT_BYTES, Sealer, TAG_BYTES};
use sha2::{Digest, Sha256};

const MAGIC: &[u8; 8] = b"BHBACKUP";
const VERSION: u32 = 1;
/// The size limit of `BackupStart`, which has an id, a time and a count for each kind.
const START_BYTES_MAX: usize = 64 << 10;
/// The largest chunk: the size limit of one API message.
pub const CHUNK_BYTES_MAX: usize = 8 << 20;

/// Why a file can't be read as a backup.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// The file is not a backup.
    #[error("it is not a cluster backup")]
    NotABackup,
    /// The bytes differ from the bytes that were written.
    #[error("it is damaged at byte {offset}: {what}")]
    Damaged {
        /// The offset of the damaged part.
        offset: u64,
        /// A description of the damage.
        what: &'static str,
    },
    /// Written by a newer version.
    #[error(
        "it has format version {version}, and this ctl reads {VERSION}: use the ctl that created it, or a newer one"
    )]
    Version {
        /// Its version.
        version: u32,
    },
    /// The file is encrypted with another key.
    #[error(
        "it is encrypted with key {needed}, but key {given} was given: specify the key that it was created with"
    )]
    Key {
        /// The key of the file.
        needed: KeyId,
        /// The key that was given.
        given: KeyId,
    },
    /// The operating system failed.
    #[error("failed to read it: {0}")]
    Io(#[source] io::Error),
}

fn damaged<T>(offset: u64, what: &'static str) -> Result<T, FormatError> {
    Err(FormatError::Damaged { offset, what })
}

/// The associated data of a chunk.
fn associated_data(head: &[u8; 32], last: bool) -> [u8; 33] {
    let mut place = [u8::from(last); 33];
    place[..32].copy_from_slice(head);
    place
}

/// Writes a backup.
pub struct Writer<W> {
    out: W,
    sealer: Sealer,
    head: [u8; 32],
    hash: Sha256,
    /// Number of the next chunk.
    next: u32,
}

impl<W: Write> Writer<W> {
    /// Writes the header to an empty file.
    pub fn begin(out: W, key: &Key, start: &BackupStart) -> io::Result<Self> {
        let start = start.encode_to_vec();
        if start.len() > START_BYTES_MAX {
            let size = start.len();
            return Err(io::Error::other(format!(
                "cannot write the backup: its header is {size} bytes, the limit is {START_BYTES_MAX}"
            )));
        }
        let (header, key) = seal::begin_file(key, MAGIC, 0);
        let sealer = key.begin();
        let mut head = header.to_vec();
        head.extend(VERSION.to_le_bytes());
        head.extend((start.len() as u32).to_le_bytes());
        head.extend(start);
        head.extend(sealer.salt());
        head.extend(crc32c::crc32c(&head).to_le_bytes());
        let mut writer = Self {
            out,
            sealer,
            head: Sha256::digest(&head).into(),
            hash: Sha256::new(),
            next: 0,
        };
        writer.put(&head)?;
        Ok(writer)
    }

    /// Encrypts and writes one chunk of records.
    pub fn chunk(&mut self, mut records: Vec<u8>) -> io::Result<()> {
        if records.is_empty() || records.len() > CHUNK_BYTES_MAX {
            let bytes = records.len();
            return Err(io::Error::other(format!(
                "invalid backup chunk size: {bytes} bytes"
            )));
        }
        let tag = self.seal(false, &mut records)?;
        let len = ((records.len() + TAG_BYTES) as u32).to_le_bytes();
        let crc = [&records[..], &tag]
            .iter()
            .fold(crc32c::crc32c(&len), |crc, bytes| {
                crc32c::crc32c_append(crc, bytes)
            });
        for piece in [&len[..], &records, &tag, &crc.to_le_bytes()] {
            self.put(piece)?;
        }
        Ok(())
    }

    /// Writes the trailer. The caller must sync the file.
    pub fn finish(mut self) -> io::Result<W> {
        let tag = self.seal(true, &mut [])?;
        self.put(&0u32.to_le_bytes())?;
        self.put(&tag)?;
        let hash = self.hash.finalize();
        self.out.write_all(&hash)?;
        self.out.flush()?;
        Ok(self.out)
    }

    fn seal(&mut self, last: bool, bytes: &mut [u8]) -> io::Result<[u8; TAG_BYTES]> {
        let number = self.next;
        let next = number.checked_add(1);
        self.next = next.ok_or_else(|| io::Error::other("the backup has too many chunks"))?;
        Ok(self
            .sealer
            .seal(number, &associated_data(&self.head, last), bytes))
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hash.update(bytes);
        self.out.write_all(bytes)
    }
}

/// One chunk, checked.
#[derive(Debug, PartialEq, Eq)]
pub enum Chunk {
    /// The decrypted records.
    Records(Vec<u8>),
    /// The reader has no key, so only the checksum was verified.
    Sealed,
}

/// Reads a backup sequentially.
pub struct Reader<R> {
    input: R,
    start: BackupStart,
    key: KeyId,
    create_opener: Option<Opener>,
    head: [u8; 32],
    hash: Sha256,
    offset: u64,
    next: u32,
}

impl<R: Read> Reader<R> {
    /// Reads and verifies the header. Without a key, chunks are not decrypted.
    pub fn open(mut input: R, key: Option<&Key>) -> Result<Self, FormatError> {
        let mut head = vec![0; HEADER_BYTES + 8];
        read_exact_at(&mut input, &mut head, 0)?;
        if !head.starts_with(MAGIC) {
            return Err(FormatError::NotABackup);
        }
        let header = head[..HEADER_BYTES].to_vec();
        let number =
            |head: &[u8], at: usize| u32::from_le_bytes(head[at..at + 4].try_into().expect("four bytes"));
        let len = number(&head, HEADER_BYTES + 4) as usize;
        if len > START_BYTES_MAX {
            return damaged(0, "the header is corrupt");
        }
        head.resize(HEADER_BYTES + 8 + len + SALT_BYTES + 4, 0);
        read_exact_at(
            &mut input,
            &mut head[HEADER_BYTES + 8..],
            (HEADER_BYTES + 8) as u64,
        )?;
        let salt_at = HEADER_BYTES + 8 + len;
        let crc_at = salt_at + SALT_BYTES;
        let Some(id) = seal::key_id_from_header(&header)
            .filter(|_| crc32c::crc32c(&head[..crc_at]) == number(&head, crc_at))
        else {
            return damaged(0, "the header is corrupt");
        };
        match number(&head, HEADER_BYTES) {
            VERSION => {}
            version => return Err(FormatError::Version { version }),
        }
        let Ok(start) = BackupStart::decode(&head[HEADER_BYTES + 8..salt_at]) else {
            return damaged(0, "the description in the header cannot be decoded");
        };
        let salt: [u8; SALT_BYTES] = head[salt_at..crc_at].try_into().expect("as long as a salt");
        let opener = match key {
            None => None,
            Some(key) => Some(create_opener(&header, key, id, &salt)?),
        };
        let mut hash = Sha256::new();
        hash.update(&head);
        Ok(Self {
            input,
            start,
            key: id,
            create_opener: opener,
            offset: head.len() as u64,
            head: Sha256::digest(&head).into(),
            hash,
            next: 0,
        })
    }

    /// The description of the backup. The first decrypted chunk authenticates it.
    pub fn start(&self) -> &BackupStart {
        &self.start
    }

    /// The id of the backup's key.
    pub fn key(&self) -> KeyId {
        self.key
    }

    /// Bytes read so far.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the next chunk, or `None` after the whole file was verified.
    pub fn next_chunk(&mut self) -> Result<Option<Chunk>, FormatError> {
        let begin = self.offset;
        let len = self.take(4)?;
        let number = u32::from_le_bytes(len[..].try_into().expect("four bytes")) as usize;
        if number == 0 {
            return self.verify_trailer(begin).map(|()| None);
        }
        if number <= TAG_BYTES || number > CHUNK_BYTES_MAX + TAG_BYTES {
            return damaged(begin, "a chunk has an invalid length");
        }
        let mut sealed = self.take(number)?;
        let crc = self.take(4)?;
        if crc32c::crc32c_append(crc32c::crc32c(&len), &sealed).to_le_bytes() != crc[..] {
            return damaged(begin, "a chunk has a wrong checksum");
        }
        let number = self.next_chunk_number(begin)?;
        let Some(opener) = &self.create_opener else {
            return Ok(Some(Chunk::Sealed));
        };
        match opener.open(number, &associated_data(&self.head, false), &mut sealed) {
            Ok(()) => Ok(Some(Chunk::Records(sealed))),
            Err(_) => damaged(begin, "a chunk fails authentication: it was altered or moved"),
        }
    }

    fn verify_trailer(&mut self, begin: u64) -> Result<(), FormatError> {
        let mut tag = self.take(TAG_BYTES)?;
        let expected: [u8; 32] = self.hash.clone().finalize().into();
        let number = self.next_chunk_number(begin)?;
        if self.take(32)? != expected {
            return damaged(begin, "the checksum of the whole file does not match");
        }
        let mut opened = |opener: &Opener| opener.open(number, &associated_data(&self.head, true), &mut tag);
        if self
            .create_opener
            .as_ref()
            .is_some_and(|opener| opened(opener).is_err())
        {
            return damaged(begin, "the trailer fails authentication: it was altered or moved");
        }
        let mut more = [0];
        loop {
            match self.input.read(&mut more) {
                Ok(0) => return Ok(()),
                Ok(_) => return damaged(self.offset, "unexpected data follows the trailer"),
                Err(cause) if cause.kind() == io::ErrorKind::Interrupted => {}
                Err(cause) => return Err(FormatError::Io(cause)),
            }
        }
    }

    /// Returns the number of the chunk at offset `begin`.
    fn next_chunk_number(&mut self, begin: u64) -> Result<u32, FormatError> {
        let number = self.next;
        match number.checked_add(1) {
            Some(next) => self.next = next,
            None => return damaged(begin, "it has too many chunks"),
        }
        Ok(number)
    }

    fn take(&mut self, len: usize) -> Result<Vec<u8>, FormatError> {
        let mut bytes = vec![0; len];
        read_exact_at(&mut self.input, &mut bytes, self.offset)?;
        self.hash.update(&bytes);
        self.offset += len as u64;
        Ok(bytes)
    }
}

fn create_opener(
    header: &[u8],
    key: &Key,
    needed: KeyId,
    salt: &[u8; SALT_BYTES],
) -> Result<Opener, FormatError> {
    let keys = Keys::new("".as_ref(), vec![key.clone()]);
    match seal::open_file(header, MAGIC, 0, &keys) {
        Ok(file) => Ok(file.opener(salt)),
        Err(HeaderError::Key(_)) => Err(FormatError::Key {
            needed,
            given: key.id(),
        }),
        Err(HeaderError::Version(version)) => Err(FormatError::Version { version }),
        Err(HeaderError::Damaged) => damaged(0, "the header is corrupt"),
    }
}

fn read_exact_at(input: &mut impl Read, bytes: &mut [u8], offset: u64) -> Result<(), FormatError> {
    input.read_exact(bytes).map_err(|cause| match cause.kind() {
        io::ErrorKind::UnexpectedEof => FormatError::Damaged {
            offset,
            what: "the file is truncated: the rest is missing",
        },
        _ => FormatError::Io(cause),
    })
}

#[cfg(test)]
mod tests;

//! Snapshot files. Each is written under a temporary name, synced and renamed, and each chunk has a checksum.
//!
//! This format is sent to other members, protected only by TLS:
//!
//! | content |                                                              |
//! |---------|--------------------------------------------------------------|
//! | 0       | magic `BHSNAPSH`                                             |
//! | 8       | version, u32                                                 |
//! | 12      | length of the meta data, u32                                 |
//! | 16      | CRC-32C of the meta data, u32                                |
//! | 20      | meta data, in postcard's encoding                            |
//! | then    | chunks: length u32, CRC-32C u32, bytes                       |
//! | last    | an empty chunk, whose checksum is that of all bytes before   |
//!
//! On disk, the sender and the receiver each encrypt it with their own key (`store/blocks.rs`). Unencrypted files of version 1 are read
//! until the next snapshot replaces them.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use seal::{HeaderError, KeyError, Keys};

use crate::store::blocks::{Blocks, BlocksError, BlocksWriter};
use crate::store::{Dir, DiskSpace, SpaceTracker};
use crate::types::SnapshotMeta;

const MAGIC: &[u8; 8] = b"BHSNAPSH";
const VERSION: u32 = 1;
const HEADER: usize = 20;
const CHUNK_HEADER: usize = 8;
/// Bytes sent at a time.
pub(crate) const SEND_BYTES: usize = 1 << 20;
/// The largest chunk that the state produces.
const CHUNK_BYTES: usize = state::CHUNK_BYTES_MAX;
/// The size limit of a snapshot's metadata, sufficient for hundreds of members.
const META_BYTES_MAX: usize = 1 << 20;
const NAME: &str = "snapshot";
const TMP: &str = ".snapshot.tmp";

/// Why a snapshot can't be read or written.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The data is damaged.
    #[error(
        "the snapshot in {dir} is damaged at byte {offset}: {what}. This member cannot start: remove it \
         from the cluster, empty its data directory and join it again; if it is the only one, restore a backup"
    )]
    Damaged {
        /// Directory.
        dir: String,
        /// The offset in the file.
        offset: u64,
        /// A description of the damage.
        what: &'static str,
    },
    /// Written by a newer program.
    #[error("the snapshot has format version {version}: it was written by a newer version of this program")]
    Version {
        /// Its version.
        version: u32,
    },
    /// The snapshot's encryption key is missing.
    #[error("the snapshot in {dir} can't be opened")]
    Key {
        /// Directory.
        dir: String,
        /// The missing key and the remedy.
        source: KeyError,
    },
    /// The operating system failed.
    #[error("failed to {what} the snapshot")]
    Io {
        /// The operation.
        what: &'static str,
        /// Cause.
        source: io::Error,
    },
    /// A bug: these types can always be encoded.
    #[error("failed to encode the snapshot's meta data")]
    Encode(#[source] postcard::Error),
}

impl SnapshotError {
    /// Whether the disk was full.
    pub(crate) fn is_full(&self) -> bool {
        let Self::Io { source, .. } = self else {
            return false;
        };
        matches!(
            source.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        )
    }
}

impl From<SnapshotError> for io::Error {
    fn from(error: SnapshotError) -> Self {
        Self::other(error)
    }
}

/// The snapshot directory. One snapshot is current, and others may be in progress.
pub(crate) struct Snapshots<D: Dir> {
    dir: D,
    keys: Keys,
    shared: Arc<Shared<D>>,
}

/// Whether a snapshot must be built as soon as there is space: it was postponed, or the current snapshot is unreadable.
type RebuildFlag = Arc<AtomicBool>;

struct Shared<D: Dir> {
    next: AtomicU64,
    due: RebuildFlag,
    current: Mutex<Option<(SnapshotMeta, SnapshotFile<D>)>>,
}

impl<D: Dir> Clone for Snapshots<D> {
    fn clone(&self) -> Self {
        Self {
            dir: self.dir.clone(),
            keys: self.keys.clone(),
            shared: self.shared.clone(),
        }
    }
}

/// A snapshot file. It stays readable after a newer snapshot replaces it.
pub(crate) struct SnapshotFile<D: Dir> {
    content: Blocks<D::File>,
    /// Set until the file becomes the current snapshot.
    pending: Option<Arc<PendingFile<D>>>,
    due: RebuildFlag,
}

/// The temporary name of a snapshot that is not current yet. Dropping it removes the file, because openraft can drop a snapshot without
/// installing it.
struct PendingFile<D: Dir> {
    dir: D,
    name: String,
    is_uninstalled: AtomicBool,
}

impl<D: Dir> Drop for PendingFile<D> {
    fn drop(&mut self) {
        if *self.is_uninstalled.get_mut() {
            discard(&self.dir, &self.name);
        }
    }
}

impl<D: Dir> Clone for SnapshotFile<D> {
    fn clone(&self) -> Self {
        Self {
            content: self.content.clone(),
            pending: self.pending.clone(),
            due: self.due.clone(),
        }
    }
}

fn io_error(what: &'static str) -> impl FnOnce(io::Error) -> SnapshotError {
    move |source| SnapshotError::Io { what, source }
}

impl<D: Dir> Snapshots<D> {
    /// Opens the current snapshot and removes temporary files that a crash left.
    pub(crate) fn open(dir: D, keys: Keys) -> Result<Self, SnapshotError> {
        for name in dir.list().map_err(io_error("list"))? {
            if name.ends_with(TMP) {
                dir.remove(&name).map_err(io_error("clean up"))?;
            }
        }
        let shared = Arc::new(Shared {
            next: AtomicU64::new(0),
            due: RebuildFlag::default(),
            current: Mutex::new(None),
        });
        let snapshots = Self { dir, keys, shared };
        let found = snapshots.load_current()?;
        *snapshots
            .shared
            .current
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = found;
        Ok(snapshots)
    }

    /// Whether the disk has space for a snapshot that is a quarter larger than the current one. A snapshot may use the disk's reserve
    /// (`store/space.rs`), because it allows the log to be compacted. The space for votes and in-flight entries must remain.
    pub(crate) fn has_space(&self) -> bool {
        let space = match self.dir.space() {
            Ok(space) => space,
            Err(cause) => {
                tracing::warn!(error = %cause, "failed to check the free space for a snapshot");
                return true;
            }
        };
        // The size of the first snapshot is unknown, and assumed to be small.
        let current = self.current().map_or(0, |(_, file)| file.len());
        let left = SpaceTracker::default();
        left.record(DiskSpace {
            free: space.free.saturating_sub(current + current / 4),
            ..space
        });
        let has_room = left.exhausted(0).is_none();
        self.shared.due.store(!has_room, Ordering::Relaxed);
        has_room
    }

    /// Whether a snapshot is due and the disk has space for it.
    pub(crate) fn is_rebuild_possible(&self) -> bool {
        self.shared.due.load(Ordering::Relaxed) && self.has_space()
    }

    /// Writes the chunks to a temporary file. A failed write leaves no file.
    pub(crate) fn write(
        &self,
        meta: &SnapshotMeta,
        body: impl IntoIterator<Item = Vec<u8>>,
    ) -> Result<SnapshotFile<D>, SnapshotError> {
        let mut writer = Writer {
            file: self.create_temporary()?,
            crc: 0,
        };
        let meta = postcard::to_stdvec(meta).map_err(SnapshotError::Encode)?;
        assert!(meta.len() <= META_BYTES_MAX, "members are few");
        writer.put(MAGIC)?;
        writer.put(&VERSION.to_le_bytes())?;
        writer.put(&(meta.len() as u32).to_le_bytes())?;
        writer.put(&crc32c::crc32c(&meta).to_le_bytes())?;
        writer.put(&meta)?;
        // An empty chunk marks the end.
        for chunk in body.into_iter().filter(|chunk| !chunk.is_empty()) {
            assert!(
                chunk.len() <= CHUNK_BYTES,
                "the state is cut into chunks that fit"
            );
            writer.put(&(chunk.len() as u32).to_le_bytes())?;
            writer.put(&crc32c::crc32c(&chunk).to_le_bytes())?;
            writer.put(&chunk)?;
        }
        let total = writer.crc;
        writer.put(&0u32.to_le_bytes())?;
        writer.put(&total.to_le_bytes())?;
        writer.file.finish()
    }

    /// Creates a temporary file, for example for a snapshot from another member.
    pub(crate) fn create_temporary(&self) -> Result<SnapshotSink<D>, SnapshotError> {
        let name = format!("{}{TMP}", self.shared.next.fetch_add(1, Ordering::Relaxed));
        let file = self.dir.create(&name).map_err(io_error("create"))?;
        let file = BlocksWriter::begin(file, self.keys.active(), MAGIC).map_err(|source| {
            discard(&self.dir, &name);
            SnapshotError::Io {
                what: "write",
                source,
            }
        })?;
        Ok(SnapshotSink {
            dir: self.dir.clone(),
            file: Some(file),
            name,
            due: self.shared.due.clone(),
        })
    }

    /// Makes the file the current snapshot, unless a newer snapshot is already current.
    pub(crate) fn make_current(
        &self,
        meta: &SnapshotMeta,
        mut file: SnapshotFile<D>,
    ) -> Result<SnapshotFile<D>, SnapshotError> {
        let mut current = self.shared.current.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(pending) = file.pending.take() {
            if current
                .as_ref()
                .is_some_and(|(newest, _)| newest.last_log_id > meta.last_log_id)
            {
                return Ok(file);
            }
            self.dir.rename(&pending.name, NAME).map_err(io_error("rename"))?;
            pending.is_uninstalled.store(false, Ordering::Relaxed);
            self.dir.sync().map_err(io_error("sync the directory of"))?;
        }
        *current = Some((meta.clone(), file.clone()));
        Ok(file)
    }

    /// Returns the current snapshot and its metadata, if there is one.
    pub(crate) fn current(&self) -> Option<(SnapshotMeta, SnapshotFile<D>)> {
        self.shared
            .current
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    fn load_current(&self) -> Result<Option<(SnapshotMeta, SnapshotFile<D>)>, SnapshotError> {
        let file = match self.dir.open(NAME) {
            Ok(file) => file,
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(SnapshotError::Io { what: "open", source }),
        };
        let content = Blocks::open(file, MAGIC, &self.keys).map_err(|cause| match cause {
            BlocksError::Header(HeaderError::Version(version)) => SnapshotError::Version { version },
            BlocksError::Header(HeaderError::Key(source)) => SnapshotError::Key {
                dir: self.dir.display(),
                source,
            },
            BlocksError::Io(source) => SnapshotError::Io { what: "read", source },
            BlocksError::Header(HeaderError::Damaged) | BlocksError::Altered => SnapshotError::Damaged {
                dir: self.dir.display(),
                offset: 0,
                what: "its header is bad",
            },
        })?;
        let file = SnapshotFile {
            content,
            pending: None,
            due: self.shared.due.clone(),
        };
        let (meta, _) = self.read_meta(&file)?;
        Ok(Some((meta, file)))
    }

    fn read_meta(&self, file: &SnapshotFile<D>) -> Result<(SnapshotMeta, Reader<'_, D>), SnapshotError> {
        let mut reader = Reader {
            content: file.content.clone(),
            offset: 0,
            crc: 0,
            dir: &self.dir,
        };
        let header = reader.take(HEADER)?;
        if &header[..8] != MAGIC {
            return Err(reader.damaged("it is not a snapshot"));
        }
        let number = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().expect("four bytes"));
        if number(8) != VERSION {
            return Err(SnapshotError::Version { version: number(8) });
        }
        let len = number(12) as usize;
        if len > META_BYTES_MAX {
            return Err(reader.damaged("its header is bad"));
        }
        let bytes = reader.take(len)?;
        if crc32c::crc32c(&bytes) != number(16) {
            return Err(reader.damaged("its header is bad"));
        }
        let meta = postcard::from_bytes(&bytes).map_err(|_| reader.damaged("its header is bad"))?;
        Ok((meta, reader))
    }

    /// Reads and verifies the metadata. [`Reader::next_chunk`] then reads the chunks.
    pub(crate) fn open_file(
        &self,
        file: &SnapshotFile<D>,
    ) -> Result<(SnapshotMeta, Reader<'_, D>), SnapshotError> {
        self.read_meta(file)
    }

    /// Verifies the whole file.
    pub(crate) fn verify(&self, file: &SnapshotFile<D>) -> Result<SnapshotMeta, SnapshotError> {
        let (meta, mut reader) = self.read_meta(file)?;
        while reader.next_chunk()?.is_some() {}
        Ok(meta)
    }
}

struct Writer<D: Dir> {
    file: SnapshotSink<D>,
    crc: u32,
}

impl<D: Dir> Writer<D> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.file.write(bytes)?;
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        Ok(())
    }
}

pub(crate) struct Reader<'a, D: Dir> {
    content: Blocks<D::File>,
    offset: u64,
    crc: u32,
    dir: &'a D,
}

impl<D: Dir> Reader<'_, D> {
    /// Returns the next verified chunk, or `None` after the whole file was verified.
    pub(crate) fn next_chunk(&mut self) -> Result<Option<Vec<u8>>, SnapshotError> {
        let total = self.crc;
        let header = self.take(CHUNK_HEADER)?;
        let number = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().expect("four bytes"));
        let (len, crc) = (number(0) as usize, number(4));
        match len {
            0 if crc == total && self.offset == self.content.len() => return Ok(None),
            0 => return Err(self.damaged("its end is bad")),
            1..=CHUNK_BYTES => {}
            _ => return Err(self.damaged("a chunk is too long")),
        }
        let chunk = self.take(len)?;
        if crc32c::crc32c(&chunk) == crc {
            Ok(Some(chunk))
        } else {
            Err(self.damaged("a chunk is bad"))
        }
    }

    fn take(&mut self, len: usize) -> Result<Vec<u8>, SnapshotError> {
        if self.offset + len as u64 > self.content.len() {
            return Err(self.damaged("it ends too early"));
        }
        let bytes = self.content.read(self.offset, len).map_err(|cause| match cause {
            BlocksError::Io(source) => SnapshotError::Io { what: "read", source },
            _ => self.damaged("a block was altered or moved: authentication failed"),
        })?;
        self.crc = crc32c::crc32c_append(self.crc, &bytes);
        self.offset += len as u64;
        Ok(bytes)
    }

    fn damaged(&self, what: &'static str) -> SnapshotError {
        SnapshotError::Damaged {
            dir: self.dir.display(),
            offset: self.offset,
            what,
        }
    }
}

impl<D: Dir> SnapshotFile<D> {
    /// The number of bytes to send.
    pub(crate) fn len(&self) -> u64 {
        self.content.len()
    }

    /// Returns the bytes to send from `offset`; empty at the end. A read error schedules a new snapshot, because new members cannot join
    /// without a valid one.
    pub(crate) fn chunk(&self, offset: u64) -> io::Result<Vec<u8>> {
        let len = (self.len().saturating_sub(offset)).min(SEND_BYTES as u64) as usize;
        self.content.read(offset, len).map_err(|cause| {
            self.due.store(true, Ordering::Relaxed);
            match cause {
                BlocksError::Io(cause) => cause,
                _ => io::Error::new(io::ErrorKind::InvalidData, "the snapshot is damaged"),
            }
        })
    }
}

/// A snapshot that is being encrypted and written. Dropping it before `finish` removes the file.
pub(crate) struct SnapshotSink<D: Dir> {
    dir: D,
    /// `None` after `finish`.
    file: Option<BlocksWriter<D::File>>,
    name: String,
    due: RebuildFlag,
}

impl<D: Dir> SnapshotSink<D> {
    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        let file = self.file.as_mut().expect("taken at the end only");
        file.write(bytes).map_err(io_error("write"))
    }

    /// Syncs the file, which can then be installed.
    pub(crate) fn finish(mut self) -> Result<SnapshotFile<D>, SnapshotError> {
        let file = self.file.take().expect("taken here only");
        match file.finish() {
            Ok(content) => {
                let pending = PendingFile {
                    dir: self.dir.clone(),
                    name: self.name.clone(),
                    is_uninstalled: AtomicBool::new(true),
                };
                Ok(SnapshotFile {
                    content,
                    pending: Some(Arc::new(pending)),
                    due: self.due.clone(),
                })
            }
            Err(source) => {
                discard(&self.dir, &self.name);
                Err(SnapshotError::Io { what: "sync", source })
            }
        }
    }
}

fn discard(dir: &impl Dir, name: &str) {
    if let Err(cause) = dir.remove(name) {
        tracing::warn!(error = %cause, name, "failed to remove an unfinished snapshot");
    }
}

impl<D: Dir> Drop for SnapshotSink<D> {
    fn drop(&mut self) {
        if self.file.is_some() {
            discard(&self.dir, &self.name);
        }
    }
}

#[cfg(test)]
mod tests;

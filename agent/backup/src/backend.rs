//! rustic's storage interface on top of a `Store`, in restic's layout (restic, "References: Design", "Repository Layout").

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use rustic_core::{BytesList, FileType, Id, ReadBackend, RusticResult, WriteBackend};

use crate::error::Error;
use crate::lock::Lease;
use crate::store::Store;
use crate::tracker::{Tracker, lock};

/// Packs are read in aligned blocks of this size. Otherwise each small file and each directory would cost one request.
const BLOCK_BYTES: u64 = 2 << 20;
/// The cached blocks.
const BLOCKS_MAX: usize = 16;
/// The limit for the key files, each of which costs one key derivation. restic has the same limit.
const KEYS_MAX: u64 = 20;

pub(crate) struct Backend {
    pub(crate) store: Store,
    pub(crate) lease: Lease,
    tracker: Tracker,
    /// The last snapshot that rustic saved. It reaches the repository only through `publish_snapshot`.
    draft: Mutex<Option<(Id, Bytes)>>,
    /// The pack, the index in the pack and the content of each block, the most recently used first.
    blocks: Mutex<VecDeque<(Id, u64, Bytes)>>,
    pack_bytes_written: AtomicU64,
}

impl Backend {
    pub(crate) fn new(store: Store, tracker: Tracker) -> Self {
        Self {
            store,
            lease: Lease::default(),
            tracker,
            draft: Mutex::default(),
            blocks: Mutex::default(),
            pack_bytes_written: AtomicU64::default(),
        }
    }

    /// Writes the last saved snapshot to the repository, and returns its ID.
    pub(crate) fn publish_snapshot(&self) -> Result<Id, Error> {
        self.tracker.check()?;
        self.lease.check_file(&self.store)?;
        let draft = lock(&self.draft).take();
        let (_, content) = draft.ok_or_else(|| Error::invalid("no snapshot was saved"))?;
        self.write_and_read_back(FileType::Snapshot, &content)
    }

    /// Writes a new file, and returns its ID. If the location returns other bytes for it, the file is removed.
    pub(crate) fn write_and_read_back(&self, kind: FileType, content: &[u8]) -> Result<Id, Error> {
        let id = hash(content);
        self.write_file(kind, &id, content)?;
        let name = file_name(kind, &id);
        if self.store.read_range(&name, 0..content.len() as u64)?.as_deref() != Some(content) {
            self.remove_file(kind, &id)?;
            return Err(Error::damaged(format!(
                "{name} differs from the data that was just written"
            )));
        }
        Ok(id)
    }

    pub(crate) fn remove_file(&self, kind: FileType, id: &Id) -> Result<(), Error> {
        self.lease.check_file(&self.store)?;
        self.check_may_change()?;
        self.store.remove(&file_name(kind, id))
    }

    pub(crate) fn pack_bytes_written(&self) -> u64 {
        self.pack_bytes_written.load(Ordering::Relaxed)
    }

    fn write_file(&self, kind: FileType, id: &Id, content: &[u8]) -> Result<(), Error> {
        self.check_may_change()?;
        self.store.write(&file_name(kind, id), content)?;
        if kind == FileType::Pack {
            self.pack_bytes_written
                .fetch_add(content.len() as u64, Ordering::Relaxed);
        }
        Ok(())
    }

    fn check_may_change(&self) -> Result<(), Error> {
        #[cfg(test)]
        self.tracker.count_change();
        self.tracker.check()?;
        self.lease.check()
    }

    /// Runs an operation unless the job has failed, and records its failure.
    fn guard<T>(&self, operation: impl FnOnce() -> Result<T, Error>) -> RusticResult<T> {
        let result = self.tracker.check().and_then(|()| operation());
        result.map_err(|error| self.tracker.fail_in_rustic(error))
    }

    pub(crate) fn list_files(&self, kind: FileType) -> Result<Vec<(Id, u32)>, Error> {
        let clamp = |size: u64| u32::try_from(size).unwrap_or(u32::MAX);
        if kind == FileType::Config {
            let config = self.store.read(kind.dirname())?;
            return Ok(Vec::from_iter(
                config.map(|content| (Id::default(), clamp(content.len() as u64))),
            ));
        }
        let files = self.store.list(kind.dirname())?.into_iter();
        let files: Vec<_> = files
            .filter_map(|(name, size)| Some((parse_id(&name)?, clamp(size))))
            .collect();
        if kind == FileType::Key {
            Error::check_limit(files.len() as u64, KEYS_MAX, "keys")?;
        }
        Ok(files)
    }

    pub(crate) fn read_file(&self, kind: FileType, id: &Id) -> Result<Bytes, Error> {
        if let Some((_, content)) = lock(&self.draft).as_ref().filter(|(draft, _)| draft == id) {
            return Ok(content.clone());
        }
        let name = file_name(kind, id);
        let content = self.store.read(&name)?.ok_or_else(|| missing(&name))?;
        if kind != FileType::Config && hash(&content) != *id {
            return Err(Error::damaged(format!(
                "the content of {name} does not match its name"
            )));
        }
        Ok(content.into())
    }

    pub(crate) fn read_pack(&self, pack: &Id, mut offset: u64, end: u64) -> Result<Bytes, Error> {
        let mut content = Vec::new();
        while offset < end {
            let block = self.read_block(pack, offset / BLOCK_BYTES)?;
            let start = offset % BLOCK_BYTES;
            let length = (end - offset).min(BLOCK_BYTES - start);
            let truncated = || Error::damaged(format!("{} is truncated", file_name(FileType::Pack, pack)));
            let part = block.get(start as usize..(start + length) as usize);
            content.extend_from_slice(part.ok_or_else(truncated)?);
            offset += length;
        }
        Ok(content.into())
    }

    fn read_block(&self, pack: &Id, index: u64) -> Result<Bytes, Error> {
        let mut blocks = lock(&self.blocks);
        let cached = blocks
            .iter()
            .position(|block| (&block.0, block.1) == (pack, index));
        let content = match cached.and_then(|position| blocks.remove(position)) {
            Some((_, _, content)) => content,
            None => {
                let name = file_name(FileType::Pack, pack);
                let content = self
                    .store
                    .read_range(&name, index * BLOCK_BYTES..(index + 1) * BLOCK_BYTES)?;
                content.ok_or_else(|| missing(&name))?.into()
            }
        };
        blocks.push_front((*pack, index, content.clone()));
        blocks.truncate(BLOCKS_MAX);
        Ok(content)
    }
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        self.store.path.clone()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        self.guard(|| self.list_files(kind))
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        self.guard(|| self.read_file(kind, id))
    }

    /// rustic reads only packs in parts.
    fn read_partial(&self, _: FileType, id: &Id, _: bool, offset: u32, length: u32) -> RusticResult<Bytes> {
        self.guard(|| self.read_pack(id, offset.into(), u64::from(offset) + u64::from(length)))
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        file_name(kind, id)
    }
}

impl WriteBackend for Backend {
    fn write_bytes(&self, kind: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        let joined = content.slice().concat();
        drop(content);
        if kind == FileType::Snapshot {
            *lock(&self.draft) = Some((*id, joined.into()));
            return Ok(());
        }
        self.guard(|| self.write_file(kind, id, &joined))
    }

    fn remove(&self, kind: FileType, id: &Id, _: bool) -> RusticResult<()> {
        self.guard(|| self.remove_file(kind, id))
    }
}

/// Returns the ID of a file or blob with this content.
pub(crate) fn hash(content: &[u8]) -> Id {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, content).as_ref());
    Id::new(bytes)
}

/// Returns the ID in the last component of a file's name, or `None` for a foreign or partial file.
pub(crate) fn parse_id(name: &str) -> Option<Id> {
    name.rsplit('/').next()?.parse().ok()
}

pub(crate) fn file_name(kind: FileType, id: &Id) -> String {
    let hex = id.to_hex();
    let (directory, hex) = (kind.dirname(), hex.as_str());
    match kind {
        FileType::Config => directory.to_owned(),
        FileType::Pack => format!("{directory}/{}/{hex}", &hex[..2]),
        FileType::Index | FileType::Key | FileType::Snapshot => format!("{directory}/{hex}"),
    }
}

fn missing(name: &str) -> Error {
    Error::damaged(format!("{name} is missing"))
}

//! Opens, creates and locks a repository.

use std::collections::BTreeMap;
use std::sync::Arc;

use rpc::v1::CreateSnapshot;
use rustic_core::repofile::{Chunker, MasterKey};
use rustic_core::{
    ConfigOptions, Credentials, FileType, Id, KeyOptions, OpenStatus, ReadBackend, RepositoryBackends,
    RepositoryOptions, WriteBackend,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backend::{Backend, file_name};
use crate::error::{Error, damage_as_none};
use crate::key::{self, COMPRESSED_JSON, Cipher};
use crate::lock::{Lock, LockFiles, Mode};
use crate::pack::PACK_BYTES;
use crate::password::Password;
use crate::store::{Medium, Store};
use crate::tracker::Tracker;

/// The size limit of a decompressed index or snapshot file.
const JSON_BYTES_MAX: u64 = 256 << 20;
/// The index or snapshot files that are read at once.
const PARALLEL_READS: usize = 4;

/// The intact files of one type with their content, and the damaged ones.
type JsonFiles<T> = (Vec<(Id, T)>, Vec<Id>);

/// An open repository.
pub(crate) struct Repository {
    pub(crate) rustic: rustic_core::Repository<OpenStatus>,
    pub(crate) backend: Arc<Backend>,
    pub(crate) cipher: Cipher,
    pub(crate) tracker: Tracker,
}

impl Repository {
    /// Returns `None` if there is no repository.
    pub(crate) fn open(store: &Store, password: &Password, tracker: &Tracker) -> Result<Option<Self>, Error> {
        let backend = Arc::new(Backend::new(store.clone(), tracker.clone()));
        let closed = connect(&backend, tracker)?;
        if closed.config_id()?.is_none() {
            return match backend.list(FileType::Snapshot)?.is_empty()
                && backend.list(FileType::Index)?.is_empty()
            {
                true => Ok(None),
                false => Err(Error::damaged(
                    "the file config is missing (replace it from a copy, or move the repository away)",
                )),
            };
        }
        Self::new(
            closed.open(&Credentials::Masterkey(find_key(&backend, password)?))?,
            backend,
            tracker,
        )
        .map(Some)
    }

    /// Opens the repository for a backup. Disks may be rotated, so a mounted one need not have the repository of the last backup.
    pub(crate) fn open_or_create(
        store: &Store,
        password: &Password,
        request: &CreateSnapshot,
        medium: Medium,
        tracker: &Tracker,
    ) -> Result<Self, Error> {
        let (path, expected) = (&store.path, &request.expected_repository_id);
        // A bucket that has disappeared with its backups must be noticed.
        if !request.location_in_use {
            store.create_missing_bucket()?;
        }
        let cause = match Self::open(store, password, tracker)? {
            Some(repository) if repository.id() == *expected => return Ok(repository),
            None if request.used_directory_i_ds.contains(&store.directory_id()) => {
                format!("the repository of the claim's earlier backups was deleted from {path}")
            }
            found if expected.is_empty() || matches!(medium, Medium::MountPoint | Medium::OtherDisk) => {
                store.check_mounted(medium, request.location_in_use)?;
                return found.map_or_else(|| Self::create(store, password, tracker), Ok);
            }
            Some(_) => format!("the repository at {path} is not the one of the claim's last backup"),
            None => format!("the repository of the claim's last backup is missing at {path}"),
        };
        Err(Error::UnexpectedLocation { cause })
    }

    fn create(store: &Store, password: &Password, tracker: &Tracker) -> Result<Self, Error> {
        let backend = Arc::new(Backend::new(store.clone(), tracker.clone()));
        let closed = connect(&backend, tracker)?;
        // An interrupted creation leaves a key. The password would open it, but it does not decrypt the new repository.
        for key in backend.list(FileType::Key)? {
            backend.remove(FileType::Key, &key, false)?;
        }
        let master = MasterKey::new();
        let key_file = key::create_file(&master, &password.decoded)?;
        backend.write_and_read_back(FileType::Key, &key_file)?;
        let config = ConfigOptions::default()
            // Chunks of 1 MiB. Content-defined chunking more than doubles the CPU time of reading a changed file.
            .set_chunker(Chunker::FixedSize)
            // By default rustic's packs grow with the repository.
            .set_datapack_size(Some(PACK_BYTES.to_string().parse().map_err(Error::invalid)?))
            .set_datapack_growfactor(0_u32)
            .set_treepack_growfactor(0_u32)
            // Decrypting each blob again costs CPU time and misses faults of the storage, which a verification finds.
            .set_extra_verify(false);
        let rustic = closed.init(&Credentials::Masterkey(master), &KeyOptions::default(), &config)?;
        Self::new(rustic, backend, tracker)
    }

    fn new(
        rustic: rustic_core::Repository<OpenStatus>,
        backend: Arc<Backend>,
        tracker: &Tracker,
    ) -> Result<Self, Error> {
        let key = rustic.key();
        Ok(Self {
            rustic,
            backend,
            cipher: Cipher::new(&key.encrypt, &key.mac.k, &key.mac.r)?,
            tracker: tracker.clone(),
        })
    }

    /// Returns another handle with the tracker of `Tracker::begin_attempt`.
    pub(crate) fn begin_attempt(&self) -> Result<Self, Error> {
        let tracker = self.tracker.begin_attempt();
        let backend = Arc::new(Backend::new(self.backend.store.clone(), tracker.clone()));
        let rustic = connect(&backend, &tracker)?.open(&Credentials::Masterkey(self.rustic.key()))?;
        Self::new(rustic, backend, &tracker)
    }

    /// Returns the size of each stored pack.
    pub(crate) fn list_packs(&self) -> Result<BTreeMap<Id, u64>, Error> {
        let packs = self.backend.list_files(FileType::Pack)?.into_iter();
        Ok(packs.map(|(id, size)| (id, size.into())).collect())
    }

    /// Reads all index files or all snapshot files.
    pub(crate) fn read_all_json<T: DeserializeOwned + Send>(
        &self,
        kind: FileType,
    ) -> Result<JsonFiles<T>, Error> {
        let (mut intact, mut damaged) = (Vec::new(), Vec::new());
        for batch in self.backend.list_files(kind)?.chunks(PARALLEL_READS) {
            self.tracker.check()?;
            let results = std::thread::scope(|scope| {
                let readers = Vec::from_iter(
                    batch
                        .iter()
                        .map(|(id, _)| scope.spawn(move || self.read_json(kind, id))),
                );
                Vec::from_iter(readers.into_iter().map(|reader| reader.join()))
            });
            for ((id, _), result) in batch.iter().zip(results) {
                match damage_as_none(result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))? {
                    Some(content) => intact.push((*id, content)),
                    None => damaged.push(*id),
                }
            }
        }
        Ok((intact, damaged))
    }

    pub(crate) fn read_json<T: DeserializeOwned>(&self, kind: FileType, id: &Id) -> Result<T, Error> {
        let content = self
            .cipher
            .decrypt_json(&self.backend.read_file(kind, id)?, JSON_BYTES_MAX);
        content.ok_or_else(|| Error::damaged(format!("{} is malformed", file_name(kind, id))))
    }

    pub(crate) fn write_json(&self, kind: FileType, content: &impl Serialize) -> Result<Id, Error> {
        let mut plain = serde_json::to_vec(content).map_err(Error::invalid)?;
        // Version 1 of the format has no compression.
        if self.rustic.config().version > 1 {
            plain = zstd::bulk::compress(&plain, zstd::DEFAULT_COMPRESSION_LEVEL).map_err(Error::invalid)?;
            plain.insert(0, COMPRESSED_JSON);
        }
        self.backend
            .write_and_read_back(kind, &self.cipher.encrypt(&plain)?)
    }

    pub(crate) fn id(&self) -> String {
        self.rustic.config().id.to_hex().as_str().to_owned()
    }

    /// Returns another handle, without the cost of a key derivation. Loading the index consumes a handle.
    pub(crate) fn reopen(&self) -> Result<rustic_core::Repository<OpenStatus>, Error> {
        Ok(connect(&self.backend, &self.tracker)?.open(&Credentials::Masterkey(self.rustic.key()))?)
    }

    pub(crate) fn lock_files(&self) -> Result<LockFiles, Error> {
        LockFiles::new(
            self.backend.store.clone(),
            &self.rustic.key(),
            self.backend.lease.clone(),
        )
    }

    pub(crate) fn lock(&self, mode: Mode) -> Result<Lock, Error> {
        // Only jobs that delete files take the exclusive lock.
        if mode == Mode::Exclusive && self.rustic.config().append_only == Some(true) {
            return Err(Error::invalid(
                "the repository is append-only; remove the retention",
            ));
        }
        match self.lock_at_once(mode) {
            Err(Error::Locked { .. }) => {
                self.lock_files()?.remove_if_abandoned(mode, &self.tracker)?;
                self.lock_at_once(mode)
            }
            lock => lock,
        }
    }

    /// Runs `read`, with a lock against pruning if one is available. A restore must also work with read-only credentials, on a full disk,
    /// and after the holder of a lock has died. It checks every blob, so a concurrent prune can only make it fail.
    pub(crate) fn read_locked<T>(&self, read: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        let obstacle = match self.lock_at_once(Mode::Shared) {
            Ok(_lock) => return read(),
            Err(Error::S3(error)) if error.is_transient() => return Err(error.into()),
            Err(error) => error,
        };
        tracing::info!(error = %obstacle, "reading a repository without a lock");
        read().map_err(|error| match (&error, &obstacle) {
            (Error::Damaged { .. }, Error::Locked { .. }) => obstacle,
            _ => error,
        })
    }

    fn lock_at_once(&self, mode: Mode) -> Result<Lock, Error> {
        self.lock_files()?.acquire(mode, self.tracker.clone())
    }
}

/// A damaged key file matters only if the password opens no other.
fn find_key(backend: &Backend, password: &Password) -> Result<MasterKey, Error> {
    let mut failure = Error::Password;
    for (id, _) in backend.list_files(FileType::Key)? {
        let content = backend.read_file(FileType::Key, &id);
        match content.and_then(|content| key::open_file(&file_name(FileType::Key, &id), &content, password)) {
            Ok(Some(master)) => return Ok(master),
            Ok(None) => {}
            Err(error @ Error::Damaged { .. }) => failure = error,
            Err(error) => return Err(error),
        }
    }
    Err(failure)
}

fn connect(backend: &Arc<Backend>, tracker: &Tracker) -> Result<rustic_core::Repository<()>, Error> {
    let backends = RepositoryBackends::new(backend.clone(), None);
    // A cache would be one more thing on the node's disk that needs a size limit and an owner.
    let options = RepositoryOptions::default().no_cache(true);
    Ok(rustic_core::Repository::new_with_progress(
        &options,
        &backends,
        tracker.clone(),
    )?)
}

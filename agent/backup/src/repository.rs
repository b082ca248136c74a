//! Opens, creates and locks a repository.

use std::sync::Arc;

use rustic_core::repofile::{Chunker, MasterKey};
use rustic_core::{
    ConfigOptions, Credentials, FileType, KeyOptions, OpenStatus, ReadBackend, RepositoryBackends,
    RepositoryOptions, WriteBackend,
};

use crate::backend::{Backend, hash};
use crate::error::Error;
use crate::key;
use crate::lock::{Lock, LockFiles, Mode};
use crate::store::Store;
use crate::tracker::Tracker;

/// The size of data packs, several of which are in memory at once. By default rustic's packs grow with the repository.
const PACK_BYTES: &str = "8MiB";

/// An open repository.
pub(crate) struct Repository {
    pub(crate) rustic: rustic_core::Repository<OpenStatus>,
    pub(crate) backend: Arc<Backend>,
    pub(crate) tracker: Tracker,
}

impl Repository {
    /// Returns `None` if there is no repository.
    pub(crate) fn open(store: &Store, password: &str, tracker: &Tracker) -> Result<Option<Self>, Error> {
        let backend = Arc::new(Backend::new(store.clone(), tracker.clone()));
        let closed = connect(&backend, tracker)?;
        if closed.config_id()?.is_none() {
            return match backend.list(FileType::Snapshot)?.is_empty()
                && backend.list(FileType::Index)?.is_empty()
            {
                true => Ok(None),
                false => Err(Error::damaged("the file config is missing")),
            };
        }
        Ok(Some(Self {
            rustic: closed.open(&Credentials::password(password))?,
            backend,
            tracker: tracker.clone(),
        }))
    }

    pub(crate) fn open_or_create(store: &Store, password: &str, tracker: &Tracker) -> Result<Self, Error> {
        if let Some(repository) = Self::open(store, password, tracker)? {
            return Ok(repository);
        }
        let backend = Arc::new(Backend::new(store.clone(), tracker.clone()));
        let closed = connect(&backend, tracker)?;
        // An interrupted creation leaves a key. The password would open it, but it does not decrypt the new repository.
        for key in backend.list(FileType::Key)? {
            backend.remove(FileType::Key, &key, false)?;
        }
        let master = MasterKey::new();
        let key_file = key::create_file(&master, password)?;
        backend.write_bytes(FileType::Key, &hash(&key_file), false, key_file.into())?;
        let config = ConfigOptions::default()
            // Chunks of 1 MiB. Content-defined chunking more than doubles the CPU time of reading a changed file.
            .set_chunker(Chunker::FixedSize)
            .set_datapack_size(Some(PACK_BYTES.parse().map_err(Error::invalid)?))
            .set_datapack_growfactor(0_u32)
            .set_treepack_growfactor(0_u32)
            // Decrypting each blob again costs CPU time and misses faults of the storage, which a verification finds.
            .set_extra_verify(false);
        Ok(Self {
            rustic: closed.init(&Credentials::Masterkey(master), &KeyOptions::default(), &config)?,
            backend,
            tracker: tracker.clone(),
        })
    }

    pub(crate) fn id(&self) -> String {
        self.rustic.config().id.to_hex().as_str().to_owned()
    }

    /// Returns another handle, without the cost of a key derivation. Loading the index consumes a handle.
    pub(crate) fn reopen(&self) -> Result<rustic_core::Repository<OpenStatus>, Error> {
        Ok(connect(&self.backend, &self.tracker)?.open(&Credentials::Masterkey(self.rustic.key()))?)
    }

    pub(crate) fn lock_files(&self) -> Result<LockFiles, Error> {
        LockFiles::new(self.backend.store.clone(), &self.rustic.key())
    }

    pub(crate) fn lock(&self, mode: Mode) -> Result<Lock, Error> {
        self.lock_files()?.acquire(mode, self.tracker.clone())
    }

    /// Locks the repository against pruning if it is writable. A restore must also work with read-only credentials and on a full disk.
    pub(crate) fn lock_for_reading(&self) -> Result<Option<Lock>, Error> {
        match self.lock(Mode::Shared) {
            Err(error) if error.code() != tonic::Code::Unavailable => {
                tracing::info!(%error, "reading a repository without a lock");
                Ok(None)
            }
            lock => lock.map(Some),
        }
    }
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

//! The temporary files of buffered request bodies, and the fair division of their disk space.
//!
//! No body waits for another. If the spool is full, the client with the largest share in the namespace with the largest share loses a
//! file. Slow or numerous uploads therefore cannot displace those of a namespace or client that uses less.
//!
//! The files have no names, so a crash leaves nothing behind. Reading and writing block.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The size limits of the spool. The minimum keeps ordinary uploads working on a nearly full disk.
const CAPACITY_MIN: u64 = 256 << 20;
const CAPACITY_MAX: u64 = 64 << 30;
/// The part of the file system that the spool leaves free. By default, the agent evicts pods below it.
const RESERVED_PERCENT: u64 = 10;
/// The number of bodies of the maximum size that fill the spool.
const LARGEST_BODIES: u64 = 4;
/// The maximum number of files. Each needs a file descriptor, and choosing one to evict visits all.
const FILES_MAX: usize = 4_096;

/// The temporary files of one proxy.
pub(crate) struct Spool {
    directory: PathBuf,
    capacity_max: u64,
    files_max: usize,
    next_id: AtomicU64,
    files: Mutex<Files>,
}

/// The parties that are charged for a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Uploader {
    pub(super) namespace: String,
    pub(super) client: IpAddr,
}

/// The file of one body. The first write creates it, and dropping the handle deletes it.
pub(super) struct SpoolFile {
    spool: Arc<Spool>,
    id: u64,
    uploader: Uploader,
}

/// The reason why a body cannot be stored or read back.
#[derive(Debug, thiserror::Error)]
pub(super) enum SpoolError {
    /// The data that was written earlier is intact.
    #[error("the body or its client exceeds its share of the disk space for request bodies")]
    ShareExceeded,
    #[error("the body was deleted to free disk space for other clients")]
    Evicted,
    #[error("cannot use a temporary file: {0}")]
    Io(#[from] io::Error),
}

#[derive(Default)]
struct Files {
    entries: HashMap<u64, Entry>,
    bytes: u64,
}

struct Entry {
    file: Arc<File>,
    uploader: Uploader,
    bytes: u64,
}

impl Spool {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            capacity_max: CAPACITY_MAX,
            files_max: FILES_MAX,
            next_id: AtomicU64::default(),
            files: Mutex::default(),
        }
    }

    /// Returns a spool in which a body can have this many bytes.
    #[cfg(test)]
    pub(crate) fn with_body_limit(bytes: u64) -> Self {
        Self {
            capacity_max: bytes * LARGEST_BODIES,
            ..Self::new(std::env::temp_dir())
        }
    }

    fn lock(&self) -> MutexGuard<'_, Files> {
        // No operation on the files can panic halfway.
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SpoolFile {
    pub(super) fn new(spool: &Arc<Spool>, uploader: Uploader) -> Self {
        Self {
            spool: spool.clone(),
            id: spool.next_id.fetch_add(1, Ordering::Relaxed),
            uploader,
        }
    }

    /// Appends data to the `length` bytes that were written so far.
    pub(super) fn append(&self, length: u64, data: &[u8]) -> Result<(), SpoolError> {
        if length == 0 {
            let entry = Entry {
                file: Arc::new(tempfile::tempfile_in(&self.spool.directory)?),
                uploader: self.uploader.clone(),
                bytes: 0,
            };
            self.spool.lock().entries.insert(self.id, entry);
        }
        let file = self.file()?;
        self.reserve(&file, length, data.len() as u64)?;
        Ok(file.write_all_at(data, length)?)
    }

    pub(super) fn read(&self, offset: u64, bytes: usize) -> Result<Vec<u8>, SpoolError> {
        let mut data = vec![0; bytes];
        self.file()?.read_exact_at(&mut data, offset)?;
        Ok(data)
    }

    fn file(&self) -> Result<Arc<File>, SpoolError> {
        Ok(self
            .spool
            .lock()
            .entries
            .get(&self.id)
            .ok_or(SpoolError::Evicted)?
            .file
            .clone())
    }

    fn reserve(&self, file: &File, length: u64, added: u64) -> Result<(), SpoolError> {
        let disk = rustix::fs::fstatvfs(file).map_err(io::Error::from)?;
        let [size, free] = [disk.f_blocks, disk.f_bavail].map(|blocks| blocks.saturating_mul(disk.f_frsize));
        // Declared first, so that these files are closed after the lock is released.
        let mut evicted = Vec::new();
        let mut files = self.spool.lock();
        let capacity = capacity(size, free.saturating_add(files.bytes)).min(self.spool.capacity_max);
        if length + added > capacity / LARGEST_BODIES {
            return Err(SpoolError::ShareExceeded);
        }
        if length == 0 && files.entries.len() > self.spool.files_max {
            evicted.push(
                files
                    .evict(&self.uploader, |_| 1)
                    .ok_or(SpoolError::ShareExceeded)?,
            );
        }
        while files.bytes + added > capacity {
            evicted.push(
                files
                    .evict(&self.uploader, |entry| entry.bytes)
                    .ok_or(SpoolError::ShareExceeded)?,
            );
        }
        files.entries.get_mut(&self.id).ok_or(SpoolError::Evicted)?.bytes += added;
        files.bytes += added;
        Ok(())
    }
}

impl Drop for SpoolFile {
    fn drop(&mut self) {
        let entry = self.spool.lock().remove(self.id);
        // Closing a large file can take seconds.
        if let (Some(entry), Ok(runtime)) = (entry, tokio::runtime::Handle::try_current()) {
            runtime.spawn_blocking(|| drop(entry));
        }
    }
}

impl Files {
    fn remove(&mut self, id: u64) -> Option<Entry> {
        self.entries
            .remove(&id)
            .inspect(|entry| self.bytes -= entry.bytes)
    }

    /// Removes the largest file of the uploader with the largest share. Returns `None` if that uploader is the `requester`.
    fn evict(&mut self, requester: &Uploader, weight: fn(&Entry) -> u64) -> Option<Entry> {
        let namespace = heaviest(
            self.entries
                .values()
                .map(|entry| (&entry.uploader.namespace, weight(entry))),
        )?;
        let within = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.uploader.namespace == *namespace);
        let client = heaviest(
            within
                .clone()
                .map(|(_, entry)| (entry.uploader.client, weight(entry))),
        )?;
        let own = within.filter(|(_, entry)| entry.uploader.client == client && entry.uploader != *requester);
        let (&id, _) = own.max_by_key(|(_, entry)| entry.bytes)?;
        self.remove(id)
    }
}

/// Returns the key with the largest sum of weights.
fn heaviest<K: Ord>(weights: impl Iterator<Item = (K, u64)>) -> Option<K> {
    let mut sums = BTreeMap::new();
    weights.for_each(|(key, weight)| *sums.entry(key).or_insert(0) += weight);
    sums.into_iter().max_by_key(|(_, sum)| *sum).map(|(key, _)| key)
}

/// Returns the size of the spool on a file system that would have `free` bytes without it.
fn capacity(size: u64, free: u64) -> u64 {
    (free.saturating_sub(size / 100 * RESERVED_PERCENT) / 2).max(CAPACITY_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(spool: &Arc<Spool>, namespace: &str, client: u8, bytes: usize) -> Result<SpoolFile, SpoolError> {
        let (namespace, client) = (namespace.to_owned(), [192, 0, 2, client].into());
        let file = SpoolFile::new(spool, Uploader { namespace, client });
        file.append(0, &vec![1; bytes]).map(|()| file)
    }

    fn count_intact(files: &[SpoolFile]) -> usize {
        files.iter().filter(|file| file.read(0, 1).is_ok()).count()
    }

    #[test]
    fn many_clients_of_one_namespace_do_not_displace_another_namespace() {
        let spool = Arc::new(Spool::with_body_limit(100));
        let crowd = |clients: std::ops::Range<u8>| {
            Vec::from_iter(clients.map(|client| store(&spool, "crowded", client, 10).unwrap()))
        };
        let early = crowd(0..40);
        let large = [store(&spool, "shop", 0, 100).unwrap()];
        assert_eq!(count_intact(&early), 30);
        let late = crowd(40..200);
        assert_eq!((count_intact(&large), spool.lock().bytes), (1, 400));
        drop((early, large, late));
        assert_eq!(spool.lock().bytes, 0);
    }

    #[test]
    fn client_that_has_all_bytes_or_all_files_yields_to_another_client() {
        for (bytes, files_max) in [(100, FILES_MAX), (1, 4)] {
            let spool = Arc::new(Spool {
                files_max,
                ..Spool::with_body_limit(100)
            });
            let held = [1; 4].map(|client| store(&spool, "shop", client, bytes).unwrap());
            assert!(matches!(
                store(&spool, "shop", 1, 1),
                Err(SpoolError::ShareExceeded)
            ));
            assert_eq!(count_intact(&held), 4);
            store(&spool, "shop", 2, 1).unwrap();
            let evicted = held.iter().find(|file| file.read(0, 1).is_err()).unwrap();
            assert!(matches!(
                evicted.append(bytes as u64, b"x"),
                Err(SpoolError::Evicted)
            ));
        }
    }

    #[test]
    fn spool_takes_half_of_the_space_above_the_reserve() {
        assert_eq!(capacity(100 << 30, 50 << 30), 20 << 30);
        assert_eq!(capacity(100 << 30, 9 << 30), CAPACITY_MIN);
    }
}

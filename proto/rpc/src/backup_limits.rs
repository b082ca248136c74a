//! Limits on concurrent backup jobs, for controllers and agents. The jobs of one storage server never get all permits, because that
//! server may hang.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::v1::ResticRepository;

/// The most jobs of one kind on one server. More would only compete for the node's disk.
pub const PER_SERVER_MAX: usize = 2;
/// The most jobs of one kind on all servers.
pub const JOBS_MAX: usize = PER_SERVER_MAX + 1;

/// Identifies the server of a repository: the host and port of a bucket, or a directory, which may be a network file system.
pub fn server(repository: &ResticRepository) -> &str {
    match &repository.s3 {
        Some(bucket) => bucket.url.split('/').nth(2).unwrap_or(&bucket.url),
        None => &repository.directory,
    }
}

/// A semaphore for each key that is in use.
pub struct KeyedSemaphore {
    permits: usize,
    /// The semaphores, and their number after the last removal of unused ones.
    used: Mutex<(BTreeMap<String, Weak<Semaphore>>, usize)>,
}

impl KeyedSemaphore {
    /// Gives each key this number of permits.
    pub const fn new(permits: usize) -> Self {
        Self {
            permits,
            used: Mutex::new((BTreeMap::new(), 0)),
        }
    }

    /// Returns the semaphore of a key.
    pub fn get(&self, key: &str) -> Arc<Semaphore> {
        let (used, pruned_size) = &mut *self.used.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(semaphore) = used.get(key).and_then(Weak::upgrade) {
            return semaphore;
        }
        // A scan for each new key would take quadratic time.
        if used.len() > 2 * *pruned_size {
            used.retain(|_, semaphore| semaphore.strong_count() > 0);
            *pruned_size = used.len();
        }
        let new = Arc::new(Semaphore::new(self.permits));
        used.insert(key.to_owned(), Arc::downgrade(&new));
        new
    }
}

/// Admits [`JOBS_MAX`] jobs, and [`PER_SERVER_MAX`] for one server.
pub struct JobLimit {
    servers: KeyedSemaphore,
    total: Semaphore,
}

impl JobLimit {
    /// Returns a limit without running jobs.
    pub const fn idle() -> Self {
        Self {
            servers: KeyedSemaphore::new(PER_SERVER_MAX),
            total: Semaphore::const_new(JOBS_MAX),
        }
    }

    /// Waits until a job may run. The job counts until the permits are dropped.
    pub async fn acquire(
        &self,
        server: &str,
    ) -> Result<(OwnedSemaphorePermit, SemaphorePermit<'_>), AcquireError> {
        let own = self.servers.get(server).acquire_owned().await?;
        Ok((own, self.total.acquire().await?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_keys_are_removed_and_used_keys_keep_their_semaphore() {
        let semaphores = KeyedSemaphore::new(1);
        let used = semaphores.get("used");
        (0..100).for_each(|key| drop(semaphores.get(&key.to_string())));
        assert!(semaphores.used.lock().unwrap().0.len() <= 3);
        assert!(Arc::ptr_eq(&used, &semaphores.get("used")));
    }
}

//! Measures the disk usage of volumes, writable layers and logs on demand, and caches it: a walk can take seconds.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use agent_metrics::stats::FileSystem;

use crate::host::disk_usage;

/// The minimum time between two measurements of a directory: the kubelet's default `volumeStatsAggPeriod`.
const MEASURE_INTERVAL: Duration = Duration::from_secs(60);
/// That time is at least this multiple of the duration of the walks, to leave the disk to the pods.
const PAUSE_FACTOR: u32 = 50;
/// How long a request waits for the walks. Then it uses earlier results, and the walks continue.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The cached usage of directories. Clones share it.
#[derive(Clone, Default)]
pub(super) struct DiskUsageCache {
    entries: Arc<Mutex<BTreeMap<PathBuf, Entry>>>,
    /// Allows one walk at a time.
    turn: Arc<tokio::sync::Mutex<()>>,
}

struct Entry {
    /// `None` if the measurement failed.
    usage: Option<FileSystem>,
    /// The earliest time of the next measurement.
    due: Instant,
}

impl DiskUsageCache {
    /// Measures the directories that are new or due.
    pub(super) async fn refresh(&self, directories: Vec<PathBuf>) {
        let refreshing = async {
            let (turn, cache) = (self.turn.clone().lock_owned().await, self.clone());
            let walking = tokio::task::spawn_blocking(move || {
                cache.measure_due(directories);
                drop(turn);
            });
            walking.await
        };
        match tokio::time::timeout(WAIT_MAX, refreshing).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "failed to measure the disk usage of pods"),
            Err(_) => tracing::debug!("reporting the earlier disk usage, because the measurement is slow"),
        }
    }

    pub(super) fn get(&self, directory: &Path) -> Option<FileSystem> {
        self.lock().get(directory)?.usage.clone()
    }

    fn measure_due(&self, mut directories: Vec<PathBuf>) {
        let began = Instant::now();
        directories.retain(|directory| self.lock().get(directory).is_none_or(|entry| entry.due <= began));
        directories.sort();
        directories.dedup();
        if directories.is_empty() {
            return;
        }
        for directory in &directories {
            let usage = measure(directory).inspect_err(|error| {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(%error, "failed to measure the disk usage of {}", directory.display());
                }
            });
            let (usage, due) = (usage.ok(), began);
            self.lock().insert(directory.clone(), Entry { usage, due });
        }
        let due = Instant::now() + MEASURE_INTERVAL.max(began.elapsed() * PAUSE_FACTOR);
        self.lock().retain(|directory, entry| {
            if directories.binary_search(directory).is_ok() {
                entry.due = due;
            }
            // An entry that no request has refreshed usually belongs to a pod that no longer exists.
            entry.due + MEASURE_INTERVAL > began
        });
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the size and the usage of the whole file system that contains `path`.
pub(super) fn file_system(path: &Path) -> io::Result<FileSystem> {
    let (disk, device) = (rustix::fs::statvfs(path)?, path.metadata()?.dev());
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    Ok(FileSystem {
        time: jiff::Timestamp::now().as_second(),
        device: format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device)),
        capacity: bytes(disk.f_blocks),
        available: bytes(disk.f_bavail),
        used: bytes(disk.f_blocks.saturating_sub(disk.f_bfree)),
        inodes: disk.f_files,
        inodes_free: disk.f_ffree,
        inodes_used: disk.f_files.saturating_sub(disk.f_ffree),
    })
}

fn measure(directory: &Path) -> io::Result<FileSystem> {
    let own = disk_usage::total_usage(&[directory])?;
    Ok(FileSystem {
        used: own.bytes,
        inodes_used: own.files,
        ..file_system(directory)?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_walked_again_only_when_it_is_due() {
        let (directory, cache) = (tempfile::tempdir().unwrap(), DiskUsageCache::default());
        let path = directory.path().to_owned();
        let inodes = || {
            cache.measure_due(vec![path.clone(), path.join("missing")]);
            cache.get(&path).unwrap().inodes_used
        };
        assert_eq!(inodes(), 1);
        assert_eq!(cache.get(&path.join("missing")), None);
        std::fs::write(path.join("file"), "x").unwrap();
        assert_eq!(inodes(), 1);
        cache.lock().get_mut(&path).unwrap().due = Instant::now();
        assert_eq!(inodes(), 2);
    }
}

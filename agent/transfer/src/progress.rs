//! The counters of a running copy or import, and its cancellation.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// Shared between the thread that does the work and the task that reports it.
#[derive(Debug, Default)]
pub struct Progress {
    bytes: AtomicU64,
    changed_bytes: AtomicU64,
    files: AtomicU64,
    is_cancelled: AtomicBool,
}

/// An amount of work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// File data without holes, changed or not.
    pub bytes: u64,
    /// The part of `bytes` that was sent or written.
    pub changed_bytes: u64,
    /// Files, directories and links.
    pub files: u64,
}

/// The work stopped because of [`Progress::cancel`].
#[derive(Debug, thiserror::Error)]
#[error("the transfer was cancelled")]
pub struct Cancelled;

impl Progress {
    /// Returns the work done so far.
    pub fn counts(&self) -> Counts {
        Counts {
            bytes: self.bytes.load(Relaxed),
            changed_bytes: self.changed_bytes.load(Relaxed),
            files: self.files.load(Relaxed),
        }
    }

    /// Stops the work at its next file or chunk.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Relaxed);
    }

    /// Fails if the work is cancelled.
    pub fn check(&self) -> Result<(), Cancelled> {
        match self.is_cancelled.load(Relaxed) {
            true => Err(Cancelled),
            false => Ok(()),
        }
    }

    /// Returns the counts, and starts again from zero.
    pub(crate) fn take_counts(&self) -> Counts {
        Counts {
            bytes: self.bytes.swap(0, Relaxed),
            changed_bytes: self.changed_bytes.swap(0, Relaxed),
            files: self.files.swap(0, Relaxed),
        }
    }

    pub(crate) fn add_file(&self) -> Result<(), Cancelled> {
        self.files.fetch_add(1, Relaxed);
        self.check()
    }

    pub(crate) fn add_bytes(&self, bytes: u64, changed_bytes: u64) -> Result<(), Cancelled> {
        self.bytes.fetch_add(bytes, Relaxed);
        self.changed_bytes.fetch_add(changed_bytes, Relaxed);
        self.check()
    }
}

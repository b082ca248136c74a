//! The limits on the time and the disk space of a capture.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::create::Pause;
use crate::error::Error;
use crate::tracker::Tracker;

/// The bytes that may be copied into the reserved space, so that a nearly full node can still back up volumes with few changes.
const SMALL_CAPTURE_BYTES: u64 = 8 << 20;

pub(crate) struct Budget {
    directory: PathBuf,
    /// `None` while the pods run.
    pub(crate) pause: Option<Pause>,
    /// The bytes that all plain copies may take.
    space: u64,
    reserved_bytes: u64,
    bytes_copied: AtomicU64,
    tracker: Tracker,
}

impl Budget {
    /// `reserved_bytes` must stay free on the disk of `directory`.
    pub(crate) fn new(directory: &Path, reserved_bytes: u64, tracker: &Tracker) -> Result<Self, Error> {
        Ok(Self {
            directory: directory.to_owned(),
            pause: None,
            // The volumes on the same disk need the other half.
            space: free_bytes(directory)? / 2,
            reserved_bytes,
            bytes_copied: AtomicU64::new(0),
            tracker: tracker.clone(),
        })
    }

    /// Counts a piece that is about to be copied. The disk is measured each time, because pods and other backups write to it too.
    pub(crate) fn allocate(&self, length: u64) -> Result<(), Error> {
        let total = self.bytes_copied.fetch_add(length, Ordering::Relaxed) + length;
        let cause = if total > self.space {
            "needed more than half of the node's free space"
        } else if total > SMALL_CAPTURE_BYTES
            && free_bytes(&self.directory)?.saturating_sub(length) < self.reserved_bytes
        {
            "would have made the node evict pods for lack of space"
        } else {
            return Ok(());
        };
        Err(Error::Capture {
            cause: cause.to_owned(),
            remedy: "free space on the node",
        })
    }

    /// Records that all copies were deleted.
    pub(crate) fn release_all(&mut self) {
        *self.bytes_copied.get_mut() = 0;
    }

    /// Also fails if the job was cancelled.
    pub(crate) fn check_time(&self) -> Result<(), Error> {
        match self.pause {
            Some(pause) if pause.started.elapsed() >= pause.freeze_limit => Err(Error::Capture {
                cause: format!("took more than {:?}", pause.freeze_limit),
                remedy: "raise the pod's annotation bulkhead.io/backup-freeze-limit",
            }),
            _ => self.tracker.check(),
        }
    }
}

fn free_bytes(directory: &Path) -> Result<u64, Error> {
    let disk = rustix::fs::statvfs(directory).map_err(|error| Error::file("inspect", directory, error))?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

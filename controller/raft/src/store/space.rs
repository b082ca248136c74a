//! Tracks the free space on a member's disk. Below a reserve, a leader rejects new writes, which leaves space for votes, a snapshot and
//! writes in flight. Below a quarter of the reserve, a follower also rejects entries. Both resume without repair when space is freed.

use std::sync::atomic::{AtomicU64, Ordering};

/// New writes are rejected below this much free space, or below a tenth of the disk if that is less.
const RESERVE_BYTES: u64 = 64 << 20;

/// Disk space in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The space available to this process.
    pub free: u64,
    /// The size of the disk.
    pub total: u64,
}

impl DiskSpace {
    fn reserve(self) -> u64 {
        RESERVE_BYTES.min(self.total / 10)
    }
}

/// A disk that is nearly full.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the disk of member {member} has {} MiB left: writes resume when it has {} MiB",
    free >> 20,
    wanted.div_ceil(1 << 20)
)]
pub struct NearlyFull {
    /// The member that owns the disk.
    pub member: u64,
    /// The free space in bytes.
    pub free: u64,
    /// The free space in bytes at which writes resume.
    pub wanted: u64,
}

/// The latest measurement of a disk.
#[derive(Debug, Default)]
pub(crate) struct SpaceTracker {
    free: AtomicU64,
    /// The free space at which writes resume, 1.25 times the reserve. It is 0 while there is enough space.
    wanted: AtomicU64,
}

impl SpaceTracker {
    /// Records a measurement. Returns whether the disk entered or left the nearly full state.
    pub(crate) fn record(&self, space: DiskSpace) -> bool {
        let was = self.wanted.load(Ordering::Relaxed);
        // Hysteresis, so that the state does not flip with every write.
        let enough = space.reserve() + space.reserve() / 4;
        let wanted = match space.free {
            free if free < space.reserve() => enough,
            free if free < enough && was > 0 => enough,
            _ => 0,
        };
        self.free.store(space.free, Ordering::Relaxed);
        self.wanted.store(wanted, Ordering::Relaxed);
        (was == 0) != (wanted == 0)
    }

    /// Returns the free space in bytes at the last measurement.
    pub(crate) fn free(&self) -> u64 {
        self.free.load(Ordering::Relaxed)
    }

    /// Returns an error if less than a quarter of the reserve is free, in which case replicated entries are rejected too.
    pub(crate) fn exhausted(&self, member: u64) -> Option<NearlyFull> {
        self.nearly_full(member)
            .filter(|full| full.free < full.wanted / 5)
    }

    /// Returns an error if the disk is nearly full.
    pub(crate) fn nearly_full(&self, member: u64) -> Option<NearlyFull> {
        let wanted = self.wanted.load(Ordering::Relaxed);
        (wanted > 0).then(|| NearlyFull {
            member,
            free: self.free(),
            wanted,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearly_full_state_has_hysteresis() {
        let watched = SpaceTracker::default();
        let saw = |free_mib: u64, total_mib: u64| {
            let changed = watched.record(DiskSpace {
                free: free_mib << 20,
                total: total_mib << 20,
            });
            (changed, watched.nearly_full(1).is_some())
        };
        assert_eq!(saw(5000, 10_000), (false, false));
        assert_eq!(saw(64, 10_000), (false, false));
        assert_eq!(saw(63, 10_000), (true, true));
        assert_eq!(saw(70, 10_000), (false, true));
        assert_eq!(saw(80, 10_000), (true, false));
        assert_eq!(saw(70, 10_000), (false, false));
        // On a small disk the reserve is a tenth of its size.
        assert_eq!(saw(10, 100), (false, false));
        assert_eq!(saw(9, 100), (true, true));
        assert_eq!(watched.exhausted(3), None);
        let full = watched.nearly_full(3).unwrap().to_string();
        assert_eq!(
            full,
            "the disk of member 3 has 9 MiB left: writes resume when it has 13 MiB"
        );
        assert_eq!(saw(2, 100), (false, true));
        assert!(watched.exhausted(3).is_some());
    }
}

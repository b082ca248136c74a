//! Measures the volumes of this node and enforces their size where the kernel can. A volume that exceeds its request is reported.
//! Its writers are evicted only under disk pressure (`crate::pressure`).

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::error_chain;
use proto::v1::BoundVolume;

use super::metadata::VolumeMetadata;
use super::{
    DATA, VolumeError, VolumeStore, file_error, image, is_uid, list_directory, lock_ignoring_poison, quota,
    request, subvolume,
};
use crate::host::disk_usage::bytes_in;
use crate::ledger::Ledger;

/// The interval between two measurements.
const MEASURE_INTERVAL: Duration = Duration::from_secs(60);
/// The pause is at least this multiple of a measurement's duration, to leave the disk to the pods.
const PAUSE_FACTOR: u32 = 50;
/// The significant bits of a reported size. Rounding keeps a busy database from changing the node's status at every measurement.
const SIGNIFICANT_BITS: u32 = 5;

/// How large a volume is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct VolumeSize {
    /// The disk usage of its files, accurate to a few percent.
    pub(super) bytes: i64,
    /// The kernel enforces the requested size.
    pub(super) is_enforced: bool,
}

/// Measures the volumes periodically until the task is dropped.
pub(super) async fn measure(volumes: &Arc<VolumeStore>, ledger: &Arc<Ledger>) {
    loop {
        let began = Instant::now();
        let (volumes, ledger) = (volumes.clone(), ledger.clone());
        let work = tokio::task::spawn_blocking(move || {
            volumes.find_inherited(&ledger); // the volumes' disk may have been mounted since
            volumes.measure();
        });
        if let Err(error) = work.await {
            tracing::error!(%error, "measuring volumes failed");
        }
        tokio::time::sleep(MEASURE_INTERVAL.max(began.elapsed() * PAUSE_FACTOR)).await;
    }
}

impl VolumeStore {
    pub(super) fn measure(&self) {
        let there = list_directory(&self.directory).unwrap_or_default(); // `statuses` logs the error
        let sizes = there.into_iter().filter(|name| is_uid(name)).filter_map(|uid| {
            let size = self.measure_volume(&uid);
            if let Err(error) = self.unmount_if_unused(&uid) {
                let cause = error_chain(&error);
                tracing::warn!(uid, cause, "failed to unmount an unused volume image");
            }
            match size {
                Ok(size) => Some((uid, size?)),
                Err(error) => {
                    tracing::warn!(target: "agent::pressure::claims", uid, %error, "failed to measure a volume");
                    None
                }
            }
        });
        let sizes: BTreeMap<String, VolumeSize> = sizes.collect();
        let mut known = lock_ignoring_poison(&self.sizes);
        if *known != sizes {
            *known = sizes;
            self.changed.notify_one();
        }
    }

    /// Measures a volume now. Returns 0 if that is not possible.
    pub(crate) fn estimate_bytes(&self, uid: &str) -> u64 {
        let size = self.measure_volume(uid).unwrap_or_default(); // the periodic measurement logs the error
        size.map_or(0, |size| size.bytes.unsigned_abs())
    }

    /// Updates the reported size of a volume ahead of the periodic measurement.
    pub(crate) fn record_size(&self, uid: &str, bytes: u64) {
        let mut sizes = lock_ignoring_poison(&self.sizes);
        let size = sizes.entry(uid.to_owned()).or_default();
        if std::mem::replace(&mut size.bytes, round_down(bytes)) != size.bytes {
            self.changed.notify_one();
        }
    }

    /// Unmounts an image that no pod or job uses.
    fn unmount_if_unused(&self, uid: &str) -> Result<(), VolumeError> {
        let path = self.directory.join(uid);
        if !image::is_image(&path) {
            return Ok(());
        }
        let _turn = lock_ignoring_poison(&self.operation_lock);
        match self.pods_using_volume(uid)?.is_empty() && !self.jobs.uses(uid) {
            true => image::unmount(&path),
            false => Ok(()),
        }
    }

    /// Returns `None` if the volume has too many files to count.
    fn measure_volume(&self, uid: &str) -> io::Result<Option<VolumeSize>> {
        let (path, size) = (self.directory.join(uid), |bytes, is_held| VolumeSize {
            bytes,
            is_enforced: is_held,
        });
        if image::is_image(&path) {
            let last = || {
                lock_ignoring_poison(&self.sizes)
                    .get(uid)
                    .map_or(0, |size| size.bytes)
            };
            return Ok(Some(size(
                image::used_bytes(&path)?.map_or_else(last, round_down),
                true,
            )));
        }
        let (data, keeps) = (path.join(DATA), self.disk.enforces_limits(&self.directory));
        if keeps
            && !subvolume::is_btrfs(&data)
            && let Some(bytes) = quota::enforced_usage(&data)?
        {
            return Ok(Some(size(round_down(bytes), true)));
        }
        let is_held =
            keeps && subvolume::is_subvolume(&data) && VolumeMetadata::read(&path).held_bytes.is_some();
        Ok(bytes_in(&data)?.map(|bytes| size(round_down(bytes), is_held)))
    }

    /// Enforces a published volume's size where the kernel can, and stores its request. After a failure the volume keeps its previous
    /// size, and its pods keep running.
    pub(crate) fn enforce_size(&self, volume: &BoundVolume) -> Result<(), VolumeError> {
        let bytes = request::requested_bytes(volume);
        let Some(bytes) = bytes.filter(|_| volume.path.is_empty()) else {
            return Ok(());
        };
        let _turn = lock_ignoring_poison(&self.operation_lock);
        let is_enforced = self.apply_size(&self.directory.join(&volume.uid), &volume.uid, bytes)?;
        let mut sizes = lock_ignoring_poison(&self.sizes);
        let size = sizes.entry(volume.uid.clone()).or_default();
        if size.is_enforced != is_enforced {
            size.is_enforced = is_enforced;
            self.changed.notify_one();
        }
        drop(sizes);
        let path = self.directory.join(&volume.uid);
        let mut label = VolumeMetadata::read(&path);
        match label.requested_bytes.replace(bytes) == Some(bytes) {
            true => Ok(()),
            false => label.write(&path),
        }
    }

    /// Whether the volumes' disk enforces the sizes of new directories.
    pub(crate) fn has_quotas(&self) -> bool {
        self.disk.enforces_limits(&self.directory)
    }

    /// Whether a volume's data exceeds `bytes`. Its files are counted only if the last measurement does not show that already.
    fn is_larger(&self, data: &Path, uid: &str, bytes: u64) -> Result<bool, VolumeError> {
        let last = lock_ignoring_poison(&self.sizes)
            .get(uid)
            .map_or(0, |size| size.bytes.unsigned_abs());
        Ok(last > bytes
            || bytes_in(data)
                .map_err(file_error("measure", data))?
                .is_none_or(|used| used > bytes))
    }

    /// Returns whether the kernel enforces the size.
    pub(super) fn apply_size(&self, path: &Path, uid: &str, bytes: u64) -> Result<bool, VolumeError> {
        let (data, is_image) = (path.join(DATA), image::is_image(path));
        if !is_image && !self.disk.enforces_limits(&self.directory) {
            return Ok(false);
        }
        if !is_image && !subvolume::is_subvolume(&data) {
            let held = (!subvolume::is_btrfs(&data)).then(|| quota::limit_volume(&data, uid, bytes));
            return held
                .unwrap_or(Ok(false))
                .map_err(file_error("set the quota of", &data));
        }
        let label = VolumeMetadata::read(path);
        // A subvolume that was filled without a limit gets none that its data already exceeds.
        if !is_image && label.held_bytes.is_none() && self.is_larger(&data, uid, bytes)? {
            return Ok(false);
        }
        let has_it = label.held_bytes.is_some_and(|held| held >= bytes);
        match is_image {
            true if has_it => {}
            true => image::grow(path, bytes)?,
            // Set the limit every time, because disabling quotas discards it.
            false => subvolume::set_limit(&data, bytes).map_err(file_error("set the quota of", &data))?,
        }
        if !has_it {
            let held_bytes = Some(bytes);
            VolumeMetadata { held_bytes, ..label }.write(path)?;
        }
        Ok(true)
    }
}

/// Rounds a size down to its `SIGNIFICANT_BITS` most significant bits.
fn round_down(bytes: u64) -> i64 {
    let dropped = (u64::BITS - bytes.leading_zeros()).saturating_sub(SIGNIFICANT_BITS);
    i64::try_from(bytes >> dropped << dropped).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_size_is_accurate_to_a_few_percent() {
        for bytes in [0, 1, 31, 4096, 123_456_789, u64::MAX >> 1] {
            let rounded = round_down(bytes).unsigned_abs();
            assert!(
                rounded <= bytes && bytes - rounded <= bytes / 16,
                "{bytes}: {rounded}"
            );
        }
        assert_eq!(round_down(1 << 30), 1 << 30);
        assert_eq!(round_down((1 << 30) + 1), 1 << 30);
    }
}

//! Measures the volumes of this node and enforces their size where the kernel can. A volume that exceeds its request is reported.
//! Its writers are evicted only under disk pressure (`crate::pressure`).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use proto::v1::BoundVolume;

use super::label::Label;
use super::{DATA, VolumeError, Volumes, failed, image, is_uid, locked, names, quota, request, subvolume};
use crate::disk_usage::bytes_in;
use crate::ledger::Ledger;

/// The interval between two measurements.
const MEASURE: Duration = Duration::from_secs(60);
/// The pause is at least this multiple of a measurement's duration, to leave the disk to the pods.
const SHARE: u32 = 50;
/// The significant bits of a reported size. Rounding keeps a busy database from changing the node's status at every measurement.
const BITS: u32 = 5;

/// How large a volume is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Size {
    /// The disk usage of its files, accurate to a few percent.
    pub(super) bytes: i64,
    /// The kernel enforces the requested size.
    pub(super) is_held: bool,
}

/// Measures the volumes periodically until the task is dropped.
pub(super) async fn measure(volumes: &Arc<Volumes>, ledger: &Arc<Ledger>) {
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
        tokio::time::sleep(MEASURE.max(began.elapsed() * SHARE)).await;
    }
}

impl Volumes {
    pub(super) fn measure(&self) {
        let there = names(&self.directory).unwrap_or_default(); // `told` logs the error
        let sizes = there.into_iter().filter(|name| is_uid(name)).filter_map(|uid| {
            let size = self.size(&uid);
            if let Err(error) = self.put_away(&uid) {
                let cause = runtime::monitor::chain(&error);
                tracing::warn!(uid, cause, "failed to unmount an unused volume image");
            }
            match size {
                Ok(size) => Some((uid, size?)),
                Err(error) => {
                    tracing::warn!(uid, %error, "failed to measure a volume");
                    None
                }
            }
        });
        let sizes: BTreeMap<String, Size> = sizes.collect();
        let mut known = locked(&self.sizes);
        if *known != sizes {
            *known = sizes;
            self.news.notify_one();
        }
    }

    /// Updates the reported size of a volume ahead of the periodic measurement.
    pub(crate) fn record_size(&self, uid: &str, bytes: u64) {
        let mut sizes = locked(&self.sizes);
        let size = sizes.entry(uid.to_owned()).or_default();
        if std::mem::replace(&mut size.bytes, coarse(bytes)) != size.bytes {
            self.news.notify_one();
        }
    }

    /// Unmounts an image that no pod uses.
    fn put_away(&self, uid: &str) -> Result<(), VolumeError> {
        let path = self.directory.join(uid);
        if !image::is_one(&path) {
            return Ok(());
        }
        let _turn = locked(&self.turn);
        match self.users(uid)?.is_empty() {
            true => image::unmount(&path),
            false => Ok(()),
        }
    }

    /// Returns `None` if the volume has too many files to count.
    fn size(&self, uid: &str) -> io::Result<Option<Size>> {
        let (path, size) = (self.directory.join(uid), |bytes, is_held| Size { bytes, is_held });
        if image::is_one(&path) {
            let last = || locked(&self.sizes).get(uid).map_or(0, |size| size.bytes);
            return Ok(Some(size(image::used(&path)?.map_or_else(last, coarse), true)));
        }
        let (data, keeps) = (path.join(DATA), self.disk.keeps_limits(&self.directory));
        if keeps
            && !subvolume::is_btrfs(&data)
            && let Some(bytes) = quota::held(&data)?
        {
            return Ok(Some(size(coarse(bytes), true)));
        }
        let is_held = keeps && subvolume::is_one(&data) && Label::of(&path).held_bytes.is_some();
        Ok(bytes_in(&data)?.map(|bytes| size(coarse(bytes), is_held)))
    }

    /// Enforces a published volume's size where the kernel can, and stores its request. After a failure the volume keeps its previous
    /// size, and its pods keep running.
    pub(crate) fn hold(&self, volume: &BoundVolume) -> Result<(), VolumeError> {
        let bytes = request::requested_bytes(volume);
        let Some(bytes) = bytes.filter(|_| volume.path.is_empty()) else {
            return Ok(());
        };
        let _turn = locked(&self.turn);
        let is_held = self.give_size(&volume.uid, bytes)?;
        let mut sizes = locked(&self.sizes);
        let size = sizes.entry(volume.uid.clone()).or_default();
        if size.is_held != is_held {
            size.is_held = is_held;
            self.news.notify_one();
        }
        drop(sizes);
        let path = self.directory.join(&volume.uid);
        let mut label = Label::of(&path);
        match label.requested_bytes.replace(bytes) == Some(bytes) {
            true => Ok(()),
            false => label.write(&path),
        }
    }

    /// Returns whether the kernel enforces the size.
    fn give_size(&self, uid: &str, bytes: u64) -> Result<bool, VolumeError> {
        let path = self.directory.join(uid);
        let (data, is_image) = (path.join(DATA), image::is_one(&path));
        if !is_image && !self.disk.keeps_limits(&self.directory) {
            return Ok(false);
        }
        if !is_image && !subvolume::is_one(&data) {
            let held = (!subvolume::is_btrfs(&data)).then(|| quota::hold(&data, uid, bytes));
            return held
                .unwrap_or(Ok(false))
                .map_err(failed("set the quota of", &data));
        }
        let label = Label::of(&path);
        let has_it = label.held_bytes.is_some_and(|held| held >= bytes);
        match is_image {
            true if has_it => {}
            true => image::grow(&path, bytes)?,
            // Set the limit every time, because disabling quotas discards it.
            false => subvolume::hold(&data, bytes).map_err(failed("set the quota of", &data))?,
        }
        if !has_it {
            let held_bytes = Some(bytes);
            Label { held_bytes, ..label }.write(&path)?;
        }
        Ok(true)
    }
}

/// Rounds a size down to its `BITS` most significant bits.
fn coarse(bytes: u64) -> i64 {
    let dropped = (u64::BITS - bytes.leading_zeros()).saturating_sub(BITS);
    i64::try_from(bytes >> dropped << dropped).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_is_told_to_some_percent() {
        for bytes in [0, 1, 31, 4096, 123_456_789, u64::MAX >> 1] {
            let told = coarse(bytes).unsigned_abs();
            assert!(told <= bytes && bytes - told <= bytes / 16, "{bytes}: {told}");
        }
        assert_eq!(coarse(1 << 30), 1 << 30);
        assert_eq!(coarse((1 << 30) + 1), 1 << 30);
    }
}

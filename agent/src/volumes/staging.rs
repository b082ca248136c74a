//! New volumes that a job fills before any pod can use them.
//!
//! The volume is built as `.staged-UID`, with its quota, subvolume or image. The commit syncs it, renames it to `UID`, syncs that rename and
//! records the volume in the ledger. After a crash before the rename, the volume is still staged. After a later crash, the next call for it
//! completes the commit. A staged volume is deleted by a removal order for its uid, or when it is abandoned.

use std::fs::{self, File};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::error_chain;
use proto::v1::BoundVolume;
use rpc::v1::StagedVolume;

use super::{
    DATA, Job, VolumeError, VolumeStore, check_uid, create_dir, file_error, image, is_complete,
    lock_ignoring_poison, quota, request,
};
use crate::host::thresholds::Signal;
use crate::ledger::{Ledger, VolumeState};
use crate::settings::Settings;

const STAGED_PREFIX: &str = ".staged-";
/// A staged volume without a job is deleted after this time, because a cluster that was restored sends no removal order for it. A move
/// that does continue later starts over.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
/// The distance that a job keeps from the node's eviction threshold.
const PRESSURE_MARGIN_BYTES: u64 = 256 << 20;

/// Whether a staged volume outlives the job that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resume {
    /// The job starts with an empty volume, which is deleted unless the job commits it.
    No,
    /// The job continues with the files of earlier jobs.
    Yes,
}

/// Exclusive access to a staged volume. Dropping it blocks while files are deleted.
#[derive(Debug)]
pub(crate) struct Staging {
    uid: String,
    directory: PathBuf,
    root: File,
    resume: Resume,
    job: Job,
}

/// The name of a staged volume in the volumes' directory.
pub(super) fn name(uid: &str) -> String {
    format!("{STAGED_PREFIX}{uid}")
}

/// Returns the free bytes on the disk of a directory, and the bytes that must stay free there to avoid the eviction of pods.
fn measure_disk(directory: &Path, settings: &Settings) -> Result<(u64, u64), VolumeError> {
    let inspect = || -> std::io::Result<_> {
        let device = |path: &Path| fs::metadata(path).map(|found| found.dev());
        let is_node_disk = device(directory)? == device(&settings.data_dir)?;
        Ok((rustix::fs::statvfs(directory)?, is_node_disk))
    };
    let (disk, is_node_disk) = inspect().map_err(file_error("inspect", directory))?;
    let mut thresholds = settings.thresholds.all.iter();
    let threshold = thresholds.find(|one| one.signal == Signal::Disk && is_node_disk);
    let minimum = threshold.map(|it| it.minimum_free(disk.f_blocks * disk.f_frsize));
    let reserved = minimum.map_or(0, |bytes| bytes.saturating_add(PRESSURE_MARGIN_BYTES));
    Ok((disk.f_bavail * disk.f_frsize, reserved))
}

impl VolumeStore {
    /// Returns the bytes that a job must leave free on the volumes' disk.
    pub(crate) fn reserved_bytes(&self, settings: &Settings) -> Result<u64, VolumeError> {
        measure_disk(&self.directory, settings).map(|(_, reserved)| reserved)
    }

    /// Opens or creates a staged volume, and cancels any other job that fills it. Returns `None` if the volume is committed.
    pub(crate) fn stage(
        self: &Arc<Self>,
        ledger: &Ledger,
        volume: &StagedVolume,
        resume: Resume,
    ) -> Result<Option<Staging>, VolumeError> {
        let uid = &volume.uid;
        check_uid(uid)?;
        // The jobs of a committed volume are readers, which a late call must not cancel.
        if !is_complete(&self.directory.join(uid)) && self.jobs.cancel(uid) {
            self.jobs.wait_until_unused(uid);
        }
        let Some(job) = self.start_staging_job(ledger, uid)? else {
            return Ok(None);
        };
        let directory = self.directory.join(name(uid));
        if resume == Resume::No {
            self.delete(&directory)?;
        }
        let data = self.prepare_staged(&directory, volume)?;
        Ok(Some(Staging {
            uid: uid.clone(),
            directory,
            root: File::open(&data).map_err(file_error("open", &data))?,
            resume,
            job,
        }))
    }

    fn start_staging_job(self: &Arc<Self>, ledger: &Ledger, uid: &str) -> Result<Option<Job>, VolumeError> {
        let _turn = lock_ignoring_poison(&self.operation_lock);
        self.require_disk(ledger)?;
        let was_removed = lock_ignoring_poison(&self.tombstones)
            .iter()
            .any(|removed| removed == uid);
        if was_removed || ledger.volume_state(uid)? == Some(VolumeState::PendingRemoval) {
            return Err(VolumeError::Removed);
        }
        if is_complete(&self.directory.join(uid)) {
            return self.record_commit(ledger, uid).map(|()| None);
        }
        match self.jobs.uses(uid) {
            true => Err(VolumeError::Busy),
            false => Ok(Some(self.start_job(uid))),
        }
    }

    /// Creates the staged volume unless it exists, and mounts and limits it. Returns its data directory.
    fn prepare_staged(&self, directory: &Path, staged: &StagedVolume) -> Result<PathBuf, VolumeError> {
        let _turn = lock_ignoring_poison(&self.operation_lock);
        let volume = BoundVolume {
            uid: staged.uid.clone(),
            size: staged.size,
            image: staged.image,
            ..BoundVolume::default()
        };
        if !directory.exists() {
            let new = self.create(&staged.claim, &volume)?;
            create_dir(&new, 0o700)?; // the writer relies on having the tree to itself
            fs::rename(&new, directory).map_err(file_error("create", directory))?;
        }
        let is_image = image::is_image(directory);
        if is_image {
            image::mount(directory)?;
        }
        if let Some(bytes) = request::requested_bytes(&volume) {
            // The claim may have been expanded since an earlier job.
            let resized = quota::with_resource_capability(|| self.apply_size(directory, &volume.uid, bytes));
            resized.map_err(file_error("set the size of", directory))??;
        } else if !is_image && self.disk.has_project_quotas(&self.directory) {
            // The data may exceed the claim's size. If it does not, the first pod's start sets the limit.
            quota::count_usage(&directory.join(DATA), &volume.uid)
                .map_err(file_error("set the project of", directory))?;
        }
        Ok(match is_image {
            true => image::data_dir(directory),
            false => directory.join(DATA),
        })
    }

    /// The steps of a commit that follow the rename.
    fn record_commit(&self, ledger: &Ledger, uid: &str) -> Result<(), VolumeError> {
        create_dir(&self.directory.join(uid), 0o711)?;
        self.sync_rename(uid)?;
        Ok(ledger.set_volume_state(uid, VolumeState::Created)?)
    }

    /// Retires the abandoned staged volumes among the entries of the volumes' directory. Returns whether there were any.
    pub(super) fn retire_abandoned(&self, names: &[String]) -> Result<bool, VolumeError> {
        let mut has_retired = false;
        for uid in names.iter().filter_map(|name| name.strip_prefix(STAGED_PREFIX)) {
            let _turn = lock_ignoring_poison(&self.operation_lock);
            // Every pass of a move renames its index in this directory.
            let modified = fs::metadata(self.directory.join(name(uid))).and_then(|found| found.modified());
            let age = modified.ok().and_then(|time| time.elapsed().ok());
            if age > Some(ABANDONED_AFTER) && !self.jobs.uses(uid) {
                tracing::info!(
                    uid,
                    "deleting an incomplete volume that no operation has written for a day"
                );
                has_retired |= self.retire(&name(uid))?;
            }
        }
        Ok(has_retired)
    }
}

impl Staging {
    /// The directory that pods will see.
    pub(crate) fn root(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }

    /// A directory for the job's own files, beside the data.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(crate) fn job(&self) -> &Job {
        &self.job
    }

    /// Returns how much more data the node's disk can take without eviction of pods, or fails if that is nothing.
    pub(crate) fn spare_bytes(&self, settings: &Settings) -> Result<u64, VolumeError> {
        if image::is_image(&self.directory) {
            return Ok(u64::MAX); // its space is allocated
        }
        let (free, reserved) = measure_disk(&self.directory, settings)?;
        free.checked_sub(reserved).ok_or(VolumeError::DiskPressure)
    }

    /// Makes the volume durable and available under its uid.
    pub(crate) fn commit(self, ledger: &Ledger) -> Result<(), VolumeError> {
        let synced = rustix::fs::syncfs(&self.root).map_err(std::io::Error::from);
        synced.map_err(file_error("sync", &self.directory))?;
        let store = &self.job.store;
        let _turn = lock_ignoring_poison(&store.operation_lock);
        if self.job.is_cancelled() {
            return Err(VolumeError::Busy);
        }
        store.rename_into_place(&self.directory, &self.uid)?;
        store.record_commit(ledger, &self.uid)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if self.resume == Resume::No
            && self.directory.exists()
            && let Err(error) = self.job.store.delete(&self.directory)
        {
            let cause = error_chain(&error);
            tracing::warn!(
                uid = self.uid,
                cause,
                "failed to delete an incomplete volume; its removal order retries"
            );
        }
    }
}

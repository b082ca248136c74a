//! Jobs: the moves, backups, restores and imports that access a volume's files. A job keeps its volume mounted and delays its removal.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use base::error_chain;
use proto::v1::BoundVolume;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{
    VolumeError, VolumeStore, check_uid, create_dir, data_dir, file_error, image, is_complete,
    lock_ignoring_poison, quota, remove_volume_dir,
};
use crate::ledger::Ledger;

/// The name prefix of a job's scratch directory.
const SCRATCH_PREFIX: &str = ".scratch-";
/// How long a job waits for the job that it supersedes. That one stops at its next block, unless it is syncing.
const SUPERSEDE_TIMEOUT: Duration = Duration::from_secs(5);

/// The running jobs of a node.
#[derive(Debug, Default)]
pub(super) struct Jobs {
    /// The uid of the volume, or of the pod that mounts it, and the cancellation, by the name of the job's scratch directory.
    running: Mutex<BTreeMap<String, (String, CancellationToken)>>,
    ended: Condvar,
}

/// The registration of a running job. Dropping it blocks while the scratch directory is deleted.
#[derive(Debug)]
pub(crate) struct Job {
    pub(super) store: Arc<VolumeStore>,
    name: String,
    cancellation: CancellationToken,
}

/// Read access to a volume that pods may be using.
#[derive(Debug)]
pub(crate) struct VolumeReader {
    root: File,
    job: Job,
}

/// Runs blocking work on a thread of its own, whose writes are subject to the volumes' quotas.
pub(crate) async fn spawn_job<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let failed = |error| Status::internal(format!("failed to start a thread for a volume: {error}"));
    let (sender, result) = oneshot::channel();
    let thread = std::thread::Builder::new()
        .name("volume-job".to_owned())
        .spawn(move || {
            let result = quota::submit_thread_to_quotas()
                .map_err(failed)
                .and_then(|()| work());
            drop(sender.send(result)); // the call may have been cancelled
        });
    thread.map_err(failed)?;
    result
        .await
        .map_err(|_| Status::internal("the thread for a volume panicked"))?
}

impl Jobs {
    pub(super) fn uses(&self, uid: &str) -> bool {
        lock_ignoring_poison(&self.running)
            .values()
            .any(|(volume, _)| volume == uid)
    }

    /// Cancels the jobs of a volume. Returns whether any are still running.
    pub(super) fn cancel(&self, uid: &str) -> bool {
        let running = lock_ignoring_poison(&self.running);
        let of_volume = running.values().filter(|(volume, _)| volume == uid);
        of_volume
            .inspect(|(_, cancellation)| cancellation.cancel())
            .count()
            > 0
    }

    /// Waits a limited time until a volume has no jobs.
    pub(super) fn wait_until_unused(&self, uid: &str) {
        let running = lock_ignoring_poison(&self.running);
        let waited = self
            .ended
            .wait_timeout_while(running, SUPERSEDE_TIMEOUT, |running| {
                running.values().any(|(volume, _)| volume == uid)
            });
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }

    /// Whether an entry of the volumes' directory is the scratch directory of a job that has ended.
    pub(super) fn is_leftover_scratch(&self, name: &str) -> bool {
        name.starts_with(SCRATCH_PREFIX) && !lock_ignoring_poison(&self.running).contains_key(name)
    }
}

impl VolumeStore {
    /// Opens a volume for a job that reads it, and mounts it if it is an image.
    pub(crate) fn open_for_reading(
        self: &Arc<Self>,
        ledger: &Ledger,
        volume: &BoundVolume,
    ) -> Result<VolumeReader, VolumeError> {
        let _turn = lock_ignoring_poison(&self.operation_lock);
        check_uid(&volume.uid)?;
        let path = self.directory.join(&volume.uid);
        if volume.path.is_empty() {
            self.require_disk(ledger)?;
            if !is_complete(&path) {
                return Err(VolumeError::Missing { path });
            }
            if image::is_image(&path) {
                image::mount(&path)?;
            }
        } else if !Path::new(&volume.path).is_dir() {
            let path = PathBuf::from(&volume.path);
            return Err(VolumeError::NoDirectory { path });
        }
        let data = data_dir(&self.directory, volume);
        Ok(VolumeReader {
            root: File::open(&data).map_err(file_error("open", &data))?,
            job: self.start_job(&volume.uid),
        })
    }

    /// Registers a job that uses a volume through a pod's mount. The pod's teardown cancels it.
    pub(crate) fn start_pod_job(
        self: &Arc<Self>,
        ledger: &Ledger,
        pod_uid: &str,
    ) -> Result<Job, VolumeError> {
        let _turn = lock_ignoring_poison(&self.operation_lock);
        check_uid(pod_uid)?;
        self.require_disk(ledger)?; // for the scratch directory
        Ok(self.start_job(pod_uid))
    }

    /// Cancels the jobs that use a pod's mounts. Returns whether any are still running.
    pub(crate) fn cancel_pod_jobs(&self, pod_uid: &str) -> bool {
        self.jobs.cancel(pod_uid)
    }

    /// Waits a limited time for those jobs. Returns whether all have ended.
    pub(crate) fn wait_for_pod_jobs(&self, pod_uid: &str) -> bool {
        self.jobs.wait_until_unused(pod_uid);
        !self.jobs.uses(pod_uid)
    }

    /// Registers a job. The caller holds `operation_lock`.
    pub(super) fn start_job(self: &Arc<Self>, uid: &str) -> Job {
        // The time keeps the name distinct from the leftovers of an earlier agent.
        let mut number = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let mut running = lock_ignoring_poison(&self.jobs.running);
        while running.contains_key(&format!("{SCRATCH_PREFIX}{number}")) {
            number += 1;
        }
        let (name, cancellation) = (format!("{SCRATCH_PREFIX}{number}"), CancellationToken::new());
        running.insert(name.clone(), (uid.to_owned(), cancellation.clone()));
        Job {
            store: self.clone(),
            name,
            cancellation,
        }
    }
}

impl Job {
    /// Is cancelled when the volume is to be removed, or when a newer call fills it. The job must then stop.
    pub(crate) fn cancellation(&self) -> CancellationToken {
        self.cancellation.clone()
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.cancellation.is_cancelled()
    }

    fn scratch_path(&self) -> PathBuf {
        self.store.directory.join(&self.name)
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if self.scratch_path().exists()
            && let Err(error) = remove_volume_dir(&self.scratch_path())
        {
            let cause = error_chain(&error);
            tracing::warn!(
                cause,
                "failed to delete a scratch directory; the next cleanup retries"
            );
        }
        lock_ignoring_poison(&self.store.jobs.running).remove(&self.name);
        self.store.jobs.ended.notify_all();
    }
}

impl VolumeReader {
    pub(crate) fn new(root: File, job: Job) -> Self {
        Self { root, job }
    }

    /// The directory that pods see.
    pub(crate) fn root(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }

    pub(crate) fn job(&self) -> &Job {
        &self.job
    }

    /// Creates a private directory on the volumes' disk. It is deleted with the job, or after a crash by the next agent.
    pub(crate) fn scratch(&self) -> Result<OwnedFd, VolumeError> {
        let path = self.job.scratch_path();
        create_dir(&path, 0o700)?;
        Ok(File::open(&path).map_err(file_error("open", &path))?.into())
    }
}

//! The progress and the first failure of a job, which all its threads share.
//!
//! rustic logs and skips a file that it cannot read, and would save an incomplete snapshot. So the storage and the source record their
//! failures here, and nothing is written to the repository after the first one.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use rpc::v1::BackupJobProgress;
use rustic_core::{ErrorKind, Progress, ProgressBars, ProgressType, RusticError, RusticProgress};

use crate::error::Error;

/// Clones refer to the same job.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tracker {
    progress: Arc<Mutex<BackupJobProgress>>,
    failure: Arc<OnceLock<Error>>,
    /// For the tracker of an attempt: the tracker of its job.
    job: Option<Arc<Self>>,
    /// The changes of the repository before a simulated crash.
    #[cfg(test)]
    pub(crate) changes_left: Arc<Mutex<Option<usize>>>,
}

impl Tracker {
    /// Returns a tracker for a part of the job. Damage or a full location stops only that part, so that the job can still repair them.
    pub(crate) fn begin_attempt(&self) -> Self {
        Self {
            failure: Arc::default(),
            job: Some(Arc::new(self.clone())),
            ..self.clone()
        }
    }

    /// Records a failure, and returns the job's first one, which is the cause of the others.
    pub(crate) fn fail(&self, error: Error) -> Error {
        let first = self.failure.get_or_init(|| error).clone();
        match &self.job {
            Some(job) if !matches!(first, Error::Damaged { .. }) && !first.is_location_full() => {
                job.fail(first)
            }
            _ => first,
        }
    }

    /// Records a failure that must pass through rustic.
    pub(crate) fn fail_in_rustic(&self, error: Error) -> Box<RusticError> {
        RusticError::new(ErrorKind::Backend, self.fail(error).to_string())
    }

    /// Fails if the job has failed or was cancelled.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.job.as_deref().map_or(Ok(()), Self::check)?;
        self.failure.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    #[cfg(test)]
    pub(crate) fn count_change(&self) {
        match &mut *lock(&self.changes_left) {
            Some(0) => drop(self.fail(Error::Cancelled)),
            Some(left) => *left -= 1,
            None => {}
        }
    }

    pub(crate) fn begin_step(&self, step: &str, bytes_total: u64) {
        *self.progress() = BackupJobProgress {
            step: step.to_owned(),
            bytes_done: 0,
            bytes_total,
        };
    }

    pub(crate) fn progress(&self) -> MutexGuard<'_, BackupJobProgress> {
        lock(&self.progress)
    }
}

impl ProgressBars for Tracker {
    fn progress(&self, progress_type: ProgressType, _prefix: &str) -> Progress {
        match progress_type {
            ProgressType::Bytes => Progress::new(self.clone()),
            ProgressType::Spinner | ProgressType::Counter => Progress::hidden(),
        }
    }
}

impl RusticProgress for Tracker {
    fn is_hidden(&self) -> bool {
        false
    }

    fn set_length(&self, bytes: u64) {
        self.progress().bytes_total = bytes;
    }

    fn inc(&self, bytes: u64) {
        let mut progress = self.progress();
        progress.bytes_done = progress.bytes_done.saturating_add(bytes);
    }

    fn set_title(&self, _title: &str) {}

    fn finish(&self) {}
}

/// Locks a mutex whose value is consistent after every statement, and therefore after a panic.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

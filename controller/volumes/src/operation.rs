//! The handle through which an operation reads the state and writes its status.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use leader::Write;
use model::kinds::volume_operations::{self, Phase};
use model::object;
use proto::Feature;
use proto::Timestamp;
use proto::state::v1::Transaction;
use proto::v1::{Object, VolumeOperationStatus};
use state::State;
use state::key::ObjectKey;
use state::record::timestamp;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::cluster::Cluster;
use crate::slots::{Peer, Slot, Slots};

/// The shortest time between two writes of an operation's progress.
const PROGRESS_INTERVAL_MS: i64 = 2000;
/// The longest name of a step that is accepted from a node.
const STEP_BYTES_MAX: usize = 32;
/// The longest message in a status. A node's error can quote file names and a server's response.
const MESSAGE_BYTES_MAX: usize = 2048;

/// The reason why an attempt has stopped. Each message names the next step for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// A precondition does not hold yet. The operation is attempted again, without a limit.
    Wait(String),
    /// A node or a server failed. The operation is attempted again, a limited number of times.
    Transient(String),
    /// Another attempt would fail in the same way.
    Permanent(String),
}

impl Failure {
    /// Prefixes the message.
    pub(crate) fn with_context(mut self, context: &str) -> Self {
        let (Self::Wait(message) | Self::Transient(message) | Self::Permanent(message)) = &mut self;
        *message = format!("{context}: {message}");
        self
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let message = status.message().to_owned();
        match status.code() {
            Code::Unavailable | Code::DeadlineExceeded | Code::Aborted | Code::Cancelled | Code::Unknown => {
                Self::Transient(message)
            }
            _ => Self::Permanent(message),
        }
    }
}

/// One stored operation. Only its task writes its status.
pub(crate) struct Operation {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) key: ObjectKey,
    pub(crate) uid: String,
    pub(crate) slots: Arc<Slots>,
    /// Signals every change of the state.
    changed: watch::Receiver<()>,
    progress_written_ms: AtomicI64,
}

impl Operation {
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        (key, uid): (ObjectKey, String),
        slots: Arc<Slots>,
        changed: watch::Receiver<()>,
    ) -> Self {
        Self {
            cluster,
            key,
            uid,
            slots,
            changed,
            progress_written_ms: AtomicI64::new(0),
        }
    }

    /// Returns the stored object.
    pub(crate) fn object(&self) -> Result<Object, Failure> {
        let stored = self.cluster.state().get(&self.key.to_proto());
        let stored = stored.filter(|stored| object::meta(stored).uid == self.uid);
        stored.ok_or_else(|| Failure::Permanent("the operation was deleted".to_owned()))
    }

    /// Returns the stored status.
    pub(crate) fn status(&self) -> Result<VolumeOperationStatus, Failure> {
        let stored = self.object()?;
        Ok(volume_operations::status(&stored).cloned().unwrap_or_default())
    }

    /// Waits until `node` has capacity for another operation, and sets the phase to Running. The slot is occupied until it is dropped.
    pub(crate) async fn start_on(&self, node: &str, peer: Peer<'_>) -> Result<Slot, Failure> {
        let slot = match self.slots.try_acquire(node, peer) {
            Some(slot) => slot,
            None => {
                let message =
                    format!("waiting for other volume operations, on node {node} or in the cluster");
                self.update(|status| status.message = message).await?;
                self.slots.acquire(node, peer).await?
            }
        };
        let now = timestamp(self.cluster.now_ms());
        let start = |status: &mut VolumeOperationStatus| {
            Phase::Running.as_str().clone_into(&mut status.phase);
            node.clone_into(&mut status.node);
            status.message.clear();
            status.start_time.get_or_insert(now);
        };
        self.update(start).await?;
        Ok(slot)
    }

    /// Sets the step, and resets the progress.
    pub(crate) async fn begin_step(&self, step: &str) -> Result<(), Failure> {
        let begin = |status: &mut VolumeOperationStatus| {
            step.clone_into(&mut status.step);
            (status.bytes_done, status.bytes_total) = (0, 0);
        };
        self.update(begin).await
    }

    /// Writes the progress of the current step, unless it was written recently. A failed write does not interrupt the work.
    pub(crate) async fn report_progress(&self, done: u64, total: u64) {
        self.report_step(None, done, total).await;
    }

    /// Like [`Operation::report_progress`], for a node that also reports its step.
    pub(crate) async fn report_step(&self, step: Option<&str>, done: u64, total: u64) {
        let now = self.cluster.now_ms();
        if (0..PROGRESS_INTERVAL_MS).contains(&(now - self.progress_written_ms.load(Ordering::Relaxed))) {
            return;
        }
        self.progress_written_ms.store(now, Ordering::Relaxed);
        let set = |status: &mut VolumeOperationStatus| {
            if let Some(step) = step.filter(|step| (1..=STEP_BYTES_MAX).contains(&step.len())) {
                step.clone_into(&mut status.step);
            }
            (status.bytes_done, status.bytes_total) = (saturate(done), saturate(total));
        };
        if let Err(cause) = self.update(set).await {
            tracing::debug!(operation = %self.key, ?cause, "the progress was not written");
        }
    }

    /// Returns the value of `status.verificationTime` for a verification that has just succeeded.
    pub(crate) fn verification_time(&self) -> Option<Timestamp> {
        (self.cluster.state().supports(Feature::VolumeLineage)).then(|| timestamp(self.cluster.now_ms()))
    }

    /// Changes the status.
    pub(crate) async fn update(
        &self,
        change: impl FnOnce(&mut VolumeOperationStatus),
    ) -> Result<(), Failure> {
        self.commit(Transaction::default(), change).await
    }

    /// Commits a transaction and a change of the status atomically. It has no effect if the operation has been deleted.
    pub(crate) async fn commit(
        &self,
        mut transaction: Transaction,
        change: impl FnOnce(&mut VolumeOperationStatus),
    ) -> Result<(), Failure> {
        let mut stored = self.object()?;
        let Some(status) = volume_operations::status_mut(&mut stored) else {
            return Err(Failure::Permanent(format!("{} is not an operation", self.key)));
        };
        let before = status.clone();
        change(status);
        let end = status.message.floor_char_boundary(MESSAGE_BYTES_MAX);
        status.message.truncate(end);
        if *status == before && transaction.operations.is_empty() {
            return Ok(());
        }
        // A write whose reply was lost may still be applied. The version prevents it from reverting a later status, and the reverse.
        Write::status(stored).add_to(&mut transaction);
        self.cluster
            .commit(transaction)
            .await
            .map_err(|cause| Failure::Transient(cause.0))
    }

    /// Waits until `check` returns a value, and checks after every change of the state. Returns `None` after `limit`.
    pub(crate) async fn wait_for<T>(
        &self,
        limit: Duration,
        mut check: impl FnMut(&State) -> Option<T>,
    ) -> Option<T> {
        let mut changed = self.changed.clone();
        let waiting = async {
            loop {
                changed.mark_unchanged();
                if let Some(value) = check(&self.cluster.state()) {
                    return Some(value);
                }
                changed.changed().await.ok()?;
            }
        };
        timeout(limit, waiting).await.ok().flatten()
    }
}

/// Converts a node's counter to the signed type of a status.
pub(crate) fn saturate(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

//! Runs jobs on a restic repository through a call to a node.

use std::time::Duration;

use model::Kind;
use proto::Feature;
use rpc::v1::backup_job::Action;
use rpc::v1::backup_job_output::Output;
use rpc::v1::carry_up::Frame;
use rpc::v1::{
    BackupJob, BackupJobOutput, BackupJobResult, PublishedVolume, ResticRepository, ResticSnapshot, open,
};
use state::record::millis;
use tonic::{Code, Status};

use crate::cluster::Cluster;
use crate::operation::{Failure, Operation};
use crate::queue;
use crate::slots::{Peer, Slot};

/// The time for which a backup waits for a locked repository: twice the lifetime of the lock of a dead restic process.
const LOCK_WAIT_MS: i64 = 60 * 60 * 1000;
/// The pause between two attempts at a locked repository. Each derives a key with scrypt.
const LOCK_PAUSE: Duration = Duration::from_secs(10);

/// A restic repository, and the node that works on it.
pub(super) struct Worker {
    pub(super) node: String,
    pub(super) repository: ResticRepository,
    /// The mount of the claim's volume, if that is a CSI volume.
    pub(super) published: Option<PublishedVolume>,
}

impl Worker {
    pub(super) fn server(&self) -> &str {
        rpc::backup_limits::server(&self.repository)
    }

    /// Waits for a slot, and sets the phase of `operation` to Running.
    pub(super) async fn start(&self, operation: &Operation) -> Result<Slot, Failure> {
        operation.start_on(&self.node, Peer::Server(self.server())).await
    }

    /// Runs a job, and writes its progress to the status of `operation`.
    pub(super) async fn run(
        &self,
        operation: &Operation,
        action: Action,
    ) -> Result<BackupJobResult, Failure> {
        let result = self.call(&*operation.cluster, action, Some(operation)).await;
        let is_damaged = matches!(&result, Err(status) if status.code() == Code::DataLoss);
        if is_damaged && operation.cluster.state().supports(Feature::VolumeLineage) {
            operation.update(|status| status.damage_found = true).await?;
        }
        if let Err(locked) = &result
            && locked.code() == Code::Aborted
            && may_wait_for_lock(operation)?
        {
            let message = format!("waiting, because {}", locked.message());
            operation
                .update(|status| status.message.clone_from(&message))
                .await?;
            tokio::time::sleep(LOCK_PAUSE).await;
            return Err(Failure::Wait(message));
        }
        result.map_err(|status| match status.code() {
            Code::AlreadyExists => not_empty(),
            Code::ResourceExhausted => Failure::Transient(status.message().to_owned()),
            _ => status.into(),
        })
    }

    /// Runs a job whose result is one snapshot.
    pub(super) async fn run_for_snapshot(
        &self,
        operation: &Operation,
        action: Action,
    ) -> Result<(ResticSnapshot, BackupJobResult), Failure> {
        let mut result = self.run(operation, action).await?;
        let missing = || Failure::Permanent(format!("node {} reported no snapshot", self.node));
        Ok((result.snapshots.pop().ok_or_else(missing)?, result))
    }

    pub(super) async fn call(
        &self,
        cluster: &dyn Cluster,
        action: Action,
        operation: Option<&Operation>,
    ) -> Result<BackupJobResult, Status> {
        let job = BackupJob {
            repository: Some(self.repository.clone()),
            action: Some(action),
            published: self.published.clone(),
        };
        let mut call = cluster.call(&self.node, open::Call::BackupJob(job)).await?;
        while let Some(Frame::BackupJob(BackupJobOutput { output: Some(output) })) = call.next_frame().await?
        {
            match (output, operation) {
                (Output::Result(result), _) => return Ok(result),
                (Output::Progress(progress), Some(operation)) => {
                    let (done, total) = (progress.bytes_done, progress.bytes_total);
                    operation.report_step(Some(&progress.step), done, total).await;
                }
                (Output::Progress(_), None) => {}
            }
        }
        let node = &self.node;
        Err(Status::unavailable(format!(
            "node {node} closed the call without a result"
        )))
    }
}

pub(super) fn not_empty() -> Failure {
    let message = "the volume has data, so nothing was restored: pass --overwrite to replace it, or restore into another claim with --from";
    Failure::Permanent(message.to_owned())
}

/// A restore or a move needs no lock, so a waiting backup must not block it for long.
fn may_wait_for_lock(operation: &Operation) -> Result<bool, Failure> {
    let elapsed_ms = operation.cluster.now_ms() - millis(operation.status()?.start_time.as_ref());
    Ok(operation.key.kind == Kind::VolumeBackup
        && elapsed_ms < LOCK_WAIT_MS
        && !queue::blocks_other_kind(&operation.cluster.state(), &operation.object()?))
}

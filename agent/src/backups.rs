//! Runs the jobs on restic repositories, each in a process of its own, so that they affect neither the agent's memory nor its heartbeats.
//!
//! This module provides the volume and its pods. The crate `agent-backup` does the work.

mod pause;
mod process;
mod published;

use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::time::Duration;

use agent_backup::protocol::{Event, Reply, Start};
use agent_transfer::tree::{Kind, Reader};
use base::error_chain;
use proto::v1::BoundVolume;
use rpc::backup_limits::{JobLimit, server};
use rpc::v1::backup_job::Action;
use rpc::v1::backup_job_output::Output;
use rpc::v1::{
    BackupJob, BackupJobProgress, BackupJobResult, CreateSnapshot, PublishedVolume, RestoreSnapshot,
    StagedVolume,
};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

pub(crate) use self::pause::thaw_abandoned_pods;
use self::pause::{Pause, PausedVolume};
use self::process::Worker;
use crate::pod::NodeContext;
use crate::pod_manager::PodManager;
use crate::volumes::{Resume, Staging, VolumeError, VolumeReader, spawn_job};

/// Concurrent jobs that read or write data, each with about 100 MiB of memory. Further jobs wait.
static DATA_JOBS: JobLimit = JobLimit::idle();
/// Concurrent listings. They are short, and a user waits for them.
static LISTINGS: JobLimit = JobLimit::idle();
/// The time beyond the freeze limit after which the agent cancels a worker that has not thawed its pods.
const THAW_TIMEOUT: Duration = Duration::from_secs(2);

/// One job and the handles that it needs.
pub(crate) struct JobRunner<'a> {
    pub(crate) node: &'a Arc<NodeContext>,
    pub(crate) pods: &'a PodManager,
    pub(crate) job: &'a BackupJob,
    pub(crate) progress: &'a watch::Sender<BackupJobProgress>,
    pub(crate) cancellation: &'a CancellationToken,
}

/// The part that the job's volume has in it.
enum Role<'a, 'b> {
    None,
    Source(&'a mut Pause<'b>),
    Target(&'a Staging),
}

impl JobRunner<'_> {
    /// Runs the job. Do not drop the future: cancel the job and await it, because it must thaw pods and release the volume.
    pub(crate) async fn run(&self) -> Result<BackupJobResult, Status> {
        if let Some(Action::RequireEmpty(volume)) = &self.job.action {
            if let Some(volume) = &self.job.published {
                let reader = published::open(self.node, volume).await?;
                let check = spawn_job(move || require_no_files(&reader).map(|()| BackupJobResult::default()));
                return self.while_responsive(check).await;
            }
            let (node, volume) = (self.node.clone(), volume.clone());
            return spawn_job(move || require_empty(&node, &volume).map(|()| BackupJobResult::default()))
                .await;
        }
        let permits = if matches!(self.job.action, Some(Action::List(_))) {
            &LISTINGS
        } else {
            &DATA_JOBS
        };
        let acquiring = permits.acquire(self.job.repository.as_ref().map_or("", server));
        let permit = self.cancellation.run_until_cancelled(acquiring).await;
        let _permit = permit.ok_or_else(cancelled)?;
        self.progress
            .send_modify(|progress| "Opening".clone_into(&mut progress.step));
        match &self.job.action {
            Some(Action::Create(request)) => self.create(request).await,
            Some(Action::Restore(request)) => match &self.job.published {
                Some(volume) => self.restore_published(volume).await,
                None => self.restore(request).await,
            },
            _ => {
                self.run_worker(Start::default(), Role::None, &CancellationToken::new())
                    .await
            }
        }
    }

    async fn create(&self, request: &CreateSnapshot) -> Result<BackupJobResult, Status> {
        let (volume, reader) = match &self.job.published {
            Some(volume) => (
                PausedVolume::Csi(volume.name.clone()),
                published::open(self.node, volume).await?,
            ),
            None => {
                let (node, volume) = (self.node.clone(), request.volume.clone().unwrap_or_default());
                let paused = PausedVolume::Local(volume.uid.clone());
                (
                    paused,
                    spawn_job(move || Ok(node.volumes.open_for_reading(&node.ledger, &volume)?)).await?,
                )
            }
        };
        let mut pause = Pause::new(self.node, self.pods, volume, request.freeze);
        let (reader, scratch) = spawn_job(move || {
            let scratch = reader.scratch()?;
            Ok((reader, scratch))
        })
        .await?;
        let start = Start {
            volume: descriptor_path(reader.root()),
            scratch: descriptor_path(&scratch),
            reserved_bytes: self.node.volumes.reserved_bytes(&self.node.settings)?,
            job: None,
        };
        let result = self
            .run_worker(start, Role::Source(&mut pause), &reader.job().cancellation())
            .await;
        let resumed = pause.end().await;
        drop_on_thread((scratch, reader)).await?;
        result.and_then(|result| resumed.map(|()| result))
    }

    async fn restore(&self, request: &RestoreSnapshot) -> Result<BackupJobResult, Status> {
        let (node, request) = (self.node.clone(), request.clone());
        let staging = spawn_job(move || {
            if let Some(volume) = &request.require_empty {
                require_empty(&node, volume)?;
            }
            let BoundVolume { uid, size, image, .. } = request.volume.unwrap_or_default();
            let staged = StagedVolume {
                uid,
                claim: request.claim,
                size,
                image,
            };
            Ok(node.volumes.stage(&node.ledger, &staged, Resume::No)?)
        });
        let Some(staging) = staging.await? else {
            return self
                .run_worker(Start::default(), Role::None, &CancellationToken::new())
                .await;
        };
        let start = Start {
            volume: descriptor_path(staging.root()),
            ..Start::default()
        };
        let result = self
            .run_worker(start, Role::Target(&staging), &staging.job().cancellation())
            .await;
        let node = self.node.clone();
        spawn_job(move || {
            let result = result?; // after a failure, dropping `staging` deletes the files
            staging.commit(&node.ledger)?;
            Ok(result)
        })
        .await
    }

    /// Fills a new CSI volume. After a failure, the controller deletes the volume.
    async fn restore_published(&self, volume: &PublishedVolume) -> Result<BackupJobResult, Status> {
        let volume = published::open(self.node, volume).await?;
        let check = spawn_job(move || match require_no_files(&volume) {
            Err(status) if status.code() == Code::AlreadyExists => Err(Status::failed_precondition(
                "the new volume already has files, so nothing was restored: use a StorageClass that gives each claim its own storage",
            )),
            checked => checked.map(|()| volume),
        });
        let volume = self.while_responsive(check).await?;
        let start = Start {
            volume: descriptor_path(volume.root()),
            ..Start::default()
        };
        let result = self
            .run_worker(start, Role::None, &volume.job().cancellation())
            .await;
        let sync = spawn_job(move || {
            let result = result?;
            rustix::fs::syncfs(volume.root())
                .map_err(|error| Status::unavailable(format!("failed to sync the new volume: {error}")))?;
            Ok(result)
        });
        self.while_responsive(sync).await
    }

    async fn while_responsive<T>(&self, work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        published::while_responsive(self.node, self.job.published.as_ref(), work).await
    }

    /// Returns after the worker has exited. `revocation` is cancelled when the volume is no longer available to the job.
    async fn run_worker(
        &self,
        mut start: Start,
        role: Role<'_, '_>,
        revocation: &CancellationToken,
    ) -> Result<BackupJobResult, Status> {
        let mut worker = Worker::spawn(start.job.insert(self.job.clone()))?;
        let result = tokio::select! {
            result = self.while_responsive(Box::pin(self.converse(&mut worker, &start, role))) => result,
            () = self.cancellation.cancelled() => Err(cancelled()),
            () = revocation.cancelled() => Err(Status::unavailable("the volume is being deleted or unmounted, or a newer job has taken it over")),
        };
        worker.stop().await;
        result
    }

    async fn converse(
        &self,
        worker: &mut Worker,
        start: &Start,
        mut role: Role<'_, '_>,
    ) -> Result<BackupJobResult, Status> {
        let _location = worker.start(start).await?;
        let mut thaw_deadline = None;
        loop {
            let event = match thaw_deadline {
                Some(deadline) => timeout_at(deadline, worker.receive())
                    .await
                    .map_err(|_| blocked_freeze())?,
                None => worker.receive().await,
            };
            match (event?, &mut role) {
                (Event::Output(output), role) => {
                    if let Role::Target(staging) = role {
                        staging.spare_bytes(&self.node.settings)?;
                    }
                    match output.output {
                        Some(Output::Result(result)) => return Ok(result),
                        Some(Output::Progress(progress)) => drop(self.progress.send_replace(progress)),
                        None => {}
                    }
                }
                (Event::Failure(failure), _) => {
                    return Err(Status::new(failure.code.into(), failure.message));
                }
                (Event::Pause(()), Role::Source(pause)) => {
                    let (reply, freezers) = pause.begin().await?;
                    let limit = Duration::from_millis(reply.freeze_limit_ms) + THAW_TIMEOUT;
                    thaw_deadline = (!freezers.is_empty()).then(|| Instant::now() + limit);
                    worker.send(&reply, &freezers).await?;
                }
                (Event::Resume(()), Role::Source(pause)) => {
                    thaw_deadline = None;
                    pause.check_no_new_user()?;
                    pause.end().await?;
                    worker.send(&Reply::default(), &[]).await?;
                }
                (Event::Pause(()) | Event::Resume(()), _) => {
                    return Err(Status::internal("only a backup pauses pods"));
                }
            }
        }
    }
}

/// Fails if a volume has any file. A volume that does not exist has none. Directories do not count, because `subPath` creates them.
fn require_empty(node: &NodeContext, volume: &BoundVolume) -> Result<(), Status> {
    match node.volumes.open_for_reading(&node.ledger, volume) {
        Err(VolumeError::Missing { .. }) => Ok(()),
        reader => require_no_files(&reader?),
    }
}

fn require_no_files(reader: &VolumeReader) -> Result<(), Status> {
    let file = Reader::new(reader.root()).and_then(|mut entries| {
        entries
            .find(|entry| !matches!(entry, Ok(entry) if entry.kind == Kind::Directory))
            .transpose()
    });
    match file.map_err(|error| Status::internal(error_chain(&error)))? {
        None => Ok(()),
        Some(_) => Err(Status::already_exists(
            "the volume has data; restore into a new claim, or pass --overwrite to replace the data",
        )),
    }
}

/// Returns a path with which the worker opens the same directory, even if that is renamed meanwhile.
fn descriptor_path(directory: impl AsFd) -> String {
    format!(
        "/proc/{}/fd/{}",
        std::process::id(),
        directory.as_fd().as_raw_fd()
    )
}

/// Drops a value whose destructor deletes files.
async fn drop_on_thread(value: impl Send + 'static) -> Result<(), Status> {
    spawn_job(move || {
        drop(value);
        Ok(())
    })
    .await
}

fn cancelled() -> Status {
    Status::cancelled("the job was cancelled")
}

fn blocked_freeze() -> Status {
    Status::failed_precondition(
        "reading the volume blocked beyond the freeze limit, so the pods were resumed and no snapshot was made; \
         check the node's disk, or use the consistency Live",
    )
}

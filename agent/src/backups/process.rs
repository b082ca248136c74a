//! The worker process of one job, as the agent sees it.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use agent_backup::freezer::CgroupFreezer;
use agent_backup::protocol::{Event, MESSAGE_BYTES_MAX, Report, Start};
use agent_backup::worker::EXIT_TIMEOUT;
use agent_process::{Helper, frame};
use prost::Message;
use rpc::v1::BackupJob;
use tokio::net::UnixStream;
use tokio::process::Child;
use tonic::Status;

/// The environment variables that a job with S3 inherits. They configure the root certificates, the proxy and the instance role.
const ENVIRONMENT: [&str; 11] = [
    "AWS_EC2_METADATA_SERVICE_ENDPOINT",
    "HTTPS_PROXY",
    "https_proxy",
    "NO_PROXY",
    "no_proxy",
    "HTTP_PROXY",
    "http_proxy",
    "ALL_PROXY",
    "all_proxy",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
];
/// A worker reports every second. This much silence means that it is stopped or stuck.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Worker {
    child: Child,
    control: UnixStream,
}

impl Worker {
    pub(super) fn spawn(job: &BackupJob) -> Result<Self, Status> {
        // The worker logs to its standard error. With the journal's datagram socket, it could send to abstract Unix sockets as uid 0.
        let helper = Helper::new("backup", None).env("JOURNAL_STREAM", "");
        let uses_s3 = job.repository.as_ref().is_some_and(|it| it.s3.is_some());
        let spawned = helper.inherit(if uses_s3 { &ENVIRONMENT } else { &[] }).spawn();
        let (child, control) = spawned
            .map_err(|error| Status::unavailable(format!("failed to start a backup process: {error}")))?;
        Ok(Self { child, control })
    }

    /// Sends the job. Returns the open directory of its location, if any, which prevents an unmount during the job.
    pub(super) async fn start(&mut self, start: &Start) -> Result<Vec<OwnedFd>, Status> {
        self.send(start, &[]).await?;
        Ok(unless_silent(frame::receive_tag(&self.control)).await?.1)
    }

    pub(super) async fn send(
        &mut self,
        message: &impl Message,
        freezers: &[CgroupFreezer],
    ) -> Result<(), Status> {
        let body = message.encode_to_vec();
        unless_silent(frame::send(&mut self.control, &body, MESSAGE_BYTES_MAX)).await?;
        for freezer in freezers {
            unless_silent(freezer.send(&self.control)).await?;
        }
        Ok(())
    }

    /// Returns the next event. After a failure or a cancellation, only `stop` may follow.
    pub(super) async fn receive(&mut self) -> Result<Event, Status> {
        let Report { event } = unless_silent(frame::receive(&mut self.control, MESSAGE_BYTES_MAX)).await?;
        event.ok_or_else(|| lost(io::ErrorKind::InvalidData.into()))
    }

    /// Cancels the job unless it has finished, and waits until the process has exited.
    pub(super) async fn stop(self) {
        if let Err(error) = agent_process::stop(self.child, self.control, EXIT_TIMEOUT).await {
            tracing::error!(%error, "failed to stop a backup process");
        }
    }
}

async fn unless_silent<T>(transfer: impl Future<Output = io::Result<T>>) -> Result<T, Status> {
    let result = tokio::time::timeout(SILENCE_TIMEOUT, transfer).await;
    result.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(lost)
}

fn lost(error: io::Error) -> Status {
    Status::unavailable(format!(
        "the node's backup process was killed or stopped responding ({error}); check the node's memory and the agent's log"
    ))
}

//! The worker process of one job, as the agent sees it.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use agent_backup::protocol::{self, Event, Report};
use agent_backup::worker::EXIT_TIMEOUT;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tonic::Status;

/// The environment variables that the worker inherits. They configure logging, the root certificates, the proxy and the instance role.
const ENVIRONMENT: [&str; 9] = [
    "AWS_EC2_METADATA_SERVICE_ENDPOINT",
    "HTTPS_PROXY",
    "https_proxy",
    "NO_PROXY",
    "no_proxy",
    "BULKHEAD_LOG",
    "JOURNAL_STREAM",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
];
/// A worker reports every second. This much silence means that it is stopped or stuck.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Worker {
    child: Child,
    input: ChildStdin,
    output: ChildStdout,
}

impl Worker {
    pub(super) fn spawn() -> Result<Self, Status> {
        let environment = ENVIRONMENT
            .iter()
            .filter_map(|name| Some((name, std::env::var_os(name)?)));
        let spawned = Command::new("/proc/self/exe") // works even if the path was replaced
            .arg0("bulkhead-agent")
            .arg("backup")
            .env_clear()
            .envs(environment)
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut child = spawned
            .map_err(|error| Status::unavailable(format!("failed to start a backup process: {error}")))?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (input, output) = pipes.ok_or_else(|| Status::internal("the backup process has no pipes"))?;
        Ok(Self { child, input, output })
    }

    pub(super) async fn send(&mut self, message: &impl Message) -> Result<(), Status> {
        self.input
            .write_all(&protocol::encode(message))
            .await
            .map_err(lost)
    }

    /// Returns the next event. After a failure or a cancellation, only `stop` may follow.
    pub(super) async fn receive(&mut self) -> Result<Event, Status> {
        let read = async {
            let mut message = protocol::allocate(self.output.read_u32().await?)?;
            self.output.read_exact(&mut message).await?;
            Report::decode(&message[..])?
                .event
                .ok_or(io::ErrorKind::InvalidData.into())
        };
        let event = tokio::time::timeout(SILENCE_TIMEOUT, read).await;
        event.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(lost)
    }

    /// Cancels the job unless it has finished, and waits until the process has exited.
    pub(super) async fn stop(self) {
        // The output stays open for the worker's last report.
        let Self {
            mut child,
            input,
            output: _output,
        } = self;
        drop(input);
        let exited = match tokio::time::timeout(EXIT_TIMEOUT, child.wait()).await {
            Ok(status) => status.map(drop),
            Err(_) => child.kill().await,
        };
        if let Err(error) = exited {
            tracing::error!(%error, "failed to stop a backup process");
        }
    }
}

fn lost(error: io::Error) -> Status {
    Status::unavailable(format!(
        "the node's backup process was killed or stopped responding ({error}); check the node's memory and the agent's log"
    ))
}

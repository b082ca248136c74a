//! The call for a backup job: reports its progress, and cancels it when the controller closes the call.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use rpc::v1::backup_job_output::Output;
use rpc::v1::{BackupJob, BackupJobOutput, BackupJobProgress, carry_up};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{CallAbort, FromClient, ToClient, cancel_on_disconnect};
use crate::backups::JobRunner;
use crate::pod::NodeContext;
use crate::pod_manager::PodManager;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(
    node: &Arc<NodeContext>,
    pods: &PodManager,
    job: &BackupJob,
    up: &ToClient,
    down: &mut FromClient,
) -> Result<(), CallAbort> {
    let progress = &watch::Sender::new(BackupJobProgress {
        step: "Waiting".to_owned(),
        ..BackupJobProgress::default()
    });
    let cancellation = &CancellationToken::new();
    let runner = JobRunner {
        node,
        pods,
        job,
        progress,
        cancellation,
    };
    let mut running = pin!(runner.run());
    tokio::select! {
        result = &mut running => send(up, Output::Result(result?)).await,
        disconnected = cancel_on_disconnect(report(progress, up), up, down) => {
            cancellation.cancel();
            let outcome = running.await.map(drop);
            tracing::info!(?outcome, "a controller closed the call of a backup job");
            disconnected
        }
    }
}

/// Sends the progress until the call is closed.
async fn report(progress: &watch::Sender<BackupJobProgress>, up: &ToClient) -> Result<(), CallAbort> {
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let current = progress.borrow().clone();
        send(up, Output::Progress(current)).await?;
    }
}

async fn send(up: &ToClient, output: Output) -> Result<(), CallAbort> {
    up.send(carry_up::Frame::BackupJob(BackupJobOutput {
        output: Some(output),
    }))
    .await
}

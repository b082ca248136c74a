//! `ctl run -it --rm`: runs a pod for the duration of an attached session.

use model::object;
use model::rules::Progress;
use proto::state::v1::{DeleteOp, Key};
use proto::v1::{ContainerStateTerminated, Object, Pod};
use rpc::v1::DeleteRequest;

use crate::cluster::Cluster;
use crate::commands::{apply, attach, logs};
use crate::error::CtlError;
use crate::output::Output;
use crate::{target, watch_until};

/// How long to wait for the container to start, including the image pull.
const START_SECONDS: u64 = 300;

/// The flags that attach `ctl run` to its pod.
#[derive(clap::Args)]
pub(super) struct SessionArgs {
    /// Attach, and pass standard input to the container
    #[arg(short = 'i', long)]
    pub(super) stdin: bool,
    /// Attach, and allocate a TTY
    #[arg(short = 't', long)]
    pub(super) tty: bool,
    /// Print the container's output until it exits, and return its exit code
    #[arg(long)]
    attach: bool,
    /// Attach, and delete the pod when the session finishes
    #[arg(long)]
    rm: bool,
}

impl SessionArgs {
    /// Returns whether any flag requests a session.
    pub(super) fn is_requested(&self) -> bool {
        self.stdin || self.tty || self.attach || self.rm
    }

    /// Stays attached until the container exits, then deletes the pod if `--rm` is set.
    pub(super) async fn run(&self, cluster: &Cluster, key: &Key, out: &mut Output) -> Result<(), CtlError> {
        let ended = self.attach_or_stream_logs(cluster, key, out).await;
        if self.rm {
            delete_pod(cluster, key, out).await?;
        }
        ended
    }

    async fn attach_or_stream_logs(
        &self,
        cluster: &Cluster,
        key: &Key,
        out: &mut Output,
    ) -> Result<(), CtlError> {
        watch_until::until(cluster, key, "to start", START_SECONDS, out, start_progress).await?;
        let has_ended = terminated_state(cluster, key).await?.is_some();
        let is_interactive = (self.stdin || self.tty) && !has_ended;
        // Print the log first, because it holds the output from before the attach, such as a prompt.
        logs::print_pod_logs(cluster, &key.name, !is_interactive, out).await?;
        if is_interactive {
            return attach::attach_to_pod(cluster, &key.name, self.stdin, self.tty, out).await;
        }
        match terminated_state(cluster, key).await? {
            Some(end) if end.exit_code != 0 => Err(CtlError::Exited(end.exit_code)),
            _ => Ok(()),
        }
    }
}

/// Returns whether the container has started, or the reason why it is waiting.
fn start_progress(object: Option<&Object>) -> Progress {
    let Some(pod) = object.and_then(object::of::<Pod>) else {
        return Progress::Failed("the pod was deleted".to_owned());
    };
    let status = pod.status.clone().unwrap_or_default();
    let state = status
        .container_statuses
        .first()
        .and_then(|one| one.state.as_ref());
    match state {
        Some(state) if state.running.is_some() || state.terminated.is_some() => Progress::Reached,
        _ if matches!(status.phase.as_str(), "Succeeded" | "Failed") => Progress::Reached,
        Some(state) => {
            let waiting = state.waiting.clone().unwrap_or_default();
            Progress::Waiting(match waiting.message.as_str() {
                "" => waiting.reason,
                message => message.to_owned(),
            })
        }
        None => Progress::Waiting(status.message),
    }
}

/// Returns the container's terminated state, if it has exited.
async fn terminated_state(
    cluster: &Cluster,
    key: &Key,
) -> Result<Option<ContainerStateTerminated>, CtlError> {
    let pod = cluster.get(key.clone()).await?;
    let status = object::into::<Pod>(pod).and_then(|pod| pod.status);
    let first = status.and_then(|status| status.container_statuses.into_iter().next());
    Ok(first.and_then(|one| one.state).and_then(|state| state.terminated))
}

async fn delete_pod(cluster: &Cluster, key: &Key, out: &mut Output) -> Result<(), CtlError> {
    let request = DeleteRequest {
        targets: vec![DeleteOp {
            key: Some(key.clone()),
            ..DeleteOp::default()
        }],
        request_id: apply::new_request_id().map_err(|status| cluster.convert_status(status))?,
        ..DeleteRequest::default()
    };
    cluster
        .call(request, async |mut api, request| api.delete(request).await)
        .await
        .map_err(|status| cluster.convert_status(status))?;
    out.note(format_args!("{} deleted", target::display_key(key)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use proto::v1::{
        ContainerState, ContainerStateRunning, ContainerStateWaiting, ContainerStatus, PodStatus,
    };

    use super::*;

    #[test]
    fn start_progress_reports_the_waiting_reason_until_running() {
        let pod = |state: ContainerState| {
            object::from(Pod {
                status: Some(PodStatus {
                    container_statuses: vec![ContainerStatus {
                        state: Some(state),
                        ..ContainerStatus::default()
                    }],
                    ..PodStatus::default()
                }),
                ..Pod::default()
            })
        };
        let waiting = pod(ContainerState {
            waiting: Some(ContainerStateWaiting {
                reason: "ImagePullBackOff".to_owned(),
                ..ContainerStateWaiting::default()
            }),
            ..ContainerState::default()
        });
        assert!(
            matches!(start_progress(Some(&waiting)), Progress::Waiting(why) if why == "ImagePullBackOff")
        );
        let running = pod(ContainerState {
            running: Some(ContainerStateRunning::default()),
            ..ContainerState::default()
        });
        assert!(matches!(start_progress(Some(&running)), Progress::Reached));
        assert!(matches!(start_progress(None), Progress::Failed(_)));
    }
}

//! The `Diagnose` call.

use base::error_chain;
use rpc::v1::{DiagnoseRequest, Diagnosis, carry_up};
use tonic::Status;

use super::{CallAbort, ToClient};
use crate::pod::PodHandle;

/// Sends the current diagnosis. With `follow`, also sends the final one, which the handle can still provide after the pod is removed.
pub(super) async fn send(pod: PodHandle, request: DiagnoseRequest, up: &ToClient) -> Result<(), CallAbort> {
    up.send(carry_up::Frame::Diagnosis(
        diagnose(&pod, request.with_output).await?,
    ))
    .await?;
    if !request.follow {
        return Ok(());
    }
    pod.wait_for_cleanup().await;
    let last = Diagnosis {
        // The wait also ends when the agent stops and leaves the pod running.
        is_final: !pod.has_running_containers(),
        ..diagnose(&pod, request.with_output).await?
    };
    up.send(carry_up::Frame::Diagnosis(last)).await
}

async fn diagnose(pod: &PodHandle, with_output: bool) -> Result<Diagnosis, Status> {
    let diagnosis = pod.diagnose(with_output).await;
    diagnosis.map_err(|error| Status::unavailable(error_chain(&error)))
}

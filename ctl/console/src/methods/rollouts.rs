//! Controls canaries and automatic rollbacks, and reads the logs of failed rollouts.

use client::cluster::Cluster;
use client::rollout;
use rpc::v1::{ControlRolloutRequest, RolloutLog};
use serde::Deserialize;
use serde_json::{Value, json};

use super::to_seconds;
use crate::error::ApiError;
use crate::resource::Ref;

#[derive(Deserialize)]
pub(super) struct Control {
    r#ref: Ref,
    action: String,
    /// The revision that the user saw. A newer one may have started while the dialog was open.
    revision: String,
}

pub(super) async fn control(cluster: &Cluster, params: Control) -> Result<Value, ApiError> {
    let request = ControlRolloutRequest {
        key: Some(params.r#ref.resolve(cluster).await?.1),
        action: params.action,
        revision: params.revision,
    };
    cluster
        .call_once(request, async |mut api, request| {
            api.control_rollout(request).await
        })
        .await?;
    Ok(Value::Null)
}

pub(super) async fn failure_logs(cluster: &Cluster, target: Ref) -> Result<Value, ApiError> {
    let logs = rollout::failure_logs(cluster, &target.resolve(cluster).await?.1).await?;
    let describe = |log: &RolloutLog| json!({ "revision": log.revision, "time": to_seconds(log.time), "text": log.text });
    Ok(logs.iter().map(describe).collect())
}

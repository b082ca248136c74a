//! The writes behind the console's buttons.

use client::cluster::Cluster;
use client::drain::{self, Event, Options};
use client::{rollout, write};
use proto::state::v1::DeleteOp;
use rpc::v1::{DeleteRequest, RollbackRequest, ScaleRequest, UndoRequest};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::error::ApiError;
use crate::resource::Ref;
use crate::socket::Output;

/// The default timeout of `ctl drain`.
const DRAIN_TIMEOUT_SECONDS: u64 = 300;

#[derive(Deserialize)]
pub(super) struct Deletion {
    r#ref: Ref,
    uid: String,
}

pub(super) async fn delete(cluster: &Cluster, params: Deletion) -> Result<Value, ApiError> {
    let target = DeleteOp {
        key: Some(params.r#ref.resolve(cluster).await?.1),
        uid: params.uid,
        propagation: "Background".to_owned(),
        grace_period_seconds: None,
    };
    let request = DeleteRequest {
        targets: vec![target],
        request_id: write::new_request_id()?,
        ..DeleteRequest::default()
    };
    cluster
        .call(request, async |mut api, request| api.delete(request).await)
        .await?;
    Ok(Value::Null)
}

#[derive(Deserialize)]
pub(super) struct Restoration {
    r#ref: Ref,
    revision: u64,
}

pub(super) async fn undo(cluster: &Cluster, params: Restoration) -> Result<Value, ApiError> {
    let request = UndoRequest {
        key: Some(params.r#ref.resolve(cluster).await?.1),
        to_revision: params.revision,
        request_id: write::new_request_id()?,
        ..UndoRequest::default()
    };
    cluster
        .call(request, async |mut api, request| api.undo(request).await)
        .await?;
    Ok(Value::Null)
}

#[derive(Deserialize)]
pub(super) struct Rollback {
    r#ref: Ref,
    revision: u32,
}

pub(super) async fn rollback(cluster: &Cluster, params: Rollback) -> Result<Value, ApiError> {
    let request = RollbackRequest {
        key: Some(params.r#ref.resolve(cluster).await?.1),
        revision: params.revision,
    };
    cluster
        .call_once(request, async |mut api, request| api.rollback(request).await)
        .await?;
    Ok(Value::Null)
}

#[derive(Deserialize)]
pub(super) struct Scale {
    r#ref: Ref,
    replicas: i32,
}

pub(super) async fn scale(cluster: &Cluster, params: Scale) -> Result<Value, ApiError> {
    let request = ScaleRequest {
        key: Some(params.r#ref.resolve(cluster).await?.1),
        replicas: params.replicas,
        ..ScaleRequest::default()
    };
    cluster
        .call_once(request, async |mut api, request| api.scale(request).await)
        .await?;
    Ok(Value::Null)
}

pub(super) async fn restart(cluster: &Cluster, target: Ref) -> Result<Value, ApiError> {
    rollout::restart(cluster, &target.resolve(cluster).await?.1).await?;
    Ok(Value::Null)
}

#[derive(Deserialize)]
pub(super) struct Cordon {
    node: String,
    unschedulable: bool,
}

pub(super) async fn cordon(cluster: &Cluster, params: Cordon) -> Result<Value, ApiError> {
    drain::set_unschedulable(cluster, &[params.node], params.unschedulable).await?;
    Ok(Value::Null)
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Drain {
    node: String,
    force: bool,
    delete_empty_dir_data: bool,
}

pub(super) async fn drain(cluster: &Cluster, params: Drain, output: &Output) -> Result<(), ApiError> {
    let nodes = [params.node];
    let options = Options {
        force: params.force,
        delete_emptydir_data: params.delete_empty_dir_data,
        ignore_daemonsets: true,
        grace_period: None,
        disable_eviction: false,
        timeout: DRAIN_TIMEOUT_SECONDS,
    };
    drain::set_unschedulable(cluster, &nodes, true).await?;
    // A slow browser must not delay the drain. The queue has at most a few entries for each pod of the node.
    let (progress, mut queued) = mpsc::unbounded_channel();
    let evict = async move {
        let (mut total, mut evicted) = (0, 0);
        let mut report = |event: Event<'_>| {
            let mut note = String::new();
            match event {
                Event::Note(line) => note = line,
                Event::Started { total: count } => total = count,
                Event::Evicted(_) => evicted += 1,
            }
            let sent = progress.send(json!({ "total": total, "evicted": evicted, "note": note }));
            sent.map_err(|_| client::error::CtlError::rejected("the drain was cancelled"))
        };
        drain::run(cluster, &nodes, &options, &mut report).await
    };
    let forward = async {
        while let Some(value) = queued.recv().await {
            output.send(value).await;
        }
    };
    Ok(tokio::join!(evict, forward).0?)
}

//! Starts volume backups and lists their snapshots.

use std::cmp::Reverse;

use client::cluster::Cluster;
use client::volume_operations;
use model::kinds::volume_operations::short_id;
use proto::v1::VolumeBackupSpec;
use rpc::v1::{ListSnapshotsRequest, ListedSnapshot};
use serde::Deserialize;
use serde_json::{Value, json};

use super::to_seconds;
use crate::error::ApiError;

/// The rows of the Snapshots tab. `ctl volume list` prints all snapshots.
const SNAPSHOTS_MAX: usize = 200;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Location {
    namespace: String,
    repository: String,
    claim: String,
}

#[derive(Deserialize)]
pub(super) struct Backup {
    namespace: String,
    repository: String,
    claim: String,
    consistency: String,
    verify: bool,
}

pub(super) async fn back_up(cluster: &Cluster, params: Backup) -> Result<Value, ApiError> {
    let spec = VolumeBackupSpec {
        claim_name: params.claim,
        repository: params.repository,
        consistency: params.consistency,
        verify: params.verify,
        ..VolumeBackupSpec::default()
    };
    volume_operations::create(cluster, vec![volume_operations::backup(&params.namespace, spec)]).await?;
    Ok(Value::Null)
}

pub(super) async fn snapshots(cluster: &Cluster, params: Location) -> Result<Value, ApiError> {
    let request = ListSnapshotsRequest {
        namespace: params.namespace,
        repository: params.repository,
        claim: params.claim,
    };
    // A hedged call would make several nodes read a slow repository.
    let mut snapshots = cluster
        .call_once(request, async |mut api, request| {
            api.list_snapshots(request).await
        })
        .await?
        .snapshots;
    snapshots.sort_by_key(|snapshot| Reverse(to_seconds(snapshot.time)));
    let describe = |snapshot: &ListedSnapshot| {
        json!({
            "namespace": snapshot.namespace,
            "claim": snapshot.claim,
            "id": short_id(&snapshot.id),
            "time": to_seconds(snapshot.time),
            "tag": snapshot.tag,
            "bytes": snapshot.bytes,
        })
    };
    let newest: Value = snapshots.iter().take(SNAPSHOTS_MAX).map(describe).collect();
    Ok(json!({ "newest": newest, "total": snapshots.len() }))
}

//! Executes a VolumeBackup: writes the snapshot, verifies it if requested, and applies the retention.

use model::kinds::volume_operations::{CLUSTER_TAG, LIVE, short_id};
use proto::Feature;
use proto::v1::{BackupRetention, BoundVolume, LineageSpan, VolumeBackupSpec, VolumeOperationStatus};
use rpc::v1::backup_job::Action;
use rpc::v1::{CreateSnapshot, ForgetSnapshots, SnapshotOrigin, SnapshotQuery};
use state::kinds::storage;
use state::{State, format_bytes};

use super::csi_placement::CsiClaim;
use super::job::Worker;
use super::lineage::{ancestors, volume_origin};
use super::location::KnownLocation;
use super::mounts::{self, MountMode};
use super::placement::{self, LocalVolume};
use super::repository::Repository;
use super::tenants::{cluster_uid, is_administrator, namespace_uid, requester};
use crate::operation::{Failure, Operation, saturate};

/// The inputs of one attempt.
struct Plan {
    worker: Worker,
    volume: BoundVolume,
    is_csi: bool,
    freeze: bool,
    retention: Option<BackupRetention>,
    /// `None` if the agent cannot record it.
    origin: Option<SnapshotOrigin>,
    ancestors: Vec<LineageSpan>,
    location: KnownLocation,
}

/// Makes one attempt, and returns the summary.
pub(crate) async fn back_up(operation: &Operation, spec: &VolumeBackupSpec) -> Result<String, Failure> {
    let plan_now = || plan(&operation.cluster.state(), operation, spec);
    let queued = plan_now()?;
    let _slot = queued.worker.start(operation).await?;
    let mut plan = plan_now()?;
    // The node of a CSI volume may have changed during the wait.
    operation
        .update(|status| status.node.clone_from(&plan.worker.node))
        .await?;
    let is_first = operation.status()?.snapshot.is_empty()
        && match plan.is_csi {
            true => create_csi_snapshot(operation, spec, &mut plan).await?,
            false => create_snapshot(operation, spec, &plan).await?,
        };
    let status = operation.status()?;
    let id = short_id(&status.snapshot);
    let mut summary = summarize(&status);
    if spec.verify {
        let query = SnapshotQuery {
            id: status.snapshot.clone(),
        };
        let verified = plan.worker.run(operation, Action::Verify(query)).await;
        verified.map_err(|it| it.with_context(&format!("snapshot {id} was written, but not verified")))?;
        operation
            .update(|status| status.verification_time = operation.verification_time())
            .await?;
        summary.push_str(", verified");
    }
    if is_first && plan.location.has_backup {
        summary.push_str("; warning: the location has none of the claim's earlier snapshots, so the disk is new or they were deleted");
    }
    if let Some(retention) = &plan.retention {
        let Some(origin) = &plan.origin else {
            // That agent would also expire the snapshots of other volumes.
            let node = &plan.worker.node;
            return Ok(format!(
                "{summary}; no snapshot expires until the agent of node {node} is upgraded"
            ));
        };
        let forgotten = plan
            .worker
            .run(
                operation,
                forget_action(retention, &spec.tag, origin, &plan.ancestors),
            )
            .await;
        let context = format!("snapshot {id} was written, but old snapshots were not deleted");
        let forgotten = forgotten.map_err(|it| it.with_context(&context))?;
        let deleted = forgotten.snapshots;
        if deleted.iter().any(|expired| expired.id == status.snapshot) {
            return Err(Failure::Permanent(format!(
                "the retention deleted the new snapshot {id}, because others have later times: check the clocks of the nodes"
            )));
        }
        summary.push_str(&format!("; expired snapshots: {}", deleted.len()));
        if !forgotten.summary.is_empty() {
            summary.push_str(&format!("; {}", forgotten.summary));
        }
    }
    Ok(summary)
}

fn plan(state: &State, operation: &Operation, spec: &VolumeBackupSpec) -> Result<Plan, Failure> {
    let (namespace, name) = (operation.key.namespace(), &spec.claim_name);
    let claim = placement::find_claim(state, namespace, name)?;
    let repository = Repository::resolve(state, namespace, &spec.repository).map_err(Failure::Permanent)?;
    let access = repository.access(state, format!("{namespace}/{name}"));
    let access = access.map_err(Failure::Permanent)?;
    if let Some(staged) = state.staged_volume(claim) {
        return Err(Failure::Wait(format!(
            "waiting for {}",
            state.describe_operation(&staged)
        )));
    }
    let csi = state
        .bound_volume(claim)
        .filter(|it| model::csi::source(it).is_some());
    let located = match csi {
        Some(volume) => Some(LocalVolume {
            node: CsiClaim::find(state, namespace, name)?
                .reader(Some(&access), operation.status()?.retries)?,
            volume: placement::describe(volume),
        }),
        None => placement::local_volume(state, claim)?,
    };
    let Some(LocalVolume { node, volume }) = located else {
        let message = format!("pvc/{name} has no data yet: start a pod that uses it");
        return Err(Failure::Permanent(message));
    };
    // After a cluster restore, a backup that waited for the old node would block the restore of its claim.
    placement::check_node(state, &node).map_err(match placement::has_joined(state, &node) {
        true => Failure::Transient,
        false => Failure::Permanent,
    })?;
    if let Some(why) = state.rival_volume(claim) {
        return Err(Failure::Permanent(format!(
            "pvc/{name} is not backed up, because {why}"
        )));
    }
    let consistency = match spec.consistency.as_str() {
        "" => repository.spec.consistency.as_str(),
        own => own,
    };
    let requester = requester(state, &operation.key, &operation.uid);
    let mut ancestors = ancestors(state, claim);
    if !is_administrator(state, repository.key, &requester) {
        // A snapshot without a lineage records no requester either, so it may be an administrator's.
        ancestors.retain(|span| !span.lineage.is_empty());
    }
    let origin = state
        .bound_volume(claim)
        .filter(|_| placement::supports_lineages(state, &node))
        .map(|volume| SnapshotOrigin {
            requester,
            namespace_uid: namespace_uid(state, namespace),
            cluster_uid: cluster_uid(state),
            ..volume_origin(volume)
        });
    let location = KnownLocation::find(state, repository.key, namespace, name, &node);
    Ok(Plan {
        worker: access.grant(state, node).map_err(Failure::Permanent)?,
        volume,
        is_csi: csi.is_some(),
        freeze: consistency != LIVE,
        retention: repository.spec.retention,
        origin,
        ancestors,
        location,
    })
}

/// Like [`create_snapshot`], while the volume is mounted.
async fn create_csi_snapshot(
    operation: &Operation,
    spec: &VolumeBackupSpec,
    plan: &mut Plan,
) -> Result<bool, Failure> {
    let (claim, node, freezes) = (&spec.claim_name, plan.worker.node.clone(), plan.freeze);
    let copy = async {
        plan.worker.published = Some(mounts::mount(operation, claim, &node, MountMode::ReadOnly).await?);
        create_snapshot(operation, spec, plan).await
    };
    let is_first = tokio::select! {
        biased;
        conflict = mounts::find_conflict(operation, claim, &node, freezes) => return Err(conflict),
        copied = copy => copied?,
    };
    mounts::unmount(operation).await?;
    Ok(is_first)
}

/// Returns whether the snapshot is the first in its restic repository.
async fn create_snapshot(
    operation: &Operation,
    spec: &VolumeBackupSpec,
    plan: &Plan,
) -> Result<bool, Failure> {
    let create = Action::Create(CreateSnapshot {
        volume: Some(plan.volume.clone()),
        operation_uid: operation.uid.clone(),
        tag: spec.tag.clone(),
        freeze: plan.freeze,
        origin: plan.origin.clone(),
        expected_repository_id: plan.location.repository_id.clone(),
        location_in_use: plan.location.is_used,
        used_directory_i_ds: plan.location.directory_ids.iter().cloned().collect(),
    });
    operation.begin_step("Copying").await?;
    let (snapshot, result) = plan.worker.run_for_snapshot(operation, create).await?;
    // A node deletes a volume as soon as its claim is deleted or an import replaces it, also while a backup reads it.
    if !is_bound(&operation.cluster.state(), &plan.volume.uid) {
        return Err(Failure::Permanent(format!(
            "the volume was deleted or replaced during the backup, so snapshot {} may be incomplete: run another backup",
            short_id(&snapshot.id)
        )));
    }
    let record = |status: &mut VolumeOperationStatus| {
        status.snapshot = snapshot.id;
        status.consistency = snapshot.consistency;
        (status.bytes_done, status.bytes_total) = (saturate(snapshot.bytes), saturate(snapshot.bytes));
        status.bytes_added = saturate(snapshot.bytes_added);
        status.paused_milliseconds = saturate(result.frozen_milliseconds);
        status.verification_time = result.verification.and(operation.verification_time());
        if operation.cluster.state().supports(Feature::VolumeLineage) {
            status.location_id.clone_from(&plan.location.id);
            status.repository_id = result.repository_id;
            status.verification_milliseconds = saturate(result.verification_milliseconds);
            status.directory_id = result.directory_id;
        }
    };
    operation.update(record).await?;
    Ok(result.is_first_snapshot)
}

fn is_bound(state: &State, volume_uid: &str) -> bool {
    let key = state.object_key_by_uid(volume_uid);
    key.and_then(|key| state.volume(key.name()))
        .is_some_and(storage::is_bound)
}

fn summarize(status: &VolumeOperationStatus) -> String {
    let frozen = match status.paused_milliseconds {
        0 => String::new(),
        milliseconds => format!(" (pods frozen for {milliseconds} ms)"),
    };
    format!(
        "snapshot {}: {}B added, consistency {}{frozen}",
        short_id(&status.snapshot),
        format_bytes(status.bytes_added),
        status.consistency
    )
}

fn forget_action(
    retention: &BackupRetention,
    tag: &str,
    origin: &SnapshotOrigin,
    ancestors: &[LineageSpan],
) -> Action {
    // The file of a cluster backup is written after the retention. If that fails, the previous file needs its snapshot.
    let kept_min = if tag == CLUSTER_TAG { 2 } else { 0 };
    Action::Forget(ForgetSnapshots {
        tag: tag.to_owned(),
        origin: Some(origin.clone()),
        keep_last: retention.keep_last.unsigned_abs().max(kept_min),
        keep_hourly: retention.keep_hourly.unsigned_abs(),
        keep_daily: retention.keep_daily.unsigned_abs(),
        keep_weekly: retention.keep_weekly.unsigned_abs(),
        keep_monthly: retention.keep_monthly.unsigned_abs(),
        ancestors: ancestors.to_vec(),
    })
}

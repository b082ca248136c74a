//! Executes a VolumeRestore. The node fills a staged volume, and one Raft command then binds the claim to it
//! ([`state::kinds::storage::replacement`]), so no pod ever sees a partial restore.

mod csi;

use std::time::Duration;

use leader::Write;
use model::kinds::volume_operations::{
    OPTIONAL_RESTORE_ANNOTATION, RestoreMode, STOPPING_PODS, short_id, source_claim,
};
use model::{Kind, object};
use proto::v1::{BoundVolume, LineageSpan, PersistentVolumeClaim, VolumeBackup, VolumeRestoreSpec};
use rpc::v1::backup_job::Action;
use rpc::v1::{BackupJobResult, RestoreSnapshot, SnapshotListing, SnapshotQuery};
use state::kinds::storage::reattach::NewerData;
use state::kinds::storage::replacement::{Owner, Pods, Replacement};
use state::record::millis;
use state::{State, identity};

use super::empty_volumes;
use super::job::Worker;
use super::lineage::{ancestors_after_restore, default_snapshot};
use super::placement::{self, find_claim, local_volume};
use super::repository::{Access, Repository};
use super::tenants::FormerNamespace;
use crate::operation::{Failure, Operation};
use crate::queue;
use crate::slots::Slot;

/// The time after which a restore reports that pods are still terminating.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which a restore from a manifest waits for its claim, its BackupRepository and their Secret.
const APPLY_ORDER_MS: i64 = 30_000;
/// The tolerated difference between the clocks of a snapshot's writer and the leader.
const CLOCK_SKEW_MS: i64 = 5 * 60_000;
/// The step that is stored together with the staged volume.
const STAGED: &str = "Preparing";
/// The step that is stored together with the switch.
const SWITCHED: &str = "Switched";
/// Lists the snapshots of one claim.
const LIST: Action = Action::List(SnapshotListing { depth: 0 });

/// Makes one attempt, and returns the summary.
pub(crate) async fn restore(operation: &Operation, spec: &VolumeRestoreSpec) -> Result<String, Failure> {
    if RestoreMode::from_spec(spec) == RestoreMode::Verify {
        return verify(operation, spec).await;
    }
    await_referenced_objects(operation, spec)?;
    if is_unnecessary(operation, spec).await? {
        return Ok(format!(
            "pvc/{} has no snapshot, so nothing was restored",
            spec.claim_name
        ));
    }
    let report = match operation.status()?.step.as_str() {
        SWITCHED => "an earlier attempt restored the files".to_owned(),
        _ if csi::is_target(operation, spec) => csi::replace_volume(operation, spec).await?,
        _ => replace_volume(operation, spec).await?,
    };
    let status = operation.status()?;
    let (id, claim) = (short_id(&status.snapshot), &spec.claim_name);
    Ok(format!(
        "snapshot {id} is restored into pvc/{claim} on node {}; {report}",
        status.node
    ))
}

/// Manifests are applied in any order. A restore with a generated name comes from a command, whose user needs the error at once.
fn await_referenced_objects(operation: &Operation, spec: &VolumeRestoreSpec) -> Result<(), Failure> {
    let (state, namespace, stored) = (
        operation.cluster.state(),
        operation.key.namespace(),
        operation.object()?,
    );
    let may_wait = object::meta(&stored).generate_name.is_empty()
        && operation.cluster.now_ms() - queue::created_ms(&stored) < APPLY_ORDER_MS;
    match find_claim(&state, namespace, &spec.claim_name).and_then(|_| source(&state, namespace, spec)) {
        Err(Failure::Permanent(cause)) if may_wait => Err(Failure::Wait(cause)),
        _ => Ok(()),
    }
}

/// Whether the restore is optional, and the repository has no snapshot from the lifetime of the claim.
async fn is_unnecessary(operation: &Operation, spec: &VolumeRestoreSpec) -> Result<bool, Failure> {
    let is_optional = object::meta(&operation.object()?)
        .annotations
        .contains_key(OPTIONAL_RESTORE_ANNOTATION);
    if !is_optional || operation.status()?.start_time.is_some() {
        return Ok(false);
    }
    let (state, namespace) = (operation.cluster.state(), operation.key.namespace());
    let claim = find_claim(&state, namespace, &spec.claim_name)?;
    let created_ms = millis(
        claim
            .metadata
            .as_ref()
            .and_then(|meta| meta.creation_timestamp.as_ref()),
    );
    let (access, _) = source(&state, namespace, spec)?;
    let node = placement::reader(&state, namespace, &spec.claim_name, &access);
    let worker = node
        .and_then(|node| access.grant(&state, node))
        .map_err(Failure::Wait)?;
    // Progress would set `status.step`, which marks a staged volume.
    let listed = worker.call(&*operation.cluster, LIST, None).await?;
    if listed
        .snapshots
        .iter()
        .all(|it| millis(it.time.as_ref()) < created_ms)
    {
        return match listed.unreadable_snapshots {
            0 => Ok(true),
            _ => Err(Failure::Permanent(format!(
                "pvc/{} may have a snapshot, but {}",
                spec.claim_name, listed.summary
            ))),
        };
    }
    // A running restore holds the pods of a provisioned volume only through this flag.
    empty_volumes::record(operation, &spec.claim_name).await?;
    // The start time keeps a waiting restore from repeating the listing.
    worker.start(operation).await.map(|_| false)
}

async fn verify(operation: &Operation, spec: &VolumeRestoreSpec) -> Result<String, Failure> {
    let namespace = operation.key.namespace();
    let (access, former) = source(&operation.cluster.state(), namespace, spec)?;
    let node = match spec.node_name.as_str() {
        "" => placement::reader(&operation.cluster.state(), namespace, source_claim(spec), &access),
        node => placement::check_node(&operation.cluster.state(), node).map(|()| node.to_owned()),
    };
    let node = node.map_err(Failure::Wait)?;
    let (worker, _slot) = start_worker(operation, spec, access, node).await?;
    let mut query = SnapshotQuery {
        id: spec.snapshot.clone(),
    };
    let mut warning = String::new();
    if let Some(former) = former {
        let mut listed = list_readable(operation, spec, &worker, &former).await?;
        let newest = listed.snapshots.pop();
        if query.id.is_empty() && listed.unreadable_snapshots > 0 {
            warning = format!("; a newer snapshot may exist, because {}", listed.summary);
        }
        if let Some(newest) = newest.filter(|_| query.id.is_empty()) {
            query.id = newest.id;
        }
    }
    let (snapshot, result) = worker.run_for_snapshot(operation, Action::Verify(query)).await?;
    // The node skips damaged snapshot files, so it may have verified an older snapshot.
    if spec.snapshot.is_empty() && last_backup_snapshot(operation, spec).is_some_and(|id| id != snapshot.id) {
        let listed = worker.run(operation, LIST).await?;
        check_last_backup_is_readable(operation, spec, &listed)?;
    }
    let summary = format!(
        "snapshot {} is intact; {}{warning}",
        short_id(&snapshot.id),
        result.summary
    );
    operation
        .update(|status| {
            status.snapshot = snapshot.id;
            status.verification_time = operation.verification_time();
        })
        .await?;
    Ok(summary)
}

/// Returns the node's report, which names the entries and attributes that it could not restore.
async fn replace_volume(operation: &Operation, spec: &VolumeRestoreSpec) -> Result<String, Failure> {
    let (namespace, name) = (operation.key.namespace(), spec.claim_name.as_str());
    empty_volumes::record(operation, name).await?;
    let (access, former) = source(&operation.cluster.state(), namespace, spec)?;
    let (replacement, node) = stage(operation, spec).await?;
    placement::check_node(&operation.cluster.state(), &node).map_err(Failure::Wait)?;
    let (worker, _slot) = start_worker(operation, spec, access, node).await?;
    let listed = match former {
        Some(former) => list_readable(operation, spec, &worker, &former).await?,
        None => list_source(operation, spec, &worker).await?,
    };
    let id = pin_snapshot(operation, spec, &listed).await?;
    let fill = || fill_action(&operation.cluster.state(), namespace, spec, &replacement, &id);
    let (snapshot, result) = worker.run_for_snapshot(operation, fill()?).await?;

    let hold = Write::unconditional([replacement.hold(Pods::Delete)]);
    let held = operation.commit(hold, |status| {
        status.snapshot = snapshot.id;
        STOPPING_PODS.clone_into(&mut status.step);
    });
    held.await?;
    let has_no_pods = |state: &State| {
        let claim = state.claim(namespace, name);
        claim
            .is_none_or(|claim| state.users_of_claim(claim).is_empty())
            .then_some(())
    };
    let stopped = operation.wait_for(STOP_TIMEOUT, has_no_pods).await;
    stopped.ok_or_else(|| Failure::Wait(format!("waiting for the pods of pvc/{name} to terminate")))?;
    if RestoreMode::from_spec(spec) == RestoreMode::IfEmpty {
        // A pod may have written to the old volume during the download. The new volume is sealed, so this job only repeats that check.
        worker.run(operation, fill()?).await?;
    }
    let state = operation.cluster.state();
    let ancestors = superseded_snapshots(&state, find_claim(&state, namespace, name)?, spec, &listed, &id);
    let switch = Write::unconditional([replacement.switch_to_new_lineage(ancestors, state.level())]);
    operation
        .commit(switch, |status| {
            SWITCHED.clone_into(&mut status.step);
            status.volume_may_be_empty = false;
        })
        .await?;
    Ok(add_warnings(result.summary, spec, &listed, &id))
}

fn superseded_snapshots(
    state: &State,
    claim: &PersistentVolumeClaim,
    spec: &VolumeRestoreSpec,
    listed: &BackupJobResult,
    id: &str,
) -> Vec<LineageSpan> {
    match source_claim(spec) == spec.claim_name && spec.path.is_empty() {
        true => ancestors_after_restore(state, claim, &listed.snapshots, id),
        false => Vec::new(),
    }
}

/// Appends the reasons why the default snapshot may not be the newest one.
fn add_warnings(mut report: String, spec: &VolumeRestoreSpec, listed: &BackupJobResult, id: &str) -> String {
    if spec.snapshot.is_empty() {
        if listed.snapshots.last().is_some_and(|newest| newest.id != id) {
            report.push_str("; later snapshots were skipped, because their volume was empty");
        }
        if listed.unreadable_snapshots > 0 {
            report.push_str(&format!("; a damaged snapshot may be newer: {}", listed.summary));
        }
    }
    report
}

/// Waits for a slot. The access is then granted again, because the BackupRepository may have excluded the node meanwhile.
async fn start_worker(
    operation: &Operation,
    spec: &VolumeRestoreSpec,
    access: Access,
    node: String,
) -> Result<(Worker, Slot), Failure> {
    let owner = access.owner.clone();
    let queued = access
        .grant(&operation.cluster.state(), node)
        .map_err(Failure::Permanent)?;
    let slot = queued.start(operation).await?;
    let state = operation.cluster.state();
    let (current, _) = source(&state, operation.key.namespace(), spec)?;
    if current.owner != owner {
        return Err(Failure::Wait(
            "the name refers to another BackupRepository now".to_owned(),
        ));
    }
    Ok((
        current.grant(&state, queued.node).map_err(Failure::Permanent)?,
        slot,
    ))
}

fn source(
    state: &State,
    namespace: &str,
    spec: &VolumeRestoreSpec,
) -> Result<(Access, Option<FormerNamespace>), Failure> {
    let repository = Repository::resolve(state, namespace, &spec.repository);
    let path = format!("{namespace}/{}", source_claim(spec));
    repository
        .and_then(|it| it.access(state, path))
        .map(|access| (access, FormerNamespace::find(state, namespace, &spec.repository)))
        .map_err(Failure::Permanent)
}

/// Creates the staged volume, unless an earlier attempt has. Returns it with its node.
async fn stage(operation: &Operation, spec: &VolumeRestoreSpec) -> Result<(Replacement, String), Failure> {
    let _placing = operation.slots.placement.lock().await;
    let (state, namespace) = (operation.cluster.state(), operation.key.namespace());
    let claim = find_claim(&state, namespace, &spec.claim_name)?;
    match state.staged_volume(claim) {
        Some(staged) if staged.operation_uid != operation.uid => {
            return Err(Failure::Wait(format!(
                "waiting for {}",
                state.describe_operation(&staged)
            )));
        }
        Some(staged) if state.node(staged.node).is_some() => {
            return Ok((staged.replacement(), staged.node.to_owned()));
        }
        None if operation.status()?.step.is_empty() => {}
        Some(_) | None => return Err(cancelled()),
    }
    check_no_newer_data(&state, spec, claim)?;
    let node = target_node(&state, namespace, spec, claim)?;
    let replacement = Replacement {
        claim_uid: claim.metadata.as_ref().map_or("", |meta| &meta.uid).to_owned(),
        volume_uid: identity::uid(&["restore", &operation.uid]),
    };
    let stage = replacement.stage(&node, Owner::Object(operation.uid.clone()));
    // Running pods continue until the download is complete. An unused claim is held at once, so that no pod starts on an empty volume.
    let hold = state
        .users_of_claim(claim)
        .is_empty()
        .then(|| replacement.hold(Pods::Refuse));
    let staging = Write::unconditional([stage].into_iter().chain(hold));
    operation
        .commit(staging, |status| STAGED.clone_into(&mut status.step))
        .await?;
    Ok((replacement, node))
}

/// After a cluster restore, the claim's volume may be missing because the lost history has moved it to another node.
fn check_no_newer_data(
    state: &State,
    spec: &VolumeRestoreSpec,
    claim: &PersistentVolumeClaim,
) -> Result<(), Failure> {
    match state
        .newer_data(claim)
        .filter(|_| RestoreMode::from_spec(spec) == RestoreMode::IfEmpty)
    {
        None => Ok(()),
        Some(NewerData::Unknown(why)) => Err(Failure::Wait(why)),
        Some(NewerData::Reported(why)) => Err(Failure::Permanent(format!(
            "nothing was restored, because {why}, or pass --overwrite"
        ))),
    }
}

fn target_node(
    state: &State,
    namespace: &str,
    spec: &VolumeRestoreSpec,
    claim: &PersistentVolumeClaim,
) -> Result<String, Failure> {
    placement::check_provisionable(state, claim)?;
    // While the volume's node exists, it may return with newer data, so only the deletion of that Node frees the claim.
    let home = local_volume(state, claim)?.map(|volume| volume.node);
    let node = match (
        home.filter(|node| state.node(node).is_some()),
        spec.node_name.as_str(),
    ) {
        (Some(home), requested) if requested.is_empty() || requested == home => home,
        (Some(home), _) => {
            return Err(Failure::Permanent(format!(
                "pvc/{} is on node {home}: omit --node, move the claim first, or run `ctl delete node/{home}` if that node is lost",
                spec.claim_name
            )));
        }
        (None, "") => {
            let (access, _) = source(state, namespace, spec)?;
            placement::new_home(state, namespace, claim, &access).map_err(Failure::Wait)?
        }
        (None, requested) if state.node(requested).is_some() => requested.to_owned(),
        (None, requested) => {
            let message = format!("node {requested} does not exist; `ctl get nodes` lists the nodes");
            return Err(Failure::Permanent(message));
        }
    };
    placement::check_node(state, &node).map_err(Failure::Wait)?;
    Ok(node)
}

/// Lists the snapshots that the namespace may read. Fails if the restore would need another one.
async fn list_readable(
    operation: &Operation,
    spec: &VolumeRestoreSpec,
    worker: &Worker,
    former: &FormerNamespace,
) -> Result<BackupJobResult, Failure> {
    let mut listed = worker.run(operation, LIST).await?;
    // The default considers all snapshots, because the owner of the earlier ones may have recreated the namespace by mistake.
    let needed = match spec.snapshot.is_empty() && RestoreMode::from_spec(spec) != RestoreMode::Verify {
        true => default_snapshot(&listed.snapshots)
            .ok()
            .flatten()
            .map(|it| it.id.clone()),
        false => Some(spec.snapshot.clone()),
    };
    if former.hide(&mut listed.snapshots)
        && !needed.is_some_and(|id| listed.snapshots.iter().any(|it| it.id.starts_with(&id)))
    {
        return Err(Failure::Permanent(format!(
            "{}; --snapshot selects one of the current namespace",
            former.refusal
        )));
    }
    Ok(listed)
}

/// Lists the snapshots of the source claim. A snapshot with a known ID can be restored even if the repository cannot be listed.
async fn list_source(
    operation: &Operation,
    spec: &VolumeRestoreSpec,
    worker: &Worker,
) -> Result<BackupJobResult, Failure> {
    match worker.run(operation, LIST).await {
        Err(Failure::Permanent(cause)) if !spec.snapshot.is_empty() => {
            tracing::info!(operation = %operation.key, cause, "the snapshots were not listed");
            Ok(BackupJobResult::default())
        }
        listed => listed,
    }
}

/// Returns the ID of the snapshot. The default is determined only once, so that all attempts restore the same data.
async fn pin_snapshot(
    operation: &Operation,
    spec: &VolumeRestoreSpec,
    listed: &BackupJobResult,
) -> Result<String, Failure> {
    let known = [operation.status()?.snapshot, spec.snapshot.clone()];
    if let Some(id) = known.into_iter().find(|id| !id.is_empty()) {
        return Ok(id);
    }
    check_last_backup_is_readable(operation, spec, listed)?;
    let Some(chosen) = default_snapshot(&listed.snapshots).map_err(Failure::Permanent)? else {
        return Err(Failure::Permanent(format!(
            "the repository has no snapshot of pvc/{}; `ctl volume list` shows its snapshots",
            source_claim(spec)
        )));
    };
    if listed.snapshots.len() > 1 && millis(chosen.time.as_ref()) > operation.cluster.now_ms() + CLOCK_SKEW_MS
    {
        return Err(Failure::Permanent(format!(
            "the time of snapshot {} is in the future, so the newest one is unknown: pass --snapshot",
            short_id(&chosen.id)
        )));
    }
    operation
        .update(|status| status.snapshot.clone_from(&chosen.id))
        .await?;
    Ok(chosen.id.clone())
}

/// Returns the snapshot of the source claim's last VolumeBackup.
fn last_backup_snapshot(operation: &Operation, spec: &VolumeRestoreSpec) -> Option<String> {
    let state = operation.cluster.state();
    let stored = state.entries(Kind::VolumeBackup, Some(operation.key.namespace()), None);
    let written = stored.filter_map(|(_, record)| {
        let backup = record.typed::<VolumeBackup>()?;
        let (claim, status) = (&backup.spec.as_ref()?.claim_name, backup.status.as_ref()?);
        (claim == source_claim(spec) && !status.snapshot.is_empty()).then_some(status)
    });
    let last = written.max_by_key(|status| millis(status.start_time.as_ref()));
    last.map(|status| status.snapshot.clone())
}

/// Fails if a damaged snapshot file may be that of the claim's last backup. The default would then be older data.
fn check_last_backup_is_readable(
    operation: &Operation,
    spec: &VolumeRestoreSpec,
    listed: &BackupJobResult,
) -> Result<(), Failure> {
    if listed.unreadable_snapshots == 0 {
        return Ok(());
    }
    let consequence = match RestoreMode::from_spec(spec) == RestoreMode::Verify {
        true => "a restore would fail",
        false => "nothing was restored",
    };
    match last_backup_snapshot(operation, spec).filter(|id| listed.snapshots.iter().all(|it| it.id != *id)) {
        None => Ok(()),
        Some(id) => Err(Failure::Permanent(format!(
            "snapshot {} of the last backup is unreadable or missing, so {consequence}: pass --snapshot for an older one; {}",
            short_id(&id),
            listed.summary
        ))),
    }
}

fn fill_action(
    state: &State,
    namespace: &str,
    spec: &VolumeRestoreSpec,
    replacement: &Replacement,
    id: &str,
) -> Result<Action, Failure> {
    let claim = find_claim(state, namespace, &spec.claim_name)?;
    let staged = state
        .staged_volume(claim)
        .filter(|it| it.uid == replacement.volume_uid);
    let staged = staged.ok_or_else(cancelled)?;
    check_no_newer_data(state, spec, claim)?;
    if !spec.path.is_empty() && !placement::supports_lineages(state, staged.node) {
        return Err(Failure::Permanent(format!(
            "the agent of node {} does not support --path: upgrade it",
            staged.node
        )));
    }
    let is_guarded = RestoreMode::from_spec(spec) == RestoreMode::IfEmpty;
    // The deletion of a node abandons its data, unless the machine joins again before the switch, which would order it to delete that data.
    let old = local_volume(state, claim)?.filter(|old| is_guarded && state.node(&old.node).is_some());
    if let Some(returned) = old.as_ref().filter(|old| old.node != staged.node) {
        return Err(Failure::Permanent(format!(
            "node {} has joined again and may have newer data, so nothing was restored: start another restore if its volume is missing",
            returned.node
        )));
    }
    Ok(Action::Restore(RestoreSnapshot {
        snapshot: Some(SnapshotQuery { id: id.to_owned() }),
        volume: Some(BoundVolume {
            uid: staged.uid.to_owned(),
            size: state
                .bound_volume(claim)
                .map_or(staged.size, |it| crate::size_limit::fill_limit(state, it)),
            image: staged.image,
            ..BoundVolume::default()
        }),
        claim: format!("{namespace}/{}", spec.claim_name),
        require_empty: old.map(|old| old.volume),
        path: spec.path.clone(),
    }))
}

fn cancelled() -> Failure {
    let message = "the claim, its new volume or that volume's node was deleted, so nothing was restored: start another restore";
    Failure::Permanent(message.to_owned())
}

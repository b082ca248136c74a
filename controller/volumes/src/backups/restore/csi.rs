//! Restores a claim of a CSI driver. The driver provisions a volume for a temporary claim, a node fills it, and one Raft command binds the
//! claim to it. Each attempt fills a new volume, so no file is ever deleted or overwritten, not even by a late job.

use std::time::Duration;

use leader::Write;
use model::kinds::persistent_volume::RETAIN;
use model::kinds::volume_operations::{RestoreMode, STOPPING_PODS, source_claim};
use model::object;
use proto::state::v1::{AdoptVolume, Transaction};
use proto::v1::{
    BoundVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, StorageClass, VolumeRestoreSpec,
};
use rpc::v1::backup_job::Action;
use rpc::v1::{BackupJobResult, ResticRepository, RestoreSnapshot, SnapshotQuery};
use state::State;
use state::kinds::storage::external::Provisioning;
use state::kinds::storage::replacement::Replacement;
use tonic::Code;

use super::{
    STAGED, SWITCHED, add_warnings, list_readable, list_source, pin_snapshot, source, start_worker,
    superseded_snapshots,
};
use crate::backups::csi_placement::CsiClaim;
use crate::backups::job::{Worker, not_empty};
use crate::backups::mounts::{self, DRIVER_TIMEOUT, MountMode};
use crate::backups::{empty_volumes, placement};
use crate::operation::{Failure, Operation};

/// The annotation with which an external provisioner marks its volumes.
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The most pods that one transaction deletes.
const DELETIONS_MAX: usize = 64;

/// Whether the restore's claim belongs to a CSI driver.
pub(super) fn is_target(operation: &Operation, spec: &VolumeRestoreSpec) -> bool {
    let state = operation.cluster.state();
    let claim = state.claim(operation.key.namespace(), &spec.claim_name);
    claim.is_some_and(|claim| CsiClaim::new(&state, claim).is_some())
}

/// Returns the node's report.
pub(super) async fn replace_volume(
    operation: &Operation,
    spec: &VolumeRestoreSpec,
) -> Result<String, Failure> {
    let (namespace, name) = (operation.key.namespace(), spec.claim_name.as_str());
    let (claim_uid, previous_volume_uid) = binding(operation, name)?;
    let is_guarded = RestoreMode::from_spec(spec) == RestoreMode::IfEmpty && !previous_volume_uid.is_empty();
    // The flag comes before the wait for the provisioner, so that no pod starts on the volume that it creates.
    let temporary = temporary_claim(operation, name);
    if !matches!(temporary, Err(Failure::Permanent(_))) {
        empty_volumes::record(operation, name).await?;
    }
    let temporary = temporary?;
    operation.begin_step(STAGED).await?;
    if is_guarded {
        require_empty(operation, spec).await?;
    }
    let listed = list(operation, spec).await?;
    let id = pin_snapshot(operation, spec, &listed).await?;
    let temporary_claim = provision(operation, temporary).await?;
    let (volume_uid, report) = fill(operation, spec, &temporary_claim, &id).await?;
    // The pods of a recreated claim must not be deleted.
    if binding(operation, name)?.0 != claim_uid {
        return Err(super::cancelled());
    }
    stop_pods(operation, name).await?;
    if is_guarded {
        // A pod may have written to the old volume during the download.
        require_empty(operation, spec).await?;
        wait_until_unused(operation, name).await?;
    }
    let state = operation.cluster.state();
    let ancestors = superseded_snapshots(
        &state,
        placement::find_claim(&state, namespace, name)?,
        spec,
        &listed,
        &id,
    );
    let adopt = Replacement {
        claim_uid,
        volume_uid,
    }
    .adopt(AdoptVolume {
        temporary_claim,
        previous_volume_uid,
        ancestors,
    });
    let adopted = operation.commit(Write::unconditional([adopt]), |status| {
        SWITCHED.clone_into(&mut status.step);
        status.volume_may_be_empty = false;
    });
    adopted.await?;
    Ok(add_warnings(report, spec, &listed, &id))
}

/// Returns the uids of a claim and its volume. The second is empty if the claim is not bound.
fn binding(operation: &Operation, name: &str) -> Result<(String, String), Failure> {
    let state = operation.cluster.state();
    let claim = CsiClaim::find(&state, operation.key.namespace(), name)?;
    let metadata = [
        claim.object.metadata.as_ref(),
        claim.volume.and_then(|it| it.metadata.as_ref()),
    ];
    Ok(metadata
        .map(|meta| meta.map_or("", |meta| &meta.uid).to_owned())
        .into())
}

/// Builds a claim for an empty volume that can replace the volume of the claim `name`.
fn temporary_claim(operation: &Operation, name: &str) -> Result<PersistentVolumeClaim, Failure> {
    let state = operation.cluster.state();
    let target = CsiClaim::find(&state, operation.key.namespace(), name)?;
    if target
        .object
        .metadata
        .iter()
        .any(|meta| meta.deletion_timestamp.is_some())
    {
        return Err(super::cancelled());
    }
    // A volume that the provisioner completes after the adoption would never be used.
    if target.volume.is_none()
        && !state
            .binding_options(target.object)
            .is_ok_and(|options| !options.is_immediate)
    {
        let why = state
            .claim_pending_reason(target.object)
            .unwrap_or_else(|| "its volume is about to be bound".to_owned());
        return Err(Failure::Wait(format!("pvc/{name}: {why}")));
    }
    let temporary = PersistentVolumeClaim {
        metadata: Some(mounts::temporary_metadata(operation, "volume-restore-")),
        spec: Some(PersistentVolumeClaimSpec {
            volume_name: String::new(),
            data_source: None,
            data_source_ref: None,
            ..target.object.spec.clone().unwrap_or_default()
        }),
        ..PersistentVolumeClaim::default()
    };
    let is_static = target
        .volume
        .iter()
        .flat_map(|it| &it.metadata)
        .any(|meta| !meta.annotations.contains_key(PROVISIONED_BY));
    if is_static || state.external_provisioning(&temporary).is_none() {
        return Err(Failure::Permanent(format!(
            "a restore needs a newly provisioned volume, but pvc/{name} or its StorageClass has static PersistentVolumes, or the class was \
             deleted: restore into a claim of another class with --from"
        )));
    }
    if state.class_of(&temporary).is_some_and(shares_directory) {
        return Err(Failure::Permanent(format!(
            "a restore needs a separate volume, but the StorageClass of pvc/{name} gives its claims the same subDir: restore into a \
             claim of another class with --from"
        )));
    }
    Ok(temporary)
}

/// Whether the claims of a namespace get one directory, which the driver deletes with any of their volumes (csi-driver-nfs,
/// pkg/nfs/controllerserver.go, newNFSVolume and DeleteVolume).
fn shares_directory(class: &StorageClass) -> bool {
    class.parameters.iter().any(|(key, value)| {
        let is_unique = value.is_empty()
            || value.contains("${pvc.metadata.name}")
            || value.contains("${pv.metadata.name}");
        key.eq_ignore_ascii_case("subDir") && !is_unique
    })
}

/// Fails if the volume of the temporary claim has files. They belong to another claim, so the driver must not delete that volume.
async fn require_separate_storage(
    operation: &Operation,
    worker: &Worker,
    temporary: &str,
) -> Result<(), Failure> {
    let check = Action::RequireEmpty(BoundVolume::default());
    match worker.call(&*operation.cluster, check, None).await {
        Ok(_) => return Ok(()),
        Err(status) if status.code() == Code::AlreadyExists => {}
        Err(status) => return Err(status.into()),
    }
    let state = operation.cluster.state();
    let volume = CsiClaim::find(&state, operation.key.namespace(), temporary)?.volume;
    let mut volume = volume.cloned().ok_or_else(super::cancelled)?;
    let spec = volume.spec.get_or_insert_default();
    RETAIN.clone_into(&mut spec.persistent_volume_reclaim_policy);
    let volume = object::from(volume);
    let message = format!(
        "the new volume pv/{} already has files, so it is retained and nothing was restored: use a StorageClass that gives each claim \
         its own storage",
        object::meta(&volume).name
    );
    operation.commit(Write::put(volume).into(), |_| {}).await?;
    Err(Failure::Permanent(message))
}

/// Fails if the claim's current volume has files. This needs no repository, so a wrong one never holds the pods of a volume with data.
async fn require_empty(operation: &Operation, spec: &VolumeRestoreSpec) -> Result<(), Failure> {
    let node = {
        let (state, namespace) = (operation.cluster.state(), operation.key.namespace());
        CsiClaim::find(&state, namespace, &spec.claim_name)?.reader(None, operation.status()?.retries)?
    };
    let published = Some(mounts::mount(operation, &spec.claim_name, &node, MountMode::ReadOnly).await?);
    let worker = Worker {
        node,
        repository: ResticRepository::default(),
        published,
    };
    // Progress would change `status.step`, which may hold the claim.
    match worker
        .call(
            &*operation.cluster,
            Action::RequireEmpty(BoundVolume::default()),
            None,
        )
        .await
    {
        Ok(_) => mounts::unmount(operation).await,
        Err(status) if status.code() == Code::AlreadyExists => {
            operation
                .update(|status| status.volume_may_be_empty = false)
                .await?;
            Err(not_empty())
        }
        Err(status) => Err(status.into()),
    }
}

/// Lists the snapshots before a volume is provisioned, so that an unreachable repository costs none.
async fn list(operation: &Operation, spec: &VolumeRestoreSpec) -> Result<BackupJobResult, Failure> {
    let namespace = operation.key.namespace();
    let (access, former) = source(&operation.cluster.state(), namespace, spec)?;
    let node = placement::reader(&operation.cluster.state(), namespace, source_claim(spec), &access);
    let (worker, _slot) = start_worker(operation, spec, access, node.map_err(Failure::Wait)?).await?;
    match former {
        Some(former) => list_readable(operation, spec, &worker, &former).await,
        None => list_source(operation, spec, &worker).await,
    }
}

/// Creates a claim, and returns its name once it is bound or waits for its first consumer.
async fn provision(operation: &Operation, claim: PersistentVolumeClaim) -> Result<String, Failure> {
    let claim = object::from(claim);
    let name = object::meta(&claim).name.clone();
    let waiting = format!("waiting for the provisioner to create the volume of pvc/{name}");
    let created = operation.commit(Write::put(claim).into(), |status| {
        STAGED.clone_into(&mut status.step);
        status.message.clone_from(&waiting);
    });
    created
        .await
        .map_err(|it| it.with_context("the restore needs a temporary claim of the same size"))?;
    let is_placeable = |state: &State| {
        let claim = state
            .claim(operation.key.namespace(), &name)
            .ok_or_else(super::cancelled)?;
        let needs_node = matches!(
            state.external_provisioning(claim),
            Some(Provisioning::NeedsNode(_))
        );
        (needs_node || state.bound_volume(claim).is_some())
            .then_some(())
            .ok_or_else(|| Failure::Wait(waiting.clone()))
    };
    mounts::wait_until(operation, DRIVER_TIMEOUT, is_placeable).await?;
    Ok(name)
}

/// Writes the snapshot to the volume of the temporary claim. Returns that volume's uid and the node's report.
async fn fill(
    operation: &Operation,
    spec: &VolumeRestoreSpec,
    temporary: &str,
    id: &str,
) -> Result<(String, String), Failure> {
    let namespace = operation.key.namespace();
    let (access, _) = source(&operation.cluster.state(), namespace, spec)?;
    let node = {
        let state = operation.cluster.state();
        let target = CsiClaim::find(&state, namespace, &spec.claim_name)?;
        CsiClaim::find(&state, namespace, temporary)?.writer(
            &target,
            &spec.node_name,
            Some(&access),
            operation.status()?.retries,
        )?
    };
    let (mut worker, _slot) = start_worker(operation, spec, access, node).await?;
    worker.published = Some(mounts::mount(operation, temporary, &worker.node, MountMode::ReadWrite).await?);
    require_separate_storage(operation, &worker, temporary).await?;
    let (_, volume_uid) = binding(operation, temporary)?;
    let action = Action::Restore(RestoreSnapshot {
        snapshot: Some(SnapshotQuery { id: id.to_owned() }),
        path: spec.path.clone(),
        ..RestoreSnapshot::default()
    });
    let (snapshot, result) = worker.run_for_snapshot(operation, action).await?;
    operation.update(|status| status.snapshot = snapshot.id).await?;
    mounts::unmount(operation).await?;
    // The claim's pods keep running until the new volume can move to their node.
    let is_unmounted = |state: &State| {
        let claim = CsiClaim::find(state, namespace, temporary)?;
        let volume = claim
            .volume
            .and_then(|it| state.csi_volume(it))
            .ok_or_else(super::cancelled)?;
        if volume.detach_blocker(&worker.node).is_none() {
            return Ok(());
        }
        placement::check_node(state, &worker.node).map_err(Failure::Transient)?;
        Err(Failure::Wait(format!(
            "waiting for node {} to unmount pvc/{temporary}",
            worker.node
        )))
    };
    mounts::wait_until(operation, DRIVER_TIMEOUT, is_unmounted).await?;
    Ok((volume_uid, result.summary))
}

/// Holds the claim, and deletes its pods.
async fn stop_pods(operation: &Operation, name: &str) -> Result<(), Failure> {
    operation
        .update(|status| STOPPING_PODS.clone_into(&mut status.step))
        .await?;
    loop {
        let deletions: Transaction = {
            let state = operation.cluster.state();
            let users = CsiClaim::find(&state, operation.key.namespace(), name)?.users();
            let active = users
                .into_iter()
                .filter(|(_, pod)| pod.is_active())
                .take(DELETIONS_MAX);
            active
                .filter_map(|(key, _)| state.get(&key.to_proto()))
                .map(Write::delete_any_version)
                .collect()
        };
        if deletions.operations.is_empty() {
            return wait_until_unused(operation, name).await;
        }
        operation.commit(deletions, |_| {}).await?;
    }
}

async fn wait_until_unused(operation: &Operation, name: &str) -> Result<(), Failure> {
    let is_unused = |state: &State| {
        let claim = placement::find_claim(state, operation.key.namespace(), name)?;
        let user = state.users_of_claim(claim).pop();
        user.map_or(Ok(()), |pod| {
            Err(Failure::Wait(format!(
                "waiting for pod/{} to terminate",
                pod.name()
            )))
        })
    };
    mounts::wait_until(operation, Duration::MAX, is_unused).await
}

//! Maintains `status.volumeMayBeEmpty` of VolumeRestores, which keeps pods from starting on a provisioned volume without files.
//!
//! A restore sets the flag before any step that can fail. A running pod, an import or an administrator may fill the volume after the
//! failure, so the leader repeats the check until the flag is obsolete.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use leader::Write;
use model::kinds::volume_operations::{self, Phase, RestoreMode};
use proto::Feature;
use proto::v1::{Object, VolumeRestore};
use rpc::v1::ResticRepository;
use rpc::v1::backup_job::Action;
use state::State;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::csi_placement::CsiClaim;
use super::job::Worker;
use super::placement::{self, LocalVolume};
use crate::cluster::Cluster;
use crate::operation::{Failure, Operation};
use crate::queue;

/// The pause between two rounds of checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The time limit of one check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// The most checks that are in flight at once.
const CHECKS_MAX: usize = 4;

/// Sets the flag of an unfinished restore.
pub(super) async fn record(operation: &Operation, claim: &str) -> Result<(), Failure> {
    let flag = is_unused_csi_claim(&operation.cluster.state(), operation.key.namespace(), claim)
        || may_be_empty(&*operation.cluster, operation.key.namespace(), claim).await;
    operation.update(|status| status.volume_may_be_empty = flag).await
}

/// Clears the flag of the failed restores whose volumes have files. Runs until `changed` closes.
pub(crate) async fn release_filled_volumes(cluster: &dyn Cluster, mut changed: watch::Receiver<()>) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let flagged = flagged_restores(&cluster.state());
        if flagged.is_empty() && changed.changed().await.is_err() {
            return;
        }
        let release = |restore| release_if_filled(cluster, restore);
        stream::iter(flagged)
            .for_each_concurrent(CHECKS_MAX, release)
            .await;
    }
}

fn flagged_restores(state: &State) -> Vec<Object> {
    let flagged = queue::operations(state).filter(|(_, stored)| {
        queue::phase(stored) == Phase::Failed
            && !expects_empty_csi_volume(state, stored)
            && volume_operations::status(stored).is_some_and(|status| status.volume_may_be_empty)
    });
    flagged.map(|(_, stored)| stored.clone()).collect()
}

/// Such a volume is not mounted, so the restore's mode is the only evidence about its content.
fn expects_empty_csi_volume(state: &State, restore: &Object) -> bool {
    let spec = model::object::of::<VolumeRestore>(restore).and_then(|it| it.spec.as_ref());
    spec.is_some_and(|spec| {
        RestoreMode::from_spec(spec) == RestoreMode::IfEmpty
            && is_unused_csi_claim(state, &model::object::meta(restore).namespace, &spec.claim_name)
    })
}

fn is_unused_csi_claim(state: &State, namespace: &str, name: &str) -> bool {
    let claim = state
        .claim(namespace, name)
        .and_then(|claim| CsiClaim::new(state, claim));
    claim.is_some_and(|claim| claim.users().is_empty())
}

async fn release_if_filled(cluster: &dyn Cluster, mut restore: Object) {
    let claim = volume_operations::claim_name(&restore).unwrap_or_default();
    if may_be_empty(cluster, &model::object::meta(&restore).namespace, claim).await {
        return;
    }
    if let Some(status) = volume_operations::status_mut(&mut restore) {
        status.volume_may_be_empty = false;
    }
    if let Err(cause) = cluster.commit(Write::status(restore).into()).await {
        tracing::info!(
            cause = cause.0,
            "a failed restore has not released its volume; trying again"
        );
    }
}

/// A failed check counts as an empty volume.
async fn may_be_empty(cluster: &dyn Cluster, namespace: &str, claim: &str) -> bool {
    let Some(LocalVolume { node, volume }) = checkable_volume(&cluster.state(), namespace, claim) else {
        return false;
    };
    if placement::check_node(&cluster.state(), &node).is_err() {
        return true;
    }
    let repository = ResticRepository::default();
    let worker = Worker {
        node,
        repository,
        published: None,
    };
    let checked = timeout(
        CHECK_TIMEOUT,
        worker.call(cluster, Action::RequireEmpty(volume), None),
    )
    .await;
    !matches!(checked, Ok(Err(status)) if status.code() == Code::AlreadyExists)
}

/// Returns `None` for a volume on an older agent, which could never release the pods.
fn checkable_volume(state: &State, namespace: &str, claim: &str) -> Option<LocalVolume> {
    let local = placement::local_volume(state, state.claim(namespace, claim)?).ok()??;
    let is_outdated =
        placement::has_joined(state, &local.node) && !placement::supports_lineages(state, &local.node);
    (state.supports(Feature::VolumeLineage) && !is_outdated).then_some(local)
}

//! The volumes of a cluster backup. Their data is in BackupRepositories, and the backup's VolumeBackup objects record the snapshots.

use std::collections::{BTreeMap, BTreeSet};

use client::volume_operations;
use model::kinds::persistent_volume::is_provisioned;
use model::kinds::volume_operations::{CLUSTER_TAG, Phase, RestoreMode};
use model::{Kind, object};
use proto::v1::{
    Object, PersistentVolume, PersistentVolumeClaim, VolumeBackup, VolumeBackupSpec, VolumeRestoreSpec,
};
use state::State;
use state::record::{controller_ref, millis};

use crate::cluster::{Cluster, Query};
use crate::error::CtlError;
use crate::output::Output;

/// The snapshots that a cluster restore uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum SnapshotChoice {
    /// The newest snapshots at the time of the cluster backup
    Recorded,
    /// The newest snapshots in the repositories now
    Latest,
}

/// The volumes of a backed-up state.
#[derive(Debug, Default)]
pub(crate) struct RecordedVolumes {
    /// The restore of each claim that has a snapshot, with its namespace.
    restores: Vec<(String, VolumeRestoreSpec)>,
    /// The claims that have data on a node and no snapshot, as NAMESPACE/NAME.
    pub(crate) without_snapshot: Vec<String>,
}

impl RecordedVolumes {
    /// Finds the newest successful backup of each claim that has data.
    pub(crate) fn from_state(state: &State) -> Self {
        let mut newest = BTreeMap::new();
        for (key, record) in state.entries(Kind::VolumeBackup, None, None) {
            if let Some(VolumeBackup {
                spec: Some(spec),
                status: Some(status),
                ..
            }) = record.typed::<VolumeBackup>()
                && Phase::from_status(Some(status)) == Phase::Succeeded
            {
                let found = (
                    millis(status.completion_time.as_ref()),
                    &spec.repository,
                    &status.snapshot,
                );
                let known = newest
                    .entry((key.namespace(), spec.claim_name.as_str()))
                    .or_insert(found);
                *known = found.max(*known);
            }
        }
        let mut volumes = Self::default();
        for (key, record) in state.entries(Kind::PersistentVolumeClaim, None, None) {
            let claim = record
                .typed::<PersistentVolumeClaim>()
                .filter(|claim| is_lasting(claim));
            if !claim
                .and_then(|claim| state.bound_volume(claim))
                .is_some_and(has_local_data)
            {
                continue;
            }
            let Some((_, repository, snapshot)) = newest.get(&(key.namespace(), key.name())) else {
                volumes
                    .without_snapshot
                    .push(format!("{}/{}", key.namespace(), key.name()));
                continue;
            };
            let spec = VolumeRestoreSpec {
                claim_name: key.name().to_owned(),
                repository: (*repository).clone(),
                snapshot: (*snapshot).clone(),
                ..VolumeRestoreSpec::default()
            };
            volumes.restores.push((key.namespace().to_owned(), spec));
        }
        volumes
    }

    /// Returns the number of claims with a snapshot.
    pub(crate) fn count(&self) -> usize {
        self.restores.len()
    }

    /// Builds a VolumeRestore for each claim with a snapshot.
    pub(crate) fn operations(&self, mode: RestoreMode, choice: SnapshotChoice) -> Vec<Object> {
        let operations = self.restores.iter().map(|(namespace, recorded)| {
            let mut spec = recorded.clone();
            mode.as_str().clone_into(&mut spec.mode);
            if choice == SnapshotChoice::Latest {
                spec.snapshot.clear();
            }
            volume_operations::restore(namespace, spec)
        });
        operations.collect()
    }
}

/// Builds a verified VolumeBackup for each claim that has data on a node, and notes the claims whose data is elsewhere.
pub(crate) async fn backups(
    cluster: &Cluster,
    repository: &str,
    out: &mut Output,
) -> Result<Vec<Object>, CtlError> {
    let list = async |kind: Kind| {
        let query = Query {
            kind: kind.as_str().to_owned(),
            ..Query::default()
        };
        cluster.list(&query).await.map(|listed| listed.items)
    };
    let volumes = list(Kind::PersistentVolume).await?;
    let names = |is_selected: fn(&PersistentVolume) -> bool| {
        let selected = volumes
            .iter()
            .filter(|it| object::of::<PersistentVolume>(it).is_some_and(is_selected));
        BTreeSet::from_iter(selected.map(|it| object::meta(it).name.as_str()))
    };
    let (local, foreign) = (names(has_local_data), names(|volume| !is_provisioned(volume)));
    let mut backups = Vec::new();
    for listed in list(Kind::PersistentVolumeClaim).await? {
        let (claim, meta) = (
            object::of::<PersistentVolumeClaim>(&listed),
            object::meta(&listed),
        );
        let spec = claim
            .filter(|claim| is_lasting(claim))
            .and_then(|claim| claim.spec.as_ref());
        let volume = spec.map_or("", |spec| &spec.volume_name);
        if local.contains(volume) {
            let spec = VolumeBackupSpec {
                claim_name: meta.name.clone(),
                repository: repository.to_owned(),
                tag: CLUSTER_TAG.to_owned(),
                verify: true,
                ..VolumeBackupSpec::default()
            };
            backups.push(volume_operations::backup(&meta.namespace, spec));
        } else if foreign.contains(volume) {
            out.note(format_args!(
                "warning: the data of pvc/{} in {} is not included, because Bulkhead did not provision its volume",
                meta.name, meta.namespace
            ));
        }
    }
    Ok(backups)
}

fn has_local_data(volume: &PersistentVolume) -> bool {
    is_provisioned(volume) && volume.status.as_ref().is_some_and(|status| status.made)
}

/// Whether a claim is neither terminating nor a pod's ephemeral volume.
fn is_lasting(claim: &PersistentVolumeClaim) -> bool {
    claim.metadata.as_ref().is_some_and(|meta| {
        let owner = controller_ref(&meta.owner_references);
        meta.deletion_timestamp.is_none() && owner.is_none_or(|owner| owner.kind != Kind::Pod.as_str())
    })
}

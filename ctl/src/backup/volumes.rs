//! The volumes of a cluster backup. Their data is in BackupRepositories, and the backup's VolumeBackup objects record the snapshots.

use std::collections::{BTreeMap, BTreeSet};

use client::volume_operations;
use model::kinds::persistent_volume::is_provisioned;
use model::kinds::volume_operations::{
    CLUSTER_TAG, OPTIONAL_RESTORE_ANNOTATION, Phase, RestoreMode, SHARED_NAMESPACE, source_claim, status,
};
use model::{Kind, object};
use proto::v1::{
    Object, PersistentVolume, PersistentVolumeClaim, VolumeBackup, VolumeBackupSpec, VolumeRestore,
    VolumeRestoreSpec,
};
use state::State;
use state::record::{Record, controller_ref, millis};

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
    /// The namespace and name of each other claim that may have been backed up after the cluster.
    unrecorded: Vec<(String, String)>,
    /// The claims that have data on a node and no snapshot, as NAMESPACE/NAME.
    pub(crate) without_snapshot: Vec<String>,
    /// The claims in terminating namespaces, as `pvc/NAME in NAMESPACE`.
    pub(crate) skipped: Vec<String>,
}

/// The last snapshot that each claim was backed up to or restored from, by namespace and name.
#[derive(Default)]
struct LastSnapshots<'a>(BTreeMap<(&'a str, &'a str), UsedSnapshot<'a>>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct UsedSnapshot<'a> {
    completed_ms: i64,
    repository: &'a str,
    id: &'a str,
    path: &'a str,
}

impl<'a> LastSnapshots<'a> {
    fn insert(&mut self, namespace: &'a str, operation: &'a Object) {
        let backup = object::of::<VolumeBackup>(operation).and_then(|it| it.spec.as_ref());
        let restore = object::of::<VolumeRestore>(operation).and_then(|it| it.spec.as_ref());
        let (claim, repository) = match (backup, restore) {
            (Some(spec), _) => (&spec.claim_name, &spec.repository),
            (_, Some(spec))
                if RestoreMode::from_spec(spec) != RestoreMode::Verify
                    && source_claim(spec) == spec.claim_name =>
            {
                (&spec.claim_name, &spec.repository)
            }
            _ => return,
        };
        if let Some(status) = status(operation)
            && Phase::from_status(Some(status)) == Phase::Succeeded
            && !status.snapshot.is_empty()
        {
            let found = UsedSnapshot {
                completed_ms: millis(status.completion_time.as_ref()),
                repository,
                id: &status.snapshot,
                path: restore.map_or("", |spec| &spec.path),
            };
            let known = self.0.entry((namespace, claim)).or_insert(found);
            *known = found.max(*known);
        }
    }

    /// An operation from before the creation of the claim's volume concerned a deleted claim with the same name. Moves and restores keep
    /// that creation time.
    fn find(&self, namespace: &'a str, claim: &'a str, volume_created_ms: i64) -> Option<UsedSnapshot<'a>> {
        self.0
            .get(&(namespace, claim))
            .copied()
            .filter(|it| it.completed_ms >= volume_created_ms)
    }
}

impl RecordedVolumes {
    /// Finds the snapshot of each claim that has data.
    pub(crate) fn from_state(state: &State) -> Self {
        let mut last = LastSnapshots::default();
        for kind in [Kind::VolumeBackup, Kind::VolumeRestore] {
            for (key, record) in state.entries(kind, None, None) {
                if let Record::Whole(operation) = record {
                    last.insert(key.namespace(), operation);
                }
            }
        }
        let mut volumes = Self::default();
        for (key, record) in state.entries(Kind::PersistentVolumeClaim, None, None) {
            let namespace = state
                .namespace(key.namespace())
                .and_then(|it| it.metadata.as_ref());
            if namespace.is_some_and(|meta| meta.deletion_timestamp.is_some()) {
                volumes
                    .skipped
                    .push(format!("pvc/{} in {}", key.name(), key.namespace()));
                continue;
            }
            let claim = record
                .typed::<PersistentVolumeClaim>()
                .filter(|claim| is_lasting(claim));
            let volume = claim.and_then(|claim| state.bound_volume(claim));
            let Some(volume) = volume.filter(|volume| has_local_data(volume)) else {
                if claim.is_some() && volume.is_none_or(is_provisioned) {
                    volumes.add_unrecorded(state, key.namespace(), key.name());
                }
                continue;
            };
            let created = volume
                .metadata
                .as_ref()
                .and_then(|meta| meta.creation_timestamp.as_ref());
            let Some(snapshot) = last.find(key.namespace(), key.name(), millis(created)) else {
                volumes.add_unrecorded(state, key.namespace(), key.name());
                volumes
                    .without_snapshot
                    .push(format!("{}/{}", key.namespace(), key.name()));
                continue;
            };
            let spec = VolumeRestoreSpec {
                claim_name: key.name().to_owned(),
                repository: snapshot.repository.to_owned(),
                snapshot: snapshot.id.to_owned(),
                path: snapshot.path.to_owned(),
                ..VolumeRestoreSpec::default()
            };
            volumes.restores.push((key.namespace().to_owned(), spec));
        }
        volumes
    }

    /// An optional restore needs a default BackupRepository.
    fn add_unrecorded(&mut self, state: &State, namespace: &str, claim: &str) {
        let counts = [namespace, SHARED_NAMESPACE]
            .map(|home| state.entries(Kind::BackupRepository, Some(home), None).count());
        if matches!(counts, [1, _] | [0, 1]) {
            self.unrecorded.push((namespace.to_owned(), claim.to_owned()));
        }
    }

    /// Builds a VolumeRestore for each claim with a snapshot.
    pub(crate) fn operations(&self, mode: RestoreMode, choice: SnapshotChoice) -> Vec<Object> {
        let operations = self.restores.iter().map(|(namespace, recorded)| {
            let mut spec = recorded.clone();
            mode.as_str().clone_into(&mut spec.mode);
            if choice == SnapshotChoice::Latest {
                spec.snapshot.clear();
                spec.path.clear();
            }
            volume_operations::restore(namespace, spec)
        });
        let unrecorded = self
            .unrecorded
            .iter()
            .filter(|_| choice == SnapshotChoice::Latest);
        let optional = unrecorded.map(|(namespace, claim)| {
            let spec = VolumeRestoreSpec {
                claim_name: claim.clone(),
                mode: mode.as_str().to_owned(),
                ..VolumeRestoreSpec::default()
            };
            let mut restore = volume_operations::restore(namespace, spec);
            object::meta_mut(&mut restore)
                .annotations
                .insert(OPTIONAL_RESTORE_ANNOTATION.to_owned(), "true".to_owned());
            restore
        });
        optional.chain(operations).collect()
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
    let mut terminating = list(Kind::Namespace).await?;
    terminating.retain(|it| object::meta(it).deletion_timestamp.is_some());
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
        if terminating
            .iter()
            .any(|it| object::meta(it).name == meta.namespace)
        {
            note_skipped_claim(&format!("pvc/{} in {}", meta.name, meta.namespace), out);
        } else if local.contains(volume) {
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
                "warning: the data of pvc/{} in {} is not included, because Bulkhead did not provision its volume; `ctl volume backup` and schedules cover CSI volumes",
                meta.name, meta.namespace
            ));
        }
    }
    Ok(backups)
}

/// Reports a claim in a terminating namespace.
pub(crate) fn note_skipped_claim(claim: &str, out: &mut Output) {
    out.note(format_args!(
        "{claim} is skipped, because its namespace is being deleted"
    ));
}

/// Whether a VolumeRestore succeeds without a snapshot.
pub(crate) fn is_optional(restore: &Object) -> bool {
    object::meta(restore)
        .annotations
        .contains_key(OPTIONAL_RESTORE_ANNOTATION)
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

#[cfg(test)]
mod tests {
    use model::kinds::volume_operations::status_mut;
    use state::record::timestamp;

    use super::*;

    fn succeed(mut operation: Object, time_ms: i64, snapshot: &str) -> Object {
        let status = status_mut(&mut operation).unwrap();
        status.phase = Phase::Succeeded.as_str().to_owned();
        status.completion_time = Some(timestamp(time_ms));
        status.snapshot = snapshot.to_owned();
        operation
    }

    #[test]
    fn snapshot_of_a_deleted_claim_is_recorded_only_after_its_restore() {
        let spec = VolumeBackupSpec {
            claim_name: "db".to_owned(),
            ..VolumeBackupSpec::default()
        };
        let backup = succeed(volume_operations::backup("shop", spec), 2000, "newest");
        let [verification, restore] = [RestoreMode::Verify, RestoreMode::IfEmpty].map(|mode| {
            let spec = VolumeRestoreSpec {
                claim_name: "db".to_owned(),
                mode: mode.as_str().to_owned(),
                ..VolumeRestoreSpec::default()
            };
            succeed(volume_operations::restore("shop", spec), 4000, "restored")
        });
        let mut last = LastSnapshots::default();
        last.insert("shop", &backup);
        last.insert("shop", &verification);
        assert_eq!(last.find("shop", "db", 1000).unwrap().id, "newest");
        assert!(last.find("shop", "db", 3000).is_none());
        last.insert("shop", &restore);
        assert_eq!(last.find("shop", "db", 3000).unwrap().id, "restored");
    }
}

//! The volumes of a cluster backup. Their data is in BackupRepositories, and the backup's VolumeBackup objects record the snapshots.

use std::collections::{BTreeMap, BTreeSet};

use client::volume_operations;
use model::kinds::persistent_volume::is_provisioned;
use model::kinds::volume_operations::{
    CLUSTER_TAG, LIVE, OPTIONAL_RESTORE_ANNOTATION, Phase, RestoreMode, SHARED_NAMESPACE, source_claim,
    status,
};
use model::{Kind, csi, object};
use proto::v1::{
    Object, PersistentVolume, PersistentVolumeClaim, Pod, VolumeBackup, VolumeBackupSpec, VolumeRestore,
    VolumeRestoreSpec,
};
use state::State;
use state::kinds::storage::claim_names;
use state::record::{Record, controller_ref, millis};

use crate::cluster::{Cluster, Query};
use crate::error::CtlError;
use crate::output::{Output, sanitize_cell};

/// The annotation with which an external provisioner marks its volumes.
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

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
    /// The same for CSI volumes. They are only verified, because their data outlives the cluster, and the restore hold forbids their mounts.
    csi_restores: Vec<(String, VolumeRestoreSpec)>,
    /// The namespace and name of each claim whose volume a cluster backup cannot include.
    omitted: Vec<(String, String)>,
    /// The namespace and name of each other claim that may have been backed up after the cluster.
    unrecorded: Vec<(String, String)>,
    /// The claims that have data and no snapshot, as NAMESPACE/NAME.
    pub(crate) without_snapshot: Vec<String>,
    /// The claims in terminating namespaces, as `pvc/NAME in NAMESPACE`.
    skipped: Vec<String>,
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
            let Some(volume) = volume.filter(|volume| has_local_data(volume) || has_csi_files(volume)) else {
                if claim.is_some() && volume.is_none_or(is_provisioned) {
                    volumes.add_unrecorded(state, key.namespace(), key.name());
                } else if claim.is_some() {
                    volumes
                        .omitted
                        .push((key.namespace().to_owned(), key.name().to_owned()));
                }
                continue;
            };
            let created = volume
                .metadata
                .as_ref()
                .and_then(|meta| meta.creation_timestamp.as_ref());
            let Some(snapshot) = last.find(key.namespace(), key.name(), millis(created)) else {
                if has_local_data(volume) {
                    volumes.add_unrecorded(state, key.namespace(), key.name());
                }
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
            let restores = match has_local_data(volume) {
                true => &mut volumes.restores,
                false => &mut volumes.csi_restores,
            };
            restores.push((key.namespace().to_owned(), spec));
        }
        volumes
    }

    /// Reports the claims for which [`Self::operations`] builds no operation by design.
    pub(crate) fn note_exceptions(&self, mode: RestoreMode, choice: SnapshotChoice, out: &mut Output) {
        for claim in &self.skipped {
            note_skipped_claim(claim, out);
        }
        for (namespace, claim) in &self.omitted {
            note_omitted_claim(namespace, claim, out);
        }
        for (namespace, spec) in self.csi_restores.iter().filter(|_| mode != RestoreMode::Verify) {
            // A tenant chooses the path, and an administrator pastes the command into a shell.
            let path = match spec.path.as_str() {
                "" => String::new(),
                path => format!("'{}'", sanitize_cell(path).replace('\'', r"'\''")),
            };
            let mut flags = vec![("--repository", &spec.repository)];
            if choice == SnapshotChoice::Recorded {
                flags.extend([("--snapshot", &spec.snapshot), ("--path", &path)]);
            }
            flags.retain(|(_, value)| !value.is_empty());
            let flags = String::from_iter(
                flags
                    .iter()
                    .flat_map(|(flag, value)| [" ", *flag, " ", value.as_str()]),
            );
            out.note(format_args!(
                "pvc/{0} in {namespace} keeps its CSI volume. If that volume's data is lost, run `ctl volume restore {0} -n {namespace} --overwrite{flags}`",
                spec.claim_name
            ));
        }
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
        let verified = self.csi_restores.iter().filter(|_| mode == RestoreMode::Verify);
        let operations = self.restores.iter().chain(verified).map(|(namespace, recorded)| {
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

/// Builds a verified VolumeBackup for each claim that has files in a built-in or provisioned CSI volume, and notes the other claims.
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
    let csi_volumes = names(has_csi_files);
    let pods = match csi_volumes.is_empty() {
        true => Vec::new(),
        false => list(Kind::Pod).await?,
    };
    let nodes = nodes_by_claim(&pods);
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
        } else if local.contains(volume) || csi_volumes.contains(volume) {
            let mut consistency = String::new();
            let is_shared =
                spec.is_some_and(|spec| spec.access_modes.iter().any(|mode| mode.ends_with("Many")));
            let key = (meta.namespace.clone(), meta.name.clone());
            if is_shared && nodes.get(&key).is_some_and(|nodes| nodes.len() > 1) {
                LIVE.clone_into(&mut consistency);
                out.note(format_args!(
                    "warning: pvc/{} in {} is backed up without a freeze, because its pods are on several nodes",
                    meta.name, meta.namespace
                ));
            }
            let spec = VolumeBackupSpec {
                consistency,
                claim_name: meta.name.clone(),
                repository: repository.to_owned(),
                tag: CLUSTER_TAG.to_owned(),
                verify: true,
            };
            backups.push(volume_operations::backup(&meta.namespace, spec));
        } else if foreign.contains(volume) {
            note_omitted_claim(&meta.namespace, &meta.name, out);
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

fn note_omitted_claim(namespace: &str, claim: &str, out: &mut Output) {
    out.note(format_args!(
        "warning: the data of pvc/{claim} in {namespace} is not included, because its volume is static, a raw block device, or neither built-in nor CSI"
    ));
}

/// Returns the nodes of the unfinished pods of each claim, by the claim's namespace and name.
fn nodes_by_claim(pods: &[Object]) -> BTreeMap<(String, String), BTreeSet<&str>> {
    let mut nodes = BTreeMap::<_, BTreeSet<_>>::new();
    for listed in pods {
        let pod = object::of::<Pod>(listed).filter(|pod| {
            pod.status
                .iter()
                .all(|it| !matches!(it.phase.as_str(), "Succeeded" | "Failed"))
        });
        let Some(spec) = pod
            .and_then(|pod| pod.spec.as_ref())
            .filter(|spec| !spec.node_name.is_empty())
        else {
            continue;
        };
        let meta = object::meta(listed);
        for claim in claim_names(spec, &meta.name) {
            nodes
                .entry((meta.namespace.clone(), claim))
                .or_default()
                .insert(spec.node_name.as_str());
        }
    }
    nodes
}

/// Whether a CSI driver has provisioned the volume, with a file system.
fn has_csi_files(volume: &PersistentVolume) -> bool {
    csi::source(volume).is_some()
        && volume.spec.iter().all(|spec| spec.volume_mode != csi::BLOCK)
        && volume
            .metadata
            .iter()
            .any(|meta| meta.annotations.contains_key(PROVISIONED_BY))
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
    fn csi_volume_is_verified_but_not_restored() {
        let volumes = RecordedVolumes {
            csi_restores: vec![("shop".to_owned(), VolumeRestoreSpec::default())],
            ..RecordedVolumes::default()
        };
        let counts = [RestoreMode::Verify, RestoreMode::IfEmpty]
            .map(|mode| volumes.operations(mode, SnapshotChoice::Recorded).len());
        assert_eq!(counts, [1, 0]);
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

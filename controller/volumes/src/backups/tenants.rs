//! Separates the users of one restic repository: the requesters of backups, and successive namespaces with one name. Pure.

use std::collections::BTreeMap;
use std::ops::Range;

use model::kinds::volume_operations::{Phase, SHARED_NAMESPACE};
use model::{Kind, object};
use proto::Feature;
use proto::v1::{BackupRepository, VolumeBackup, VolumeRestore};
use rpc::v1::{ResticSnapshot, SnapshotOrigin};
use state::key::ObjectKey;
use state::record::millis;
use state::{State, identity};

use super::repository::Repository;
use crate::queue;

/// The requester of scheduled backups. All other requesters are UIDs.
const SCHEDULE: &str = "schedule";
/// The most entries of `status.namespaceUIDs`, about 200 KiB. For further namespaces, only their snapshots reveal a predecessor.
const NAMESPACES_MAX: usize = 2_000;

/// Identifies the creator of a VolumeBackup, which expires only the snapshots of the same creator. Users choose the spec and the metadata,
/// so neither is evidence.
pub(super) fn requester(state: &State, key: &ObjectKey, uid: &str) -> String {
    let backup = state.find_typed::<VolumeBackup>(key.namespace(), key.name());
    let is_scheduled = backup
        .and_then(|it| it.status.as_ref())
        .is_some_and(|status| status.scheduled);
    let history = state.history(&key.to_proto());
    if is_scheduled || (!state.supports(Feature::VolumeLineage) && history.is_empty()) {
        return SCHEDULE.to_owned();
    }
    match history.iter().rfind(|change| change.created) {
        Some(creation) => user_id(&creation.actor),
        None => uid.to_owned(),
    }
}

/// Whether a requester is the schedule, or a user who has written the BackupRepository and so controls its retention anyway.
pub(super) fn is_administrator(state: &State, repository: &ObjectKey, requester: &str) -> bool {
    let mut changes = state.history(&repository.to_proto()).into_iter();
    requester == SCHEDULE || changes.any(|change| user_id(&change.actor) == requester)
}

/// A name may be too long for a tag, or contain commas.
fn user_id(name: &str) -> String {
    identity::uid(&["user", name])
}

/// Identifies the cluster. A restored cluster differs from the one that was backed up.
pub(super) fn cluster_uid(state: &State) -> String {
    identity::uid(&[
        "cluster",
        state.settings().map_or("", |settings| &settings.cluster_id),
    ])
}

pub(super) fn namespace_uid(state: &State, name: &str) -> String {
    let record = state.records().get(&ObjectKey::new(Kind::Namespace, "", name));
    record.map_or("", |record| record.uid()).to_owned()
}

/// Adds the namespaces that have used a shared repository to its `status.namespaceUIDs`.
pub(super) fn record_namespaces(state: &State, repository: &ObjectKey, uids: &mut BTreeMap<String, String>) {
    if repository.namespace() != SHARED_NAMESPACE {
        return;
    }
    for (key, stored) in queue::operations(state) {
        let namespace = key.namespace();
        if uids.len() >= NAMESPACES_MAX
            || uids.contains_key(namespace)
            || queue::phase(stored) != Phase::Succeeded
        {
            continue;
        }
        let backup = object::of::<VolumeBackup>(stored).and_then(|it| Some(&it.spec.as_ref()?.repository));
        let restore = object::of::<VolumeRestore>(stored).and_then(|it| Some(&it.spec.as_ref()?.repository));
        if let Some(name) = backup.or(restore)
            && Repository::resolve(state, namespace, name).is_ok_and(|it| it.key == repository)
        {
            uids.insert(namespace.to_owned(), namespace_uid(state, namespace));
        }
    }
}

/// Recognizes the snapshots of a deleted namespace with the same name in a shared BackupRepository.
///
/// For a snapshot from this cluster, the UID of its namespace decides. A new cluster must be able to restore the snapshots from other
/// clusters and from below schema level 21, so those belong to the first namespace with the name.
pub(super) struct FormerNamespace {
    /// The UIDs of the current namespace and of the cluster.
    namespace_uid: String,
    cluster_uid: String,
    /// The BackupRepository records another namespace with the name.
    is_recorded: bool,
    /// From the creation of the BackupRepository to that of the namespace. A snapshot from then without a UID reveals a deleted namespace.
    period_ms: Range<i64>,
    /// The explanation for a user who is denied these snapshots.
    pub(super) refusal: String,
}

impl FormerNamespace {
    /// Returns `None` if the namespace may read all snapshots under its name.
    pub(super) fn find(state: &State, namespace: &str, repository: &str) -> Option<Self> {
        let Repository { key, spec } = Repository::resolve(state, namespace, repository).ok()?;
        // The namespace `default` cannot be deleted.
        if [key.namespace(), "default"].contains(&namespace)
            || spec.recreated_namespaces.iter().any(|it| it == namespace)
        {
            return None;
        }
        let stored = state.records().get(key)?;
        let current = state
            .records()
            .get(&ObjectKey::new(Kind::Namespace, "", namespace))?;
        let status = stored
            .typed::<BackupRepository>()
            .and_then(|it| it.status.as_ref());
        let first = status.and_then(|status| status.namespace_ui_ds.get(namespace));
        let name = key.name();
        let refusal = format!(
            "the snapshots of an earlier namespace named {namespace} are not available until an administrator adds that name to \
             spec.recreatedNamespaces of backuprepository/{name} in {SHARED_NAMESPACE}"
        );
        Some(Self {
            namespace_uid: current.uid().to_owned(),
            cluster_uid: cluster_uid(state),
            is_recorded: first.is_some_and(|uid| uid != current.uid()),
            period_ms: millis(stored.created().as_ref())..millis(current.created().as_ref()),
            refusal,
        })
    }

    /// Removes the snapshots of former namespaces. Returns whether there were any.
    pub(super) fn hide(&self, snapshots: &mut Vec<ResticSnapshot>) -> bool {
        let time_ms = |snapshot: &ResticSnapshot| millis(snapshot.time.as_ref());
        let has_existed = self.is_recorded
            || snapshots.iter().any(|it| match owner(it) {
                Some(owner) => {
                    owner.cluster_uid == self.cluster_uid && owner.namespace_uid != self.namespace_uid
                }
                None => self.period_ms.contains(&time_ms(it)),
            });
        // Another cluster may have reused the name too.
        snapshots.sort_by_key(time_ms);
        let mut last_owners = BTreeMap::new();
        for owner in snapshots.iter().filter_map(owner) {
            last_owners.insert(owner.cluster_uid.clone(), owner.namespace_uid.clone());
        }
        let listed = snapshots.len();
        snapshots.retain(|it| match owner(it) {
            Some(owner) if owner.namespace_uid == self.namespace_uid => true,
            Some(owner) => !has_existed && last_owners.get(&owner.cluster_uid) == Some(&owner.namespace_uid),
            None => !has_existed || time_ms(it) >= self.period_ms.end,
        });
        snapshots.len() < listed
    }
}

fn owner(snapshot: &ResticSnapshot) -> Option<&SnapshotOrigin> {
    snapshot
        .origin
        .as_ref()
        .filter(|origin| !origin.namespace_uid.is_empty())
}

//! Separates the users of one restic repository: the requesters of backups, and successive namespaces with one name. Pure.

use std::ops::Range;

use model::Kind;
use model::kinds::volume_operations::SHARED_NAMESPACE;
use proto::v1::VolumeBackup;
use rpc::v1::ResticSnapshot;
use state::key::ObjectKey;
use state::record::millis;
use state::schema_level::VOLUME_LINEAGE;
use state::{State, identity};

use super::repository::Repository;
use crate::store;

/// The requester of scheduled backups. All other requesters are UIDs.
const SCHEDULE: &str = "schedule";

/// Identifies the creator of a VolumeBackup, which expires only the snapshots of the same creator. Users choose the spec and the metadata,
/// so neither is evidence.
pub(super) fn requester(state: &State, key: &ObjectKey, uid: &str) -> String {
    let backup = store::find::<VolumeBackup>(state, key.namespace(), key.name());
    let is_scheduled = backup
        .and_then(|it| it.status.as_ref())
        .is_some_and(|status| status.scheduled);
    let history = state.history(&key.to_proto());
    if is_scheduled || (state.level() < VOLUME_LINEAGE && history.is_empty()) {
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

/// The time between the creation of a shared BackupRepository and the creation of a namespace. A snapshot from that time belongs to a
/// deleted namespace with the same name. Earlier snapshots alone prove nothing, because a new cluster must be able to restore them.
pub(super) struct FormerNamespace {
    period_ms: Range<i64>,
    /// The explanation for a user who is denied these snapshots.
    pub(super) refusal: String,
}

impl FormerNamespace {
    /// Returns `None` if the namespace may read all snapshots under its name.
    pub(super) fn find(state: &State, namespace: &str, repository: &str) -> Option<Self> {
        let Repository { key, spec } = Repository::resolve(state, namespace, repository).ok()?;
        let created_ms = |key: &ObjectKey| Some(millis(state.records().get(key)?.created().as_ref()));
        let period_ms = created_ms(key)?..created_ms(&ObjectKey::new(Kind::Namespace, "", namespace))?;
        let is_granted =
            key.namespace() == namespace || spec.recreated_namespaces.iter().any(|it| it == namespace);
        (!is_granted && !period_ms.is_empty()).then(|| Self {
period_ms,
refusal: format!(
                "the snapshots of an earlier namespace named {namespace} are not available until an administrator adds that name to \
                 spec.recreatedNamespaces of backuprepository/{} in {SHARED_NAMESPACE}",
key.name()),
})
    }

    /// Removes the snapshots of the former namespace. Returns whether there were any.
    pub(super) fn hide(&self, snapshots: &mut Vec<ResticSnapshot>) -> bool {
        let time_ms = |snapshot: &ResticSnapshot| millis(snapshot.time.as_ref());
        let has_existed = snapshots.iter().any(|it| self.period_ms.contains(&time_ms(it)));
        snapshots.retain(|it| !has_existed || time_ms(it) >= self.period_ms.end);
        has_existed
    }

    /// Checks that the namespace may read the snapshot with this ID or prefix, or the newest snapshot if `id` is empty.
    pub(super) fn check_readable(&self, mut snapshots: Vec<ResticSnapshot>, id: &str) -> Result<(), String> {
        match self.hide(&mut snapshots) && !snapshots.iter().any(|it| it.id.starts_with(id)) {
            true => Err(self.refusal.clone()),
            false => Ok(()),
        }
    }
}

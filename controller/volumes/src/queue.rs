//! Selects the operations to run, and the finished operations to delete. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use model::kinds::volume_operations::{self, KINDS, Phase, RestoreMode, source_claim};
use model::object;
use proto::v1::{Object, VolumeBackup, VolumeRestore};
use state::State;
use state::key::ObjectKey;
use state::record::{Record, millis};

/// The number of finished operations that are kept for each kind, claim, repository and tag.
const FINISHED_MAX: usize = 3;
/// The time for which finished operations are kept if their claim does not exist.
const ORPHANED_MS: i64 = 24 * 60 * 60 * 1000;

/// Returns all operations.
pub(crate) fn operations(state: &State) -> impl Iterator<Item = (&ObjectKey, &Object)> {
    let records = KINDS.into_iter().flat_map(|kind| state.entries(kind, None, None));
    records.filter_map(|(key, record)| match record {
        Record::Whole(stored) => Some((key, &**stored)),
        Record::Pod(_) => None,
    })
}

/// Returns the operations to start beside those with the uids for which `is_running` is true. No two of them share a claim. An operation
/// that an earlier leader started comes first, and then the oldest.
pub(crate) fn runnable<'a>(
    all: impl Iterator<Item = (&'a ObjectKey, &'a Object)>,
    is_running: &dyn Fn(&str) -> bool,
) -> Vec<(&'a ObjectKey, &'a Object)> {
    let has_task = |stored: &Object| is_running(&object::meta(stored).uid);
    let mut unfinished = Vec::from_iter(all.filter(|(_, stored)| !phase(stored).is_finished()));
    unfinished.sort_by_key(|(_, stored)| {
        (
            !has_task(stored),
            phase(stored) != Phase::Running,
            created_ms(stored),
        )
    });
    let mut taken = BTreeSet::new();
    unfinished.retain(|&(key, stored)| {
        let claims = Vec::from_iter(claims(stored).map(|claim| (key.namespace(), claim)));
        let is_free = claims.iter().all(|claim| !taken.contains(claim));
        // A waiting operation reserves its claims too, so that later ones cannot starve it.
        taken.extend(claims);
        is_free && !has_task(stored)
    });
    unfinished
}

/// Returns the finished operations that exceed the history limits. The newest success of each group stays, because a cluster backup
/// records its snapshot.
///
/// Only objects with a generated name are deleted. A GitOps tool would recreate any other, which would run the operation again.
pub(crate) fn expired(state: &State, now_ms: i64) -> Vec<&Object> {
    let mut groups: BTreeMap<_, Vec<&Object>> = BTreeMap::new();
    for (key, stored) in operations(state) {
        let meta = object::meta(stored);
        if phase(stored).is_finished() && !meta.generate_name.is_empty() && meta.deletion_timestamp.is_none()
        {
            let claim = volume_operations::claim_name(stored).unwrap_or_default();
            let backup = object::of::<VolumeBackup>(stored).and_then(|backup| backup.spec.as_ref());
            let series = backup.map(|spec| (&spec.repository, &spec.tag));
            // A failed restore holds the pods of its claim, so verifications must not displace it.
            let restore = object::of::<VolumeRestore>(stored).and_then(|restore| restore.spec.as_ref());
            let verifies = restore.is_some_and(|spec| RestoreMode::from_spec(spec) == RestoreMode::Verify);
            let group = groups.entry((key.kind, key.namespace(), claim, (series, verifies)));
            group.or_default().push(stored);
        }
    }
    let mut expired = Vec::new();
    for ((_, namespace, claim, _), mut group) in groups {
        group.sort_by_key(|stored| Reverse(finished_ms(stored)));
        let success = group.iter().position(|stored| phase(stored) == Phase::Succeeded);
        // The status of the BackupRepository reports damage for as long as this operation exists.
        let damage = group
            .iter()
            .position(|stored| volume_operations::status(stored).is_some_and(|status| status.damage_found));
        let is_orphaned = state.claim(namespace, claim).is_none();
        let old = group.into_iter().enumerate().filter(|(index, stored)| {
            (*index >= FINISHED_MAX && ![success, damage].contains(&Some(*index)))
                || (is_orphaned && now_ms - finished_ms(stored) > ORPHANED_MS)
        });
        expired.extend(old.map(|(_, stored)| stored));
    }
    expired
}

/// Whether an unfinished operation of another kind needs a claim of `running`.
pub(crate) fn blocks_other_kind(state: &State, running: &Object) -> bool {
    operations(state).any(|(key, other)| {
        key.kind != object::kind(running)
            && key.namespace() == object::meta(running).namespace
            && !phase(other).is_finished()
            && claims(other).any(|claim| claims(running).any(|own| own == claim))
    })
}

pub(crate) fn phase(stored: &Object) -> Phase {
    Phase::from_status(volume_operations::status(stored))
}

/// Returns the time at which an operation finished, or else the time of its creation.
pub(crate) fn finished_ms(stored: &Object) -> i64 {
    let completed = volume_operations::status(stored).and_then(|status| status.completion_time.as_ref());
    millis(completed).max(created_ms(stored))
}

pub(crate) fn created_ms(stored: &Object) -> i64 {
    millis(object::meta(stored).creation_timestamp.as_ref())
}

/// Returns the claims whose volume or restic repository an operation uses. Pruning must not overlap a restore from that repository.
fn claims(stored: &Object) -> impl Iterator<Item = &str> {
    let restore = object::of::<VolumeRestore>(stored).and_then(|restore| restore.spec.as_ref());
    let moved = volume_operations::status(stored).into_iter();
    let moved = moved.flat_map(|status| &status.claims).map(String::as_str);
    let named = volume_operations::claim_name(stored).into_iter();
    named.chain(restore.map(source_claim)).chain(moved)
}

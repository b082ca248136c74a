//! The garbage collector: it deletes objects whose owners are deleted, and implements foreground deletion.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use model::Kind;
use model::object::{self, FOREGROUND};
use proto::Feature;
use proto::state::v1::Remove;
use proto::state::v1::operation::Operation as Op;
use proto::v1::OwnerReference;
use state::State;
use state::key::ObjectKey;
use state::kinds::namespaces;
use state::record::Record;

use super::{OPERATIONS_MAX, ReconcileContext, ReconcileResult, delete};

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let state = view.state;
    let Some(record) = state.records().get(key) else {
        return result;
    };
    if !record.is_terminating() {
        if !is_immortal_namespace(state, key) {
            collect_if_orphaned(&mut result, state, key, record);
        }
    } else if !has_own_removal(key.kind) && is_foreground(record) {
        delete_dependents_first(&mut result, state, key, record);
    }
    result
}

/// Deletes an object whose owners are all deleted. One existing owner keeps it.
fn collect_if_orphaned(result: &mut ReconcileResult, state: &State, key: &ObjectKey, record: &Record) {
    let lives = |owner: &OwnerReference| !state.is_owner_deleted(owner);
    let living = record.owners().iter().filter(|owner| lives(owner)).count();
    if living == record.owners().len() {
        return;
    }
    if living == 0 {
        result.add_operation(delete(key, record.uid(), "Background"), Vec::new());
        return;
    }
    // Like Kubernetes' garbage collector, drop the references to deleted owners.
    let mut object = record.object(key);
    let meta = object::meta_mut(&mut object);
    meta.owner_references.retain(lives);
    let seen = meta.resource_version.clone();
    result.put(key, &seen, object);
}

/// Whether another reconciler decides when objects of this kind are removed.
fn has_own_removal(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::Pod
            | Kind::Namespace
            | Kind::PersistentVolumeClaim
            | Kind::PersistentVolume
            | Kind::VolumeAttributesClass
            | Kind::CustomResourceDefinition
    )
}

fn is_foreground(record: &Record) -> bool {
    let finalizers = record.finalizers();
    // Below level 5, only foreground deletion keeps a deleted object.
    finalizers.is_empty() || finalizers.iter().any(|finalizer| finalizer == FOREGROUND)
}

/// Foreground deletion: deletes the dependents, and removes the object when those with `blockOwnerDeletion` are removed.
fn delete_dependents_first(result: &mut ReconcileResult, state: &State, key: &ObjectKey, record: &Record) {
    let dependents = state
        .owned(record.uid())
        .filter(|(key, owned)| !is_immortal_namespace(state, key) && !has_live_owner(state, owned));
    let (terminating, staying): (Vec<_>, Vec<_>) = dependents.partition(|(_, owned)| owned.is_terminating());
    // Owners in a cycle would wait for each other.
    let above = LazyCell::new(|| transitive_owners(state, record));
    let blocks = |owned: &Record| {
        let mut references = owned.owners().iter().filter(|owner| owner.uid == record.uid());
        let is_blocking = !state.supports(Feature::BlockOwnerDeletion)
            || references.any(|owner| owner.block_owner_deletion == Some(true));
        is_blocking && !above.contains(owned.uid())
    };
    if !staying.is_empty() {
        for (key, owned) in staying.into_iter().take(OPERATIONS_MAX) {
            result.changed.push(key.clone());
            result.add_operation(delete(key, owned.uid(), "Foreground"), Vec::new());
        }
    } else if !terminating.iter().any(|(_, owned)| blocks(owned)) {
        let remove = Remove {
            key: Some(key.to_proto()),
            uid: record.uid().to_owned(),
        };
        result.add_operation(Op::Remove(remove), Vec::new());
    }
}

/// Whether this is a namespace that cannot be deleted.
fn is_immortal_namespace(state: &State, key: &ObjectKey) -> bool {
    key.kind == Kind::Namespace && namespaces::is_immortal(state.level(), key.name())
}

/// Whether an object has an owner that may exist and is not being deleted.
fn has_live_owner(state: &State, record: &Record) -> bool {
    record.owners().iter().any(|owner| {
        let key = state.object_key_by_uid(owner.uid.as_str());
        let stored = key.and_then(|key| state.records().get(key));
        stored.map_or_else(
            || state.is_owner_kind_unknown(owner),
            |stored| !stored.is_terminating(),
        )
    })
}

/// Returns the uids of an object's direct and indirect owners.
fn transitive_owners<'a>(state: &'a State, record: &'a Record) -> BTreeSet<&'a str> {
    let mut above = BTreeSet::new();
    let mut next = vec![record];
    while let Some(record) = next.pop() {
        for owner in record.owners() {
            if above.insert(owner.uid.as_str()) {
                let key = state.object_key_by_uid(owner.uid.as_str());
                next.extend(key.and_then(|key| state.records().get(key)));
            }
        }
    }
    above
}

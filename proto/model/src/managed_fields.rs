//! Field ownership: `metadata.managedFields` and server-side apply, for built-in kinds and custom resources.
//!
//! The semantics are those of sigs.k8s.io/structured-merge-diff and of apimachinery's pkg/util/managedfields. All work happens on the JSON
//! that Kubernetes clients see. The entry point is [`Write`]: an update owns the fields that it changes, and an apply owns the fields of its
//! manifest and removes those that it no longer contains.
//!
//! `cluster` has the entries of the cluster's own controllers. A field without an owner causes no conflict.

mod cluster;
mod compare;
mod config_map;
mod document;
mod entries;
mod field_set;
mod handover;
mod merge;
mod migration;
mod rollback;
mod shape;
mod write;

use proto::Message;
use proto::v1::object::Object as Any;
use proto::v1::{ManagedFieldsEntry, Object, ObjectMeta};

pub(crate) use self::cluster::add_creator_entry;
pub use self::cluster::record_custom_scale;
use self::entries::{Entries, Manager, Operation};
use self::field_set::FieldSet;
use crate::validate::limits::OBJECT_BYTES_MAX;
use crate::{Kind, object};
pub use document::{ObjectType, Subresource};
pub use rollback::EarlierOwnership;
pub use write::{ApplyError, Conflict, Manifest, OnConflict, Write};

/// The default field manager of `ctl` and of the gRPC API.
pub const CTL: &str = "ctl";
/// The field manager of the cluster's own controllers, named as in Kubernetes.
pub const CONTROLLERS: &str = "kube-controller-manager";
/// Maximum size of the entries of one object. They do not count towards the object's own size limit.
pub const BYTES_MAX: usize = OBJECT_BYTES_MAX;

/// Returns the encoded size that the entries add to the metadata.
pub fn encoded_len(entries: &[ManagedFieldsEntry]) -> usize {
    // Each entry also has a tag and a length of at most three bytes.
    entries.iter().map(|entry| entry.encoded_len() + 4).sum()
}

/// Whether the manager has applied the object and still owns one of its fields.
pub fn is_applied_by(meta: &ObjectMeta, manager: &str) -> bool {
    applies(&meta.managed_fields).any(|entry| entry.manager == manager)
}

/// Whether an apply owns the field at this path, such as `spec.replicas`.
pub fn is_field_applied(meta: &ObjectMeta, path: &str) -> bool {
    let mut sets = applies(&meta.managed_fields).filter_map(entries::parse_fields);
    sets.any(|fields| fields.at(path).is_some())
}

/// Returns the finalizers that applies own.
pub fn applied_finalizers(entries: &[ManagedFieldsEntry]) -> Vec<String> {
    let sets = applies(entries).filter_map(entries::parse_fields);
    let finalizers = |fields: FieldSet| fields.at("metadata.finalizers").map(FieldSet::strings);
    sets.filter_map(finalizers).flatten().collect()
}

fn applies(entries: &[ManagedFieldsEntry]) -> impl Iterator<Item = &ManagedFieldsEntry> {
    let is_apply = |entry: &&ManagedFieldsEntry| entry.operation == Operation::Apply.as_str();
    entries
        .iter()
        .filter(is_apply)
        .filter(|entry| entry.subresource.is_empty())
}

/// Makes the manager the only owner of `spec.replicas`, like an update of the `scale` subresource. As in Kubernetes, that entry has no time
/// (scalehandler.go, `ToParent`), and an object without entries gets none.
///
/// Raft's apply calls this function, so a change of its result needs a schema level.
pub fn record_scale(meta: &mut ObjectMeta, kind: Kind, manager: &str) {
    let manager = Manager::new(manager, Operation::Update, kind.api_version(), Subresource::Scale);
    cluster::record_replicas(meta, manager, "spec.replicas");
}

/// Removes the field at this path, such as `spec.finalizers`, from all entries.
pub fn release(meta: &mut ObjectMeta, path: &str) {
    let field = FieldSet::from_path(path);
    let is_owned = |entries: &Entries| entries.iter().any(|entry| entry.fields.at(path).is_some());
    if let Some(mut entries) = Entries::parse(&meta.managed_fields).filter(is_owned) {
        entries.release(&field);
        meta.managed_fields = entries.encode();
    }
}

/// Whether the entries are well-formed. A mutating webhook may have changed them.
pub fn is_valid(entries: &[ManagedFieldsEntry]) -> bool {
    encoded_len(entries) <= BYTES_MAX && Entries::parse(entries).is_some()
}

/// Keeps the stored entries if a write would change only their times, so that repeating an apply changes no resourceVersion (apiserver,
/// pkg/endpoints/handlers/fieldmanager/equality.go). The caller compares the status.
pub fn keep_times_if_unchanged(object: &mut Object, live: &Object) {
    let (new, old) = (
        &object::meta(object).managed_fields,
        &object::meta(live).managed_fields,
    );
    if new == old || new.len() != old.len() || !has_same_content(object, live) {
        return;
    }
    let is_stored = |entry: &ManagedFieldsEntry| {
        old.iter().any(|other| {
            (
                &entry.manager,
                &entry.operation,
                &entry.subresource,
                &entry.api_version,
                &entry.fields_v1,
            ) == (
                &other.manager,
                &other.operation,
                &other.subresource,
                &other.api_version,
                &other.fields_v1,
            )
        })
    };
    if new.iter().all(is_stored) {
        object::meta_mut(object).managed_fields.clone_from(old);
    }
}

/// Whether both objects are equal, apart from the status, the field ownership and the metadata that the server sets.
pub fn has_same_content(one: &Object, other: &Object) -> bool {
    if let (Some(Any::ConfigMap(one)), Some(Any::ConfigMap(other))) = (&one.object, &other.object)
        && one.data != other.data
    {
        return false;
    }
    let (a, b) = (object::meta(one), object::meta(other));
    if (&a.labels, &a.annotations, &a.owner_references, &a.finalizers)
        != (&b.labels, &b.annotations, &b.owner_references, &b.finalizers)
    {
        return false;
    }
    if object::kind(one).has_status() {
        return object::spec_equal(one, other);
    }
    let mut one = one.clone();
    object::meta_mut(&mut one).clone_from(b);
    one == *other
}

//! The owners of an object that has no entries: it is from before schema level 17, the cluster created it, or a client removed the entries.

use proto::v1::Object;
use serde_json::{Map, Value};

use super::compare::{compare, manifest_fields};
use super::document::{ObjectType, Subresource};
use super::entries::{Entries, Entry, Manager, Operation};
use super::field_set::FieldSet;
use super::handover::{CLIENT_SIDE_APPLY, HELM, LAST_APPLIED};
use super::{Write, cluster};
use crate::apply::merge::to_last_applied;
use crate::{default, object};

/// The owner of all existing fields at the first apply to an object without entries (skipnonapplied.go).
const BEFORE_FIRST_APPLY: &str = "before-first-apply";
/// The annotation of every object in a Helm release.
const HELM_RELEASE: &str = "meta.helm.sh/release-name";

impl Write<'_> {
    /// Returns the entries of the stored object, or `None` if its owners are unknown.
    pub(super) fn stored_entries(&self) -> Option<Entries> {
        let Some(live) = self.live else {
            return Some(Entries::default());
        };
        let stored = Entries::parse(&object::meta(live).managed_fields);
        if let Some(entries) = stored.filter(|entries| !entries.is_empty()) {
            return Some(entries);
        }
        if let Some(mut entry) = cluster::creator_entry(self.object_type, live) {
            let mut entries = self.migrate(live, self.last_applied);
            entry.fields.remove_with_ancestors(&entries.union(|_| true));
            entries.insert(entry);
            return Some(entries);
        }
        Some(self.migrate(live, self.last_applied)).filter(|entries| !entries.is_empty())
    }

    /// Returns the entries that an apply starts from.
    pub(super) fn entries_before_apply(&self, live: &Object) -> Entries {
        self.stored_entries().unwrap_or_else(|| {
            let mut entry = self.owner_of_everything(live, BEFORE_FIRST_APPLY);
            // Helm 3 wrote this object before entries were recorded, so Helm 4 found none to convert. The other fields get no owner: they
            // may come from an autoscaler or an operator.
            if self.manager == HELM && object::meta(live).annotations.contains_key(HELM_RELEASE) {
                let pod_spec = self.object_type.pod_spec_path();
                entry.fields = pod_spec
                    .map(|path| entry.fields.within(&path))
                    .unwrap_or_default();
                entry.manager = self.main_manager(HELM, Operation::Apply);
            }
            let mut entries = Entries::default();
            entries.insert(entry);
            entries
        })
    }

    /// Converts last applied configurations to entries, including the one in kubectl's annotation. A manager owns the fields that still
    /// have the value from its configuration.
    pub(super) fn migrate(&self, live: &Object, last_applied: &[(String, Object)]) -> Entries {
        let mut entries = Entries::default();
        for (manager, config) in last_applied {
            entries.insert(Entry {
                manager: self.main_manager(manager, Operation::Apply),
                time: Some(self.seconds()),
                fields: unchanged_fields(self.object_type, config, live),
            });
        }
        if object::meta(live).annotations.contains_key(LAST_APPLIED) {
            let mut fields =
                self.client_side_applied_fields(&self.object_type.document(live, Subresource::None));
            // Earlier versions did not update the annotation in a server-side apply.
            fields.remove_with_ancestors(&entries.union(|_| true));
            fields.add(&FieldSet::from_names(
                ["metadata", "annotations", LAST_APPLIED].into_iter(),
            ));
            entries.insert(Entry {
                manager: self.main_manager(CLIENT_SIDE_APPLY, Operation::Update),
                time: Some(self.seconds()),
                fields,
            });
        }
        entries
    }

    fn owner_of_everything(&self, live: &Object, name: &str) -> Entry {
        let document = self.object_type.document(live, Subresource::None);
        Entry {
            manager: self.main_manager(name, Operation::Update),
            time: Some(self.seconds()),
            fields: compare(self.object_type.shape(), &Value::Object(Map::new()), &document).changed,
        }
    }

    pub(super) fn main_manager(&self, name: &str, operation: Operation) -> Manager {
        Manager::new(
            name,
            operation,
            &self.object_type.api_version(),
            Subresource::None,
        )
    }
}

/// Returns the fields of a last applied configuration that the object still has with the same value.
fn unchanged_fields(object_type: ObjectType<'_>, config: &Object, live: &Object) -> FieldSet {
    let document = |object: &Object| object_type.restrict(object_type.stored_json(object), Subresource::None);
    if object::try_kind(config) != object::try_kind(live) {
        return FieldSet::default();
    }
    let mut defaulted = config.clone();
    // Some defaults depend on the namespace, and some lie inside atomic values.
    object::meta_mut(&mut defaulted)
        .namespace
        .clone_from(&object::meta(live).namespace);
    default::apply_defaults(&mut defaulted);
    let mut then = document(&defaulted);
    if let ObjectType::Custom(version, _) = object_type {
        version.apply_defaults(&mut then);
    }
    // The configuration has digests in place of data.
    let now = document(&to_last_applied(live));
    let mut fields = manifest_fields(object_type.shape(), &document(config));
    fields.remove(&compare(object_type.shape(), &then, &now).into_paths());
    fields
}

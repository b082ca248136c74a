//! The two types of write: an update and an apply (structured-merge-diff, merge/update.go).

use proto::Timestamp;
use proto::v1::{ManagedFieldsEntry, Object};
use serde_json::{Map, Value};

use super::compare::{Difference, compare, manifest_fields};
use super::document::{OWNED_METADATA, ObjectType, Subresource};
use super::entries::{Entries, Entry, Manager, Operation};
use super::field_set::FieldSet;
use super::handover;
use super::merge::{Dialect, Emptied, RetainedFields, merge, prune, remove_fields, retain_fields};
use super::{BYTES_MAX, encoded_len};
use crate::read::ERRORS_MAX;
use crate::validate::FieldError;
use crate::{Kind, client_view, default, object};

/// One write of one object.
#[derive(Clone, Copy, Debug)]
pub struct Write<'a> {
    /// The name of the field manager.
    pub manager: &'a str,
    /// The type of the object.
    pub object_type: ObjectType<'a>,
    /// The subresource that the request addresses.
    pub subresource: Subresource,
    /// The time of the request.
    pub time: Timestamp,
    /// The stored object, or `None` for a creation.
    pub live: Option<&'a Object>,
    /// The last applied configurations by manager, if the stored object is from before schema level 17.
    pub last_applied: &'a [(String, Object)],
}

/// The manifest of an apply.
#[derive(Clone, Copy, Debug)]
pub enum Manifest<'a> {
    /// A server-side apply: the JSON that a Kubernetes client sent.
    Json(&'a Value),
    /// `ctl apply`: the typed object is the manifest, and these paths are explicitly empty.
    Typed(&'a [String]),
}

/// The treatment of a change to a field that another manager owns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnConflict {
    /// The apply fails.
    Fail,
    /// The apply takes the field over.
    Force,
}

/// A field that an apply would change and that another manager owns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The other manager in Kubernetes' wording, such as `"kubectl" with subresource "scale" using apps/v1`.
    pub manager: String,
    /// The field in Kubernetes' notation, such as `.spec.replicas`.
    pub path: String,
}

/// The reason why an apply failed.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The manifest conflicts with other managers.
    #[error("the manifest conflicts with other field managers")]
    Conflicts(Vec<Conflict>),
    /// The merged object is malformed, or its entries are too large.
    #[error("the merged object is invalid")]
    Invalid(Vec<FieldError>),
}

/// An apply in progress.
pub(super) struct Apply<'a> {
    pub(super) given: &'a Object,
    pub(super) dialect: Dialect,
    /// The fields of the manifest.
    pub(super) fields: FieldSet,
    /// The fields to prune, unless they still have an owner.
    pub(super) previous: FieldSet,
    /// The entries of all other managers.
    pub(super) others: Entries,
}

impl Write<'_> {
    /// Sets the entries of a defaulted object that a create, an update or a patch writes. As in Kubernetes, valid entries in `object`
    /// replace the stored ones, and a single empty entry removes them all (fieldmanager.go, `decodeLiveOrNew`).
    pub fn update(&self, object: &mut Object) -> Result<(), Vec<FieldError>> {
        let mut requested = std::mem::take(&mut object::meta_mut(object).managed_fields);
        let stored = self
            .live
            .map_or(&[][..], |live| &object::meta(live).managed_fields);
        let is_derived = || {
            stored.is_empty()
                && self
                    .live
                    .is_some_and(|live| requested == super::cluster::creator_entries(live))
        };
        if self.subresource != Subresource::None || requested == stored || is_derived() {
            requested.clear();
        }
        let shortcut = requested
            .is_empty()
            .then(|| self.config_map_entries(object, Operation::Update));
        if let Some(entries) = shortcut.flatten() {
            object::meta_mut(object).managed_fields = entries;
            return Ok(());
        }
        let is_reset = self.live.is_some() && requested == [ManagedFieldsEntry::default()];
        let entries = Entries::parse(&requested).filter(|entries| !entries.is_empty());
        let Some(mut entries) = entries.or_else(|| self.stored_entries()).filter(|_| !is_reset) else {
            // An object without entries is not tracked until its first apply (skipnonapplied.go).
            return Ok(());
        };
        self.fill_uid(object);
        let old = self.live_document();
        let mut new = self.object_type.document(object, self.subresource);
        if self.hand_over_to_client_side_apply(&mut entries, object, &old, &mut new) {
            *object = self.object_type.parse(new, object::meta(object))?;
            client_view::apply_defaults(object);
            new = self.object_type.document(object, self.subresource);
        }
        if self.live.is_none() {
            self.object_type.remove_admission_defaults(&mut new);
        }
        let mut difference = compare(self.object_type.shape(), &old, &new);
        self.object_type.add_aliases(&mut difference.changed);
        self.object_type.add_aliases(&mut difference.removed);
        self.remove_ignored(&mut difference.changed);
        if difference.is_empty() && requested.is_empty() {
            object::meta_mut(object).managed_fields = stored.to_vec();
            return Ok(());
        }
        let manager = self.manager_for(Operation::Update);
        entries.record_update(
            manager,
            difference.changed,
            &difference.removed,
            self.entry_time(),
        );
        let entries = entries.encode();
        // kube-apiserver also drops the entries if it cannot store them (pkg/endpoints/handlers/update.go).
        if encoded_len(&entries) <= BYTES_MAX {
            object::meta_mut(object).managed_fields = entries;
        }
        Ok(())
    }

    /// Merges a manifest into the stored object, and returns the result with its entries. `given` is the parsed manifest.
    pub fn apply(
        &self,
        mut given: Object,
        manifest: Manifest<'_>,
        on_conflict: OnConflict,
    ) -> Result<Object, ApplyError> {
        let (json, dialect) = match manifest {
            Manifest::Json(json) => (json.clone(), Dialect::Kubernetes),
            Manifest::Typed(empty) => {
                let shortcut = empty
                    .is_empty()
                    .then(|| self.config_map_entries(&given, Operation::Apply));
                if let Some(entries) = shortcut.flatten() {
                    object::meta_mut(&mut given).managed_fields = entries;
                    return Ok(given);
                }
                default::merge_string_data(&mut given);
                (self.object_type.manifest_json(&given, empty), Dialect::Ctl)
            }
        };
        self.fill_uid(&mut given);
        let document = self.object_type.restrict(json, self.subresource);
        let mut fields = manifest_fields(self.object_type.shape(), &document);
        self.remove_ignored(&mut fields);
        let manager = self.manager_for(Operation::Apply);
        let (mut object, mut entries, time) = match self.live {
            None => (given, Entries::default(), self.entry_time()),
            Some(live) => {
                let mut others = self.entries_before_apply(live);
                let own = others.take(&manager);
                let time = own.as_ref().and_then(|own| own.time);
                let mut apply = Apply {
                    given: &given,
                    dialect,
                    fields: fields.clone(),
                    previous: own.map(|own| own.fields).unwrap_or_default(),
                    others,
                };
                let (object, is_changed) = self.merge_into(live, &mut apply, &document, on_conflict)?;
                // A manifest with only a name creates an object without entries. Kubernetes would now add one for the defaults.
                let is_untracked =
                    object::meta(live).managed_fields.is_empty() && self.last_applied.is_empty();
                if dialect == Dialect::Ctl && is_untracked && fields.is_empty() && !is_changed {
                    apply.others = Entries::default();
                }
                (
                    object,
                    apply.others,
                    if is_changed { self.entry_time() } else { time },
                )
            }
        };
        if let (Manifest::Json(json), Subresource::None) = (manifest, self.subresource) {
            handover::update_last_applied(self.manager, &mut object, json);
        }
        entries.insert(Entry {
            manager,
            time,
            fields,
        });
        let entries = entries.encode();
        if encoded_len(&entries) > BYTES_MAX {
            let message = format!(
                "would have {} bytes, the limit is {BYTES_MAX}: apply the object with fewer field managers, or split it",
                encoded_len(&entries)
            );
            return Err(ApplyError::Invalid(vec![FieldError::new(
                "metadata.managedFields",
                message,
            )]));
        }
        object::meta_mut(&mut object).managed_fields = entries;
        Ok(object)
    }

    /// Returns the stored custom resource with the replica count of `given`, for a write to the `scale` subresource. `path` is the CRD's
    /// `specReplicasPath`.
    pub fn with_replicas(
        &self,
        live: &Object,
        given: &Object,
        path: &str,
    ) -> Result<Object, Vec<FieldError>> {
        let mut replicas = self.object_type.document(given, self.subresource);
        let shape = self.object_type.shape();
        retain_fields(
            shape,
            &mut replicas,
            &FieldSet::from_path(path.trim_start_matches('.')),
        );
        let mut document = self.object_type.document(live, self.subresource);
        merge(shape, &mut document, &replicas, Dialect::Kubernetes);
        self.object_type.parse(document, object::meta(given))
    }

    /// Returns the merged object and whether it differs from the stored one. Removes the changed fields from the other managers.
    fn merge_into(
        &self,
        live: &Object,
        apply: &mut Apply<'_>,
        manifest: &Value,
        on_conflict: OnConflict,
    ) -> Result<(Object, bool), ApplyError> {
        let shape = self.object_type.shape();
        let old = self.object_type.document(live, self.subresource);
        let rivals = (on_conflict == OnConflict::Fail).then(|| apply.others.clone());
        self.hand_over_to_apply(apply);
        let mut applied = apply
            .others
            .union(|manager| manager.operation == Operation::Apply);
        let mut new = old.clone();
        if apply.dialect == Dialect::Ctl {
            let mut defaults = self.derived_defaults(live, &old, &apply.previous)?;
            defaults.remove_with_ancestors(&applied);
            remove_fields(shape, &mut new, &defaults);
        }
        merge(shape, &mut new, manifest, apply.dialect);
        applied.add(&apply.fields);
        let mut owned = apply.others.union(|_| true);
        owned.add(&apply.fields);
        owned.add(&self.cluster_written_containers());
        applied.add(&FieldSet::from_path("spec"));
        let kept = RetainedFields {
            fields: &owned,
            unions: if apply.dialect == Dialect::Ctl {
                &applied
            } else {
                &owned
            },
        };
        prune(
            shape,
            &mut new,
            &apply.previous,
            kept,
            self.emptied(apply.dialect),
        );

        let (object, difference, is_changed) = match apply.dialect {
            Dialect::Kubernetes => {
                let difference = compare(shape, &old, &new);
                self.check_conflicts(rivals.as_ref(), &difference, &old)?;
                // Kubernetes compares the values here, so even the removal of an implicit field updates the time of the entry.
                let is_changed = new != old;
                (
                    self.build_object(live, apply.given, new, manifest)?,
                    difference,
                    is_changed,
                )
            }
            // The derived defaults are missing from `new`, so the comparison needs the defaulted object.
            Dialect::Ctl => {
                let mut object = self.build_object(live, apply.given, new, manifest)?;
                object::copy_status(&mut object, apply.given);
                let difference = compare(shape, &old, &self.object_type.document(&object, self.subresource));
                self.check_conflicts(rivals.as_ref(), &difference, &old)?;
                let is_changed = !difference.is_empty();
                (object, difference, is_changed)
            }
        };
        apply.others.release(&difference.into_paths());
        if apply.dialect == Dialect::Ctl {
            // If the creator of the object still shared these fields, removing one from the manifest would have no effect.
            let updates = apply
                .others
                .iter_mut()
                .filter(|entry| entry.manager.operation == Operation::Update);
            updates.for_each(|entry| entry.fields.remove_with_ancestors(&apply.fields));
        }
        Ok((object, is_changed))
    }

    /// Kubernetes 1.34 also leaves a null in a custom resource, and then rejects the apply for it. structured-merge-diff 6.4 has fixed that.
    fn emptied(&self, dialect: Dialect) -> Emptied {
        match (self.object_type, dialect) {
            (ObjectType::BuiltIn(_), Dialect::Kubernetes) => Emptied::Unset,
            (ObjectType::Custom(..), _) | (_, Dialect::Ctl) => Emptied::Keep,
        }
    }

    /// Returns the containers that pruning never removes as a whole, because they can hold values that the cluster wrote without an owner.
    fn cluster_written_containers(&self) -> FieldSet {
        let mut fields = FieldSet::default();
        for name in OWNED_METADATA {
            fields.add(&FieldSet::from_names(["metadata", name].into_iter()));
        }
        if let (ObjectType::BuiltIn(_), Subresource::Status) = (self.object_type, self.subresource) {
            fields.add(&FieldSet::from_path("status.conditions"));
        }
        fields
    }

    /// Returns the fields that still have the default that the manager's previous manifest caused, such as an `imagePullPolicy`. `ctl apply`
    /// computes them again from the new manifest.
    fn derived_defaults(
        &self,
        live: &Object,
        old: &Value,
        previous: &FieldSet,
    ) -> Result<FieldSet, ApplyError> {
        let has_defaults = |kind: Kind| !matches!(kind, Kind::ConfigMap | Kind::Secret);
        if previous.is_empty() || !matches!(self.object_type, ObjectType::BuiltIn(kind) if has_defaults(kind))
        {
            return Ok(FieldSet::default());
        }
        let shape = self.object_type.shape();
        let mut manifest = old.clone();
        retain_fields(shape, &mut manifest, previous);
        let object = self.object_type.parse(manifest.clone(), object::meta(live));
        let defaulted = self
            .object_type
            .document(&object.map_err(ApplyError::Invalid)?, self.subresource);
        let mut defaults = compare(shape, &manifest, &defaulted).changed;
        defaults.remove_with_ancestors(&compare(shape, &defaulted, old).into_paths());
        Ok(defaults)
    }

    fn check_conflicts(
        &self,
        rivals: Option<&Entries>,
        difference: &Difference,
        old: &Value,
    ) -> Result<(), ApplyError> {
        let Some(rivals) = rivals else { return Ok(()) };
        let mut contested = rivals.union(|_| true).intersection(&difference.changed);
        if !contested.is_empty() && self.manager == handover::KUBECTL {
            contested.remove(&self.client_side_applied_fields(old));
        }
        let conflicts = rivals.iter().flat_map(|entry| {
            let paths = entry.fields.intersection(&contested).paths(ERRORS_MAX);
            paths.into_iter().map(|path| Conflict {
                manager: entry.manager.to_string(),
                path,
            })
        });
        let conflicts: Vec<Conflict> = conflicts.take(ERRORS_MAX).collect();
        match conflicts.is_empty() {
            true => Ok(()),
            false => Err(ApplyError::Conflicts(conflicts)),
        }
    }

    /// Converts the merged document to an object.
    fn build_object(
        &self,
        live: &Object,
        given: &Object,
        mut new: Value,
        manifest: &Value,
    ) -> Result<Object, ApplyError> {
        if self.subresource == Subresource::Status {
            let mut whole = self.object_type.client_json(live);
            let stored = self.object_type.restrict(whole.clone(), self.subresource);
            whole["status"] = new["status"].take();
            for name in OWNED_METADATA {
                if stored["metadata"][name] != new["metadata"][name] {
                    whole["metadata"][name] = new["metadata"][name].clone();
                }
            }
            new = whole;
        }
        if let (ObjectType::BuiltIn(Kind::Service), Some(Value::Object(spec))) =
            (self.object_type, new.get_mut("spec"))
        {
            // The stored list is only a copy of `clusterIP`, which the apply may have changed.
            spec.retain(|name, _| name != "clusterIPs" || !manifest["spec"][name].is_null());
        }
        self.object_type
            .parse(new, object::meta(given))
            .map_err(ApplyError::Invalid)
    }

    /// The spec of a CertificateSigningRequest is immutable, so Kubernetes records no owner for it (pkg/registry/certificates/certificates,
    /// `GetResetFields`).
    fn remove_ignored(&self, fields: &mut FieldSet) {
        if let ObjectType::BuiltIn(Kind::CertificateSigningRequest) = self.object_type {
            fields.remove(&fields.within("spec"));
        }
    }

    /// Copies an omitted uid from the stored object, because the client JSON of a Job derives fields from it.
    fn fill_uid(&self, object: &mut Object) {
        let uid = &mut object::meta_mut(object).uid;
        if let Some(live) = self.live.filter(|_| uid.is_empty()) {
            uid.clone_from(&object::meta(live).uid);
        }
    }

    fn live_document(&self) -> Value {
        match self.live {
            Some(live) => self.object_type.document(live, self.subresource),
            None => Value::Object(Map::new()),
        }
    }

    pub(super) fn manager_for(&self, operation: Operation) -> Manager {
        Manager::new(
            self.manager,
            operation,
            &self.object_type.api_version(),
            self.subresource,
        )
    }

    /// Returns the time of the request in whole seconds, as clients read it and send it back.
    pub(super) fn seconds(&self) -> Timestamp {
        Timestamp {
            nanos: 0,
            ..self.time
        }
    }

    /// Kubernetes records no time for the `scale` subresource (scalehandler.go, `ToParent`).
    fn entry_time(&self) -> Option<Timestamp> {
        (self.subresource != Subresource::Scale).then(|| self.seconds())
    }
}

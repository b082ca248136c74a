//! Passes fields from one tool to the next when a user switches tools. Otherwise the previous tool would keep owning a field, such as
//! `privileged`, and removing that field from the manifest would have no effect.
//!
//! kubectl and Helm convert their own entries when they move to server-side apply, and the server only helps with kubectl's annotation, as
//! in Kubernetes. The other rules apply only if one of the two tools is `ctl`, and only to the default manager names.

use proto::v1::Object;
use serde_json::Value;

use super::compare::{compare, manifest_fields};
use super::document::Subresource;
use super::entries::{Entries, Manager, Operation};
use super::field_set::FieldSet;
use super::merge::{Dialect, Emptied, RetainedFields, prune};
use super::write::Apply;
use super::{CTL, Write};
use crate::crd::canonical_json;
use crate::{client_view, object, validate};

/// The default manager of `kubectl apply --server-side`.
pub(super) const KUBECTL: &str = "kubectl";
/// The default manager of `kubectl apply`.
pub(super) const CLIENT_SIDE_APPLY: &str = "kubectl-client-side-apply";
/// The manager of Helm 3 and 4.
pub(super) const HELM: &str = "helm";
/// The annotation in which `kubectl apply` stores its manifest.
pub(super) const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Kubernetes' limit for all annotations of an object.
const ANNOTATIONS_BYTES_MAX: usize = 256 << 10;

impl Write<'_> {
    /// Moves the fields of a previous tool into the manager's previous apply, so that they are removed unless the manifest has them.
    pub(super) fn hand_over_to_apply(&self, apply: &mut Apply<'_>) {
        if self.subresource != Subresource::None {
            return;
        }
        let is_ctl = self.manager == CTL && apply.dialect == Dialect::Ctl;
        let is_first = apply.previous.is_empty();
        let has_whole_manifest = |manager: &Manager| {
            manager.is(CLIENT_SIDE_APPLY, Operation::Update)
                || (is_first && manager.is(KUBECTL, Operation::Apply))
        };
        // The same tools also write parts of objects, so they hand over only a pod spec, and only between complete manifests.
        let may_have_pod_spec = |manager: &Manager| match is_ctl {
            true => {
                manager.is(KUBECTL, Operation::Apply)
                    || (manager.name == HELM && manager.subresource.is_empty())
            }
            false => [KUBECTL, HELM].contains(&self.manager) && manager.is(CTL, Operation::Apply),
        };
        for entry in apply.others.iter_mut() {
            let fields = match self.object_type.pod_spec_path() {
                _ if is_ctl && has_whole_manifest(&entry.manager) => entry.fields.clone(),
                Some(path)
                    if may_have_pod_spec(&entry.manager)
                        && share_a_container(&entry.fields, &apply.fields, &path)
                        && is_complete(apply.given) =>
                {
                    entry.fields.within(&path)
                }
                _ => continue,
            };
            entry.fields.remove(&fields);
            apply.previous.add(&fields);
        }
    }

    /// In a client-side `kubectl apply`, removes the fields of the pod spec that `ctl` applied and that kubectl's manifest lacks. Returns
    /// whether `new` changed.
    pub(super) fn hand_over_to_client_side_apply(
        &self,
        entries: &mut Entries,
        object: &Object,
        old: &Value,
        new: &mut Value,
    ) -> bool {
        let is_ctl = |manager: &Manager| manager.is(CTL, Operation::Apply);
        if self.manager != CLIENT_SIDE_APPLY || self.subresource != Subresource::None {
            return false;
        }
        let Some(path) = self.object_type.pod_spec_path() else {
            return false;
        };
        let previous = entries.union(is_ctl).within(&path);
        let annotation = object::meta(object).annotations.get(LAST_APPLIED);
        let manifest = annotation
            .filter(|_| !previous.is_empty())
            .and_then(|text| self.parse_annotation(text));
        let Some(manifest) = manifest else { return false };
        let shape = self.object_type.shape();
        let fields = manifest_fields(shape, &manifest);
        if !share_a_container(&previous, &fields, &path) {
            return false;
        }
        let mut owned = entries.union(|manager| !is_ctl(manager));
        owned.add(&fields);
        owned.add(&compare(shape, old, new).changed);
        let before = new.clone();
        let kept = RetainedFields {
            fields: &owned,
            unions: &owned,
        };
        prune(shape, new, &previous, kept, Emptied::Keep);
        let ctl_entries = entries.iter_mut().filter(|entry| is_ctl(&entry.manager));
        ctl_entries.for_each(|entry| entry.fields.remove(&previous));
        let entry = entries.entry(self.manager_for(Operation::Update));
        entry.fields.add(&fields.intersection(&previous));
        before != *new
    }

    /// Returns the fields in kubectl's annotation that still have the same value. `kubectl apply --server-side` takes them over without a
    /// conflict (lastappliedmanager.go).
    pub(super) fn client_side_applied_fields(&self, document: &Value) -> FieldSet {
        let annotation = document["metadata"]["annotations"][LAST_APPLIED].as_str();
        let Some(manifest) = annotation.and_then(|text| self.parse_annotation(text)) else {
            return FieldSet::default();
        };
        let shape = self.object_type.shape();
        let mut fields = manifest_fields(shape, &manifest);
        fields.remove(&compare(shape, &manifest, document).into_paths());
        fields
    }

    /// Returns the document in kubectl's annotation, unless it is malformed or in another API version.
    fn parse_annotation(&self, text: &str) -> Option<Value> {
        let manifest: Value = serde_json::from_str(text).ok()?;
        let is_same_version = manifest["apiVersion"] == self.object_type.api_version();
        is_same_version.then(|| self.object_type.restrict(manifest, Subresource::None))
    }
}

/// Keeps kubectl's annotation current in a server-side apply, so that a user can return to client-side apply (lastappliedupdater.go).
pub(super) fn update_last_applied(manager: &str, object: &mut Object, manifest: &Value) {
    let annotations = &mut object::meta_mut(object).annotations;
    if manager != KUBECTL || annotations.get(LAST_APPLIED).is_none_or(String::is_empty) {
        return;
    }
    let mut manifest = manifest.clone();
    if let Some(Value::Object(own)) = manifest.pointer_mut("/metadata/annotations") {
        own.remove(LAST_APPLIED);
    }
    annotations.insert(LAST_APPLIED.to_owned(), canonical_json(manifest).text + "\n");
    let bytes: usize = annotations
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    if bytes > ANNOTATIONS_BYTES_MAX {
        annotations.remove(LAST_APPLIED);
    }
}

fn share_a_container(one: &FieldSet, other: &FieldSet, pod_spec: &str) -> bool {
    let path = format!("{pod_spec}.containers");
    let both = one.at(&path).zip(other.at(&path));
    both.is_some_and(|(one, other)| !one.intersection(other).is_empty())
}

/// Whether a manifest is valid without the stored object.
fn is_complete(manifest: &Object) -> bool {
    let mut object = manifest.clone();
    client_view::apply_defaults(&mut object);
    validate::object(&object).is_empty()
}

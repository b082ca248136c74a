//! The metadata that a status write may change. Kubernetes keeps nearly all of it, and controllers rely on that for annotations and
//! finalizers. Metadata that configures the cluster's behaviour is protected, because it would give the writer of a status more permissions.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::{Object, ObjectMeta};

use super::keep;
use crate::annotations::wellknown::{self, AppliesTo, Handling, KeyLocation};
use crate::validate::{Cause, Errors, FieldError};
use crate::{Kind, object};

const UPDATE_INSTEAD: &str = "update the object itself";

/// Copies the writable metadata from `given`. The exceptions are those of each kind's `PrepareForUpdate` in Kubernetes (pkg/registry).
pub(super) fn merge(errors: &mut Errors, new: &mut Object, given: &ObjectMeta) {
    let kind = object::kind(new);
    let meta = object::meta_mut(new);
    if !given.managed_fields.is_empty() {
        meta.managed_fields.clone_from(&given.managed_fields);
    }
    if matches!(kind, Kind::CustomResourceDefinition | Kind::VolumeAttachment) {
        return;
    }
    match kind {
        Kind::Deployment => {}
        // These labels select the endpoints of Services, NetworkPolicies, Pod Security levels and the nodes of pods.
        Kind::Pod | Kind::Namespace | Kind::Node => {
            keep(
                errors,
                "metadata.labels",
                &mut given.labels.clone(),
                &meta.labels,
                UPDATE_INSTEAD,
            );
        }
        _ => meta.labels.clone_from(&given.labels),
    }
    if kind != Kind::Pod {
        let owners = &mut given.owner_references.clone();
        keep(
            errors,
            "metadata.ownerReferences",
            owners,
            &meta.owner_references,
            UPDATE_INSTEAD,
        );
    }
    errors
        .list
        .extend(annotation_errors(kind, &meta.annotations, &given.annotations));
    meta.annotations.clone_from(&given.annotations);
    meta.finalizers.clone_from(&given.finalizers);
}

/// Reports each changed annotation that configures the cluster's behaviour. A write to a subresource must not change those.
pub fn annotation_errors(
    kind: Kind,
    old: &BTreeMap<String, String>,
    new: &BTreeMap<String, String>,
) -> Vec<FieldError> {
    let keys: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let changed = keys.into_iter().filter(|key| old.get(*key) != new.get(*key));
    let errors = changed.filter(|key| has_effect(kind, key)).map(|key| {
        let message = format!("cannot be changed through a subresource: {UPDATE_INSTEAD}");
        FieldError::with_cause(Cause::Forbidden, format!("metadata.annotations[{key}]"), message)
    });
    errors.collect()
}

fn has_effect(kind: Kind, key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let row = wellknown::find(KeyLocation::Annotation, AppliesTo::Kind(kind), key);
    domain == "bulkhead.io"
        || domain.ends_with(".bulkhead.io")
        || row.is_some_and(|row| !matches!(row.handling, Handling::Informational))
}

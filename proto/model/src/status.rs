//! The rules for a client's write to the `status` subresource of a built-in kind.
//!
//! As in Kubernetes, the write replaces the status, may change annotations and finalizers, and ignores the spec. Most fields only report
//! what a controller has observed, so the client's value is stored until that controller overwrites it.
//!
//! Some fields are the cluster's only record of a fact, or decide about capacity, fencing and routing. These fields are protected: a write
//! that omits one keeps the stored value, and a write that changes one is refused.

pub mod conditions;
mod metadata;
mod node;
pub mod node_problems;
mod pod;
mod storage;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use proto::v1::object::Object as Any;
use proto::v1::{
    CustomResourceDefinition, CustomResourceDefinitionNames, JobStatus, Object, PersistentVolumeClaimStatus,
    Quantity,
};

pub use metadata::annotation_errors;
pub(crate) use pod::add_condition_generations;
pub use pod::add_container_resources;

use crate::kinds::ingress::check_addresses;
use crate::kinds::job::{is_managed_externally, validate_external_status};
use crate::validate::{self, Cause, Errors, FieldError};
use crate::{Kind, object, quantity, rules, write};

/// Maximum number of entries in a PodDisruptionBudget's `disruptedPods`, as in Kubernetes (`MaxDisruptedPodSize`).
const DISRUPTED_PODS_MAX: usize = 2000;
/// Pairs of counts in a workload's status; the first must not exceed the second (Kubernetes, pkg/apis/apps/validation).
const BOUNDED_COUNTS: [(&str, &str); 6] = [
    ("updatedReplicas", "replicas"),
    ("currentReplicas", "replicas"),
    ("fullyLabeledReplicas", "replicas"),
    ("readyReplicas", "replicas"),
    ("availableReplicas", "replicas"),
    ("availableReplicas", "readyReplicas"),
];

/// Returns the object that results when a client writes `given` to the status subresource of `live`.
pub fn merge_write(live: &Object, given: &Object) -> Result<Object, Vec<FieldError>> {
    let mut errors = Errors::default();
    let mut new = live.clone();
    object::copy_status(&mut new, given);
    metadata::merge(&mut errors, &mut new, object::meta(given));
    conditions::merge(&mut errors, &mut new, live);
    protect_fields(&mut errors, &mut new, live);
    crate::rollout::keep_status(&mut new, live);
    validate_counts(&mut errors, &new);
    let mut errors = errors.list;
    if object::meta(&new) != object::meta(live) {
        errors.extend(validate::new_errors(live, &new));
    }
    match errors.is_empty() {
        true => Ok(new),
        false => Err(errors),
    }
}

/// Binds `$new` to the new status, which is created if the client sent none, and `$old` to a copy of the stored status.
macro_rules! statuses {
    ($new:ident, $old:ident) => {
        (
            $new.status.get_or_insert_default(),
            $old.status.clone().unwrap_or_default(),
        )
    };
}

fn protect_fields(errors: &mut Errors, new: &mut Object, live: &Object) {
    if let Some(workload) = crate::config_rollout::Workload::from_object(live) {
        crate::config_rollout::set_status(new, workload.status.cloned());
    }
    let (Some(new), Some(old)) = (&mut new.object, &live.object) else {
        return;
    };
    match (new, old) {
        (Any::Pod(new), Any::Pod(old)) => pod::protect(errors, new.status.get_or_insert_default(), old),
        (Any::Node(new), Any::Node(old)) => {
            let (new, old) = statuses!(new, old);
            node::protect(errors, new, &old);
        }
        (Any::Namespace(new), Any::Namespace(old)) => {
            let (new, old) = statuses!(new, old);
            let hint = "delete the namespace to terminate it";
            keep(errors, "status.phase", &mut new.phase, &old.phase, hint);
        }
        (Any::Job(new), Any::Job(old)) => {
            let external = old.spec.as_ref().filter(|spec| is_managed_externally(spec));
            let (new, old) = statuses!(new, old);
            match external {
                Some(spec) => validate_external_status(errors, spec, new, &old),
                None => protect_job(errors, new, &old),
            }
            protect_job_outcome(errors, new, &old);
        }
        (Any::CronJob(new), Any::CronJob(old)) => {
            let (new, old) = statuses!(new, old);
            (new.counts_from, new.counts_for) = (old.counts_from, old.counts_for);
        }
        (Any::Service(new), Any::Service(old)) => {
            let (new, old) = statuses!(new, old);
            new.endpoint_slice_deletions = old.endpoint_slice_deletions;
            new.endpoints_deletions = old.endpoints_deletions;
            new.waits_for_ports = old.waits_for_ports;
            new.assignment = old.assignment;
            errors.list.extend(check_addresses(new.load_balancer.as_ref()));
        }
        (Any::Ingress(new), _) => {
            let addresses = new.status.get_or_insert_default().load_balancer.as_ref();
            errors.list.extend(check_addresses(addresses));
        }
        (Any::PersistentVolume(new), Any::PersistentVolume(old)) => {
            let (new, old) = statuses!(new, old);
            let hint = "it follows from spec.claimRef and the claim";
            keep(errors, "status.phase", &mut new.phase, &old.phase, hint);
            (new.made, new.image) = (old.made, old.image);
        }
        (Any::PersistentVolumeClaim(new), Any::PersistentVolumeClaim(old)) => {
            let (new, old) = statuses!(new, old);
            protect_claim(errors, new, &old);
            storage::validate_expansion(errors, new);
        }
        (Any::VolumeAttachment(new), _) => {
            storage::validate_attachment(errors, new.status.get_or_insert_default())
        }
        (Any::CustomResourceDefinition(new), Any::CustomResourceDefinition(old)) => {
            protect_definition(errors, new, old);
        }
        (Any::ResourceClaim(new), Any::ResourceClaim(old)) => {
            crate::kinds::dynamic_resources::validate_status(errors, new.status.get_or_insert_default(), old);
        }
        (Any::PodDisruptionBudget(new), _) => {
            let count = new.status.get_or_insert_default().disrupted_pods.len();
            if count > DISRUPTED_PODS_MAX {
                let message = format!("has {count} entries, the limit is {DISRUPTED_PODS_MAX}");
                errors.add_as(Cause::TooMany, "status.disruptedPods", message);
            }
        }
        _ => {}
    }
}

/// The counts are the only record of pods that were deleted since. The rules for conditions are Kubernetes' (pkg/apis/batch/validation,
/// `ValidateJobUpdateStatus`).
fn protect_job(errors: &mut Errors, new: &mut JobStatus, old: &JobStatus) {
    let hint = "it counts the Job's pods";
    keep(
        errors,
        "status.succeeded",
        &mut new.succeeded,
        &old.succeeded,
        hint,
    );
    keep(errors, "status.failed", &mut new.failed, &old.failed, hint);
    keep(
        errors,
        "status.completedIndexes",
        &mut new.completed_indexes,
        &old.completed_indexes,
        hint,
    );
    keep(
        errors,
        "status.failedIndexes",
        &mut new.failed_indexes,
        &old.failed_indexes,
        hint,
    );
    new.failed_in_a_row = old.failed_in_a_row;
    new.last_failure_time = old.last_failure_time;
    new.index_failures.clone_from(&old.index_failures);
    let is_true = |status: &JobStatus, name| rules::has_condition(&status.conditions, name, "True");
    let is_finished = |status| is_true(status, "Complete") || is_true(status, "Failed");
    if is_finished(new) && !is_finished(old) && (old.active > 0 || old.terminating > 0) {
        let message = "cannot finish a Job whose pods are running: set FailureTarget or SuccessCriteriaMet";
        errors.add("status.conditions", message);
    }
}

fn protect_job_outcome(errors: &mut Errors, new: &JobStatus, old: &JobStatus) {
    let is_true = |status: &JobStatus, name| rules::has_condition(&status.conditions, name, "True");
    for name in ["Complete", "Failed", "FailureTarget", "SuccessCriteriaMet"] {
        if is_true(old, name) && !is_true(new, name) {
            let message = format!("cannot disable the terminal {name}=True condition");
            errors.add("status.conditions", message);
        }
    }
}

/// The capacity is the size of the volume on its node, and a ResourceQuota limits it. Admission exempts the capacity of a CSI volume.
fn protect_claim(
    errors: &mut Errors,
    new: &mut PersistentVolumeClaimStatus,
    old: &PersistentVolumeClaimStatus,
) {
    let hint = "it describes the bound volume";
    keep(errors, "status.phase", &mut new.phase, &old.phase, hint);
    keep(
        errors,
        "status.accessModes",
        &mut new.access_modes,
        &old.access_modes,
        hint,
    );
    keep_quantities(errors, "status.capacity", &mut new.capacity, &old.capacity, hint);
}

/// Storage migrators remove entries of `storedVersions` (apiextensions-apiserver, `ValidateCustomResourceDefinitionStoredVersions`).
fn protect_definition(
    errors: &mut Errors,
    new: &mut CustomResourceDefinition,
    old: &CustomResourceDefinition,
) {
    let versions = old.spec.as_ref().map_or(&[][..], |spec| &spec.versions);
    let (new, old) = statuses!(new, old);
    new.accepted_names
        .take_if(|names| *names == CustomResourceDefinitionNames::default());
    keep(
        errors,
        "status.acceptedNames",
        &mut new.accepted_names,
        &old.accepted_names,
        "change spec.names",
    );
    if new.stored_versions.is_empty() {
        new.stored_versions = old.stored_versions;
        return;
    }
    // The first entry is the version of the oldest objects, so the client's order is not used.
    let position = |name: &String| old.stored_versions.iter().position(|stored| stored == name);
    new.stored_versions
        .sort_by_key(|name| position(name).unwrap_or(usize::MAX));
    let storage = versions.iter().find(|version| version.storage);
    if let Some(storage) = storage.filter(|version| !new.stored_versions.contains(&version.name)) {
        errors.add(
            "status.storedVersions",
            format!("must have the storage version {}", storage.name),
        );
    }
    for (index, name) in new.stored_versions.iter().enumerate() {
        if versions.iter().all(|version| version.name != *name) {
            errors.add(
                format!("status.storedVersions[{index}]"),
                "must appear in spec.versions",
            );
        }
    }
}

fn validate_counts(errors: &mut Errors, new: &Object) {
    let json = write::json(new);
    let Some(status) = json["status"].as_object() else {
        return;
    };
    for (name, value) in status {
        if value.as_i64().is_some_and(|count| count < 0) {
            errors.add(format!("status.{name}"), "must be greater than or equal to 0");
        }
    }
    if !Kind::has_replicas(object::kind(new)) {
        return;
    }
    let count = |name: &str| status.get(name).and_then(serde_json::Value::as_i64).unwrap_or(0);
    for (part, whole) in BOUNDED_COUNTS {
        if count(part) > count(whole).max(0) {
            errors.add(
                format!("status.{part}"),
                format!("cannot be greater than status.{whole}"),
            );
        }
    }
}

/// Restores a protected field, and reports an error if the client has set another value.
fn keep<T: Clone + Default + PartialEq>(errors: &mut Errors, path: &str, new: &mut T, old: &T, hint: &str) {
    if new != old && *new != T::default() {
        refuse_change(errors, path, hint);
    }
    new.clone_from(old);
}

/// Like [`keep`], for each entry of a map. Clients rewrite quantities in their canonical notation.
fn keep_quantities(
    errors: &mut Errors,
    path: &str,
    new: &mut BTreeMap<String, Quantity>,
    old: &BTreeMap<String, Quantity>,
    hint: &str,
) {
    for (name, given) in &*new {
        let amount = |quantity| quantity::from_proto(quantity).ok();
        if old.get(name).is_none_or(|stored| amount(stored) != amount(given)) {
            refuse_change(errors, &format!("{path}[{name}]"), hint);
        }
    }
    new.clone_from(old);
}

fn refuse_change(errors: &mut Errors, path: &str, hint: &str) {
    let message = format!("cannot be changed through the status subresource: {hint}");
    errors.add_as(Cause::Forbidden, path, message);
}

//! Validates pod updates. An update may change images, add tolerations and shorten the deadline (Kubernetes,
//! pkg/apis/core/validation, ValidatePodUpdate).

use proto::v1::{Container, Pod, PodSpec};
use serde_json::Value;

use crate::pod_spec::{image, resize};
use crate::validate::Errors;
use crate::{object, write};

/// Reports every change other than the permitted ones as an error.
pub(super) fn validate_update(errors: &mut Errors, before: &PodSpec, after: &PodSpec) {
    let mut allowed = before.clone();
    copy_images(&mut allowed.init_containers, &after.init_containers);
    copy_images(&mut allowed.containers, &after.containers);
    if before.ephemeral_containers != after.ephemeral_containers {
        errors.add_forbidden(
            "spec.ephemeralContainers",
            "cannot be changed or removed; add one with `ctl debug`",
        );
        allowed
            .ephemeral_containers
            .clone_from(&after.ephemeral_containers);
    }
    if !before
        .tolerations
        .iter()
        .all(|old| after.tolerations.contains(old))
    {
        errors.add_forbidden(
            "spec.tolerations",
            "existing tolerations of a pod cannot change; only additions are allowed",
        );
    }
    allowed.tolerations.clone_from(&after.tolerations);
    crate::pod_spec::scheduler::validate_gates_update(errors, before, after);
    if !before.scheduling_gates.is_empty() {
        copy_added_node_constraints(&mut allowed, after);
    }
    allowed.scheduling_gates.clone_from(&after.scheduling_gates);
    if let Some(old) = before.active_deadline_seconds
        && after.active_deadline_seconds.is_none_or(|new| new > old)
    {
        errors.add(
            "spec.activeDeadlineSeconds",
            format!("of a pod can only be decreased from {old}"),
        );
    }
    allowed.active_deadline_seconds = after.active_deadline_seconds;
    // Binding is a separate call, so a manifest without `nodeName` keeps the current node.
    if after.node_name.is_empty() {
        allowed.node_name.clear();
    }
    if allowed == *after {
        return;
    }
    let mut paths = Vec::new();
    collect_differences(&to_json(allowed), &to_json(after.clone()), "spec", &mut paths);
    for path in paths {
        let is_size = |name: &&str| path.contains(".resources.") && path.ends_with(&format!(".{name}"));
        let message = match resize::RESOURCES.iter().any(is_size) {
            true => "cannot change in a pod except by a resize: `ctl set resources pod/NAME`",
            false => {
                "cannot change in a pod, only images, tolerations and the deadline can: delete the pod and create it again"
            }
        };
        errors.add_forbidden(path, message);
    }
}

/// Copies new entries of the node selector, and a node affinity if there was none. A queue controller adds them to a gated pod.
fn copy_added_node_constraints(before: &mut PodSpec, after: &PodSpec) {
    let mut old = before.node_selector.iter();
    if old.all(|(key, value)| after.node_selector.get(key) == Some(value)) {
        before.node_selector.clone_from(&after.node_selector);
    }
    if let Some(new) = after.affinity.as_ref().and_then(|it| it.node_affinity.as_ref()) {
        let affinity = before.affinity.get_or_insert_default();
        affinity.node_affinity.get_or_insert_with(|| new.clone());
    }
}

/// Copies the new images, and their pull policies where those are defaults. The default changes from `nginx` to `nginx:1.27`, for
/// example.
fn copy_images(before: &mut [Container], after: &[Container]) {
    for (mine, theirs) in before.iter_mut().zip(after) {
        if mine.image != theirs.image && has_default_policy(mine) && has_default_policy(theirs) {
            mine.image_pull_policy.clone_from(&theirs.image_pull_policy);
        }
        mine.image.clone_from(&theirs.image);
    }
}

fn has_default_policy(container: &Container) -> bool {
    container.image_pull_policy == image::default_pull_policy(&container.image)
}

/// Converts a pod spec to its manifest JSON.
fn to_json(spec: PodSpec) -> Value {
    let pod = Pod {
        spec: Some(spec),
        ..Pod::default()
    };
    write::json(&object::from(pod))
        .get_mut("spec")
        .map(Value::take)
        .unwrap_or_default()
}

/// Collects the paths of the differences, descending as long as both sides have the same shape.
fn collect_differences(old: &Value, new: &Value, path: &str, paths: &mut Vec<String>) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (key, value) in old {
                let path = format!("{path}.{key}");
                match new.get(key) {
                    Some(other) => collect_differences(value, other, &path, paths),
                    None => paths.push(path),
                }
            }
            paths.extend(
                new.keys()
                    .filter(|key| !old.contains_key(*key))
                    .map(|key| format!("{path}.{key}")),
            );
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            for (index, (old, new)) in old.iter().zip(new).enumerate() {
                collect_differences(old, new, &format!("{path}[{index}]"), paths);
            }
        }
        (old, new) => {
            if old != new {
                paths.push(path.to_owned());
            }
        }
    }
}

//! In-place resize: changes the CPU and memory of an existing pod and its containers (Kubernetes, KEP-1287 and KEP-5419).

use proto::Feature;
use proto::v1::{Container, ContainerResizePolicy, PodSpec, PodStatus, Quantity, ResourceRequirements};

use crate::pod_spec::sidecar;
use crate::quantity;
use crate::validate::{Errors, FieldError};

/// The resizable resources.
pub const RESOURCES: [&str; 2] = ["cpu", "memory"];
/// The pod condition while the node has not accepted the new size.
pub const PENDING: &str = "PodResizePending";
/// The pod condition while the node has accepted the new size but the kernel does not enforce it yet.
pub const IN_PROGRESS: &str = "PodResizeInProgress";
/// The resize policy that restarts the container.
const RESTART: &str = "RestartContainer";

/// Whether resizing a resource requires a restart of the container.
pub fn restarts_for(container: &Container, resource: &str) -> bool {
    let mut policies = container.resize_policy.iter();
    policies.any(|policy| policy.resource_name == resource && policy.restart_policy == RESTART)
}

/// Returns the feature that the controllers and the pod's agent need for a resize.
pub fn required_feature(before: &PodSpec, after: &PodSpec) -> Feature {
    match after.resources {
        Some(_) => Feature::PodLevelResize,
        None if init_containers_differ(before, after) => Feature::InitContainerResize,
        None => Feature::Resize,
    }
}

/// Whether a resize is pending or in progress.
pub fn is_pending_or_in_progress(status: &PodStatus) -> bool {
    let mut conditions = status.conditions.iter();
    conditions.any(|condition| [PENDING, IN_PROGRESS].contains(&condition.r#type.as_str()))
}

/// Whether the requests or limits of the pod or of any long-running container differ between the specs.
pub fn differs(before: &PodSpec, after: &PodSpec) -> bool {
    let mut pairs = sidecar::long_running(before).zip(sidecar::long_running(after));
    before.resources != after.resources || pairs.any(|(before, after)| before.resources != after.resources)
}

/// Whether the requests or limits of any init container other than a sidecar differ between the specs.
pub fn init_containers_differ(before: &PodSpec, after: &PodSpec) -> bool {
    let mut pairs = before.init_containers.iter().zip(&after.init_containers);
    pairs.any(|(before, after)| !sidecar::is_sidecar(before) && before.resources != after.resources)
}

/// Returns `before` with the CPU and memory amounts and the resize policies of `wanted`. Fails for changes that a resize cannot
/// make.
pub fn apply_resize(before: &PodSpec, wanted: &PodSpec) -> Result<PodSpec, Vec<FieldError>> {
    let mut errors = Vec::new();
    let mut after = before.clone();
    copy_resources(
        &mut after.resources,
        wanted.resources.as_ref(),
        "spec.resources",
        &mut errors,
    );
    let lists = [
        (
            "initContainers",
            &mut after.init_containers,
            &wanted.init_containers,
        ),
        ("containers", &mut after.containers, &wanted.containers),
    ];
    for (list, containers, wanted) in lists {
        for (index, (container, wanted)) in containers.iter_mut().zip(wanted).enumerate() {
            let path = format!("spec.{list}[{index}].resources");
            if list == "containers" || sidecar::is_sidecar(container) {
                container.resize_policy.clone_from(&wanted.resize_policy);
            } else if container.resources != wanted.resources
                && RESOURCES.iter().any(|name| restarts_for(container, name))
            {
                // As in Kubernetes (pkg/apis/core/validation, ValidatePodResize).
                let message = format!("cannot change: the init container has the resize policy {RESTART}");
                errors.push(FieldError::new(path.clone(), message));
            }
            copy_resources(
                &mut container.resources,
                wanted.resources.as_ref(),
                &path,
                &mut errors,
            );
        }
    }
    if errors.is_empty() { Ok(after) } else { Err(errors) }
}

fn copy_resources(
    current: &mut Option<ResourceRequirements>,
    wanted: Option<&ResourceRequirements>,
    path: &str,
    errors: &mut Vec<FieldError>,
) {
    if current.is_none() && wanted.is_none() {
        return;
    }
    let (old, new) = (
        current.get_or_insert_default(),
        wanted.cloned().unwrap_or_default(),
    );
    // Zero is equivalent to an unset amount.
    let is_some = |amount: Option<&Quantity>| {
        amount.is_some_and(|amount| !quantity::from_proto(amount).is_ok_and(|amount| amount.is_zero()))
    };
    for (field, old, new) in [
        ("requests", &mut old.requests, &new.requests),
        ("limits", &mut old.limits, &new.limits),
    ] {
        for name in RESOURCES {
            if is_some(old.get(name)) && !is_some(new.get(name)) {
                errors.push(FieldError {
                    cause: crate::validate::Cause::Forbidden,
                    path: format!("{path}.{field}[{name}]"),
                    message: format!("resource {field} cannot be removed by a resize, only changed"),
                });
            } else if let Some(amount) = new.get(name) {
                old.insert(name.to_owned(), amount.clone());
            }
        }
    }
}

/// Removes policies that equal the default. They would require a newer agent, and would change the template that an unchanged
/// manifest produced in earlier releases. An invalid list is kept so that validation rejects it.
pub(crate) fn remove_default_policies(policies: &mut Vec<ContainerResizePolicy>) {
    let is_known = |policy: &ContainerResizePolicy| {
        RESOURCES.contains(&policy.resource_name.as_str())
            && ["", "NotRequired", RESTART].contains(&policy.restart_policy.as_str())
    };
    if policies.iter().all(is_known) && first_duplicate(policies).is_none() {
        policies.retain(|policy| policy.restart_policy == RESTART);
    }
}

/// Returns the index of the first policy that repeats a resource.
fn first_duplicate(policies: &[ContainerResizePolicy]) -> Option<usize> {
    let seconds = RESOURCES.iter().filter_map(|name| {
        let places = policies.iter().enumerate();
        let mut places = places.filter(|(_, policy)| policy.resource_name == *name);
        places.nth(1).map(|(index, _)| index)
    });
    seconds.min()
}

/// Validates the `resizePolicy` of the container at `path`, beyond the schema's own rules.
pub(crate) fn check_policy(errors: &mut Errors, path: &str, container: &Container, pod: &PodSpec) {
    let policies = &container.resize_policy;
    if let Some(index) = first_duplicate(policies) {
        let message = format!("{} has a policy already", policies[index].resource_name);
        errors.add(format!("{path}.resizePolicy[{index}].resourceName"), message);
    }
    if pod.restart_policy == "Never" && policies.iter().any(|policy| policy.restart_policy == RESTART) {
        let message = format!("cannot be {RESTART} in a pod with restartPolicy: Never");
        errors.add(format!("{path}.resizePolicy"), message);
    }
}

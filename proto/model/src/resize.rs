//! Resize in place: containers of a pod that is there get other amounts of cpu and memory (Kubernetes, KEP-1287).

use proto::v1::{Container, ContainerResizePolicy, PodSpec, PodStatus, Quantity, ResourceRequirements};

use crate::validate::{Errors, FieldError};
use crate::{quantity, sidecar};

/// What can be resized.
pub const RESOURCES: [&str; 2] = ["cpu", "memory"];
/// The condition of a pod whose node has not taken its new size.
pub const PENDING: &str = "PodResizePending";
/// The condition of one whose node has, while the kernel does not hold it to that yet.
pub const IN_PROGRESS: &str = "PodResizeInProgress";
/// The policy of a container that starts again for another amount.
const RESTART: &str = "RestartContainer";

/// Whether a container has to start again for another amount of a resource.
pub fn restarts_for(container: &Container, resource: &str) -> bool {
    let mut policies = container.resize_policy.iter();
    policies.any(|policy| policy.resource_name == resource && policy.restart_policy == RESTART)
}

/// Whether a pod's node has something left to do about its size.
pub fn is_under_way(status: &PodStatus) -> bool {
    let mut conditions = status.conditions.iter();
    conditions.any(|condition| [PENDING, IN_PROGRESS].contains(&condition.r#type.as_str()))
}

/// Whether some container has other requests or limits in one than in the other.
pub fn differs(before: &PodSpec, after: &PodSpec) -> bool {
    let mut pairs = sidecar::lasting(before).zip(sidecar::lasting(after));
    pairs.any(|(before, after)| before.resources != after.resources)
}

/// A spec with the amounts of cpu and memory that another one has, and with its policies for them; all else is as it was. Err: what
/// no resize can do.
pub fn resized(before: &PodSpec, wanted: &PodSpec) -> Result<PodSpec, Vec<FieldError>> {
    let mut errors = Vec::new();
    let mut after = before.clone();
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
            if list == "containers" || sidecar::is_one(container) {
                take_over(container, wanted, &path, &mut errors);
            } else if container.resources != wanted.resources {
                let message = "cannot change: of init containers only sidecars are resized".to_owned();
                errors.push(FieldError { path, message });
            }
        }
    }
    if errors.is_empty() { Ok(after) } else { Err(errors) }
}

fn take_over(container: &mut Container, wanted: &Container, path: &str, errors: &mut Vec<FieldError>) {
    container.resize_policy.clone_from(&wanted.resize_policy);
    let Some(new) = wanted.resources.clone().or_else(|| {
        let had_some = container.resources.is_some();
        had_some.then(ResourceRequirements::default)
    }) else {
        return;
    };
    let old = container.resources.get_or_insert_default();
    // A zero says what silence says.
    let is_some = |amount: Option<&Quantity>| {
        amount.is_some_and(|amount| !quantity::of(amount).is_ok_and(|amount| amount.is_zero()))
    };
    for (field, old, new) in [
        ("requests", &mut old.requests, &new.requests),
        ("limits", &mut old.limits, &new.limits),
    ] {
        for name in RESOURCES {
            if is_some(old.get(name)) && !is_some(new.get(name)) {
                errors.push(FieldError {
                    path: format!("{path}.{field}[{name}]"),
                    message: "cannot be taken away by a resize, only changed".to_owned(),
                });
            } else if let Some(amount) = new.get(name) {
                old.insert(name.to_owned(), amount.clone());
            }
        }
    }
}

/// Takes out policies that say what silence says: they would ask for a newer agent, and make another template than the same manifest
/// made before there were any. What is wrong stays, to be refused.
pub(crate) fn forget_defaults(policies: &mut Vec<ContainerResizePolicy>) {
    let is_known = |policy: &ContainerResizePolicy| {
        RESOURCES.contains(&policy.resource_name.as_str())
            && ["", "NotRequired", RESTART].contains(&policy.restart_policy.as_str())
    };
    if policies.iter().all(is_known) && second(policies).is_none() {
        policies.retain(|policy| policy.restart_policy == RESTART);
    }
}

/// Where a resource is named for the second time.
fn second(policies: &[ContainerResizePolicy]) -> Option<usize> {
    let seconds = RESOURCES.iter().filter_map(|name| {
        let places = policies.iter().enumerate();
        let mut places = places.filter(|(_, policy)| policy.resource_name == *name);
        places.nth(1).map(|(index, _)| index)
    });
    seconds.min()
}

/// What is wrong with the `resizePolicy` of the container at `path`, beyond what the schema says.
pub(crate) fn check_policy(errors: &mut Errors, path: &str, container: &Container, pod: &PodSpec) {
    let policies = &container.resize_policy;
    if let Some(index) = second(policies) {
        let message = format!("{} has a policy already", policies[index].resource_name);
        errors.add(format!("{path}.resizePolicy[{index}].resourceName"), message);
    }
    if pod.restart_policy == "Never" && policies.iter().any(|policy| policy.restart_policy == RESTART) {
        let message = format!("cannot say {RESTART} in a pod with restartPolicy: Never");
        errors.add(format!("{path}.resizePolicy"), message);
    }
}

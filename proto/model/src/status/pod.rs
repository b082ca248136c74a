//! The protected fields of a pod's status.
//!
//! A finished phase releases the pod's resources and lets an at-most-once pod be replaced. Services, DNS and the tunnel route to the
//! pod's address if it is ready, and the containers' resources complete a resize. Only the pod's node can know these facts.

use proto::v1::{Condition, ContainerStatus, Pod, PodStatus};

use super::{keep, refuse_change};
use crate::default::set_if_empty;
use crate::kinds::job::GIVEN_UP;
use crate::pod_spec::scheduler::external_scheduler;
use crate::pod_spec::{pod_resources, resize};
use crate::rules::has_condition;
use crate::validate::Errors;

const REPORTED_BY_NODE: &str = "the pod's node reports it";

/// The conditions that the kubelet computes for every status, so their generation is that of the status.
pub(super) const OBSERVED_CONDITIONS: [&str; 6] = [
    "PodScheduled",
    "Initialized",
    "ContainersReady",
    "Ready",
    resize::PENDING,
    resize::IN_PROGRESS,
];

/// Adds `observedGeneration` to the conditions of a pod. It is stored only once, in the status.
pub(crate) fn add_condition_generations(status: &mut PodStatus) {
    for condition in &mut status.conditions {
        if condition.observed_generation == 0 && OBSERVED_CONDITIONS.contains(&condition.r#type.as_str()) {
            condition.observed_generation = status.observed_generation;
        }
    }
}

/// Adds `resources` and `allocatedResources` to the status of a pod and its containers, as Kubernetes clients expect them.
///
/// An agent reports them only for a resized pod, because they would enlarge every stored status. Any other pod has the resources of its
/// spec once its node has observed that spec.
pub fn add_container_resources(pod: &mut Pod) {
    let (Some(meta), Some(spec), Some(status)) = (&pod.metadata, &pod.spec, &mut pod.status) else {
        return;
    };
    let is_observed = status.observed_generation >= meta.generation;
    if let Some(resources) = spec
        .resources
        .as_ref()
        .filter(|_| is_observed && status.resources.is_none())
    {
        status.allocated_resources.clone_from(&resources.requests);
        status.resources = Some(resources.clone());
    }
    let is_allocated = is_observed
        && !status.container_statuses.is_empty()
        && !has_condition(&status.conditions, resize::PENDING, "True");
    if is_allocated && spec.resources.is_none() {
        status
            .allocated_resources
            .extend(pod_resources::total_requests(spec));
    }
    let init = status
        .init_container_statuses
        .iter_mut()
        .zip(&spec.init_containers);
    for (status, container) in init.chain(status.container_statuses.iter_mut().zip(&spec.containers)) {
        if let Some(reported) = status.resources.as_mut().filter(|_| spec.resources.is_some()) {
            // The node also reports the amounts that the container inherits from the pod (`pod_resources::resolve_for_node`).
            let own = container.resources.clone().unwrap_or_default();
            reported.limits.retain(|name, _| own.limits.contains_key(name));
            for requests in [&mut reported.requests, &mut status.allocated_resources] {
                requests.retain(|name, _| own.requests.contains_key(name));
            }
        } else if is_observed && status.resources.is_none() && status.name == container.name {
            let resources = container.resources.clone().unwrap_or_default();
            status.allocated_resources.clone_from(&resources.requests);
            status.resources = Some(resources);
        }
    }
}

pub(super) fn protect(errors: &mut Errors, new: &mut PodStatus, live: &Pod) {
    let old = &live.status.clone().unwrap_or_default();
    let spec = live.spec.as_ref();
    let is_bound = has_condition(&old.conditions, "PodScheduled", "True");
    if new.phase != "Failed" || old.phase == "Succeeded" {
        let hint = "a client can only set it to Failed";
        keep(errors, "status.phase", &mut new.phase, &old.phase, hint);
    } else if is_bound && old.phase != "Failed" {
        request_failure(new, old);
    }
    let hint = REPORTED_BY_NODE;
    keep(errors, "status.podIP", &mut new.pod_ip, &old.pod_ip, hint);
    keep(errors, "status.podIPs", &mut new.pod_i_ps, &old.pod_i_ps, hint);
    keep(errors, "status.hostIP", &mut new.host_ip, &old.host_ip, hint);
    keep(errors, "status.hostIPs", &mut new.host_i_ps, &old.host_i_ps, hint);
    keep(
        errors,
        "status.qosClass",
        &mut new.qos_class,
        &old.qos_class,
        "it follows from the spec",
    );
    let generation = &mut new.observed_generation;
    keep(
        errors,
        "status.observedGeneration",
        generation,
        &old.observed_generation,
        hint,
    );
    // The built-in scheduler reserves capacity on the nominated node.
    if is_bound || spec.and_then(external_scheduler).is_none() {
        let node = &mut new.nominated_node_name;
        keep(
            errors,
            "status.nominatedNodeName",
            node,
            &old.nominated_node_name,
            "the scheduler sets it",
        );
    }
    for (path, new, old) in [
        (
            "status.initContainerStatuses",
            &mut new.init_container_statuses,
            &old.init_container_statuses,
        ),
        (
            "status.containerStatuses",
            &mut new.container_statuses,
            &old.container_statuses,
        ),
        (
            "status.ephemeralContainerStatuses",
            &mut new.ephemeral_container_statuses,
            &old.ephemeral_container_statuses,
        ),
    ] {
        if !new.is_empty() && !new.iter().map(summary).eq(old.iter().map(summary)) {
            refuse_change(errors, path, REPORTED_BY_NODE);
        }
        new.clone_from(old);
    }
    new.resources.clone_from(&old.resources);
    new.allocated_resources.clone_from(&old.allocated_resources);
    if new.start_time.map(|time| time.seconds) == old.start_time.map(|time| time.seconds) {
        new.start_time = old.start_time;
    }
    let changes = |name| {
        let [was, is] = [&old.conditions, &new.conditions].map(|list| has_condition(list, name, "True"));
        (was != is).then_some(is)
    };
    for name in ["Ready", "ContainersReady"] {
        if changes(name) == Some(true) {
            let hint = format!("only the pod's node and its readinessGates set {name} to True");
            refuse_change(errors, "status.conditions", &hint);
        }
    }
    if changes("PodScheduled").is_some() {
        refuse_change(
            errors,
            "status.conditions",
            "PodScheduled is True exactly if the pod is bound to a node",
        );
    }
}

/// Turns the phase `Failed` into a request to the pod's node, which reports that phase after it has stopped the containers. The kubelet
/// also stops such a pod, but Kubernetes releases its resources before that.
fn request_failure(new: &mut PodStatus, old: &PodStatus) {
    new.phase.clone_from(&old.phase);
    if has_condition(&new.conditions, GIVEN_UP, "True") {
        return;
    }
    let mut condition = Condition {
        r#type: GIVEN_UP.to_owned(),
        status: "True".to_owned(),
        reason: new.reason.clone(),
        message: new.message.clone(),
        ..Condition::default()
    };
    set_if_empty(&mut condition.reason, "FailedByClient");
    set_if_empty(&mut condition.message, "a client set status.phase to Failed");
    new.conditions.push(condition);
}

/// The fields of a container's status that every client sends back unchanged.
fn summary(status: &ContainerStatus) -> (&str, bool, i32, [bool; 3], Option<i32>) {
    let state = status.state.as_ref();
    let terminated = state.and_then(|state| state.terminated.as_ref());
    let states = [
        state.is_some_and(|state| state.waiting.is_some()),
        state.is_some_and(|state| state.running.is_some()),
        terminated.is_some(),
    ];
    let exit_code = terminated.map(|terminated| terminated.exit_code);
    (
        &status.name,
        status.ready,
        status.restart_count,
        states,
        exit_code,
    )
}

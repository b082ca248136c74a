//! The `restartPolicy` and `restartPolicyRules` of a container (KEP-5307 and KEP-5532).

use proto::Feature;
use proto::v1::{Container, PodSpec};

use crate::validate::{Errors, limits};

/// The action that restarts all containers of the pod.
pub const RESTART_ALL: &str = "RestartAllContainers";
/// The pod condition that is true while the containers are killed for that action.
pub const RESTARTING_CONDITION: &str = "AllContainersRestarting";
/// The reason in the states of those containers.
pub const RESTARTING_REASON: &str = "RestartingAllContainers";

/// The most restart rules of a container, as in Kubernetes.
const RULES_MAX: usize = 20;
/// The most exit codes of a restart rule, as in Kubernetes.
const EXIT_CODES_MAX: usize = 255;

/// Returns the container's own policy, or else the pod's.
pub fn effective_policy<'a>(spec: &'a PodSpec, container: &'a Container) -> &'a str {
    match container.restart_policy.as_str() {
        "" => &spec.restart_policy,
        own => own,
    }
}

/// Returns the action of the first rule that matches an exit code (Kubernetes, pkg/api/v1/pod, FindMatchingContainerRestartRule).
pub fn find_action(container: &Container, code: i32) -> Option<&str> {
    container.restart_policy_rules.iter().find_map(|rule| {
        let codes = rule.exit_codes.as_ref()?;
        (codes.values.contains(&code) == (codes.operator == "In")).then_some(rule.action.as_str())
    })
}

/// Whether a container has a rule with the action [`RESTART_ALL`].
pub fn may_restart_all(container: &Container) -> bool {
    container
        .restart_policy_rules
        .iter()
        .any(|rule| rule.action == RESTART_ALL)
}

/// Returns the feature that the policy of a regular container needs. The schema cannot express it, because sidecars had `Always` earlier.
pub fn required_feature(spec: &PodSpec) -> Option<Feature> {
    let is_used = spec
        .containers
        .iter()
        .any(|container| !container.restart_policy.is_empty());
    is_used.then_some(Feature::ContainerRestartPolicy)
}

/// Removes the policies that only repeat the pod's. Earlier releases dropped them too, so an unchanged manifest restarts no pod.
pub fn remove_redundant_policies(spec: &mut PodSpec) {
    let inherited = match spec.restart_policy.as_str() {
        "" => "Always",
        policy => policy,
    };
    for container in spec.containers.iter_mut().chain(&mut spec.ephemeral_containers) {
        if container.restart_policy == inherited && container.restart_policy_rules.is_empty() {
            container.restart_policy.clear();
        }
    }
}

/// Validates a container's rules (Kubernetes, pkg/apis/core/validation, validateContainerRestartPolicy).
pub(crate) fn validate(errors: &mut Errors, path: &str, container: &Container) {
    let rules = &container.restart_policy_rules;
    if rules.is_empty() {
        return;
    }
    if container.restart_policy.is_empty() {
        errors.add_required(
            format!("{path}.restartPolicy"),
            "is required with restartPolicyRules",
        );
    }
    let path = format!("{path}.restartPolicyRules");
    if limits::report_excess(errors, &path, rules.len(), RULES_MAX, "rules") {
        return;
    }
    for (index, rule) in rules.iter().enumerate() {
        let count = rule.exit_codes.as_ref().map_or(0, |codes| codes.values.len());
        limits::report_excess(
            errors,
            &format!("{path}[{index}].exitCodes.values"),
            count,
            EXIT_CODES_MAX,
            "exit codes",
        );
    }
}

//! The order in which the kernel kills containers when the node is out of memory (Kubernetes, pkg/kubelet/qos/policy.go).

use model::pod_spec::{pod_resources, sidecar};
use proto::v1::{Container, PodSpec};

use super::{Requirements, ResourceError, container_memory_requests, protected_memory};

/// The score of Guaranteed and node-critical pods.
const PROTECTED_SCORE: i32 = -997;

/// Returns the container's `oom_score_adj` by Kubernetes' rule ("Node-pressure Eviction"): a larger request gives a lower score. `own` is
/// the agent's score, because a lower one needs a capability that the monitor may lack.
pub(crate) fn oom_score_adj(spec: &PodSpec, container: &Container, machine_bytes: i64, own: i32) -> i32 {
    if spec.priority_class_name == "system-node-critical" {
        return own.max(PROTECTED_SCORE);
    }
    let all = || spec.containers.iter().chain(&spec.init_containers);
    let requirements: Vec<Requirements> = all()
        .filter_map(|container| Requirements::from_container(container).ok())
        .collect();
    let nothing = |requirements: &Requirements| {
        requirements.cpu_request_m == 0
            && requirements.memory_request.is_none()
            && requirements.memory_limit.is_none()
    };
    let pod_level = pod_resources::qos_class(spec);
    if pod_level.is_none() && requirements.iter().all(nothing) {
        return 1_000;
    }
    let guaranteed = requirements.iter().all(|requirements| {
        requirements.cpu_limit_m == Some(requirements.cpu_request_m)
            && requirements.memory_limit.is_some()
            && requirements.memory_request.unwrap_or_default()
                == requirements.memory_limit.unwrap_or_default()
    });
    if pod_level.map_or(guaranteed, |class| class == "Guaranteed") {
        return own.max(PROTECTED_SCORE);
    }
    let part = effective_request(spec, container)
        .unwrap_or(0)
        .saturating_mul(1_000)
        .checked_div(machine_bytes)
        .unwrap_or(0);
    i32::try_from((1_000 - part).clamp(2, 999))
        .unwrap_or(999)
        .max(own)
}

/// The memory request that determines a container's score.
fn effective_request(spec: &PodSpec, container: &Container) -> Result<i64, ResourceError> {
    let request = |container: &Container| Requirements::from_container(container).ok()?.memory_request;
    let mut bytes = request(container);
    if sidecar::is_sidecar(container) {
        // A sidecar must not be killed before all the containers that depend on it.
        bytes = bytes.max(spec.containers.iter().map(request).min().flatten());
    }
    // The containers share the part of a pod-level request that none of them requests itself.
    let unassigned = protected_memory(spec)? - container_memory_requests(spec)?;
    let containers = (spec.containers.len() + spec.init_containers.len()).max(1);
    Ok(bytes
        .unwrap_or(0)
        .saturating_add_unsigned(unassigned / containers as u64))
}

#[cfg(test)]
mod tests {
    use super::super::tests::container_with;
    use super::*;

    #[test]
    fn sidecars_pod_level_requests_and_node_critical_pods_lower_the_score() {
        let requesting = |memory| container_with(&[], &[("memory", memory)]);
        let sidecar = Container {
            restart_policy: "Always".into(),
            ..Container::default()
        };
        let mut spec = PodSpec {
            init_containers: vec![Container::default(), sidecar],
            containers: vec![requesting("1Gi"), requesting("2Gi")],
            ..PodSpec::default()
        };
        let scores = |spec: &PodSpec| -> Vec<i32> {
            let containers = spec.init_containers.iter().chain(&spec.containers);
            containers
                .map(|container| oom_score_adj(spec, container, 10 << 30, -999))
                .collect()
        };
        assert_eq!(scores(&spec), [999, 900, 900, 800]);
        spec.resources = requesting("7Gi").resources;
        assert_eq!(scores(&spec), [900, 800, 800, 700]);
        spec.priority_class_name = "system-node-critical".into();
        assert_eq!(scores(&spec), [-997; 4]);
    }

    #[test]
    fn oom_score_follows_the_qos_class() {
        let score = |container: Container, own| {
            let spec = PodSpec {
                containers: vec![container.clone()],
                ..PodSpec::default()
            };
            oom_score_adj(&spec, &container, 10 << 30, own)
        };
        assert_eq!(score(Container::default(), 0), 1_000);
        let guaranteed = container_with(
            &[("cpu", "1"), ("memory", "1Gi")],
            &[("cpu", "1"), ("memory", "1Gi")],
        );
        assert_eq!(score(guaranteed.clone(), -999), -997);
        assert_eq!(score(guaranteed, 0), 0);
        assert_eq!(score(container_with(&[], &[("memory", "1Gi")]), -999), 900);
    }
}

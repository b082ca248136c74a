//! Validates a pod spec.

use std::collections::BTreeMap;

use proto::v1::{Container, LocalObjectReference, PodSpec, PodTemplateSpec};

use super::{
    EPHEMERAL_CONTAINERS_MESSAGE, Errors, container, dns, limits, scheduling, security, taint,
    validate_labels, validate_template_metadata, validate_well_known_keys, volume,
};
use crate::pod_spec::sidecar;
use crate::{Kind, name};

/// Validates the metadata and spec of a pod template.
pub(crate) fn validate_template(errors: &mut Errors, path: &str, template: &PodTemplateSpec) {
    if let Some(meta) = &template.metadata {
        validate_template_metadata(errors, &format!("{path}.metadata"), Kind::Pod, meta);
        validate_well_known_keys(errors, &format!("{path}.metadata"), Kind::Pod, meta);
    }
    match &template.spec {
        Some(inner) => {
            if !inner.ephemeral_containers.is_empty() {
                errors.add(
                    format!("{path}.spec.ephemeralContainers"),
                    EPHEMERAL_CONTAINERS_MESSAGE,
                );
            }
            validate_spec(errors, &format!("{path}.spec"), inner);
        }
        None => errors.missing(format!("{path}.spec")),
    }
}

/// Validates the spec of a pod or pod template.
pub(crate) fn validate_spec(errors: &mut Errors, path: &str, spec: &PodSpec) {
    dns::validate_hostname_and_dns(errors, path, spec);
    crate::pod_spec::scheduler::validate(errors, path, spec);
    crate::pod_spec::resource_claims::validate(errors, path, spec);
    crate::pod_spec::pod_resources::validate(errors, path, spec);
    if !spec.held_requests.is_empty() {
        errors.add(format!("{path}.heldRequests"), "is set by the cluster: remove it");
    }
    if spec.allows_host_users || !spec.host_users_denial.is_empty() {
        errors.add(
            path,
            "allowsHostUsers and hostUsersDenial are set by the cluster: remove them",
        );
    }
    if !spec.node_name.is_empty() {
        errors.check(
            format!("{path}.nodeName"),
            name::validate_dns1123_subdomain(&spec.node_name),
        );
    }
    if !spec.service_account_name.is_empty() {
        errors.check(
            format!("{path}.serviceAccountName"),
            name::validate_dns1123_subdomain(&spec.service_account_name),
        );
    }
    if !spec.priority_class_name.is_empty() {
        errors.check(
            format!("{path}.priorityClassName"),
            name::validate_dns1123_subdomain(&spec.priority_class_name),
        );
    }
    if !spec.runtime_class_name.is_empty() {
        errors.check(
            format!("{path}.runtimeClassName"),
            name::validate_dns1123_subdomain(&spec.runtime_class_name),
        );
    }
    if !spec.overhead.is_empty() {
        container::validate_overhead(errors, &format!("{path}.overhead"), &spec.overhead);
    }
    validate_pull_secrets(errors, path, &spec.image_pull_secrets);
    validate_labels(errors, &format!("{path}.nodeSelector"), &spec.node_selector);
    taint::validate_tolerations(errors, &format!("{path}.tolerations"), &spec.tolerations);
    if let Some(affinity) = &spec.affinity {
        scheduling::validate_affinity(errors, &format!("{path}.affinity"), affinity);
    }
    let constraints = &spec.topology_spread_constraints;
    scheduling::validate_spread_constraints(
        errors,
        &format!("{path}.topologySpreadConstraints"),
        constraints,
    );
    if let Some(seconds) = spec.active_deadline_seconds {
        errors.range(format!("{path}.activeDeadlineSeconds"), seconds, 1, i32::MAX);
    }
    validate_host_namespaces(errors, path, spec);
    if let Some(context) = &spec.security_context {
        security::validate_pod_context(errors, &format!("{path}.securityContext"), context, spec);
    }
    volume::validate_volumes(errors, &format!("{path}.volumes"), spec);
    if spec.containers.is_empty() {
        errors.add_required(format!("{path}.containers"), "at least one container is required");
    }
    limits::validate_container_count(errors, path, spec);
    let mut all = containers_with_paths(path, spec);
    all.truncate(limits::CONTAINERS_MAX); // the excess was reported above
    let init = spec.init_containers.len();
    let long_running = all.iter().enumerate();
    let long_running = long_running.filter(|(index, (_, each))| *index >= init || sidecar::is_sidecar(each));
    let long_running: Vec<(String, &Container)> = long_running
        .map(|(_, (path, each))| (path.clone(), *each))
        .collect();
    limits::validate_exec_probe_count(errors, &long_running);
    let mut names = BTreeMap::new();
    for (path, container) in &all {
        if let Some(first) = names.insert(container.name.as_str(), path.clone())
            && !container.name.is_empty()
        {
            errors.add_duplicate(
                format!("{path}.name"),
                format!("`{}` is the name of {first} too", container.name),
            );
        }
    }
    for (index, (path, each)) in all.iter().enumerate() {
        container::validate_container(errors, path, each, spec, index < init);
        if !each.target_container_name.is_empty() {
            errors.add_forbidden(
                format!("{path}.targetContainerName"),
                "is only for ephemeral containers",
            );
        }
    }
    for (index, each) in spec.ephemeral_containers.iter().enumerate() {
        let path = format!("{path}.ephemeralContainers[{index}]");
        container::validate_container(errors, &path, each, spec, false);
        validate_ephemeral_container(errors, &path, each, spec);
        if let Some(first) = names.insert(each.name.as_str(), path.clone()) {
            errors.add_duplicate(
                format!("{path}.name"),
                format!("`{}` is the name of {first} too", each.name),
            );
        }
    }
    validate_host_ports(errors, &long_running);
}

/// Rejects the fields that ephemeral containers cannot have (Kubernetes, pkg/apis/core/validation, validateEphemeralContainers).
fn validate_ephemeral_container(errors: &mut Errors, path: &str, container: &Container, pod: &PodSpec) {
    for (field, is_set) in [
        ("ports", !container.ports.is_empty()),
        ("livenessProbe", container.liveness_probe.is_some()),
        ("readinessProbe", container.readiness_probe.is_some()),
        ("startupProbe", container.startup_probe.is_some()),
        ("lifecycle", container.lifecycle.is_some()),
        ("resizePolicy", !container.resize_policy.is_empty()),
        ("restartPolicy", !container.restart_policy.is_empty()),
        ("restartPolicyRules", !container.restart_policy_rules.is_empty()),
        (
            "resources",
            container
                .resources
                .as_ref()
                .is_some_and(|resources| !resources.requests.is_empty() || !resources.limits.is_empty()),
        ),
    ] {
        if is_set {
            errors.add_forbidden(
                format!("{path}.{field}"),
                "is not allowed in an ephemeral container",
            );
        }
    }
    let target = &container.target_container_name;
    if !target.is_empty() && !pod.containers.iter().any(|other| other.name == *target) {
        let names: Vec<&str> = pod.containers.iter().map(|other| other.name.as_str()).collect();
        errors.add(
            format!("{path}.targetContainerName"),
            format!("the pod has no container {target}; it has {}", names.join(", ")),
        );
    }
}

/// Validates the `imagePullSecrets` below `path`. An empty path means the top level of the object.
pub(crate) fn validate_pull_secrets(errors: &mut Errors, path: &str, secrets: &[LocalObjectReference]) {
    let list = match path {
        "" => "imagePullSecrets".to_owned(),
        path => format!("{path}.imagePullSecrets"),
    };
    if limits::report_excess(errors, &list, secrets.len(), limits::PULL_SECRETS_MAX, "Secrets") {
        return;
    }
    for (index, secret) in secrets.iter().enumerate() {
        // Helm charts often render an empty name. Kubernetes accepts it (pkg/apis/core/validation, validateImagePullSecrets).
        if !secret.name.is_empty() {
            errors.check(
                format!("{list}[{index}].name"),
                name::validate_dns1123_subdomain(&secret.name),
            );
        }
    }
}

/// Returns the init containers and then the app containers, each with its field path.
fn containers_with_paths<'a>(path: &str, spec: &'a PodSpec) -> Vec<(String, &'a Container)> {
    let init = spec.init_containers.iter().enumerate();
    let init = init.map(|(index, each)| (format!("{path}.initContainers[{index}]"), each));
    let main = spec.containers.iter().enumerate();
    init.chain(main.map(|(index, each)| (format!("{path}.containers[{index}]"), each)))
        .collect()
}

fn validate_host_namespaces(errors: &mut Errors, path: &str, spec: &PodSpec) {
    if spec.host_users == Some(false) {
        let shares = [
            (spec.host_network, "hostNetwork"),
            (spec.host_pid, "hostPID"),
            (spec.host_ipc, "hostIPC"),
        ];
        for (shared, field) in shares {
            if shared {
                errors.add(
                    format!("{path}.hostUsers"),
                    format!("must not be false with {field}: true"),
                );
            }
        }
    }
    if spec.share_process_namespace == Some(true) && spec.host_pid {
        errors.add(
            format!("{path}.shareProcessNamespace"),
            "must not be true with hostPID: true",
        );
    }
}

/// Rejects conflicting host ports within one pod.
fn validate_host_ports(errors: &mut Errors, containers: &[(String, &Container)]) {
    let mut taken: BTreeMap<(i32, &str), Vec<(&str, String)>> = BTreeMap::new();
    for (path, container) in containers {
        for (index, port) in container.ports.iter().enumerate() {
            if port.host_port == 0 {
                continue;
            }
            let path = format!("{path}.ports[{index}].hostPort");
            let address = if port.host_ip == "0.0.0.0" {
                ""
            } else {
                port.host_ip.as_str()
            };
            let others = taken.entry((port.host_port, &port.protocol)).or_default();
            let clash = others
                .iter()
                .find(|(other, _)| other.is_empty() || address.is_empty() || *other == address);
            if let Some((_, first)) = clash {
                errors.add(
                    &path,
                    format!("{}/{} is taken by {first}", port.host_port, port.protocol),
                );
            }
            others.push((address, path));
        }
    }
}

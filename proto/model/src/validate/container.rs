//! Validates a container.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::{
    Container, EnvVarSource, PodSpec, Quantity, ResourceRequirements, env_from_source, env_var_source,
};

use super::probe::{self, ProbeType};
use super::{Errors, downward, lifecycle, limits, security, volume};
use crate::default::{STANDARD_RESOURCES, is_requestable};
use crate::pod_spec::huge_pages::{self, PageSize};
use crate::pod_spec::{extended_resources, image, resize, restart, sidecar};
use crate::{name, quantity};

/// Bulkhead's resource names for block I/O limits.
const IO_LIMITS: [&str; 4] = [
    "bulkhead.io/read-bps",
    "bulkhead.io/write-bps",
    "bulkhead.io/read-iops",
    "bulkhead.io/write-iops",
];
/// No process fits in less than a page, so a smaller limit means that the unit is missing.
const MEMORY_MIN: i64 = 4096;

pub(super) fn validate_container(
    errors: &mut Errors,
    path: &str,
    container: &Container,
    pod: &PodSpec,
    init: bool,
) {
    if errors.required(format!("{path}.name"), &container.name) {
        errors.check(
            format!("{path}.name"),
            name::validate_dns1123_label(&container.name),
        );
    }
    if errors.required(format!("{path}.image"), &container.image) {
        errors.check(
            format!("{path}.image"),
            image::parse(&container.image).map(|_| ()),
        );
    }
    for (field, text) in [
        ("workingDir", &container.working_dir),
        ("terminationMessagePath", &container.termination_message_path),
    ] {
        if text.is_empty() {
            continue;
        }
        let path = format!("{path}.{field}");
        match text.starts_with('/') {
            true => errors.check(path, limits::validate_mount_path(text)),
            false => errors.add(path, "must be an absolute path"),
        }
    }
    limits::validate_args_and_env_size(errors, path, container);
    validate_ports(errors, path, container, pod);
    validate_env(errors, path, container, pod);
    if let Some(requirements) = &container.resources {
        validate_resources(errors, &format!("{path}.resources"), requirements);
    }
    resize::check_policy(errors, path, container, pod);
    volume::validate_mounts(errors, path, container, pod);
    let sidecar = init && sidecar::is_sidecar(container);
    restart::validate(errors, path, container);
    if let Some(lifecycle) = &container.lifecycle {
        let path = format!("{path}.lifecycle");
        match init && !sidecar {
            true => errors.add_forbidden(path, "an init container has no hooks: it runs to completion"),
            false => lifecycle::validate_lifecycle(errors, &path, lifecycle, container, pod),
        }
    }
    let probes = [
        ("livenessProbe", &container.liveness_probe, ProbeType::Liveness),
        ("readinessProbe", &container.readiness_probe, ProbeType::Readiness),
        ("startupProbe", &container.startup_probe, ProbeType::Startup),
    ];
    for (field, written, purpose) in probes {
        match written {
            Some(_) if init && !sidecar => {
                errors.add_forbidden(
                    format!("{path}.{field}"),
                    "an init container has no probes: it runs to completion",
                );
            }
            Some(written) => {
                probe::validate_probe(errors, &format!("{path}.{field}"), written, purpose, container)
            }
            None => {}
        }
    }
    if let Some(context) = &container.security_context {
        security::validate_container_context(errors, &format!("{path}.securityContext"), context, pod);
    }
}

fn validate_ports(errors: &mut Errors, path: &str, container: &Container, pod: &PodSpec) {
    let mut names = BTreeSet::new();
    for (index, port) in container.ports.iter().enumerate() {
        let path = format!("{path}.ports[{index}]");
        if !port.name.is_empty() {
            errors.check(format!("{path}.name"), name::validate_port_name(&port.name));
            if !names.insert(&port.name) {
                errors.add_duplicate(
                    format!("{path}.name"),
                    format!("`{}` is the name of another port too", port.name),
                );
            }
        }
        if port.container_port == 0 {
            errors.missing(format!("{path}.containerPort"));
        } else {
            errors.range(format!("{path}.containerPort"), port.container_port, 1, 65_535);
        }
        errors.range(format!("{path}.hostPort"), port.host_port, 0, 65_535);
        if pod.host_network && port.host_port != port.container_port {
            errors.add(
                format!("{path}.hostPort"),
                "must be the containerPort with hostNetwork: true",
            );
        }
        if !port.host_ip.is_empty() && port.host_ip.parse::<std::net::Ipv4Addr>().is_err() {
            errors.add(
                format!("{path}.hostIP"),
                format!("`{}` is not an IPv4 address", port.host_ip),
            );
        }
    }
}

fn validate_env(errors: &mut Errors, path: &str, container: &Container, pod: &PodSpec) {
    for (index, from) in container.env_from.iter().enumerate() {
        let path = format!("{path}.envFrom[{index}]");
        if !from.prefix.is_empty() {
            errors.check(format!("{path}.prefix"), name::validate_env_name(&from.prefix));
        }
        let (field, name) = match &from.source {
            Some(env_from_source::Source::ConfigMapRef(map)) => ("configMapRef", &map.name),
            Some(env_from_source::Source::SecretRef(secret)) => ("secretRef", &secret.name),
            None => {
                errors.add_required(path, "one of configMapRef and secretRef is required");
                continue;
            }
        };
        if errors.required(format!("{path}.{field}.name"), name) {
            errors.check(
                format!("{path}.{field}.name"),
                name::validate_dns1123_subdomain(name),
            );
        }
    }
    for (index, variable) in container.env.iter().enumerate() {
        let path = format!("{path}.env[{index}]");
        if errors.required(format!("{path}.name"), &variable.name) {
            errors.check(format!("{path}.name"), name::validate_env_name(&variable.name));
        }
        if let Some(source) = &variable.value_from {
            if !variable.value.is_empty() {
                errors.add(
                    format!("{path}.valueFrom"),
                    "value and valueFrom exclude each other",
                );
            }
            validate_value_from(errors, &format!("{path}.valueFrom"), source, pod);
        }
    }
}

fn validate_value_from(errors: &mut Errors, path: &str, from: &EnvVarSource, pod: &PodSpec) {
    let (field, name, key) = match &from.source {
        Some(env_var_source::Source::ConfigMapKeyRef(it)) => ("configMapKeyRef", &it.name, &it.key),
        Some(env_var_source::Source::SecretKeyRef(it)) => ("secretKeyRef", &it.name, &it.key),
        Some(env_var_source::Source::FileKeyRef(it)) => {
            return volume::validate_file_key(errors, &format!("{path}.fileKeyRef"), it, pod);
        }
        Some(env_var_source::Source::FieldRef(it)) => {
            let path = format!("{path}.fieldRef.fieldPath");
            return validate_field_path(errors, path, &it.field_path, &FIELD_PATHS);
        }
        Some(env_var_source::Source::ResourceFieldRef(it)) => {
            return downward::validate_resource_field_ref(
                errors,
                &format!("{path}.resourceFieldRef"),
                it,
                pod,
            );
        }
        None => {
            return errors.add_required(
                path,
                "one of configMapKeyRef, secretKeyRef, fileKeyRef, fieldRef and resourceFieldRef is required",
            );
        }
    };
    let path = format!("{path}.{field}");
    if errors.required(format!("{path}.name"), name) {
        errors.check(format!("{path}.name"), name::validate_dns1123_subdomain(name));
    }
    if errors.required(format!("{path}.key"), key) {
        errors.check(format!("{path}.key"), name::validate_config_key(key));
    }
}

/// The pod fields that an environment variable may expose.
const FIELD_PATHS: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];

/// Validates a `fieldPath`, which must be one of `fields` or name a single label or annotation.
pub(super) fn validate_field_path(errors: &mut Errors, path: String, text: &str, fields: &[&str]) {
    if !errors.required(path.clone(), text) || fields.contains(&text) {
        return;
    }
    let subscript = ["metadata.labels['", "metadata.annotations['"]
        .iter()
        .find_map(|start| text.strip_prefix(start))
        .and_then(|rest| rest.strip_suffix("']"));
    match subscript {
        // As in `metadata.annotations`, the prefix of an annotation key may contain upper-case letters.
        Some(key) if text.starts_with("metadata.annotations") => {
            errors.check(path, name::validate_label_key(&key.to_ascii_lowercase()));
        }
        Some(key) => errors.check(path, name::validate_label_key(key)),
        None => {
            let mut allowed = fields.to_vec();
            allowed.extend(["metadata.labels['KEY']", "metadata.annotations['KEY']"]);
            errors.one_of(path, text, &allowed);
        }
    }
}

pub(crate) fn validate_resources(errors: &mut Errors, path: &str, resources: &ResourceRequirements) {
    validate_quantities(errors, &format!("{path}.limits"), &resources.limits, &IO_LIMITS);
    let memory = resources
        .limits
        .get("memory")
        .map(|limit| (limit, quantity::from_proto(limit)));
    if let Some((limit, Ok(amount))) = memory
        && !amount.is_zero()
        && (0..MEMORY_MIN).contains(&amount.bytes())
    {
        let message = format!(
            "{} is less than a page of memory; write a unit, as 512Mi",
            limit.text
        );
        errors.add(format!("{path}.limits[memory]"), message);
    }
    // A defaulted request is a copy of its limit, whose errors were already reported.
    let copied =
        |name: &str, request: &Quantity| is_requestable(name) && resources.limits.get(name) == Some(request);
    let own = resources
        .requests
        .iter()
        .filter(|(name, request)| !copied(name, request));
    let own = own
        .map(|(name, request)| (name.clone(), request.clone()))
        .collect();
    validate_quantities(errors, &format!("{path}.requests"), &own, &[]);
    for (name, request) in &resources.requests {
        let is_whole = extended_resources::forbids_overcommit(name);
        let Some(limit) = resources.limits.get(name) else {
            if is_whole {
                let message = "cannot be overcommitted, and needs a limit: add it to limits";
                errors.add(format!("{path}.requests[{name}]"), message);
            }
            continue;
        };
        let (Ok(requested), Ok(limited)) = (quantity::from_proto(request), quantity::from_proto(limit))
        else {
            continue;
        };
        if requested > limited {
            let message = format!("{} is more than the limit {}", request.text, limit.text);
            errors.add(format!("{path}.requests[{name}]"), message);
        } else if requested < limited && is_whole {
            let message = format!("cannot be overcommitted: must be the limit, {}", limit.text);
            errors.add(format!("{path}.requests[{name}]"), message);
        }
    }
    let mut kinds = resources
        .limits
        .keys()
        .filter(|name| extended_resources::is_extended(name));
    if let Some(name) = kinds.nth(extended_resources::KINDS_MAX) {
        let most = extended_resources::KINDS_MAX;
        let message = format!("is one too many: at most {most} extended resources are possible");
        errors.add(format!("{path}.limits[{name}]"), message);
    }
}

/// Validates the overhead of a pod or a RuntimeClass.
pub(crate) fn validate_overhead(errors: &mut Errors, path: &str, overhead: &BTreeMap<String, Quantity>) {
    let most = extended_resources::KINDS_MAX;
    if !limits::report_excess(errors, path, overhead.len(), most, "resources") {
        validate_quantities(errors, path, overhead, &[]);
    }
}

fn validate_quantities(errors: &mut Errors, path: &str, amounts: &BTreeMap<String, Quantity>, more: &[&str]) {
    for (name, written) in amounts {
        let path = format!("{path}[{name}]");
        let pages = PageSize::from_resource(name);
        if extended_resources::is_extended(name) {
            errors.check(&path, extended_resources::validate_name(name));
        } else if pages.is_none()
            && !STANDARD_RESOURCES.contains(&name.as_str())
            && !more.contains(&name.as_str())
        {
            let mut allowed = STANDARD_RESOURCES.to_vec();
            allowed.extend(more);
            let hint = crate::schema::closest_name(name, allowed.iter().copied());
            let message = match hint {
                Some(near) => format!("unknown resource; did you mean `{near}`?"),
                None if IO_LIMITS.contains(&name.as_str()) => "can be a limit only".to_owned(),
                None if name.starts_with(huge_pages::PREFIX) => {
                    let sizes = huge_pages::SIZES.map(|size| size.resource);
                    format!(
                        "no node has pages of this size: write {}",
                        crate::schema::join_with_or(&sizes)
                    )
                }
                None => format!(
                    "unknown resource: only {} are possible, and names with a domain of their own, as example.com/gpu",
                    crate::schema::join_with_or(&allowed).replace(" or ", " and ")
                ),
            };
            errors.add(path, message);
            continue;
        }
        match quantity::from_proto(written) {
            Err(error) => errors.add(path, error.to_string()),
            Ok(amount) if amount.is_negative() => errors.add(path, "must not be negative"),
            Ok(amount) if name == "cpu" && amount.cpu_millis() / 1000 >= limits::CPUS_MAX => {
                let hint = match written.text.strip_suffix('M') {
                    Some(number) => format!("; did you mean `{number}m`?"),
                    None => String::new(),
                };
                let message = format!("`{}` is more CPUs than any machine has{hint}", written.text);
                errors.add(path, message);
            }
            Ok(amount) if more.contains(&name.as_str()) && (amount.is_zero() || !amount.is_integer()) => {
                errors.add(path, "must be a whole number above 0");
            }
            Ok(amount) if extended_resources::is_extended(name) && !amount.is_integer() => {
                errors.add(path, "must be a whole number");
            }
            Ok(amount) => errors.check(&path, pages.map_or(Ok(()), |size| size.validate_amount(amount))),
        }
    }
}

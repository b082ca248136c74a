//! Service: a stable DNS name and address for the selected pods.
//!
//! Steps that need cluster state are elsewhere. The controller's admission allocates cluster IPs and node ports, and `state`
//! validates them and checks for conflicts when it applies the command.

pub mod routing;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use proto::v1::int_or_string::Value;
use proto::v1::{IntOrString, PodSpec, Service, ServicePort, ServiceSpec, ServiceStatus};

use super::network_policy::{Cidr, invalid_cidr_message};
use crate::default::set_if_empty;
use crate::name;
use crate::pod_spec::sidecar;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell, wide_cell,
};
use crate::text::excerpt;
use crate::validate::{Errors, validate_labels};

/// The `clusterIP` of a headless Service, whose DNS name resolves to the pods.
pub const HEADLESS: &str = "None";
/// The Service type with an address inside the cluster.
pub const CLUSTER_IP: &str = "ClusterIP";
/// The Service type that also opens node ports on every node.
pub const NODE_PORT: &str = "NodePort";
/// The Service type that also serves its own ports at a pool address, or at every node's address.
pub const LOAD_BALANCER: &str = "LoadBalancer";
/// The Service type that is only a DNS alias.
pub const EXTERNAL_NAME: &str = "ExternalName";
/// The `loadBalancerClass` of a Service whose pool address routes to the built-in ingress controller.
pub const INGRESS_CLASS: &str = "bulkhead.io/ingress";
/// The `loadBalancerClass` of a Service whose pool address routes to the controllers' API.
pub const CONTROL_PLANE_CLASS: &str = "bulkhead.io/control-plane";
/// The condition that tells whether a node announces the Service's pool address, or why none does.
pub const ANNOUNCED: &str = "bulkhead.io/Announced";
/// The session affinity that sends a client to the same pod.
pub const CLIENT_IP: &str = "ClientIP";
/// The traffic policy that uses only pods on the receiving node.
pub const LOCAL: &str = "Local";
/// The traffic policy that uses all pods.
const CLUSTER: &str = "Cluster";
/// Kubernetes' range of node ports.
pub const NODE_PORTS: RangeInclusive<i32> = 30_000..=32_767;
/// The default session affinity timeout: three hours, as in Kubernetes.
const AFFINITY_SECONDS: i32 = 10_800;
const AFFINITY_SECONDS_MAX: i32 = 86_400;
/// kubectl's placeholder for a LoadBalancer that has no external address yet.
const PENDING: &str = "<pending>";
/// The source range that matches every client.
const ANYWHERE: &str = "0.0.0.0/0";
/// Maximum number of `loadBalancerSourceRanges`: far more than typical manifests need, but few enough for every node to enforce.
const SOURCE_RANGES_MAX: usize = 250;
/// The traffic distribution that prefers endpoints on the client's node, then in its zone.
pub const SAME_NODE: &str = "PreferSameNode";
/// Maximum number of ports, which bounds each node's state for one Service. The largest examples in Kubernetes have a dozen ports.
const PORTS_MAX: usize = 250;

/// Whether the Service has or needs a cluster IP.
pub fn has_cluster_ip(spec: &ServiceSpec) -> bool {
    spec.r#type != EXTERNAL_NAME && spec.cluster_ip != HEADLESS
}

/// Whether node ports are allocated for the Service.
pub fn has_node_ports(spec: &ServiceSpec) -> bool {
    match spec.r#type.as_str() {
        NODE_PORT => true,
        LOAD_BALANCER => spec.allocate_load_balancer_node_ports != Some(false),
        _ => false,
    }
}

/// Whether the nodes serve the Service's own ports at their addresses.
pub fn uses_built_in_balancer(spec: &ServiceSpec) -> bool {
    spec.r#type == LOAD_BALANCER && spec.load_balancer_class.is_empty()
}

/// Whether the Service is a load balancer for the ingress controller or the control plane, instead of pods.
pub fn has_system_class(spec: &ServiceSpec) -> bool {
    [INGRESS_CLASS, CONTROL_PLANE_CLASS].contains(&spec.load_balancer_class.as_str())
}

/// Whether the Service may get an address of an AddressPool.
pub fn may_use_pool(spec: &ServiceSpec) -> bool {
    uses_built_in_balancer(spec) || has_system_class(spec)
}

/// Whether the Service has a `healthCheckNodePort` (Kubernetes, pkg/api/service/util.go, `NeedsHealthCheck`).
pub fn needs_health_check(spec: &ServiceSpec) -> bool {
    spec.r#type == LOAD_BALANCER && spec.external_traffic_policy == LOCAL
}

/// Whether the Service occupies ports on the nodes.
pub fn uses_node_ports_or_addresses(spec: &ServiceSpec) -> bool {
    matches!(spec.r#type.as_str(), NODE_PORT | LOAD_BALANCER)
}

/// Whether the Service is reachable from outside the cluster.
fn is_externally_reachable(spec: &ServiceSpec) -> bool {
    match spec.r#type.as_str() {
        NODE_PORT | LOAD_BALANCER => true,
        CLUSTER_IP => !spec.external_i_ps.is_empty(),
        _ => false,
    }
}

impl KindRules for Service {
    const INFO: KindInfo = KindInfo {
        api_version: "v1",
        plural: "services",
        short_names: &["svc"],
        categories: &["all"],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_label, // it becomes a label of a DNS name
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::Edit,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        let Some(spec) = &mut self.spec else { return };
        set_if_empty(&mut spec.r#type, CLUSTER_IP);
        set_if_empty(&mut spec.session_affinity, "None");
        match spec.session_affinity.as_str() {
            CLIENT_IP => {
                let config = spec.session_affinity_config.get_or_insert_default();
                let client = config.client_ip.get_or_insert_default();
                client.timeout_seconds.get_or_insert(AFFINITY_SECONDS);
            }
            _ => spec.session_affinity_config = None, // as in Kubernetes: it would have no effect
        }
        if spec.r#type != EXTERNAL_NAME {
            set_if_empty(&mut spec.internal_traffic_policy, CLUSTER);
        }
        if is_externally_reachable(spec) {
            set_if_empty(&mut spec.external_traffic_policy, CLUSTER);
        }
        if spec.r#type == LOAD_BALANCER {
            spec.allocate_load_balancer_node_ports.get_or_insert(true);
            if spec
                .load_balancer_source_ranges
                .iter()
                .any(|range| range == ANYWHERE)
            {
                spec.load_balancer_source_ranges.clear();
            }
        }
        for port in &mut spec.ports {
            set_if_empty(&mut port.protocol, "TCP");
            let target = port.target_port.get_or_insert_default();
            // Clients send 0 for an unset `targetPort`.
            if matches!(&target.value, None | Some(Value::Number(0))) {
                target.value = Some(Value::Number(port.port));
            }
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.missing("spec");
        };
        validate_labels(errors, "spec.selector", &spec.selector);
        validate_addresses(errors, spec);
        validate_external_name(errors, spec);
        validate_ports(errors, spec);
        validate_affinity(errors, spec);
        validate_traffic_settings(errors, spec);
        validate_health_check_port(errors, spec);
    }

    /// The cluster IP is immutable, because clients depend on it.
    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        let (Some(spec), Some(before)) = (&self.spec, &before.spec) else {
            return;
        };
        let is_name = spec.r#type == EXTERNAL_NAME || before.r#type == EXTERNAL_NAME;
        if !is_name && !before.cluster_ip.is_empty() && spec.cluster_ip != before.cluster_ip {
            let message = format!(
                "cannot change from {}: delete the service and create it again",
                before.cluster_ip
            );
            errors.add("spec.clusterIP", message);
        }
        let stays_balancer = spec.r#type == LOAD_BALANCER && before.r#type == LOAD_BALANCER;
        if stays_balancer && spec.load_balancer_class != before.load_balancer_class {
            errors.add(
                "spec.loadBalancerClass",
                "may not change once set: create another Service",
            );
        }
        let (port, old_port) = (spec.health_check_node_port, before.health_check_node_port);
        if port != 0 && old_port != 0 && port != old_port {
            errors.add_forbidden("spec.healthCheckNodePort", "field is immutable");
        }
    }

    /// Nodes serve a Service as soon as they receive it. `ctl why` reports a Service that waits for another load balancer.
    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let none = ServiceSpec::default();
        let spec = self.spec.as_ref().unwrap_or(&none);
        vec![
            rules::name_cell(self),
            cell("TYPE", &spec.r#type),
            cell("CLUSTER-IP", &spec.cluster_ip),
            cell("EXTERNAL-IP", format_external_ips(self)),
            cell("PORT(S)", format_ports(spec)),
            rules::age_cell(self, now),
            wide_cell("SELECTOR", format_selector(spec)),
        ]
    }
}

rules::status_with_conditions!(ServiceStatus);

/// Carries allocated values over from the stored Service `before`. Values that the new type does not use are cleared unless the
/// update changed them, so a user can change the type without editing the address.
pub fn carry_over_allocations(service: &mut Service, before: &Service) {
    let (Some(spec), Some(before)) = (&mut service.spec, &before.spec) else {
        return;
    };
    if spec.r#type != EXTERNAL_NAME && before.r#type != EXTERNAL_NAME {
        set_if_empty(&mut spec.cluster_ip, &before.cluster_ip);
    } else if spec.r#type == EXTERNAL_NAME && spec.cluster_ip == before.cluster_ip {
        spec.cluster_ip.clear();
    }
    if spec.r#type != EXTERNAL_NAME && spec.external_name == before.external_name {
        spec.external_name.clear();
    }
    if !is_externally_reachable(spec) && spec.external_traffic_policy == before.external_traffic_policy {
        spec.external_traffic_policy.clear();
    }
    if spec.r#type != LOAD_BALANCER
        && spec.allocate_load_balancer_node_ports == before.allocate_load_balancer_node_ports
    {
        spec.allocate_load_balancer_node_ports = None;
    }
    if spec.r#type != LOAD_BALANCER && spec.load_balancer_source_ranges == before.load_balancer_source_ranges
    {
        spec.load_balancer_source_ranges.clear();
    }
    if spec.r#type != LOAD_BALANCER && spec.load_balancer_class == before.load_balancer_class {
        spec.load_balancer_class.clear();
    }
    if needs_health_check(spec) && spec.health_check_node_port == 0 {
        spec.health_check_node_port = before.health_check_node_port;
    } else if !needs_health_check(spec) && spec.health_check_node_port == before.health_check_node_port {
        spec.health_check_node_port = 0;
    }
    if has_node_ports(spec) {
        keep_node_ports(&mut spec.ports, &before.ports);
    } else if has_node_ports(before) {
        for port in &mut spec.ports {
            if before.ports.iter().any(|old| old.node_port == port.node_port) {
                port.node_port = 0;
            }
        }
    }
}

/// A port keeps its node port if its number or its name is unchanged.
fn keep_node_ports(ports: &mut [ServicePort], before: &[ServicePort]) {
    for index in 0..ports.len() {
        let port = &ports[index];
        if port.node_port != 0 {
            continue;
        }
        let same_number = |old: &&ServicePort| old.port == port.port && old.protocol == port.protocol;
        let same_name = |old: &&ServicePort| old.name == port.name && old.protocol == port.protocol;
        let old = before
            .iter()
            .find(same_number)
            .or_else(|| before.iter().find(same_name));
        let Some(kept) = old.map(|old| old.node_port) else {
            continue;
        };
        if !ports.iter().any(|other| other.node_port == kept) {
            ports[index].node_port = kept;
        }
    }
}

fn validate_addresses(errors: &mut Errors, spec: &ServiceSpec) {
    let path = "spec.clusterIP";
    match spec.cluster_ip.as_str() {
        "" => {}
        _ if spec.r#type == EXTERNAL_NAME => {
            errors.add_forbidden(path, "a service of type ExternalName has no address: remove it");
        }
        HEADLESS if matches!(spec.r#type.as_str(), NODE_PORT | LOAD_BALANCER) => {
            let message = format!(
                "must not be None with type {}, which needs an address: remove it, or write type: ClusterIP",
                spec.r#type
            );
            errors.add(path, message);
        }
        HEADLESS => {}
        text if text.parse::<Ipv4Addr>().is_err() => {
            let message = format!("must be an IPv4 address or None, is `{}`", excerpt(text));
            errors.add(path, message);
        }
        _ => {}
    }
    let requested_ip = spec.load_balancer_ip.as_str();
    if !requested_ip.is_empty() && requested_ip.parse::<Ipv4Addr>().is_err() {
        errors.add(
            "spec.loadBalancerIP",
            format!("`{}` is not an IPv4 address", excerpt(requested_ip)),
        );
    }
    let mut seen = std::collections::BTreeSet::new();
    for (index, text) in spec.external_i_ps.iter().enumerate() {
        let path = format!("spec.externalIPs[{index}]");
        if !seen.insert(text) {
            errors.add_duplicate(path, format!("{} appears twice", excerpt(text)));
            continue;
        }
        match text.parse::<Ipv4Addr>() {
            Err(_) => errors.add(path, format!("`{}` is not an IPv4 address", excerpt(text))),
            // Such an address would shadow a cloud metadata service or the node's local services.
            Ok(address) if is_special_address(address) => {
                errors.add(
                    path,
                    format!(
                        "{address} is a loopback, link-local, multicast, broadcast or unspecified address"
                    ),
                );
            }
            Ok(_) if spec.cluster_ip == HEADLESS || spec.r#type == EXTERNAL_NAME => {
                errors.add_forbidden(path, "is for services that have a cluster IP: remove it");
            }
            Ok(_) => {}
        }
    }
}

pub(super) fn is_special_address(address: Ipv4Addr) -> bool {
    address.is_unspecified()
        || address.is_loopback()
        || address.is_link_local()
        || address.is_multicast()
        || address.is_broadcast()
}

fn validate_external_name(errors: &mut Errors, spec: &ServiceSpec) {
    let path = "spec.externalName";
    let text = spec.external_name.as_str();
    if spec.r#type != EXTERNAL_NAME {
        if !text.is_empty() {
            errors.add_forbidden(path, "is for type: ExternalName only");
        }
        return;
    }
    if !errors.required(path.to_owned(), text) {
        return;
    }
    if text.parse::<Ipv4Addr>().is_ok() {
        errors.add(
            path,
            format!("{text} is an address, and a name can only stand for another name"),
        );
        return;
    }
    errors.check(
        path,
        name::validate_dns1123_subdomain(text.strip_suffix('.').unwrap_or(text)),
    );
}

fn validate_ports(errors: &mut Errors, spec: &ServiceSpec) {
    if spec.ports.is_empty() && has_cluster_ip(spec) {
        errors.add_required(
            "spec.ports",
            "at least one port is required; without an address (clusterIP: None) there may be none",
        );
    }
    if spec.ports.len() > PORTS_MAX {
        errors.add(
            "spec.ports",
            format!("are {}, at most {PORTS_MAX} are allowed", spec.ports.len()),
        );
        return;
    }
    let mut names = BTreeMap::new();
    let mut numbers = BTreeMap::new();
    let mut node_ports = BTreeMap::new();
    for (index, port) in spec.ports.iter().enumerate() {
        let path = format!("spec.ports[{index}]");
        if !port.name.is_empty() {
            errors.check(format!("{path}.name"), name::validate_dns1123_label(&port.name));
            if let Some(first) = names.insert(port.name.as_str(), index) {
                let message = format!("`{}` is the name of spec.ports[{first}] too", excerpt(&port.name));
                errors.add_duplicate(format!("{path}.name"), message);
            }
        } else if spec.ports.len() > 1 {
            errors.add_required(
                format!("{path}.name"),
                "is required where there are several ports",
            );
        }
        if port.port != 0 {
            errors.range(format!("{path}.port"), port.port, 1, 65_535);
            if let Some(first) = numbers.insert((port.port, port.protocol.as_str()), index) {
                let message = format!(
                    "{}/{} is the port of spec.ports[{first}] too",
                    port.port, port.protocol
                );
                errors.add(format!("{path}.port"), message);
            }
            validate_target_port(errors, format!("{path}.targetPort"), port.target_port.as_ref());
        }
        if !port.app_protocol.is_empty() {
            errors.check(
                format!("{path}.appProtocol"),
                name::validate_label_key(&port.app_protocol),
            );
        }
        if port.node_port == 0 {
            continue;
        }
        let path = format!("{path}.nodePort");
        if !matches!(spec.r#type.as_str(), NODE_PORT | LOAD_BALANCER) {
            errors.add_forbidden(
                path,
                "is for types NodePort and LoadBalancer only: remove it, or write type: NodePort",
            );
            continue;
        }
        errors.range(
            path.clone(),
            port.node_port,
            *NODE_PORTS.start(),
            *NODE_PORTS.end(),
        );
        if let Some(first) = node_ports.insert((port.node_port, port.protocol.as_str()), index) {
            let message = format!(
                "{}/{} is the node port of spec.ports[{first}] too",
                port.node_port, port.protocol
            );
            errors.add(path, message);
        }
    }
}

fn validate_target_port(errors: &mut Errors, path: String, target: Option<&IntOrString>) {
    match target.and_then(|target| target.value.as_ref()) {
        Some(Value::Number(number)) => errors.range(path, *number, 1, 65_535),
        Some(Value::Text(text)) => errors.check(path, name::validate_port_name(text)),
        None => {}
    }
}

fn validate_affinity(errors: &mut Errors, spec: &ServiceSpec) {
    let config = spec.session_affinity_config.as_ref();
    if let Some(seconds) = config.and_then(|config| config.client_ip.as_ref()?.timeout_seconds) {
        let path = "spec.sessionAffinityConfig.clientIP.timeoutSeconds".to_owned();
        errors.range(path, seconds, 1, AFFINITY_SECONDS_MAX);
    }
}

fn validate_traffic_settings(errors: &mut Errors, spec: &ServiceSpec) {
    if !is_externally_reachable(spec) && !spec.external_traffic_policy.is_empty() {
        let message =
            "is for services that are reached from outside: types NodePort and LoadBalancer, or externalIPs";
        errors.add_forbidden("spec.externalTrafficPolicy", message);
    }
    if spec.allocate_load_balancer_node_ports.is_some() && spec.r#type != LOAD_BALANCER {
        errors.add_forbidden(
            "spec.allocateLoadBalancerNodePorts",
            "is for type: LoadBalancer only",
        );
    }
    let (path, class) = ("spec.loadBalancerClass", &spec.load_balancer_class);
    if !class.is_empty() {
        match spec.r#type == LOAD_BALANCER {
            true => errors.check(path, name::validate_label_key(class)),
            false => errors.add_forbidden(path, "is for type: LoadBalancer only"),
        }
    }
    validate_source_ranges(errors, spec);
}

fn validate_health_check_port(errors: &mut Errors, spec: &ServiceSpec) {
    let (path, number) = ("spec.healthCheckNodePort", spec.health_check_node_port);
    if number == 0 {
        return;
    }
    if !needs_health_check(spec) {
        let message = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
        return errors.add(path, message);
    }
    errors.range(path.to_owned(), number, *NODE_PORTS.start(), *NODE_PORTS.end());
    if let Some(index) = spec.ports.iter().position(|port| port.node_port == number) {
        errors.add(
            path,
            format!("{number} is the node port of spec.ports[{index}] too"),
        );
    }
}

fn validate_source_ranges(errors: &mut Errors, spec: &ServiceSpec) {
    let path = "spec.loadBalancerSourceRanges";
    let ranges = &spec.load_balancer_source_ranges;
    if ranges.is_empty() {
        return;
    }
    if spec.r#type != LOAD_BALANCER {
        let message =
            "is for type: LoadBalancer only: remove it; use a NetworkPolicy to restrict access to the pods";
        return errors.add_forbidden(path, message);
    }
    if ranges.len() > SOURCE_RANGES_MAX {
        let message = format!("are {}, at most {SOURCE_RANGES_MAX} are allowed", ranges.len());
        return errors.add(path, message);
    }
    for (index, text) in ranges.iter().enumerate() {
        if !Cidr::parse(text).is_some_and(|range| range.is_ipv4()) {
            errors.add(format!("{path}[{index}]"), invalid_cidr_message(text));
        }
    }
}

/// Resolves the `targetPort` of a Service port for a pod. Returns 0 if the pod has no port with that name.
pub fn pod_port(port: &ServicePort, pod: &PodSpec) -> u32 {
    let number = match port.target_port.as_ref().and_then(|target| target.value.as_ref()) {
        None => port.port,
        Some(Value::Number(number)) => *number,
        Some(Value::Text(name)) => {
            let mut all = sidecar::long_running(pod).flat_map(|container| &container.ports);
            let same = all.find(|there| there.name == *name && there.protocol == port.protocol);
            same.map_or(0, |there| there.container_port)
        }
    };
    u32::try_from(number).unwrap_or(0)
}

/// Formats the EXTERNAL-IP column as kubectl does.
pub fn format_external_ips(service: &Service) -> String {
    let Some(spec) = &service.spec else {
        return String::new();
    };
    if spec.r#type == EXTERNAL_NAME {
        return spec.external_name.clone();
    }
    let status = service
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref());
    let ingress = status.map_or(&[][..], |status| &status.ingress).iter();
    let mut all: Vec<&str> = ingress.map(|one| one.ip.as_str()).collect();
    all.extend(spec.external_i_ps.iter().map(String::as_str));
    match all.is_empty() && spec.r#type == LOAD_BALANCER {
        true => PENDING.to_owned(),
        false => all.join(","),
    }
}

/// Formats the ports: `80/TCP,443:30443/TCP`.
pub fn format_ports(spec: &ServiceSpec) -> String {
    let port = |port: &ServicePort| match port.node_port {
        0 => format!("{}/{}", port.port, port.protocol),
        node => format!("{}:{node}/{}", port.port, port.protocol),
    };
    spec.ports.iter().map(port).collect::<Vec<_>>().join(",")
}

/// Formats the selector: `app=web,tier=front`.
pub fn format_selector(spec: &ServiceSpec) -> String {
    let pairs = spec.selector.iter().map(|(key, value)| format!("{key}={value}"));
    pairs.collect::<Vec<_>>().join(",")
}

//! NetworkPolicy: defaults, validation and matching (Kubernetes, pkg/apis/networking/validation).

use std::collections::BTreeMap;
use std::net::IpAddr;

use proto::v1::int_or_string::Value;
use proto::v1::{IpBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec, PodSpec};

use crate::kinds::workload::validate_label_selector;
use crate::pod_spec::sidecar;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell,
};
use crate::selector::Labels;
use crate::text::excerpt;
use crate::validate::Errors;
use crate::{default, name};

/// The policy type for incoming connections.
pub const INGRESS: &str = "Ingress";
/// The policy type for outgoing connections.
pub const EGRESS: &str = "Egress";
/// A `namespaceSelector` that requires this label with the value `true` selects the built-in ingress controller.
pub const INGRESS_CONTROLLER: &str = "bulkhead.io/ingress-controller";
/// The maximum numbers of peers and ports in one rule. Nodes store every combination of a peer and a port.
const PEERS_MAX: usize = 500;
const PORTS_MAX: usize = 100;

impl KindRules for NetworkPolicy {
    const INFO: KindInfo = KindInfo {
        api_version: "networking.k8s.io/v1",
        plural: "networkpolicies",
        short_names: &["netpol"],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::Edit,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        spec.pod_selector.get_or_insert_default();
        if spec.policy_types.is_empty() {
            // An empty list of egress rules does not imply the type (Kubernetes, pkg/apis/networking/v1/defaults.go).
            let egress = (!spec.egress.is_empty()).then_some(EGRESS);
            let types = [INGRESS].into_iter().chain(egress);
            spec.policy_types = types.map(str::to_owned).collect();
        }
        let ingress = spec.ingress.iter_mut().flat_map(|rule| &mut rule.ports);
        let egress = spec.egress.iter_mut().flat_map(|rule| &mut rule.ports);
        for port in ingress.chain(egress) {
            default::set_if_empty(&mut port.protocol, "TCP");
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.missing("spec");
        };
        if let Some(selector) = &spec.pod_selector {
            validate_label_selector(errors, "spec.podSelector", selector);
        }
        for (index, rule) in spec.ingress.iter().enumerate() {
            let path = format!("spec.ingress[{index}]");
            check_rule(errors, &path, "from", &rule.ports, &rule.from);
        }
        for (index, rule) in spec.egress.iter().enumerate() {
            let path = format!("spec.egress[{index}]");
            check_rule(errors, &path, "to", &rule.ports, &rule.to);
        }
        // Kubernetes limits the length, but accepts a repeated value (ValidateNetworkPolicySpec).
        if spec.policy_types.len() > 2 {
            return errors.add("spec.policyTypes", "must have at most two entries");
        }
        for (index, direction) in spec.policy_types.iter().enumerate() {
            let path = format!("spec.policyTypes[{index}]");
            match direction.as_str() {
                INGRESS | EGRESS => {}
                other => errors.add(
                    path,
                    format!("must be {INGRESS} or {EGRESS}, is `{}`", excerpt(other)),
                ),
            }
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    /// Nodes enforce a policy as soon as they receive it, so there is nothing to wait for.
    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        vec![
            rules::name_cell(self),
            cell(
                "POD-SELECTOR",
                self.spec.as_ref().map_or_else(none_cell, selector_text),
            ),
            rules::age_cell(self, now),
        ]
    }
}

/// Returns kubectl's text for a selector that selects everything.
fn none_cell() -> String {
    "<none>".to_owned()
}

/// Formats the pod selector, as in `app=web,tier in (a,b)`.
pub fn selector_text(spec: &NetworkPolicySpec) -> String {
    let selector = spec.pod_selector.as_ref().map(Labels::from_selector);
    let selector = selector.and_then(Result::ok).unwrap_or_default();
    match selector.is_empty() {
        true => none_cell(),
        false => selector.to_string(),
    }
}

/// Whether the policy selects a pod of its namespace that has these labels.
pub fn selects(policy: &NetworkPolicy, labels: &BTreeMap<String, String>) -> bool {
    let spec = policy.spec.as_ref();
    let selector = spec
        .and_then(|spec| spec.pod_selector.as_ref())
        .map(Labels::from_selector);
    // A missing selector selects all pods. An invalid selector does too, so that it fails closed.
    !matches!(selector, Some(Ok(selector)) if !selector.matches(labels))
}

/// Whether `policyTypes` contains this direction.
pub fn has_policy_type(spec: &NetworkPolicySpec, direction: &str) -> bool {
    spec.policy_types.iter().any(|one| one == direction)
}

/// Returns the number of a pod's named port. `protocol` is spelled as in manifests, such as `TCP`.
pub fn resolve_named_port(pod: &PodSpec, name: &str, protocol: &str) -> Option<u16> {
    let mut ports = sidecar::long_running(pod).flat_map(|container| &container.ports);
    let port = ports.find(|port| port.name == name && port.protocol == protocol)?;
    u16::try_from(port.container_port).ok()
}

/// Whether a peer selects the ingress controller. The selector must name [`INGRESS_CONTROLLER`]: the controller shares its source
/// addresses with node port traffic, which a selector for all namespaces must not admit.
pub fn selects_ingress_controller(peer: &NetworkPolicyPeer) -> bool {
    let Some(namespaces) = &peer.namespace_selector else {
        return false;
    };
    let expressions = namespaces.match_expressions.iter().map(|it| &it.key);
    let mut keys = namespaces.match_labels.keys().chain(expressions);
    let matches = |selector, labels: &BTreeMap<String, String>| {
        Labels::from_selector(selector).is_ok_and(|selector| selector.matches(labels))
    };
    keys.any(|key| key == INGRESS_CONTROLLER)
        && matches(
            namespaces,
            &[(INGRESS_CONTROLLER.to_owned(), "true".to_owned())].into(),
        )
        && (peer.pod_selector.as_ref()).is_none_or(|pods| matches(pods, &BTreeMap::new()))
}

/// Whether an address is inside a block's `cidr` and outside its `except` ranges.
pub fn block_contains(block: &IpBlock, address: IpAddr) -> bool {
    let contains = |text: &String| Cidr::parse(text).is_some_and(|range| range.contains(address));
    contains(&block.cidr) && !block.except.iter().any(contains)
}

/// Whether the `ports` of an ingress rule include a port of a pod. An empty list includes every port.
pub fn includes_port(ports: &[NetworkPolicyPort], pod: &PodSpec, protocol: &str, number: u16) -> bool {
    let includes = |port: &NetworkPolicyPort| match port.port.as_ref().and_then(|port| port.value.as_ref()) {
        None => true,
        Some(Value::Number(first)) => (*first..=port.end_port.unwrap_or(*first)).contains(&i32::from(number)),
        Some(Value::Text(name)) => resolve_named_port(pod, name, protocol) == Some(number),
    };
    ports.is_empty()
        || ports
            .iter()
            .any(|port| port.protocol == protocol && includes(port))
}

fn check_rule(
    errors: &mut Errors,
    path: &str,
    side: &str,
    ports: &[NetworkPolicyPort],
    peers: &[NetworkPolicyPeer],
) {
    for (what, count, most) in [("ports", ports.len(), PORTS_MAX), (side, peers.len(), PEERS_MAX)] {
        if count > most {
            let message = format!("are {count}, at most {most} are allowed: write several rules");
            return errors.add(format!("{path}.{what}"), message);
        }
    }
    for (index, port) in ports.iter().enumerate() {
        check_port(errors, &format!("{path}.ports[{index}]"), port);
    }
    for (index, peer) in peers.iter().enumerate() {
        check_peer(errors, &format!("{path}.{side}[{index}]"), peer);
    }
}

fn check_port(errors: &mut Errors, path: &str, port: &NetworkPolicyPort) {
    let field = format!("{path}.port");
    let value = port.port.as_ref().and_then(|port| port.value.as_ref());
    match value {
        Some(Value::Number(number)) => errors.range(field, *number, 1, 65_535),
        Some(Value::Text(text)) => errors.check(field, name::validate_port_name(text)),
        None => {}
    }
    let Some(end) = port.end_port else { return };
    let field = format!("{path}.endPort");
    match value {
        Some(Value::Number(first)) => errors.range(field, end, *first, 65_535),
        Some(Value::Text(_)) => errors.add(field, "needs a `port` that is a number"),
        None => errors.add(field, "needs a `port`, with which the range begins"),
    }
}

fn check_peer(errors: &mut Errors, path: &str, peer: &NetworkPolicyPeer) {
    let selectors = [
        ("podSelector", &peer.pod_selector),
        ("namespaceSelector", &peer.namespace_selector),
    ];
    let mut selects = false;
    for (field, selector) in selectors {
        if let Some(selector) = selector {
            selects = true;
            validate_label_selector(errors, &format!("{path}.{field}"), selector);
        }
    }
    match &peer.ip_block {
        Some(_) if selects => errors.add_forbidden(
            format!("{path}.ipBlock"),
            "cannot be combined with a selector: use a separate peer",
        ),
        Some(block) => check_block(errors, &format!("{path}.ipBlock"), block),
        None if !selects => errors.add_required(
            path,
            "selects nothing: set podSelector, namespaceSelector or ipBlock; `podSelector: {}` means all pods of the namespace",
        ),
        None => {}
    }
}

fn check_block(errors: &mut Errors, path: &str, block: &IpBlock) {
    let field = format!("{path}.cidr");
    if !errors.required(field.clone(), &block.cidr) {
        return;
    }
    let whole = Cidr::parse(&block.cidr);
    if whole.is_none() {
        errors.add(field, invalid_cidr_message(&block.cidr));
    }
    for (index, text) in block.except.iter().enumerate() {
        let field = format!("{path}.except[{index}]");
        match (&whole, Cidr::parse(text)) {
            (_, None) => errors.add(field, invalid_cidr_message(text)),
            (Some(whole), Some(part)) if !whole.strictly_contains(&part) => {
                errors.add(field, format!("must be a part of {}, is {text}", block.cidr));
            }
            _ => {}
        }
    }
}

pub(super) fn invalid_cidr_message(text: &str) -> String {
    format!("must be a CIDR such as 10.0.0.0/8, is `{}`", excerpt(text))
}

/// A CIDR range.
pub(super) struct Cidr {
    address: IpAddr,
    prefix: u32,
}

impl Cidr {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (address, prefix) = text.split_once('/')?;
        let address: IpAddr = address.parse().ok()?;
        let number: u32 = prefix.parse().ok()?;
        // Only the canonical spelling is accepted, so that all parsers agree.
        let prefix = (number.to_string() == prefix).then_some(number)?;
        let most = if address.is_ipv4() { 32 } else { 128 };
        (prefix <= most).then_some(Self { address, prefix })
    }

    pub(super) fn is_ipv4(&self) -> bool {
        self.address.is_ipv4()
    }

    /// Whether `part` is a strict subset of this range.
    fn strictly_contains(&self, part: &Self) -> bool {
        self.contains(part.address) && part.prefix > self.prefix
    }

    fn contains(&self, address: IpAddr) -> bool {
        let head = |bits: u128, width: u32| bits.checked_shr(width - self.prefix).unwrap_or(0);
        match (self.address, address) {
            (IpAddr::V4(whole), IpAddr::V4(part)) => {
                head(whole.to_bits().into(), 32) == head(part.to_bits().into(), 32)
            }
            (IpAddr::V6(whole), IpAddr::V6(part)) => head(whole.to_bits(), 128) == head(part.to_bits(), 128),
            _ => false,
        }
    }
}

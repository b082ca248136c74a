//! EndpointSlice: the backends of a Service. Users write them for Services without a selector.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use proto::v1::{Endpoint, EndpointPort, EndpointSlice};

use super::service::is_special_address;
use crate::default::set_if_empty;
use crate::name;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::text::excerpt;
use crate::validate::Errors;

/// The label that names the slice's Service.
pub const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// The label that names the controller of a slice.
pub const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// The value of [`MANAGED_BY`] for a slice that lists the pods of a Service's selector.
pub const BY_SELECTOR: &str = "endpointslice-controller.k8s.io";
/// kube-proxy ignores a slice with this label, whatever its value.
pub const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// If this annotation is `true`, a Service routes to the slice despite [`HEADLESS_LABEL`] or [`BY_SELECTOR`]. The upgrade to schema level 21
/// sets it on the slices that would lose their traffic.
pub const ALWAYS_ROUTE: &str = "networking.bulkhead.io/always-route";
/// If this label is `true`, an Endpoints object is ignored, because an equivalent EndpointSlice exists.
pub const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";
/// The `addressType` of a slice that lists DNS names. No traffic is routed to them, as with kube-proxy.
pub const FQDN: &str = "FQDN";
/// The `addressType` of a slice that lists IPv6 addresses. No traffic is routed to them, as in an IPv4 cluster of Kubernetes.
pub const IPV6: &str = "IPv6";
/// Kubernetes' limits on the number of endpoints and ports in one slice.
const ENDPOINTS_MAX: usize = 1_000;
const PORTS_MAX: usize = 100;

impl KindRules for EndpointSlice {
    const INFO: KindInfo = KindInfo {
        api_version: "discovery.k8s.io/v1",
        plural: "endpointslices",
        short_names: &[],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::View,
        // Write access would let a user route a Service's clients to any address, bypassing NetworkPolicies. Kubernetes restricts
        // it too, since 1.22 (CVE-2021-25740).
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        default_ports(&mut self.ports);
    }

    fn validate(&self, errors: &mut Errors) {
        if self.endpoints.len() > ENDPOINTS_MAX {
            let count = self.endpoints.len();
            let message =
                format!("are {count}, at most {ENDPOINTS_MAX} are allowed: write another EndpointSlice");
            return errors.add("endpoints", message);
        }
        for (index, one) in self.endpoints.iter().enumerate() {
            validate_endpoint(errors, &format!("endpoints[{index}]"), one, &self.address_type);
        }
        validate_ports(errors, "ports", &self.ports);
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        if self.address_type != before.address_type {
            errors.add("addressType", "cannot change: delete it and create it again");
        }
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let addresses = self.endpoints.iter().flat_map(|endpoint| &endpoint.addresses);
        vec![
            rules::name_cell(self),
            cell("ADDRESSTYPE", &self.address_type),
            cell(
                "PORTS",
                abbreviate_list(self.ports.iter().map(|port| port.port.to_string()), "<unset>"),
            ),
            cell("ENDPOINTS", abbreviate_list(addresses.cloned(), "<unset>")),
            rules::age_cell(self, now),
        ]
    }
}

/// Formats the first few items and the number of remaining ones for a table cell, as kubectl does.
pub(super) fn abbreviate_list(all: impl Iterator<Item = String>, none: &str) -> String {
    const SHOWN: usize = 3;
    let all: Vec<String> = all.collect();
    match all.len() {
        0 => none.to_owned(),
        count if count > SHOWN => format!("{} + {} more...", all[..SHOWN].join(","), count - SHOWN),
        _ => all.join(","),
    }
}

pub(super) fn default_ports(ports: &mut [EndpointPort]) {
    for port in ports {
        set_if_empty(&mut port.protocol, "TCP");
    }
}

pub(super) fn validate_ports(errors: &mut Errors, path: &str, ports: &[EndpointPort]) {
    if ports.len() > PORTS_MAX {
        let message = format!("are {}, at most {PORTS_MAX} are allowed", ports.len());
        return errors.add(path, message);
    }
    let mut names = BTreeSet::new();
    for (index, port) in ports.iter().enumerate() {
        let path = format!("{path}[{index}]");
        if !port.name.is_empty() {
            errors.check(format!("{path}.name"), name::validate_dns1123_label(&port.name));
        }
        if !names.insert(&port.name) {
            errors.add_duplicate(
                format!("{path}.name"),
                format!("`{}` appears twice", excerpt(&port.name)),
            );
        }
        if port.port != 0 {
            errors.range(format!("{path}.port"), port.port, 1, 65_535);
        }
        if !port.app_protocol.is_empty() {
            errors.check(
                format!("{path}.appProtocol"),
                name::validate_label_key(&port.app_protocol),
            );
        }
    }
}

fn validate_endpoint(errors: &mut Errors, path: &str, endpoint: &Endpoint, address_type: &str) {
    // The limit is Kubernetes' (pkg/apis/discovery/validation, `maxAddresses`).
    const ADDRESSES_MAX: usize = 100;
    let count = endpoint.addresses.len();
    if !(1..=ADDRESSES_MAX).contains(&count) {
        let message = format!("must have from 1 to {ADDRESSES_MAX} addresses, has {count}");
        return errors.add(format!("{path}.addresses"), message);
    }
    for (index, text) in endpoint.addresses.iter().enumerate() {
        let path = format!("{path}.addresses[{index}]");
        match address_type {
            FQDN => errors.check(path, validate_domain_name(text)),
            IPV6 => errors.check(path, validate_ipv6_address(text)),
            _ => validate_address(errors, path, text),
        }
    }
    validate_hostname(errors, path, &endpoint.hostname);
    if endpoint.hints.is_some() {
        errors.add(
            format!("{path}.hints"),
            "not supported yet: set the Service's spec.trafficDistribution and the endpoint's nodeName",
        );
    }
}

/// Kubernetes, apimachinery/pkg/util/validation, `IsFullyQualifiedDomainName`.
fn validate_domain_name(text: &str) -> Result<(), String> {
    let text = text.strip_suffix('.').unwrap_or(text);
    name::validate_dns1123_subdomain(text)?;
    match text.contains('.') {
        true => Ok(()),
        false => Err(format!(
            "`{}` must have at least two labels, such as db.example.com",
            excerpt(text)
        )),
    }
}

fn validate_ipv6_address(text: &str) -> Result<(), String> {
    let parsed = text
        .parse::<Ipv6Addr>()
        .ok()
        .filter(|address| address.to_ipv4_mapped().is_none());
    let address = parsed.ok_or_else(|| format!("`{}` is not an IPv6 address", excerpt(text)))?;
    if address.is_loopback()
        || address.is_unicast_link_local()
        || address.is_multicast()
        || address.is_unspecified()
    {
        return Err(format!(
            "{address} is a loopback, link-local, multicast or unspecified address"
        ));
    }
    Ok(())
}

pub(super) fn validate_address(errors: &mut Errors, path: String, text: &str) {
    match text.parse::<Ipv4Addr>() {
        Err(_) => errors.add(path, format!("`{}` is not an IPv4 address", excerpt(text))),
        // Such an address would route clients to a node's local services or to a cloud metadata service.
        Ok(address) if is_special_address(address) => {
            errors.add(
                path,
                format!("{address} is a loopback, link-local, multicast, broadcast or unspecified address"),
            );
        }
        Ok(_) => {}
    }
}

pub(super) fn validate_hostname(errors: &mut Errors, path: &str, text: &str) {
    if !text.is_empty() {
        errors.check(format!("{path}.hostname"), name::validate_dns1123_label(text));
    }
}

/// Returns the endpoint port for a Service port, or 0 if the endpoints do not serve it.
pub fn port_for_service_port(ports: &[EndpointPort], name: &str, protocol: &str) -> u32 {
    let same = ports
        .iter()
        .find(|port| port.name == name && port.protocol == protocol);
    same.and_then(|port| u32::try_from(port.port).ok()).unwrap_or(0)
}

/// Returns whether an endpoint is ready, and whether it is serving while terminating. Unset conditions take their defaults.
pub fn ready_and_draining(endpoint: &Endpoint) -> (bool, bool) {
    let conditions = endpoint.conditions.unwrap_or_default();
    let ready = conditions.ready.unwrap_or(true);
    let is_terminating = conditions.terminating == Some(true);
    (ready, is_terminating && conditions.serving.unwrap_or(ready))
}

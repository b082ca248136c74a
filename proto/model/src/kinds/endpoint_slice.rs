//! EndpointSlice: the backends of a Service. Users write them for Services without a selector.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use proto::v1::{Endpoint, EndpointPort, EndpointSlice};

use super::service::is_special;
use crate::default::text;
use crate::name;
use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, cell};
use crate::text::shown;
use crate::validate::Errors;

/// The label that names the slice's Service.
pub const SERVICE: &str = "kubernetes.io/service-name";
/// If this label is `true`, an Endpoints object is ignored, because an equivalent EndpointSlice exists.
pub const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Kubernetes' own limits.
const ENDPOINTS_MAX: usize = 1_000;
const PORTS_MAX: usize = 100;

impl Rules for EndpointSlice {
    const ABOUT: About = About {
        api_version: "discovery.k8s.io/v1",
        plural: "endpointslices",
        short: &[],
        categories: &[],
        scope: Scope::Namespaced,
        name: name::dns1123_subdomain,
        made_by: MadeBy::People,
        pruned: true,
        read_by: Least::View,
        // Write access would let a user route a Service's clients to any address, bypassing NetworkPolicies. Kubernetes restricts
        // it too, since 1.22 (CVE-2021-25740).
        written_by: Least::ClusterAdmin,
        stored: true,
        rank: Rank::Named,
        idle: None,
    };

    fn complete(&mut self) {
        complete_ports(&mut self.ports);
    }

    fn check(&self, errors: &mut Errors) {
        if self.endpoints.len() > ENDPOINTS_MAX {
            let count = self.endpoints.len();
            let message =
                format!("are {count}, at most {ENDPOINTS_MAX} are allowed: write another EndpointSlice");
            return errors.add("endpoints", message);
        }
        for (index, one) in self.endpoints.iter().enumerate() {
            endpoint(errors, &format!("endpoints[{index}]"), one);
        }
        ports(errors, "ports", &self.ports);
    }

    fn check_change(&self, before: &Self, errors: &mut Errors) {
        if self.address_type != before.address_type {
            errors.add("addressType", "cannot change: delete it and create it again");
        }
    }

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    fn row(&self, now: i64) -> Vec<Cell> {
        let addresses = self.endpoints.iter().flat_map(|endpoint| &endpoint.addresses);
        vec![
            rules::name(self),
            cell("ADDRESSTYPE", &self.address_type),
            cell(
                "PORTS",
                some(self.ports.iter().map(|port| port.port.to_string()), "<unset>"),
            ),
            cell("ENDPOINTS", some(addresses.cloned(), "<unset>")),
            rules::age(self, now),
        ]
    }
}

/// Formats the first few items and the number of remaining ones for a table cell, as kubectl does.
pub(super) fn some(all: impl Iterator<Item = String>, none: &str) -> String {
    const SHOWN: usize = 3;
    let all: Vec<String> = all.collect();
    match all.len() {
        0 => none.to_owned(),
        count if count > SHOWN => format!("{} + {} more...", all[..SHOWN].join(","), count - SHOWN),
        _ => all.join(","),
    }
}

pub(super) fn complete_ports(ports: &mut [EndpointPort]) {
    for port in ports {
        text(&mut port.protocol, "TCP");
    }
}

pub(super) fn ports(errors: &mut Errors, path: &str, ports: &[EndpointPort]) {
    if ports.len() > PORTS_MAX {
        let message = format!("are {}, at most {PORTS_MAX} are allowed", ports.len());
        return errors.add(path, message);
    }
    let mut names = BTreeSet::new();
    for (index, port) in ports.iter().enumerate() {
        let path = format!("{path}[{index}]");
        if !port.name.is_empty() {
            errors.check(format!("{path}.name"), name::dns1123_label(&port.name));
        }
        if !names.insert(&port.name) {
            errors.add(
                format!("{path}.name"),
                format!("`{}` appears twice", shown(&port.name)),
            );
        }
        if port.port != 0 {
            errors.range(format!("{path}.port"), port.port, 1, 65_535);
        }
        if !port.app_protocol.is_empty() {
            errors.check(format!("{path}.appProtocol"), name::label_key(&port.app_protocol));
        }
    }
}

fn endpoint(errors: &mut Errors, path: &str, endpoint: &Endpoint) {
    let [text] = endpoint.addresses.as_slice() else {
        let message = format!(
            "are {}, and an endpoint has one: write each as an endpoint of its own",
            endpoint.addresses.len()
        );
        return errors.add(format!("{path}.addresses"), message);
    };
    address(errors, format!("{path}.addresses[0]"), text);
    hostname(errors, path, &endpoint.hostname);
}

pub(super) fn address(errors: &mut Errors, path: String, text: &str) {
    match text.parse::<Ipv4Addr>() {
        Err(_) => errors.add(path, format!("`{}` is not an IPv4 address", shown(text))),
        // Such an address would route clients to a node's local services or to a cloud metadata service.
        Ok(address) if is_special(address) => {
            errors.add(
                path,
                format!("{address} is a loopback, link-local, multicast, broadcast or unspecified address"),
            );
        }
        Ok(_) => {}
    }
}

pub(super) fn hostname(errors: &mut Errors, path: &str, text: &str) {
    if !text.is_empty() {
        errors.check(format!("{path}.hostname"), name::dns1123_label(text));
    }
}

/// Returns the endpoint port for a Service port, or 0 if the endpoints do not serve it.
pub fn port_of(ports: &[EndpointPort], name: &str, protocol: &str) -> u32 {
    let same = ports
        .iter()
        .find(|port| port.name == name && port.protocol == protocol);
    same.and_then(|port| u32::try_from(port.port).ok()).unwrap_or(0)
}

/// Returns whether an endpoint is ready, and whether it is serving while terminating. Unset conditions take their defaults.
pub fn condition(endpoint: &Endpoint) -> (bool, bool) {
    let said = endpoint.conditions.unwrap_or_default();
    let ready = said.ready.unwrap_or(true);
    let ends = said.terminating == Some(true);
    (ready, ends && said.serving.unwrap_or(ready))
}

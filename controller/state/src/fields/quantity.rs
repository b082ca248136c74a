//! Resource requests and host ports, as the scheduler counts them.

use model::pod_spec::{extended_resources, pod_resources, sidecar};
use proto::v1::{PodSpec, Quantity};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// Equivalent to an empty `hostIP`.
const ALL_ADDRESSES: &str = "0.0.0.0";

/// The resources that a pod reserves on its node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    /// Millicores.
    pub(crate) cpu: i64,
    /// Bytes.
    pub(crate) memory: i64,
    /// Ephemeral storage, in bytes.
    pub(crate) storage: i64,
    /// Host ports.
    pub(crate) ports: Vec<HostPort>,
    /// Huge pages and extended resources by name; no entry is 0.
    pub(crate) extended: Vec<(Arc<str>, i64)>,
}

/// A port that a pod reserves on its node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    pub(crate) protocol: String,
    pub(crate) port: i32,
    /// The `hostIP`; empty for all addresses.
    pub(crate) address: String,
}

impl HostPort {
    /// Returns a pod's host ports, sorted and without duplicates.
    pub fn from_spec(spec: &PodSpec) -> Vec<HostPort> {
        let ports = sidecar::long_running(spec).flat_map(|container| &container.ports);
        let mut ports: Vec<HostPort> = ports
            .filter_map(|port| {
                let number = match port.host_port {
                    0 if spec.host_network => port.container_port,
                    number => number,
                };
                let protocol = if port.protocol.is_empty() {
                    "TCP"
                } else {
                    &port.protocol
                };
                let address = match port.host_ip.as_str() {
                    ALL_ADDRESSES => "",
                    address => address,
                };
                (number > 0).then(|| HostPort {
                    protocol: protocol.to_owned(),
                    port: number,
                    address: address.to_owned(),
                })
            })
            .collect();
        ports.sort();
        ports.dedup();
        ports
    }

    /// Returns the same port on all addresses.
    pub(crate) fn on_all_addresses(&self) -> HostPort {
        HostPort {
            address: String::new(),
            ..self.clone()
        }
    }

    /// Whether two ports conflict. As in Kubernetes (pkg/scheduler/framework/types.go, HostPortInfo.CheckConflict), a port on all addresses
    /// conflicts with the same port on any address.
    pub(crate) fn conflicts_with(&self, other: &HostPort) -> bool {
        let same_address =
            self.address == other.address || self.address.is_empty() || other.address.is_empty();
        same_address && (&self.protocol, self.port) == (&other.protocol, other.port)
    }
}

/// Formats as `10.0.0.1:80/TCP`.
impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.address.is_empty() {
            write!(f, "{}:", self.address)?;
        }
        write!(f, "{}/{}", self.port, self.protocol)
    }
}

impl Requests {
    /// Computes a pod's effective requests, as Kubernetes does: the sum over containers and sidecars, or over an init container and the
    /// sidecars before it if that is larger, plus the overhead. A pod-level request replaces that sum. A missing request defaults to the
    /// limit. During a resize, the larger of the old and new requests counts.
    pub(crate) fn from_spec(spec: &PodSpec) -> Requests {
        let one = |container: &proto::v1::Container, name: &str, read: fn(&str) -> i64| {
            let resources = container.resources.as_ref();
            let amount = resources.and_then(|r| r.requests.get(name).or_else(|| r.limits.get(name)));
            amount.map_or(0, |quantity| read(&quantity.text))
        };
        let together = sidecar::concurrent_sets(spec);
        let all = |name: &str, read: fn(&str) -> i64| {
            let sums = together.iter().map(|containers| {
                let amounts = containers.iter().map(|container| one(container, name, read));
                amounts.fold(0, i64::saturating_add)
            });
            let overhead = parse_entry(&spec.overhead, name, read).unwrap_or(0);
            let pod_level = pod_resources::request(spec, name).map(|request| read(&request.text));
            pod_level
                .or_else(|| sums.max())
                .unwrap_or(0)
                .saturating_add(overhead)
        };
        let held =
            |name: &str, read: fn(&str) -> i64| parse_entry(&spec.held_requests, name, read).unwrap_or(0);
        let containers = spec.init_containers.iter().chain(&spec.containers);
        let resources = containers.filter_map(|container| container.resources.as_ref());
        let names = resources.flat_map(|resources| resources.limits.keys().chain(resources.requests.keys()));
        let names: BTreeSet<&String> = names
            .chain(spec.overhead.keys())
            .filter(|name| extended_resources::forbids_overcommit(name))
            .collect();
        let amounts = names
            .into_iter()
            .map(|name| (name.as_str().into(), all(name, bytes)));
        Requests {
            extended: amounts.filter(|(_, amount)| *amount > 0).collect(),
            cpu: all("cpu", cpu).max(held("cpu", cpu)),
            memory: all("memory", bytes).max(held("memory", bytes)),
            storage: all("ephemeral-storage", bytes),
            ports: HostPort::from_spec(spec),
        }
    }
}

/// Parses CPU into millicores, rounded up; 0 if invalid. Stored quantities are validated.
pub(crate) fn cpu(text: &str) -> i64 {
    model::quantity::parse(text).map_or(0, |amount| amount.cpu_millis().max(0))
}

/// Parses bytes, rounded up; 0 if invalid.
pub(crate) fn bytes(text: &str) -> i64 {
    model::quantity::parse(text).map_or(0, |amount| amount.bytes().max(0))
}

/// Parses the named entry of a resource list; `None` if it is missing.
pub(crate) fn parse_entry(
    amounts: &BTreeMap<String, Quantity>,
    name: &str,
    read: fn(&str) -> i64,
) -> Option<i64> {
    amounts.get(name).map(|quantity| read(&quantity.text))
}

/// Formats bytes in the largest binary unit, with at most one decimal.
pub fn format_bytes(bytes: i64) -> String {
    const UNITS: [(&str, i64); 4] = [("Ti", 1 << 40), ("Gi", 1 << 30), ("Mi", 1 << 20), ("Ki", 1 << 10)];
    for (unit, size) in UNITS {
        if bytes >= size {
            let tenths = i128::from(bytes) * 10 / i128::from(size);
            return match tenths % 10 {
                0 => format!("{}{unit}", tenths / 10),
                rest => format!("{}.{rest}{unit}", tenths / 10),
            };
        }
    }
    bytes.to_string()
}

/// Formats CPU as whole cores or millicores.
pub fn format_cpu(thousandths: i64) -> String {
    match thousandths % 1000 {
        0 => (thousandths / 1000).to_string(),
        _ => format!("{thousandths}m"),
    }
}

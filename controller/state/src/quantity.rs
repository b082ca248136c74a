//! Amounts that the scheduler counts.

use model::{extended, sidecar};
use proto::v1::{PodSpec, Quantity};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// Says the same as no `hostIP`.
const ALL_ADDRESSES: &str = "0.0.0.0";

/// What a pod asks of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    /// Thousandths of a CPU.
    pub(crate) cpu: i64,
    /// Bytes.
    pub(crate) memory: i64,
    /// Bytes of the node's disk.
    pub(crate) storage: i64,
    /// Ports of the node.
    pub(crate) ports: Vec<HostPort>,
    /// Huge pages and what nodes have besides, by name; none is 0.
    pub(crate) extended: Vec<(Arc<str>, i64)>,
}

/// A port of a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    pub(crate) protocol: String,
    pub(crate) port: i32,
    /// The node's address that it is taken on; empty: all of them.
    pub(crate) address: String,
}

impl HostPort {
    /// Those that a pod asks for, each once.
    pub fn of(spec: &PodSpec) -> Vec<HostPort> {
        let ports = sidecar::lasting(spec).flat_map(|container| &container.ports);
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

    /// On all addresses.
    pub(crate) fn everywhere(&self) -> HostPort {
        HostPort {
            address: String::new(),
            ..self.clone()
        }
    }

    /// Whether not both can be had. Kubernetes' rule (pkg/scheduler/framework/types.go, HostPortInfo.CheckConflict): a port on all
    /// addresses is in the way of the same on any.
    pub(crate) fn excludes(&self, other: &HostPort) -> bool {
        let same_address =
            self.address == other.address || self.address.is_empty() || other.address.is_empty();
        same_address && (&self.protocol, self.port) == (&other.protocol, other.port)
    }
}

/// As `10.0.0.1:80/TCP`.
impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.address.is_empty() {
            write!(f, "{}:", self.address)?;
        }
        write!(f, "{}/{}", self.port, self.protocol)
    }
}

impl Requests {
    /// The sum over containers and sidecars, or over an init container and the sidecars before it where that is more (Kubernetes'
    /// rule). A missing request is the limit. Of a pod that is being resized the larger of what it had and what it is to have.
    pub(crate) fn of(spec: &PodSpec) -> Requests {
        let one = |container: &proto::v1::Container, name: &str, read: fn(&str) -> i64| {
            let resources = container.resources.as_ref();
            let amount = resources.and_then(|r| r.requests.get(name).or_else(|| r.limits.get(name)));
            amount.map_or(0, |quantity| read(&quantity.text))
        };
        let together = sidecar::together(spec);
        let all = |name: &str, read: fn(&str) -> i64| {
            let sums = together.iter().map(|containers| {
                let amounts = containers.iter().map(|container| one(container, name, read));
                amounts.fold(0, i64::saturating_add)
            });
            sums.max().unwrap_or(0)
        };
        let held = |name: &str, read: fn(&str) -> i64| amount(&spec.held_requests, name, read).unwrap_or(0);
        let containers = spec.init_containers.iter().chain(&spec.containers);
        let resources = containers.filter_map(|container| container.resources.as_ref());
        let names = resources.flat_map(|resources| resources.limits.keys().chain(resources.requests.keys()));
        let names: BTreeSet<&String> = names.filter(|name| extended::is_unshared(name)).collect();
        let amounts = names
            .into_iter()
            .map(|name| (name.as_str().into(), all(name, bytes)));
        Requests {
            extended: amounts.filter(|(_, amount)| *amount > 0).collect(),
            cpu: all("cpu", cpu).max(held("cpu", cpu)),
            memory: all("memory", bytes).max(held("memory", bytes)),
            storage: all("ephemeral-storage", bytes),
            ports: HostPort::of(spec),
        }
    }
}

/// CPU in thousandths, rounded up; 0 for what is not a quantity (validated before it was stored).
pub(crate) fn cpu(text: &str) -> i64 {
    model::quantity::parse(text).map_or(0, |amount| amount.cpu_millis().max(0))
}

/// Bytes, rounded up; 0 for what is not a quantity.
pub(crate) fn bytes(text: &str) -> i64 {
    model::quantity::parse(text).map_or(0, |amount| amount.bytes().max(0))
}

/// An amount of a node by name; `None` when it does not say.
pub(crate) fn amount(amounts: &BTreeMap<String, Quantity>, name: &str, read: fn(&str) -> i64) -> Option<i64> {
    amounts.get(name).map(|quantity| read(&quantity.text))
}

/// Memory as people write it, in the largest unit that shows at most one decimal.
pub fn show_bytes(bytes: i64) -> String {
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

/// CPU as people write it: whole, or in thousandths.
pub fn show_cpu(thousandths: i64) -> String {
    match thousandths % 1000 {
        0 => (thousandths / 1000).to_string(),
        _ => format!("{thousandths}m"),
    }
}

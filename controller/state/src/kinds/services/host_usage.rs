//! Node addresses and pods' host ports, which Services must not use.

use std::net::Ipv4Addr;

use imbl::{OrdMap, OrdSet};
use model::Kind;
use proto::v1::Node;

use crate::fields::quantity::HostPort;
use crate::key::ObjectKey;
use crate::record::{PodRecord, Record};

/// An index over nodes and pods. A clone shares everything with the original.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct HostUsage {
    /// Nodes by address. Two nodes can have the same address if one replaced the other.
    addresses: OrdSet<(Ipv4Addr, ObjectKey)>,
    /// Pods by host port and protocol.
    ports: OrdMap<(i32, String), OrdSet<ObjectKey>>,
}

impl HostUsage {
    /// Updates the index after an object was created, changed or removed.
    pub(super) fn update(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        match key.kind {
            Kind::Node => {
                let [old, new] = [old, new].map(|record| addresses(record.and_then(Record::node)));
                if old != new {
                    for address in old {
                        self.addresses.remove(&(address, key.clone()));
                    }
                    self.addresses
                        .extend(new.into_iter().map(|address| (address, key.clone())));
                }
            }
            Kind::Pod => {
                let [old, new] =
                    [old, new].map(|record| ports(record.and_then(Record::pod).map(AsRef::as_ref)));
                if old != new {
                    self.update_ports(key, old, new);
                }
            }
            _ => {}
        }
    }

    fn update_ports(&mut self, key: &ObjectKey, old: &[HostPort], new: &[HostPort]) {
        for port in old.iter().filter(|port| is_external(port)).map(port_key) {
            if let Some(pods) = self.ports.get_mut(&port) {
                pods.remove(key);
                if pods.is_empty() {
                    self.ports.remove(&port);
                }
            }
        }
        for port in new.iter().filter(|port| is_external(port)).map(port_key) {
            self.ports.entry(port).or_default().insert(key.clone());
        }
    }

    /// Returns the node that has this address.
    pub(super) fn node_with_address(&self, address: Ipv4Addr) -> Option<&str> {
        let (found, node) = self.first_node_from(address)?;
        (found == address).then_some(node)
    }

    /// Returns the lowest node address that is not below this one, and its node.
    pub(super) fn first_node_from(&self, address: Ipv4Addr) -> Option<(Ipv4Addr, &str)> {
        let first = (address, ObjectKey::new(Kind::Node, "", ""));
        let (found, node) = self.addresses.range(first..).next()?;
        Some((*found, node.name()))
    }

    /// Returns a pod that uses this host port.
    pub(super) fn pod_with_port(&self, port: u16, protocol: &str) -> Option<&ObjectKey> {
        self.ports.get(&(port.into(), protocol.to_owned()))?.get_min()
    }
}

fn port_key(port: &HostPort) -> (i32, String) {
    (port.port, port.protocol.clone())
}

/// Whether the port may be reachable from outside the node. A loopback port conflicts with no Service.
pub(super) fn is_external(port: &HostPort) -> bool {
    !port
        .address
        .parse::<Ipv4Addr>()
        .is_ok_and(|address| address.is_loopback())
}

fn ports(pod: Option<&PodRecord>) -> &[HostPort] {
    pod.and_then(PodRecord::requests)
        .map_or(&[], |requests| &requests.ports)
}

fn addresses(node: Option<&Node>) -> Vec<Ipv4Addr> {
    let status = node.and_then(|node| node.status.as_ref());
    let addresses = status.map_or(&[][..], |status| &status.addresses).iter();
    addresses
        .filter_map(|address| address.address.parse().ok())
        .collect()
}

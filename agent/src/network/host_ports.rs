//! Tracks which pod holds which host port, and computes the changes of the kernel's map. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use super::HostPort;
use super::frontend::{ANY_ADDRESS, Flow, Frontend};

/// The endpoint of each host port.
pub(super) type PortMap = BTreeMap<Frontend, SocketAddrV4>;

/// The node's host ports.
#[derive(Debug, Default)]
pub(super) struct HostPorts {
    /// Each pod's address and host ports, by uid.
    by_pod: BTreeMap<String, (Ipv4Addr, Vec<HostPort>)>,
    /// Entries of an earlier agent for pods that have not been attached again. They do not block other pods.
    inherited: PortMap,
    /// The kernel's map as last written or read.
    kernel: PortMap,
}

/// A change of the kernel's map.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PortMapChange {
    /// The frontends to delete. They are deleted before the new ones are added.
    pub(super) deleted: Vec<Frontend>,
    pub(super) added: Vec<(Frontend, SocketAddrV4)>,
}

fn to_frontend(port: &HostPort) -> Frontend {
    Frontend {
        address: port.host_ip.unwrap_or(ANY_ADDRESS),
        protocol: port.protocol,
        port: port.host_port,
    }
}

/// Whether one packet could match both frontends.
fn overlaps(one: Frontend, other: Frontend) -> bool {
    let same_address =
        one.address == ANY_ADDRESS || other.address == ANY_ADDRESS || one.address == other.address;
    same_address && one.with_any_address() == other.with_any_address()
}

impl HostPorts {
    /// Returns the first of `wanted` that another pod holds, with that pod's uid.
    pub(super) fn conflict(&self, uid: &str, wanted: &[HostPort]) -> Option<(HostPort, String)> {
        wanted.iter().find_map(|port| {
            let mut others = self.by_pod.iter().filter(|(other, _)| *other != uid);
            let holds = |ports: &[HostPort]| {
                ports
                    .iter()
                    .any(|other| overlaps(to_frontend(port), to_frontend(other)))
            };
            let holder = others.find(|(_, (_, theirs))| holds(theirs))?;
            Some((port.clone(), holder.0.clone()))
        })
    }

    /// Replaces a pod's host ports.
    pub(super) fn assign(&mut self, uid: &str, address: Ipv4Addr, ports: &[HostPort]) {
        self.inherited.retain(|_, endpoint| *endpoint.ip() != address);
        self.release(uid);
        if !ports.is_empty() {
            self.by_pod.insert(uid.to_owned(), (address, ports.to_vec()));
        }
    }

    /// Releases a pod's host ports.
    pub(super) fn release(&mut self, uid: &str) {
        self.by_pod.remove(uid);
    }

    /// Releases the host ports of all pods except `uids`.
    pub(super) fn retain(&mut self, uids: &[String]) {
        self.by_pod.retain(|uid, _| uids.contains(uid));
    }

    /// Records the entries that an earlier agent has left.
    pub(super) fn inherit(&mut self, map: PortMap) {
        self.inherited = map;
    }

    /// Drops the inherited entries, once all remaining pods have been attached again.
    pub(super) fn drop_inherited(&mut self) {
        self.inherited.clear();
    }

    /// Replaces the record of the kernel's map with the map that was read.
    pub(super) fn set_observed(&mut self, kernel: PortMap) {
        self.kernel = kernel;
    }

    /// Returns the pending change and records it as written. After a failed write the caller must call `set_observed`.
    pub(super) fn take_change(&mut self) -> PortMapChange {
        let held = self.by_pod.values().flat_map(|(address, ports)| {
            let endpoint = |port: &HostPort| SocketAddrV4::new(*address, port.container_port);
            ports.iter().map(move |port| (to_frontend(port), endpoint(port)))
        });
        let held: PortMap = held.collect();
        let is_free = |frontend: &Frontend| !held.keys().any(|other| overlaps(*frontend, *other));
        let inherited = self.inherited.iter().filter(|(frontend, _)| is_free(frontend));
        let mut wanted: PortMap = inherited
            .map(|(frontend, endpoint)| (*frontend, *endpoint))
            .collect();
        wanted.extend(held);
        let others = |map: &PortMap, than: &PortMap| -> Vec<(Frontend, SocketAddrV4)> {
            let others = map
                .iter()
                .filter(|(frontend, endpoint)| than.get(frontend) != Some(endpoint));
            others
                .map(|(frontend, endpoint)| (*frontend, *endpoint))
                .collect()
        };
        let gone = others(&self.kernel, &wanted);
        let new = others(&wanted, &self.kernel);
        self.kernel = wanted;
        PortMapChange {
            deleted: gone.into_iter().map(|(frontend, _)| frontend).collect(),
            added: new,
        }
    }

    /// Whether a flow's endpoint differs from the current map. `node` is this node's address.
    pub(super) fn is_stale(&self, node: Ipv4Addr, flow: &Flow) -> bool {
        match flow.lookup_frontend(node, |frontend| self.kernel.get(&frontend)) {
            Some(endpoint) => *endpoint != flow.endpoint,
            None => !flow.is_untranslated(),
        }
    }
}

impl PortMapChange {
    /// Returns the frontends whose existing flows may be stale.
    pub(super) fn frontends(&self) -> BTreeSet<Frontend> {
        self.deleted
            .iter()
            .chain(self.added.iter().map(|(frontend, _)| frontend))
            .copied()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::Protocol;

    const ONE: Option<Ipv4Addr> = Some(Ipv4Addr::new(10, 0, 0, 1));
    const OTHER: Option<Ipv4Addr> = Some(Ipv4Addr::new(10, 0, 0, 2));

    fn port(host_ip: Option<Ipv4Addr>, host_port: u16) -> HostPort {
        HostPort {
            host_ip,
            host_port,
            container_port: 80,
            protocol: Protocol::Tcp,
        }
    }

    fn pod(number: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 244, 0, number)
    }

    #[test]
    fn ports_conflict_on_any_shared_address() {
        let mut ports = HostPorts::default();
        ports.assign("a", pod(2), &[port(ONE, 8080)]);
        assert!(ports.conflict("b", &[port(None, 8080)]).is_some());
        assert!(ports.conflict("b", &[port(ONE, 8080)]).is_some());
        assert!(ports.conflict("b", &[port(OTHER, 8080)]).is_none());
        assert!(ports.conflict("b", &[port(ONE, 8081)]).is_none());
        assert!(ports.conflict("a", &[port(ONE, 8080)]).is_none());
        let udp = HostPort {
            protocol: Protocol::Udp,
            ..port(ONE, 8080)
        };
        assert!(ports.conflict("b", &[udp]).is_none());
    }

    #[test]
    fn inherited_port_stays_until_reattached_or_claimed() {
        let mut earlier = HostPorts::default();
        earlier.assign("a", pod(2), &[port(None, 1), port(ONE, 2)]);
        earlier.assign("b", pod(3), &[port(None, 3)]);
        earlier.take_change();
        let mut ports = HostPorts::default();
        ports.inherit(earlier.kernel.clone());
        ports.set_observed(earlier.kernel);
        assert_eq!(ports.take_change(), PortMapChange::default());
        ports.assign("a", pod(2), &[port(None, 1), port(ONE, 2)]);
        assert_eq!(ports.take_change(), PortMapChange::default());
        ports.assign("c", pod(4), &[port(OTHER, 3)]);
        let change = ports.take_change();
        assert_eq!(
            (change.deleted, change.added.len()),
            (vec![to_frontend(&port(None, 3))], 1)
        );
        ports.drop_inherited();
        assert_eq!(ports.take_change(), PortMapChange::default());
    }
}

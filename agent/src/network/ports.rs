//! Tracks which pod holds which host port, and computes the changes of the kernel's map. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use super::HostPort;
use super::front::{EVERY, Flow, Front};

/// The endpoint of each host port.
pub(super) type Map = BTreeMap<Front, SocketAddrV4>;

/// The node's host ports.
#[derive(Debug, Default)]
pub(super) struct Ports {
    /// Each pod's address and host ports, by uid.
    held: BTreeMap<String, (Ipv4Addr, Vec<HostPort>)>,
    /// Entries of an earlier agent for pods that have not been attached again. They do not block other pods.
    inherited: Map,
    /// The kernel's map as last written or read.
    kernel: Map,
}

/// A change of the kernel's map.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Change {
    /// To be deleted, before the new ones are added.
    pub(super) gone: Vec<Front>,
    pub(super) new: Vec<(Front, SocketAddrV4)>,
}

fn front(port: &HostPort) -> Front {
    Front {
        address: port.host_ip.unwrap_or(EVERY),
        protocol: port.protocol,
        port: port.host_port,
    }
}

/// Whether one packet could match both frontends.
fn overlap(one: Front, other: Front) -> bool {
    let same_address = one.address == EVERY || other.address == EVERY || one.address == other.address;
    same_address && one.everywhere() == other.everywhere()
}

impl Ports {
    /// Returns the first of `wanted` that another pod holds, with that pod's uid.
    pub(super) fn conflict(&self, uid: &str, wanted: &[HostPort]) -> Option<(HostPort, String)> {
        wanted.iter().find_map(|port| {
            let mut others = self.held.iter().filter(|(other, _)| *other != uid);
            let holds = |ports: &[HostPort]| ports.iter().any(|other| overlap(front(port), front(other)));
            let holder = others.find(|(_, (_, theirs))| holds(theirs))?;
            Some((port.clone(), holder.0.clone()))
        })
    }

    /// Replaces a pod's host ports.
    pub(super) fn give(&mut self, uid: &str, address: Ipv4Addr, ports: &[HostPort]) {
        self.inherited.retain(|_, endpoint| *endpoint.ip() != address);
        self.take(uid);
        if !ports.is_empty() {
            self.held.insert(uid.to_owned(), (address, ports.to_vec()));
        }
    }

    /// Releases a pod's host ports.
    pub(super) fn take(&mut self, uid: &str) {
        self.held.remove(uid);
    }

    /// Releases the host ports of all pods except `uids`.
    pub(super) fn retain(&mut self, uids: &[String]) {
        self.held.retain(|uid, _| uids.contains(uid));
    }

    /// Records the entries that an earlier agent has left.
    pub(super) fn inherit(&mut self, map: Map) {
        self.inherited = map;
    }

    /// Drops the inherited entries, once all remaining pods have been attached again.
    pub(super) fn settle(&mut self) {
        self.inherited.clear();
    }

    /// Replaces the record of the kernel's map with the map that was read.
    pub(super) fn found(&mut self, kernel: Map) {
        self.kernel = kernel;
    }

    /// Returns the pending change and records it as written. After a failed write the caller must call `found`.
    pub(super) fn change(&mut self) -> Change {
        let held = self.held.values().flat_map(|(address, ports)| {
            let endpoint = |port: &HostPort| SocketAddrV4::new(*address, port.container_port);
            ports.iter().map(move |port| (front(port), endpoint(port)))
        });
        let held: Map = held.collect();
        let is_free = |front: &Front| !held.keys().any(|other| overlap(*front, *other));
        let inherited = self.inherited.iter().filter(|(front, _)| is_free(front));
        let mut wanted: Map = inherited.map(|(front, endpoint)| (*front, *endpoint)).collect();
        wanted.extend(held);
        let others = |map: &Map, than: &Map| -> Vec<(Front, SocketAddrV4)> {
            let others = map
                .iter()
                .filter(|(front, endpoint)| than.get(front) != Some(endpoint));
            others.map(|(front, endpoint)| (*front, *endpoint)).collect()
        };
        let gone = others(&self.kernel, &wanted);
        let new = others(&wanted, &self.kernel);
        self.kernel = wanted;
        Change {
            gone: gone.into_iter().map(|(front, _)| front).collect(),
            new,
        }
    }

    /// Whether a flow's endpoint differs from the current map. `node` is this node's address.
    pub(super) fn is_stale(&self, node: Ipv4Addr, flow: &Flow) -> bool {
        match flow.find(node, |front| self.kernel.get(&front)) {
            Some(endpoint) => *endpoint != flow.endpoint,
            None => !flow.is_led_nowhere(),
        }
    }
}

impl Change {
    /// Returns the frontends whose existing flows may be stale.
    pub(super) fn fronts(&self) -> BTreeSet<Front> {
        self.gone
            .iter()
            .chain(self.new.iter().map(|(front, _)| front))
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
        let mut ports = Ports::default();
        ports.give("a", pod(2), &[port(ONE, 8080)]);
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
    fn what_an_earlier_agent_left_stays_until_its_pod_or_another_comes() {
        let mut earlier = Ports::default();
        earlier.give("a", pod(2), &[port(None, 1), port(ONE, 2)]);
        earlier.give("b", pod(3), &[port(None, 3)]);
        earlier.change();
        let mut ports = Ports::default();
        ports.inherit(earlier.kernel.clone());
        ports.found(earlier.kernel);
        assert_eq!(ports.change(), Change::default());
        ports.give("a", pod(2), &[port(None, 1), port(ONE, 2)]);
        assert_eq!(ports.change(), Change::default());
        ports.give("c", pod(4), &[port(OTHER, 3)]);
        let change = ports.change();
        assert_eq!((change.gone, change.new.len()), (vec![front(&port(None, 3))], 1));
        ports.settle();
        assert_eq!(ports.change(), Change::default());
    }
}

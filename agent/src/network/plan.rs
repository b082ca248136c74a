//! Computes the steps from the observed to the desired state of the node's interfaces, addresses and routes. Pure.
//!
//! Interfaces come first, because addresses, neighbours and routes are removed with their interface. Objects of other programs are in
//! neither state, so no step changes them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use super::pod;

/// An Ethernet address.
pub(super) type Mac = [u8; 6];

/// Prefix of the MAC addresses that the agent assigns.
const MAC: [u8; 2] = [0x0a, 0x62];

/// Derives a locally administered MAC address from an IPv4 address, so that both ends know it without ARP.
pub(super) fn mac(address: Ipv4Addr) -> Mac {
    let [a, b, c, d] = address.octets();
    [MAC[0], MAC[1], a, b, c, d]
}

/// Whether an agent has assigned this MAC address.
pub(super) fn is_ours(mac: &[u8]) -> bool {
    mac.starts_with(&MAC)
}

/// An interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) kind: Kind,
    pub(super) mtu: u32,
    pub(super) up: bool,
}

/// The type of an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Bridge {
        mac: Mac,
    },
    Tunnel {
        mac: Mac,
        /// The local VXLAN address; `None` if any other attribute differs from the agent's.
        local: Option<Ipv4Addr>,
    },
    /// A WireGuard interface. Its keys and peers are managed elsewhere.
    Encrypted,
    /// The node's end of a pod's veth pair.
    Port {
        bridge: Option<String>,
        /// The port is isolated and receives only traffic for its pod.
        closed: bool,
    },
    /// An interface of another type that has one of the agent's names.
    Other,
}

impl Link {
    /// Whether an existing interface can be modified into this one. The agent's bridge with another MAC address belonged to another
    /// range, so its pods would send to an address that the node no longer has.
    fn can_come_of(&self, found: &Self) -> bool {
        match (&self.kind, &found.kind) {
            (Kind::Bridge { mac }, Kind::Bridge { mac: found }) => mac == found || !is_ours(found),
            (Kind::Tunnel { .. }, _) => self.kind == found.kind,
            (Kind::Port { .. }, Kind::Port { .. }) | (Kind::Encrypted, Kind::Encrypted) => true,
            _ => false,
        }
    }

    fn bridge(&self) -> Option<&str> {
        match &self.kind {
            Kind::Port { bridge, .. } => bridge.as_deref(),
            _ => None,
        }
    }
}

/// A network object other than an interface.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Entry {
    /// A file below /proc/sys/net/ipv4, of an interface if one is named.
    Setting {
        link: Option<String>,
        name: &'static str,
        value: &'static str,
    },
    /// An interface's own address, as a /32.
    Address {
        link: String,
        address: Ipv4Addr,
    },
    /// An address that every node has, for services to its own pods. It is never the source of a new connection, because replies
    /// would go to the receiver's own node.
    Shared {
        link: String,
        address: Ipv4Addr,
    },
    /// A permanent neighbour entry, which makes ARP unnecessary.
    Neighbour {
        link: String,
        address: Ipv4Addr,
        mac: Mac,
    },
    /// A forwarding database entry: frames for a MAC address go to this bridge port, or through the tunnel to a node.
    Forward {
        link: String,
        mac: Mac,
        node: Option<Ipv4Addr>,
    },
    /// A route in the main table or in the pods' table.
    Route {
        to: Ipv4Net,
        way: Way,
    },
    /// A routing rule: packets from this interface use the pods' table first.
    Rule {
        link: String,
    },
    Gate(Gate),
}

/// Routing rules that drop packets that the policy tables have not marked, so pods fail closed if those tables are removed. They
/// precede the other rules, in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Gate {
    /// Allows traffic from the node to its own pods.
    Node(Ipv4Net),
    /// Drops unmarked traffic from the pods on this bridge.
    From(String),
    /// Drops unmarked traffic to pods.
    To(Ipv4Net),
}

/// The next hop of a route.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Way {
    /// To a pod of this node on this bridge.
    Link(String),
    /// From another pod of this node, directly to the pod's port. With br_netfilter, which Docker loads, the bridge performs DNAT itself and
    /// would then switch packets from port to port if the route pointed to the bridge. Isolated ports refuse that.
    Port(String),
    /// Through a tunnel, to its end on the other node.
    Tunnel { link: String, far: Ipv4Addr },
    /// To a node on the same network as this one.
    Node(Ipv4Addr),
    /// Through an interface without a gateway: for cluster IPs, which DNAT replaces before the packet leaves, and for WireGuard, which
    /// selects the peer by destination. `source` is an address to which all nodes have a route.
    Served { link: String, source: Ipv4Addr },
    /// An unreachable route: the sender gets an error.
    Nowhere,
}

impl Entry {
    /// Returns the interface with which the entry is removed.
    pub(super) fn link(&self) -> Option<&str> {
        match self {
            Self::Setting { link, .. } => link.as_deref(),
            Self::Address { link, .. }
            | Self::Shared { link, .. }
            | Self::Neighbour { link, .. }
            | Self::Forward { link, .. } => Some(link),
            // A rule survives its interface and applies to the next interface of that name.
            Self::Rule { .. } | Self::Gate(_) => None,
            Self::Route { way, .. } => match way {
                Way::Link(link) | Way::Port(link) | Way::Tunnel { link, .. } | Way::Served { link, .. } => {
                    Some(link)
                }
                Way::Node(_) | Way::Nowhere => None,
            },
        }
    }
}

/// The desired state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Wanted {
    pub(super) links: BTreeMap<String, Link>,
    pub(super) entries: BTreeSet<Entry>,
    /// Interfaces that belong to other settings and must be removed.
    pub(super) unwanted: BTreeSet<String>,
    /// The cluster's pod range. Routes through the bridge to other addresses belong to other programs.
    pub(super) cluster: Ipv4Net,
    /// The other nodes are known, so routes to unknown nodes are removed.
    pub(super) peers_known: bool,
}

impl Wanted {
    /// Returns the desired interface that a step names.
    pub(super) fn link(&self, name: &str) -> &Link {
        self.links.get(name).expect("steps name only desired interfaces")
    }
}

/// The observed objects that have the agent's names or marks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) links: BTreeMap<String, Link>,
    pub(super) entries: BTreeSet<Entry>,
}

/// One change of the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Removes an interface with all of its entries.
    Remove(String),
    /// Creates a desired interface.
    Make(String),
    /// Modifies an existing interface to match the desired one.
    Set(String),
    Delete(Entry),
    Add(Entry),
}

/// Returns the steps in order; empty if the states match.
pub(super) fn steps(wanted: &Wanted, found: &Found) -> Vec<Step> {
    let stays = |name: &str| match (wanted.links.get(name), found.links.get(name)) {
        (Some(wanted), Some(found)) => wanted.can_come_of(found),
        _ => false,
    };
    let mut steps = Vec::new();
    let going = found.links.iter().filter(|(name, _)| !stays(name));
    // A foreign interface with the bridge's name is kept. Creating the bridge then fails, and that failure is reported.
    let going = going.filter(|(_, link)| link.kind != Kind::Other);
    steps.extend(going.map(|(name, _)| Step::Remove(name.clone())));
    // Ports are handled after the bridge.
    let (ports, others): (Vec<_>, Vec<_>) = wanted
        .links
        .iter()
        .partition(|(_, link)| matches!(link.kind, Kind::Port { .. }));
    for (name, link) in others.into_iter().chain(ports) {
        let is_linked = link.bridge().is_none_or(stays);
        if !stays(name) {
            steps.push(Step::Make(name.clone()));
        } else if found.links.get(name) != Some(link) || !is_linked {
            steps.push(Step::Set(name.clone()));
        }
    }
    let stands = |entry: &Entry| found.entries.contains(entry) && entry.link().is_none_or(stays);
    // The forwarding entries of ports identify the pods that an earlier agent attached and this agent has not yet.
    let attached: BTreeSet<Mac> = found.entries.iter().filter_map(pod_of_port).collect();
    let missing: Vec<&Entry> = wanted.entries.iter().filter(|entry| !stands(entry)).collect();
    // The kernel replaces a route atomically, so no packet is without a route.
    let replaced: BTreeSet<Ipv4Net> = missing.iter().filter_map(|entry| to_node(entry)).collect();
    let stale = found.entries.iter().filter(|entry| {
        let is_replaced = to_node(entry).is_some_and(|to| replaced.contains(&to));
        let is_stale = !wanted.entries.contains(entry) && stands(entry) && !is_replaced;
        is_stale && goes(entry, wanted, &attached)
    });
    // Until it is replaced, the old route needs the entries for the far end of its tunnel.
    let ends = found.entries.iter().filter_map(|entry| match entry {
        Entry::Route {
            to,
            way: Way::Tunnel { far, .. },
        } if replaced.contains(to) && !wanted.entries.contains(entry) => Some(mac(*far)),
        _ => None,
    });
    let ends: BTreeSet<Mac> = ends.collect();
    let (late, early): (Vec<&Entry>, Vec<&Entry>) = stale.partition(|entry| {
        matches!(entry, Entry::Neighbour { mac, .. } | Entry::Forward { mac, .. } if ends.contains(mac))
    });
    steps.extend(early.into_iter().cloned().map(Step::Delete));
    steps.extend(missing.into_iter().cloned().map(Step::Add));
    steps.extend(late.into_iter().cloned().map(Step::Delete));
    steps
}

fn pod_of_port(entry: &Entry) -> Option<Mac> {
    match entry {
        Entry::Forward { mac, node: None, .. } => Some(*mac),
        _ => None,
    }
}

/// Returns the destination of a route to another node, by any transport.
fn to_node(entry: &Entry) -> Option<Ipv4Net> {
    match entry {
        Entry::Route {
            to,
            way: Way::Tunnel { .. } | Way::Node(_) | Way::Served { .. },
        } => Some(*to),
        _ => None,
    }
}

/// Whether an undesired entry is a leftover of the agent and must be deleted.
fn goes(entry: &Entry, wanted: &Wanted, attached: &BTreeSet<Mac>) -> bool {
    match entry {
        // A port's forwarding entry moves with its address, and is removed with the port.
        Entry::Setting { .. } | Entry::Address { .. } | Entry::Shared { .. } => false,
        Entry::Rule { .. } | Entry::Gate(_) => false,
        Entry::Forward { node: None, .. } => false,
        Entry::Route {
            way: Way::Port(_), ..
        } => false,
        Entry::Neighbour { link, .. } if link.starts_with(pod::HOST_PREFIX) => false,
        Entry::Route {
            to,
            way: Way::Link(_),
        } => wanted.cluster.contains(to) && !attached.contains(&mac(to.addr())),
        Entry::Neighbour { link, mac, .. } if is_bridge(wanted, link) => !attached.contains(mac),
        Entry::Neighbour { .. } | Entry::Forward { .. } | Entry::Route { .. } => wanted.peers_known,
    }
}

fn is_bridge(wanted: &Wanted, name: &str) -> bool {
    let link = wanted.links.get(name);
    link.is_some_and(|link| matches!(link.kind, Kind::Bridge { .. }))
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;

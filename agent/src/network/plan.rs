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
const MAC_PREFIX: [u8; 2] = [0x0a, 0x62];

/// Derives a locally administered MAC address from an IPv4 address, so that both ends know it without ARP.
pub(super) fn mac(address: Ipv4Addr) -> Mac {
    let [a, b, c, d] = address.octets();
    [MAC_PREFIX[0], MAC_PREFIX[1], a, b, c, d]
}

/// Whether an agent has assigned this MAC address.
pub(super) fn is_agent_mac(mac: &[u8]) -> bool {
    mac.starts_with(&MAC_PREFIX)
}

/// An interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) kind: LinkKind,
    pub(super) mtu: u32,
    pub(super) up: bool,
}

/// The type of an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LinkKind {
    Bridge {
        mac: Mac,
    },
    Tunnel {
        mac: Mac,
        /// The local VXLAN address; `None` if any other attribute differs from the agent's.
        local: Option<Ipv4Addr>,
    },
    /// A WireGuard interface. Its keys and peers are managed elsewhere.
    Wireguard,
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
    fn can_be_updated_from(&self, observed: &Self) -> bool {
        match (&self.kind, &observed.kind) {
            (LinkKind::Bridge { mac }, LinkKind::Bridge { mac: observed }) => {
                mac == observed || !is_agent_mac(observed)
            }
            (LinkKind::Tunnel { .. }, _) => self.kind == observed.kind,
            (LinkKind::Port { .. }, LinkKind::Port { .. }) | (LinkKind::Wireguard, LinkKind::Wireguard) => {
                true
            }
            _ => false,
        }
    }

    fn bridge(&self) -> Option<&str> {
        match &self.kind {
            LinkKind::Port { bridge, .. } => bridge.as_deref(),
            _ => None,
        }
    }
}

/// A network object other than an interface.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Entry {
    /// A file below /proc/sys/net/ipv4, of an interface if one is named.
    Sysctl {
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
    AnycastAddress {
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
    Fdb {
        link: String,
        mac: Mac,
        node: Option<Ipv4Addr>,
    },
    /// A route in the main table or in the pods' table.
    Route {
        to: Ipv4Net,
        way: NextHop,
    },
    /// A routing rule: packets from this interface use the pods' table first.
    Rule {
        link: String,
    },
    FailClosedRule(FailClosedRule),
}

/// Routing rules that drop packets that the policy tables have not marked, so pods fail closed if those tables are removed. They
/// precede the other rules, in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FailClosedRule {
    /// Allows traffic from the node to its own pods.
    Node(Ipv4Net),
    /// Drops unmarked traffic from the pods on this bridge.
    From(String),
    /// Drops unmarked traffic to pods.
    To(Ipv4Net),
}

/// The next hop of a route.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NextHop {
    /// To a pod of this node on this bridge.
    Bridge(String),
    /// From another pod of this node, directly to the pod's port. With br_netfilter, which Docker loads, the bridge performs DNAT itself and
    /// would then switch packets from port to port if the route pointed to the bridge. Isolated ports refuse that.
    Port(String),
    /// Through a tunnel, to its end on the other node.
    Tunnel { link: String, far: Ipv4Addr },
    /// To a node on the same network as this one.
    Node(Ipv4Addr),
    /// Through an interface without a gateway: for cluster IPs, which DNAT replaces before the packet leaves, and for WireGuard, which
    /// selects the peer by destination. `source` is an address to which all nodes have a route.
    Device { link: String, source: Ipv4Addr },
    /// An unreachable route: the sender gets an error.
    Unreachable,
}

impl Entry {
    /// Returns the interface with which the entry is removed.
    pub(super) fn link(&self) -> Option<&str> {
        match self {
            Self::Sysctl { link, .. } => link.as_deref(),
            Self::Address { link, .. }
            | Self::AnycastAddress { link, .. }
            | Self::Neighbour { link, .. }
            | Self::Fdb { link, .. } => Some(link),
            // A rule survives its interface and applies to the next interface of that name.
            Self::Rule { .. } | Self::FailClosedRule(_) => None,
            Self::Route { way, .. } => match way {
                NextHop::Bridge(link)
                | NextHop::Port(link)
                | NextHop::Tunnel { link, .. }
                | NextHop::Device { link, .. } => Some(link),
                NextHop::Node(_) | NextHop::Unreachable => None,
            },
        }
    }
}

/// The desired state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DesiredNetwork {
    pub(super) links: BTreeMap<String, Link>,
    pub(super) entries: BTreeSet<Entry>,
    /// Interfaces that belong to other settings and must be removed.
    pub(super) obsolete_links: BTreeSet<String>,
    /// The cluster's pod range. Routes through the bridge to other addresses belong to other programs.
    pub(super) cluster: Ipv4Net,
    /// The other nodes are known, so routes to unknown nodes are removed.
    pub(super) peers_known: bool,
}

impl DesiredNetwork {
    /// Returns the desired interface that a step names.
    pub(super) fn link(&self, name: &str) -> &Link {
        self.links.get(name).expect("steps name only desired interfaces")
    }
}

/// The observed objects that have the agent's names or marks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ObservedNetwork {
    pub(super) links: BTreeMap<String, Link>,
    pub(super) entries: BTreeSet<Entry>,
}

/// One change of the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Removes an interface with all of its entries.
    Remove(String),
    /// Creates a desired interface.
    Create(String),
    /// Modifies an existing interface to match the desired one.
    Update(String),
    Delete(Entry),
    Add(Entry),
}

/// Returns the steps in order; empty if the states match.
pub(super) fn plan_steps(desired: &DesiredNetwork, observed: &ObservedNetwork) -> Vec<Step> {
    let is_kept = |name: &str| match (desired.links.get(name), observed.links.get(name)) {
        (Some(desired), Some(observed)) => desired.can_be_updated_from(observed),
        _ => false,
    };
    let mut steps = Vec::new();
    let obsolete = observed.links.iter().filter(|(name, _)| !is_kept(name));
    // A foreign interface with the bridge's name is kept. Creating the bridge then fails, and that failure is reported.
    let obsolete = obsolete.filter(|(_, link)| link.kind != LinkKind::Other);
    steps.extend(obsolete.map(|(name, _)| Step::Remove(name.clone())));
    // Ports are handled after the bridge.
    let (ports, others): (Vec<_>, Vec<_>) = desired
        .links
        .iter()
        .partition(|(_, link)| matches!(link.kind, LinkKind::Port { .. }));
    for (name, link) in others.into_iter().chain(ports) {
        let is_linked = link.bridge().is_none_or(is_kept);
        if !is_kept(name) {
            steps.push(Step::Create(name.clone()));
        } else if observed.links.get(name) != Some(link) || !is_linked {
            steps.push(Step::Update(name.clone()));
        }
    }
    let is_present = |entry: &Entry| observed.entries.contains(entry) && entry.link().is_none_or(is_kept);
    // The forwarding entries of bridge ports identify all attached pods, including pods that an earlier agent attached and that this agent
    // has not reattached yet.
    let attached: BTreeSet<Mac> = observed.entries.iter().filter_map(pod_mac).collect();
    let missing: Vec<&Entry> = desired
        .entries
        .iter()
        .filter(|entry| !is_present(entry))
        .collect();
    // Do not delete a route that a new route will replace. The kernel replaces it atomically, so every packet finds a route.
    let replaced: BTreeSet<Ipv4Net> = missing
        .iter()
        .filter_map(|entry| node_route_destination(entry))
        .collect();
    let stale = observed.entries.iter().filter(|entry| {
        let is_replaced = node_route_destination(entry).is_some_and(|to| replaced.contains(&to));
        let is_stale = !desired.entries.contains(entry) && is_present(entry) && !is_replaced;
        is_stale && is_leftover(entry, desired, &attached)
    });
    // Until it is replaced, the old route needs the entries for the far end of its tunnel.
    let ends = observed.entries.iter().filter_map(|entry| match entry {
        Entry::Route {
            to,
            way: NextHop::Tunnel { far, .. },
        } if replaced.contains(to) && !desired.entries.contains(entry) => Some(mac(*far)),
        _ => None,
    });
    let ends: BTreeSet<Mac> = ends.collect();
    let (late, early): (Vec<&Entry>, Vec<&Entry>) = stale.partition(
        |entry| matches!(entry, Entry::Neighbour { mac, .. } | Entry::Fdb { mac, .. } if ends.contains(mac)),
    );
    steps.extend(early.into_iter().cloned().map(Step::Delete));
    steps.extend(missing.into_iter().cloned().map(Step::Add));
    steps.extend(late.into_iter().cloned().map(Step::Delete));
    steps
}

fn pod_mac(entry: &Entry) -> Option<Mac> {
    match entry {
        Entry::Fdb { mac, node: None, .. } => Some(*mac),
        _ => None,
    }
}

/// Returns the destination of a route to another node, by any transport.
fn node_route_destination(entry: &Entry) -> Option<Ipv4Net> {
    match entry {
        Entry::Route {
            to,
            way: NextHop::Tunnel { .. } | NextHop::Node(_) | NextHop::Device { .. },
        } => Some(*to),
        _ => None,
    }
}

/// Whether an undesired entry is a leftover of the agent and must be deleted.
fn is_leftover(entry: &Entry, desired: &DesiredNetwork, attached: &BTreeSet<Mac>) -> bool {
    match entry {
        // A port's forwarding entry moves with its address, and is removed with the port.
        Entry::Sysctl { .. } | Entry::Address { .. } | Entry::AnycastAddress { .. } => false,
        Entry::Rule { .. } | Entry::FailClosedRule(_) => false,
        Entry::Fdb { node: None, .. } => false,
        Entry::Route {
            way: NextHop::Port(_),
            ..
        } => false,
        Entry::Neighbour { link, .. } if link.starts_with(pod::HOST_PREFIX) => false,
        Entry::Route {
            to,
            way: NextHop::Bridge(_),
        } => desired.cluster.contains(to) && !attached.contains(&mac(to.addr())),
        Entry::Neighbour { link, mac, .. } if is_bridge(desired, link) => !attached.contains(mac),
        Entry::Neighbour { .. } | Entry::Fdb { .. } | Entry::Route { .. } => desired.peers_known,
    }
}

fn is_bridge(desired: &DesiredNetwork, name: &str) -> bool {
    let link = desired.links.get(name);
    link.is_some_and(|link| matches!(link.kind, LinkKind::Bridge { .. }))
}

#[cfg(test)]
mod tests;

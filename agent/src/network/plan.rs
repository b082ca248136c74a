//! What is to be done so that the kernel has what the node's network consists of: pure, from what is wanted and what was found.
//!
//! Interfaces come first, since addresses, neighbours and routes go with them. What others have made is in neither, so no
//! step touches it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use super::pod;

/// An Ethernet address.
pub(super) type Mac = [u8; 6];

/// How MAC addresses begin that are ours.
const MAC: [u8; 2] = [0x0a, 0x62];

/// A locally administered MAC address that follows from an IPv4 address, so that both ends know it without asking.
pub(super) fn mac(address: Ipv4Addr) -> Mac {
    let [a, b, c, d] = address.octets();
    [MAC[0], MAC[1], a, b, c, d]
}

/// Whether an agent has given this address.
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

/// What an interface is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Bridge {
        mac: Mac,
    },
    Tunnel {
        mac: Mac,
        /// Its own end; none when something else about it is not as ours are.
        local: Option<Ipv4Addr>,
    },
    /// Encrypts by WireGuard; its keys and peers are not told here.
    Encrypted,
    /// The node's end of a pod's pair.
    Port {
        bridge: Option<String>,
        /// It takes nothing but what is for its pod.
        closed: bool,
    },
    /// Something that only has the name.
    Other,
}

impl Link {
    /// Whether one that was found can be made into this one. A bridge of ours with another address was that of another range:
    /// pods would send to an address that the node no longer has.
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

/// What is no interface.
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
    /// One that each node has for what it serves to its own pods. Nothing is ever sent from it unasked: answers would go to
    /// whichever node the receiver is on.
    Shared {
        link: String,
        address: Ipv4Addr,
    },
    /// Whose an address is: nobody has to ask for it.
    Neighbour {
        link: String,
        address: Ipv4Addr,
        mac: Mac,
    },
    /// Where frames for a MAC address go: out of this port of the bridge, or by the tunnel to a node.
    Forward {
        link: String,
        mac: Mac,
        node: Option<Ipv4Addr>,
    },
    /// A route of the main table, or of the pods' own.
    Route {
        to: Ipv4Net,
        way: Way,
    },
    /// What comes in by this link is routed by the pods' own table first.
    Rule {
        link: String,
    },
    Gate(Gate),
}

/// Rules of routing by which nothing is forwarded that the tables of policies have not seen: while somebody has taken these away, pods
/// are closed and not open. They are asked before all others, in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Gate {
    /// What the node itself sends to its pods passes.
    Node(Ipv4Net),
    /// From pods, which are on this link.
    From(String),
    /// To pods.
    To(Ipv4Net),
}

/// Where a route leads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Way {
    /// To a pod of this node, which is on this link.
    Link(String),
    /// The same from another pod of this node, straight to its port. With br_netfilter (Docker has it) the bridge changes packets'
    /// destinations by itself, and would then switch, from port to port, what it has a way for: isolated ports refuse that.
    Port(String),
    /// Through a tunnel, to its end on the other node.
    Tunnel { link: String, far: Ipv4Addr },
    /// To a node on the same network as this one.
    Node(Ipv4Addr),
    /// By a link alone: to whoever serves it, where the destination is another one before a packet leaves, or to the node whose key
    /// the link has for it. It comes from this address, which all nodes know the way to.
    Served { link: String, source: Ipv4Addr },
    /// To nobody: the sender is told.
    Nowhere,
}

impl Entry {
    /// The interface with which it goes.
    pub(super) fn link(&self) -> Option<&str> {
        match self {
            Self::Setting { link, .. } => link.as_deref(),
            Self::Address { link, .. }
            | Self::Shared { link, .. }
            | Self::Neighbour { link, .. }
            | Self::Forward { link, .. } => Some(link),
            // It waits for the next one of that name.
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

/// What there should be.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Wanted {
    pub(super) links: BTreeMap<String, Link>,
    pub(super) entries: BTreeSet<Entry>,
    /// Interfaces that are there with other settings alone, and are to go.
    pub(super) unwanted: BTreeSet<String>,
    /// Addresses of all pods: what else is routed by way of the bridge is somebody's.
    pub(super) cluster: Ipv4Net,
    /// The other nodes are known: ways to those that are not among them go.
    pub(super) peers_known: bool,
}

impl Wanted {
    /// An interface that a step names.
    pub(super) fn link(&self, name: &str) -> &Link {
        self.links.get(name).expect("steps make what is wanted alone")
    }
}

/// What there is under our names and with our marks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) links: BTreeMap<String, Link>,
    pub(super) entries: BTreeSet<Entry>,
}

/// One change of the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Removes an interface, with all that goes with it.
    Remove(String),
    /// Makes a wanted interface.
    Make(String),
    /// Makes what was found into what is wanted.
    Set(String),
    Delete(Entry),
    Add(Entry),
}

/// All steps, in their order. None when everything is as it should be.
pub(super) fn steps(wanted: &Wanted, found: &Found) -> Vec<Step> {
    let stays = |name: &str| match (wanted.links.get(name), found.links.get(name)) {
        (Some(wanted), Some(found)) => wanted.can_come_of(found),
        _ => false,
    };
    let mut steps = Vec::new();
    let going = found.links.iter().filter(|(name, _)| !stays(name));
    // What only has the name of our bridge is somebody's: making ours beside it fails, and that is told.
    let going = going.filter(|(_, link)| link.kind != Kind::Other);
    steps.extend(going.map(|(name, _)| Step::Remove(name.clone())));
    // Ports after the bridge.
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
    // Pods that an earlier agent has attached, and this one not yet: their ports know their addresses.
    let attached: BTreeSet<Mac> = found.entries.iter().filter_map(pod_of_port).collect();
    let missing: Vec<&Entry> = wanted.entries.iter().filter(|entry| !stands(entry)).collect();
    // The kernel puts a new route into the place of the one that is there: no packet finds none.
    let replaced: BTreeSet<Ipv4Net> = missing.iter().filter_map(|entry| to_node(entry)).collect();
    let stale = found.entries.iter().filter(|entry| {
        let is_replaced = to_node(entry).is_some_and(|to| replaced.contains(&to));
        let is_stale = !wanted.entries.contains(entry) && stands(entry) && !is_replaced;
        is_stale && goes(entry, wanted, &attached)
    });
    // Until then it needs what finds the far end of its tunnel.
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

/// Where a route leads that goes to another node, whichever way.
fn to_node(entry: &Entry) -> Option<Ipv4Net> {
    match entry {
        Entry::Route {
            to,
            way: Way::Tunnel { .. } | Way::Node(_) | Way::Served { .. },
        } => Some(*to),
        _ => None,
    }
}

/// Whether an entry that is not wanted is a remainder of ours.
fn goes(entry: &Entry, wanted: &Wanted, attached: &BTreeSet<Mac>) -> bool {
    match entry {
        // A port's entry moves when its address does, and goes with the port.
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

//! Generates the `nft` text of policy rules and of the tables `inet bh-pol` and `bridge bh-own`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use proto::v1::int_or_string::Value;
use proto::v1::{IpBlock, NetworkPolicyPort};
use rpc::v1::PeerRule;
use sha2::{Digest, Sha256};

use super::nodes::Nodes;
use super::{ADDRESSES, DIGEST_BYTES, Elements, Key, OWNED, PORTS, SEEN, Set, Wanted};
use crate::network::nft::{Data, OWN, POLICY, Table};
use crate::network::pod::HOST_PREFIX;
use crate::network::{NetworkConfig, Protocol};

/// The client of a connection, and its server after DNAT.
const ASKING: &str = "ct original ip saddr";
const ASKED: &str = "ct reply ip saddr";
const ASKED_PORT: &str = "ct reply proto-src";
/// `nft` accepts a port in a concatenation only after a match on protocols that have ports.
const WITH_PORTS: &str = "meta l4proto { tcp, udp, sctp }";

/// The sets that rules refer to, by name.
#[derive(Clone, Debug, Default)]
pub(super) struct Uses {
    selections: BTreeMap<String, (String, &'static str)>,
    ports: BTreeMap<String, (String, Protocol)>,
    nodes: BTreeMap<String, Nodes>,
}

impl Uses {
    pub(super) fn add(&mut self, other: &Self) {
        self.selections.extend(other.selections.clone());
        self.ports.extend(other.ports.clone());
        self.nodes.extend(other.nodes.clone());
    }

    /// Sets of node addresses, by name.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (&String, &Nodes)> {
        self.nodes.iter()
    }

    /// Names a set of node addresses after `identity`, which must determine its content.
    fn node_set(&mut self, identity: &str, nodes: Nodes) -> String {
        let name = format!("nodes-{}", hex::encode(&Sha256::digest(identity)[..DIGEST_BYTES]));
        self.nodes.insert(name.clone(), nodes);
        name
    }

    /// Returns each set's name, selection id and element type.
    pub(super) fn selections(&self) -> impl Iterator<Item = (String, (&str, &'static str))> {
        let all = self.selections.iter();
        all.map(|(name, (id, kind))| (name.clone(), (id.as_str(), *kind)))
    }

    /// Returns the sets for named ports of this node's pods.
    pub(super) fn ports(&self) -> impl Iterator<Item = (String, (&str, Protocol))> {
        let all = self.ports.iter();
        all.map(|(name, (port, protocol))| (name.clone(), (port.as_str(), *protocol)))
    }

    fn selection(&mut self, id: &str) -> String {
        let name = format!("sel-{id}");
        self.selections.insert(name.clone(), (id.to_owned(), ADDRESSES));
        name
    }

    fn selection_with_port(&mut self, id: &str) -> String {
        let name = format!("named-{id}");
        self.selections.insert(name.clone(), (id.to_owned(), PORTS));
        name
    }

    fn port(&mut self, name: &str, protocol: Protocol) -> String {
        let set = format!("port-{protocol}-{name}");
        self.ports.insert(set.clone(), (name.to_owned(), protocol));
        set
    }
}

/// The allow rules of one policy in one direction. A connection passes if it matches any line.
#[derive(Debug, Default)]
pub(super) struct Rules {
    lines: Vec<String>,
    pub(super) uses: Uses,
}

impl Rules {
    /// Translates ingress rules if `from` is set, egress rules otherwise.
    pub(super) fn new(rules: &[PeerRule], from: bool) -> Self {
        let mut all = Self::default();
        rules.iter().for_each(|rule| all.add(rule, from));
        all
    }

    pub(super) fn lines(&self) -> impl Iterator<Item = &str> {
        self.lines.iter().map(String::as_str)
    }

    fn add(&mut self, rule: &PeerRule, from: bool) {
        let peer = if from { ASKING } else { ASKED };
        let blocks = block_text(peer, &rule.blocks);
        let mut peers: Vec<String> = blocks.iter().cloned().collect();
        for id in &rule.selections {
            peers.push(format!("{peer} @{}", self.uses.selection(id)));
        }
        let nodes = match &blocks {
            _ if rule.nodes => Some(self.uses.node_set("all", Nodes::All)),
            Some(text) if from => Some(self.uses.node_set(text, Nodes::Within(rule.blocks.clone()))),
            _ => None,
        };
        peers.extend(nodes.map(|set| format!("{peer} @{set}")));
        if rule.anybody {
            peers = vec![String::new()];
        }
        let ports = self.ports(&rule.ports, from);
        for peer in &peers {
            self.lines.extend(ports.iter().map(|port| joined(peer, port)));
        }
        let with_port = |set: String| format!("{WITH_PORTS} {ASKED} . meta l4proto . {ASKED_PORT} @{set}");
        for id in &rule.named {
            let set = self.uses.selection_with_port(id);
            self.lines.push(with_port(set));
        }
        if let Some(blocks) = blocks {
            for id in &rule.named_in_blocks {
                let set = self.uses.selection_with_port(id);
                self.lines.push(joined(&blocks, &with_port(set)));
            }
        }
    }

    /// Returns the conditions for a rule's ports. Named ports of egress rules are handled through `PeerRule::named`.
    fn ports(&mut self, ports: &[NetworkPolicyPort], from: bool) -> Vec<String> {
        if ports.is_empty() {
            return vec![String::new()];
        }
        let mut lines = Vec::new();
        for protocol in Protocol::ALL {
            let of_protocol = ports
                .iter()
                .filter(|port| Protocol::of_name(&port.protocol) == Some(protocol));
            let (mut numbers, mut all) = (Vec::new(), false);
            for port in of_protocol {
                match port.port.as_ref().and_then(|port| port.value.as_ref()) {
                    None => all = true,
                    Some(Value::Number(first)) => {
                        let last = port.end_port.unwrap_or(*first);
                        numbers.extend(u32::try_from(*first).ok().zip(u32::try_from(last).ok()));
                    }
                    Some(Value::Text(name)) if from => {
                        let set = self.uses.port(name, protocol);
                        let port = format!("{WITH_PORTS} {ASKED} . meta l4proto . {ASKED_PORT} @{set}");
                        lines.push(port);
                    }
                    Some(Value::Text(_)) => {}
                }
            }
            if all {
                lines.push(format!("meta l4proto {protocol}"));
            } else if !numbers.is_empty() {
                let numbers = merged(numbers)
                    .into_iter()
                    .map(|(first, last)| range(first, last));
                let numbers = numbers.collect::<Vec<_>>().join(", ");
                lines.push(format!("meta l4proto {protocol} {ASKED_PORT} {{ {numbers} }}"));
            }
        }
        lines
    }
}

/// Joins two conditions, either of which may be empty.
fn joined(one: &str, other: &str) -> String {
    match (one, other) {
        ("", other) => other.to_owned(),
        (one, "") => one.to_owned(),
        (one, other) => format!("{one} {other}"),
    }
}

fn range<T: fmt::Display + PartialEq>(first: T, last: T) -> String {
    match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    }
}

/// Returns the condition that `peer` is in one of the blocks, or `None` if the blocks are empty.
fn block_text(peer: &str, blocks: &[IpBlock]) -> Option<String> {
    let ranges = merged(blocks.iter().flat_map(ranges).collect());
    match ranges.as_slice() {
        [] => None,
        [(0, u32::MAX)] => Some("meta nfproto ipv4".to_owned()),
        ranges => {
            let address = Ipv4Addr::from_bits;
            let ranges = ranges
                .iter()
                .map(|(first, last)| range(address(*first), address(*last)));
            Some(format!("{peer} {{ {} }}", ranges.collect::<Vec<_>>().join(", ")))
        }
    }
}

/// Returns the address ranges of a block without its exceptions. An IPv6 block has none, because pods have no IPv6 addresses.
fn ranges(block: &IpBlock) -> Vec<(u32, u32)> {
    let bounds = |text: &str| {
        let net: Ipv4Net = text.parse().ok()?;
        Some((net.network().to_bits(), net.broadcast().to_bits()))
    };
    let Some(whole) = bounds(&block.cidr) else {
        return Vec::new();
    };
    let mut rest = vec![whole];
    for (first, last) in block.except.iter().filter_map(|text| bounds(text)) {
        let cut = rest.into_iter().flat_map(|(from, to)| {
            let before = first.checked_sub(1).map(|end| (from, to.min(end)));
            let after = last.checked_add(1).map(|begin| (from.max(begin), to));
            let parts = before.into_iter().chain(after);
            parts.filter(|(from, to)| from <= to)
        });
        rest = cut.collect();
    }
    rest
}

/// Merges overlapping and adjacent ranges, which `nft` refuses.
fn merged(mut ranges: Vec<(u32, u32)>) -> Vec<(u32, u32)> {
    ranges.sort_unstable();
    let mut merged: Vec<(u32, u32)> = Vec::new();
    for (first, last) in ranges {
        match merged.last_mut() {
            Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
            _ => merged.push((first, last)),
        }
    }
    merged
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "{address}"),
            Self::Port(front) => write!(f, "{} . {} . {}", front.address, front.protocol, front.port),
            Self::At(link, address) => write!(f, "\"{link}\" . {address}"),
            Self::Itself(address) => write!(f, "{address} . {address}"),
        }
    }
}

fn set(word: &str, name: &str, kind: &str, elements: &Elements) -> String {
    let shown = elements.iter().map(|(key, data)| match data {
        Data::Verdict(_, chain) if chain.is_empty() => format!("{key} : return"),
        Data::Verdict(_, chain) => format!("{key} : goto {chain}"),
        Data::None | Data::Value(_) => key.to_string(),
    });
    let shown = shown.collect::<Vec<_>>().join(", ");
    let elements = match shown.is_empty() {
        true => String::new(),
        false => format!("; elements = {{ {shown} }}"),
    };
    format!("  {word} {name} {{ type {kind}{elements}; }}\n")
}

/// Sets and chains of policies.
pub(super) fn declared<'a>(
    sets: impl Iterator<Item = (&'a String, &'a Set)>,
    chains: impl Iterator<Item = (&'a String, &'a String)>,
) -> String {
    let sets = sets.map(|(name, one)| set("set", name, one.kind, &one.elements));
    let chains = chains.map(|(name, rules)| format!("  chain {name} {{\n{rules}  }}\n"));
    sets.chain(chains).collect()
}

/// Returns the transaction that adds these declarations to the policy table.
pub(super) fn added(declared: &str) -> String {
    format!("table {POLICY} {{\n{declared}}}\n")
}

/// Returns the transaction that removes unreferenced chains and sets.
pub(super) fn removed<'a>(
    sets: impl Iterator<Item = &'a String>,
    chains: impl Iterator<Item = &'a String>,
) -> String {
    let chains = chains.map(|name| format!("flush chain {POLICY} {name}\ndelete chain {POLICY} {name}\n"));
    let sets = sets.map(|name| format!("delete set {POLICY} {name}\n"));
    chains.chain(sets).collect()
}

/// Returns the transaction that replaces both tables, so that no packet sees them incomplete.
pub(super) fn anew(config: &NetworkConfig, wanted: &Wanted) -> String {
    let NetworkConfig { bridge, range, .. } = config;
    let maps = [("ingress", &wanted.ingress), ("egress", &wanted.egress)];
    let maps = maps.map(|(name, elements)| set("map", name, "ipv4_addr : verdict", elements));
    let itself = set("set", "itself", "ipv4_addr . ipv4_addr", &wanted.itself);
    let own = set("set", "own", "ifname . ipv4_addr", &wanted.own);
    let declared = declared(wanted.sets.iter(), wanted.chains.iter());
    // Before Linux 6.17 a map lookup can miss an element that another CPU is replacing, so each lookup runs twice.
    // A connection to a deleted pod is rejected at once, as it is without policies.
    // An ICMP error belongs to its connection and has no ports.
    // Policies do not apply to the node's own traffic. Other packets are checked after DNAT and before routing. The same pass marks
    // them, so a packet that is in flight while the rules are removed has no mark.
    let policy = format!(
        "{}{itself}{declared}  chain from {{
    {ASKING} vmap @egress
    {ASKING} vmap @egress
    drop
  }}
  chain to {{
    {ASKED} vmap @ingress
    {ASKED} vmap @ingress
    reject with icmp type host-unreachable
  }}
  chain judge {{
    ct state invalid drop
    ct state related meta l4proto icmp return
    {ASKING} . {ASKED} @itself return
    {ASKING} {range} jump from
    {ASKED} {range} jump to
  }}
  chain pass {{
    jump judge
    meta mark set meta mark | {SEEN}
  }}
  chain prerouting {{
    type filter hook prerouting priority 300;
    iifname \"{bridge}\" meta mark & {OWNED} == 0 drop
    fib daddr type local accept
    iifname \"{bridge}\" goto pass
    ip daddr {range} goto pass
  }}
",
        maps.concat()
    );
    // Ports of other bridges are not filtered.
    let own = format!(
        "{own}  chain prerouting {{
    type filter hook prerouting priority -300;
    iifname != \"{HOST_PREFIX}*\" accept
    ether type ip iifname . ip saddr @own meta mark set meta mark | {OWNED} accept
    ether type arp iifname . arp saddr ip @own accept
    drop
  }}
"
    );
    let replaced = |table: Table, rules: &str| {
        format!("table {table}\ndelete table {table}\ntable {table} {{\n{rules}}}\n")
    };
    format!("{}{}", replaced(POLICY, &policy), replaced(OWN, &own))
}

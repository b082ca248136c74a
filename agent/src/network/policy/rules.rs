//! Generates the `nft` text of policy rules and of the tables `inet bh-pol` and `bridge bh-own`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use proto::v1::int_or_string::Value;
use proto::v1::{IpBlock, NetworkPolicyPort};
use rpc::v1::PeerRule;
use sha2::{Digest, Sha256};

use super::nodes::AllowedNodes;
use super::{
    ADDRESS_SET_TYPE, DIGEST_BYTES, DesiredTables, Elements, Key, POLICY_CHECKED_MARK, PORT_SET_TYPE,
    SOURCE_VERIFIED_MARK, Set,
};
use crate::network::nft::{ANTI_SPOOF_TABLE, Data, POLICY_TABLE, Table};
use crate::network::pod::{HOST_PREFIX, PROBE};
use crate::network::{NetworkConfig, Protocol, probe_address};

/// The client of a connection, and its server after DNAT.
const CLIENT_ADDRESS: &str = "ct original ip saddr";
const SERVER_ADDRESS: &str = "ct reply ip saddr";
const SERVER_PORT: &str = "ct reply proto-src";
/// Matches the protocols that have ports. `nft` accepts a port in a concatenation only after such a match.
const WITH_PORTS: &str = "meta l4proto { tcp, udp, sctp }";

/// The sets that rules refer to, by name.
#[derive(Clone, Debug, Default)]
pub(super) struct ReferencedSets {
    selections: BTreeMap<String, (String, &'static str)>,
    ports: BTreeMap<String, (String, Protocol)>,
    nodes: BTreeMap<String, AllowedNodes>,
}

impl ReferencedSets {
    pub(super) fn add(&mut self, other: &Self) {
        self.selections.extend(other.selections.clone());
        self.ports.extend(other.ports.clone());
        self.nodes.extend(other.nodes.clone());
    }

    /// Sets of node addresses, by name.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (&String, &AllowedNodes)> {
        self.nodes.iter()
    }

    /// Names a set of node addresses after `identity`, which must determine its content.
    fn node_set(&mut self, identity: &str, nodes: AllowedNodes) -> String {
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
        self.selections
            .insert(name.clone(), (id.to_owned(), ADDRESS_SET_TYPE));
        name
    }

    fn selection_with_port(&mut self, id: &str) -> String {
        let name = format!("named-{id}");
        self.selections
            .insert(name.clone(), (id.to_owned(), PORT_SET_TYPE));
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
    pub(super) referenced_sets: ReferencedSets,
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
        let peer = if from { CLIENT_ADDRESS } else { SERVER_ADDRESS };
        let blocks = block_condition(peer, &rule.blocks);
        let mut peers: Vec<String> = blocks.iter().cloned().collect();
        for id in &rule.selections {
            peers.push(format!("{peer} @{}", self.referenced_sets.selection(id)));
        }
        let nodes = match &blocks {
            _ if rule.nodes => Some(self.referenced_sets.node_set("all", AllowedNodes::All)),
            Some(text) if from => Some(
                self.referenced_sets
                    .node_set(text, AllowedNodes::Within(rule.blocks.clone())),
            ),
            _ => None,
        };
        peers.extend(nodes.map(|set| format!("{peer} @{set}")));
        if rule.anybody {
            peers = vec![String::new()];
        }
        let ports = self.port_conditions(&rule.ports, from);
        for peer in &peers {
            self.lines
                .extend(ports.iter().map(|port| join_conditions(peer, port)));
        }
        let with_port =
            |set: String| format!("{WITH_PORTS} {SERVER_ADDRESS} . meta l4proto . {SERVER_PORT} @{set}");
        for id in &rule.named {
            let set = self.referenced_sets.selection_with_port(id);
            self.lines.push(with_port(set));
        }
        if let Some(blocks) = blocks {
            for id in &rule.named_in_blocks {
                let set = self.referenced_sets.selection_with_port(id);
                self.lines.push(join_conditions(&blocks, &with_port(set)));
            }
        }
    }

    /// Returns the conditions for a rule's ports. Named ports of egress rules are handled through `PeerRule::named`.
    fn port_conditions(&mut self, ports: &[NetworkPolicyPort], from: bool) -> Vec<String> {
        if ports.is_empty() {
            return vec![String::new()];
        }
        let mut lines = Vec::new();
        for protocol in Protocol::ALL {
            let of_protocol = ports
                .iter()
                .filter(|port| Protocol::from_name(&port.protocol) == Some(protocol));
            let (mut numbers, mut all) = (Vec::new(), false);
            for port in of_protocol {
                match port.port.as_ref().and_then(|port| port.value.as_ref()) {
                    None => all = true,
                    Some(Value::Number(first)) => {
                        let last = port.end_port.unwrap_or(*first);
                        numbers.extend(u32::try_from(*first).ok().zip(u32::try_from(last).ok()));
                    }
                    Some(Value::Text(name)) if from => {
                        let set = self.referenced_sets.port(name, protocol);
                        let port =
                            format!("{WITH_PORTS} {SERVER_ADDRESS} . meta l4proto . {SERVER_PORT} @{set}");
                        lines.push(port);
                    }
                    Some(Value::Text(_)) => {}
                }
            }
            if all {
                lines.push(format!("meta l4proto {protocol}"));
            } else if !numbers.is_empty() {
                let numbers = merge_ranges(numbers)
                    .into_iter()
                    .map(|(first, last)| format_range(first, last));
                let numbers = numbers.collect::<Vec<_>>().join(", ");
                lines.push(format!("meta l4proto {protocol} {SERVER_PORT} {{ {numbers} }}"));
            }
        }
        lines
    }
}

/// Joins two conditions, either of which may be empty.
fn join_conditions(one: &str, other: &str) -> String {
    match (one, other) {
        ("", other) => other.to_owned(),
        (one, "") => one.to_owned(),
        (one, other) => format!("{one} {other}"),
    }
}

fn format_range<T: fmt::Display + PartialEq>(first: T, last: T) -> String {
    match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    }
}

/// Returns the condition that `peer` is in one of the blocks, or `None` if the blocks are empty.
fn block_condition(peer: &str, blocks: &[IpBlock]) -> Option<String> {
    let ranges = merge_ranges(blocks.iter().flat_map(block_ranges).collect());
    match ranges.as_slice() {
        [] => None,
        [(0, u32::MAX)] => Some("meta nfproto ipv4".to_owned()),
        ranges => {
            let address = Ipv4Addr::from_bits;
            let ranges = ranges
                .iter()
                .map(|(first, last)| format_range(address(*first), address(*last)));
            Some(format!("{peer} {{ {} }}", ranges.collect::<Vec<_>>().join(", ")))
        }
    }
}

/// Returns the address ranges of a block without its exceptions. An IPv6 block has none, because pods have no IPv6 addresses.
fn block_ranges(block: &IpBlock) -> Vec<(u32, u32)> {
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
fn merge_ranges(mut ranges: Vec<(u32, u32)>) -> Vec<(u32, u32)> {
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
            Self::InterfaceAddress(link, address) => write!(f, "\"{link}\" . {address}"),
            Self::Hairpin(address) => write!(f, "{address} . {address}"),
        }
    }
}

fn declare_set(keyword: &str, name: &str, kind: &str, elements: &Elements) -> String {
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
    format!("  {keyword} {name} {{ type {kind}{elements}; }}\n")
}

/// Returns the `nft` declarations of these sets and chains.
pub(super) fn declarations<'a>(
    sets: impl Iterator<Item = (&'a String, &'a Set)>,
    chains: impl Iterator<Item = (&'a String, &'a String)>,
) -> String {
    let sets = sets.map(|(name, one)| declare_set("set", name, one.kind, &one.elements));
    let chains = chains.map(|(name, rules)| format!("  chain {name} {{\n{rules}  }}\n"));
    sets.chain(chains).collect()
}

/// Returns the transaction that adds these declarations to the policy table.
pub(super) fn add_script(declared: &str) -> String {
    format!("table {POLICY_TABLE} {{\n{declared}}}\n")
}

/// Returns the transaction that removes unreferenced chains and sets.
pub(super) fn remove_script<'a>(
    sets: impl Iterator<Item = &'a String>,
    chains: impl Iterator<Item = &'a String>,
) -> String {
    let chains =
        chains.map(|name| format!("flush chain {POLICY_TABLE} {name}\ndelete chain {POLICY_TABLE} {name}\n"));
    let sets = sets.map(|name| format!("delete set {POLICY_TABLE} {name}\n"));
    chains.chain(sets).collect()
}

/// Returns the transaction that replaces both tables, so that no packet sees them incomplete.
pub(super) fn replace_tables_script(config: &NetworkConfig, desired: &DesiredTables) -> String {
    let NetworkConfig {
        bridge,
        range,
        cluster,
        ..
    } = config;
    let (probe, host_bits) = (probe_address(*range), range.hostmask());
    let maps = [("ingress", &desired.ingress), ("egress", &desired.egress)];
    let maps = maps.map(|(name, elements)| declare_set("map", name, "ipv4_addr : verdict", elements));
    let itself = declare_set("set", "itself", "ipv4_addr . ipv4_addr", &desired.hairpin);
    let own = declare_set("set", "own", "ifname . ipv4_addr", &desired.allowed_sources);
    let declared = declarations(desired.sets.iter(), desired.chains.iter());
    // Notes on the rules below:
    // - Before Linux 6.17 a map lookup can miss an element that another CPU is replacing, so `from` and `to` run each lookup twice.
    // - `to` rejects a connection to a deleted pod at once, as happens without policies.
    // - No policy selects the probe, and only the probes of other nodes can reach it. It has rules instead of set elements, because the
    //   next agent would inherit an element as a pod.
    // - `judge` lets an ICMP error pass, because it belongs to its connection and has no ports. The probe receives errors only from nodes,
    //   so that a pod cannot forge a fault.
    // - Policies do not apply to the node's own traffic. Other packets are checked after DNAT and before routing.
    // - `pass` both checks and marks a packet, so a packet that is in flight while the rules are removed has no mark.
    let policy = format!(
        "{}{itself}{declared}  chain from {{
    {CLIENT_ADDRESS} vmap @egress
    {CLIENT_ADDRESS} vmap @egress
    {CLIENT_ADDRESS} {probe} return
    drop
  }}
  chain to {{
    {SERVER_ADDRESS} vmap @ingress
    {SERVER_ADDRESS} vmap @ingress
    meta l4proto icmp {SERVER_ADDRESS} {probe} {CLIENT_ADDRESS} {cluster} {CLIENT_ADDRESS} & {host_bits} == {host_bits} return
    reject with icmp type host-unreachable
  }}
  chain judge {{
    ct state invalid drop
    ct state related ip daddr {probe} ip saddr {cluster} ip saddr & {host_bits} > 0.0.0.1 drop
    ct state related meta l4proto icmp return
    {CLIENT_ADDRESS} . {SERVER_ADDRESS} @itself return
    {CLIENT_ADDRESS} {range} jump from
    {SERVER_ADDRESS} {range} jump to
  }}
  chain pass {{
    jump judge
    meta mark set meta mark | {POLICY_CHECKED_MARK}
  }}
  chain prerouting {{
    type filter hook prerouting priority 300;
    iifname \"{bridge}\" meta mark & {SOURCE_VERIFIED_MARK} == 0 drop
    fib daddr type local accept
    iifname \"{bridge}\" goto pass
    ip daddr {range} goto pass
  }}
",
        maps.concat()
    );
    // The anti-spoofing rules apply only to the veth interfaces of pods. Ports of other bridges are not filtered.
    let own = format!(
        "{own}  chain prerouting {{
    type filter hook prerouting priority -300;
    iifname \"{PROBE}\" ip saddr {probe} meta mark set meta mark | {SOURCE_VERIFIED_MARK} accept
    iifname != \"{HOST_PREFIX}*\" accept
    ether type ip iifname . ip saddr @own meta mark set meta mark | {SOURCE_VERIFIED_MARK} accept
    ether type arp iifname . arp saddr ip @own accept
    drop
  }}
"
    );
    let replaced = |table: Table, rules: &str| {
        format!("table {table}\ndelete table {table}\ntable {table} {{\n{rules}}}\n")
    };
    format!(
        "{}{}",
        replaced(POLICY_TABLE, &policy),
        replaced(ANTI_SPOOF_TABLE, &own)
    )
}

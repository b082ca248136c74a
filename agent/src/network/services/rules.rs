//! The rules of the table `ip bh-svc`. They follow from the node's network alone: which services there are is a matter of elements.
//!
//! Rules are asked for a connection's first packet only. In kernels before 6.17 a look into a set can miss an element that another
//! processor is replacing; so nothing depends on a single one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use ipnet::Ipv4Net;

use super::element::{GUARD, LEARN, NEAR, NEAR_MAX};
use crate::network::nft::SERVICES;
use crate::network::node::VXLAN_PORT;
use crate::network::{NetworkConfig, gateway};

/// How often a number is drawn, of which over half are taken, before it is one of the lower half, which all are. So endpoints
/// there get at most a 31st part more than the others.
const TRIES: usize = 5;

/// A front, as a packet names it; and one at each address of the node.
const FRONT: &str = "ip daddr . meta l4proto . th dport";
const PORT: &str = "ip daddr & 0.0.0.0 . meta l4proto . th dport";
/// The same for a connection whose destination has been changed.
const ASKED_FRONT: &str = "ct original ip daddr . meta l4proto . ct original proto-dst";
const ASKED_PORT: &str = "ct original ip daddr & 0.0.0.0 . meta l4proto . ct original proto-dst";

/// All rules. `affinities` are the seconds for which clients of some service stay with their endpoint, `guards` from where some are
/// reached alone.
///
/// Until `refuse` was run, what the table does not know is dropped and not refused: its sender asks again, and it may be known by then.
pub(super) fn rules(
    config: &NetworkConfig,
    affinities: &BTreeSet<u32>,
    guards: &BTreeMap<u64, Vec<Ipv4Net>>,
) -> String {
    let NetworkConfig {
        bridge,
        cluster,
        range,
        ..
    } = config;
    let gateway = gateway(*range);
    let unknown = config
        .services
        .map(|services| format!("oifname \"{bridge}\" ip daddr {services} goto unknown"));
    let unknown = unknown.unwrap_or_default();
    let choices = choices();
    let learning = learning(affinities);
    let guarding = guarding(guards);
    let passing = format!("ct status dnat ip saddr != {cluster} ip daddr {cluster} oifname != \"{bridge}\"");
    // What pods send to the tunnels' port of a node is dropped (`firewall`), answers too: no caller may be given it. For a port below
    // 1024 the kernel gives another such.
    let ports = format!("{}-65535", VXLAN_PORT + 1);
    // The priorities -100 and 100 are those of the table `inet bulkhead`; whoever is first to change an address has decided.
    // `input` is for endpoints that are programs of this node itself.
    format!(
        "  map frontends {{ type ipv4_addr . inet_proto . inet_service : verdict; }}
  map outside {{ type ipv4_addr . inet_proto . inet_service : verdict; }}
  map learning {{ type ipv4_addr . inet_proto . inet_service : verdict; }}
  map endpoints {{ typeof ip daddr . meta l4proto . th dport . numgen random mod 1 : ip daddr . tcp dport; }}
  map guarded {{ type ipv4_addr . inet_proto . inet_service : verdict; }}
  set refused {{ type ipv4_addr . inet_proto . inet_service; }}
  set silent {{ type ipv4_addr . inet_proto . inet_service; }}
  set abroad {{ type ipv4_addr . inet_proto . inet_service; }}
  set self {{ type ipv4_addr . ipv4_addr; flags dynamic; size 65536; }}
  map affinity {{
    type ipv4_addr . ipv4_addr . inet_proto . inet_service : ipv4_addr . inet_service
    flags dynamic, timeout; size 65536
  }}
{choices}{learning}{guarding}  chain deny {{
    meta l4proto tcp reject with tcp reset
    reject with icmp type port-unreachable
  }}
  chain refuse {{
    ip daddr 127.0.0.0/8 return
    {FRONT} @refused goto deny
    fib daddr type local {PORT} @refused goto deny
  }}
  chain refuse-in {{
    type filter hook prerouting priority -110;
    ct state new {FRONT} vmap @guarded
    ct state new jump refuse
    ct state new ip saddr != {cluster} {FRONT} @silent drop
    ct state new ip saddr != {cluster} fib daddr type local {PORT} @silent drop
  }}
  chain refuse-out {{
    type filter hook output priority -110;
    ct state new jump refuse
  }}
  chain unknown {{
    drop
  }}
  chain unknown-in {{
    type filter hook forward priority 0;
    {unknown}
  }}
  chain unknown-out {{
    type filter hook output priority 0;
    {unknown}
  }}
  chain lead {{
    {FRONT} vmap @frontends
    {FRONT} vmap @frontends
    fib daddr type local {PORT} vmap @frontends
    fib daddr type local {PORT} vmap @frontends
  }}
  chain prerouting {{
    type nat hook prerouting priority -100;
    ip saddr {range} add @self {{ ip saddr . ip saddr }}
    dnat ip to ip saddr . {FRONT} map @affinity
    ip saddr != {cluster} {FRONT} vmap @outside
    ip saddr != {cluster} fib daddr type local {PORT} vmap @outside
    jump lead
  }}
  chain output {{
    type nat hook output priority -100;
    ip daddr 127.0.0.0/8 return
    dnat ip to ip saddr . {FRONT} map @affinity
    jump lead
  }}
  chain learn {{
    meta l4proto {{ tcp, udp, sctp }} ct status dnat {ASKED_FRONT} vmap @learning
    meta l4proto {{ tcp, udp, sctp }} ct status dnat {ASKED_PORT} vmap @learning
  }}
  chain input {{
    type nat hook input priority 100;
    jump learn
  }}
  chain postrouting {{
    type nat hook postrouting priority 90;
    jump learn
    udp sport >= 1024 ip saddr . ip daddr @self snat to {gateway}:{ports} fully-random
    ip saddr . ip daddr @self snat to {gateway} fully-random
    udp sport >= 1024 {passing} masquerade to :{ports} fully-random
    {passing} masquerade fully-random
    ip saddr {cluster} return
    ip daddr {cluster} return
    oifname \"lo\" return
    meta l4proto {{ tcp, udp, sctp }} ct status dnat {ASKED_FRONT} @abroad masquerade fully-random
    meta l4proto {{ tcp, udp, sctp }} ct status dnat {ASKED_PORT} @abroad masquerade fully-random
  }}
"
    )
}

/// From now on the table is complete: whoever asks for what it does not know is told that it does not exist.
pub(super) fn refuse() -> String {
    format!("flush chain {SERVICES} unknown\nadd rule {SERVICES} unknown goto deny\n")
}

/// The chains that look for an endpoint, one for each power of two.
fn choices() -> String {
    let mut text = String::new();
    for (name, front, first, most) in [
        ("any", FRONT, 0, NEAR),
        ("near", FRONT, NEAR, NEAR_MAX),
        ("port-any", PORT, 0, NEAR),
        ("port-near", PORT, NEAR, NEAR_MAX),
    ] {
        let offset = match first {
            0 => String::new(),
            first => format!(" offset {first}"),
        };
        let lookup = |count: u32| {
            format!("    dnat ip to {front} . numgen random mod {count}{offset} map @endpoints\n")
        };
        for count in (0..=most.ilog2()).map(|power| 1 << power) {
            let rules = match count {
                1 => lookup(1).repeat(2),
                // One step down and no more: the kernel follows sixteen.
                _ => format!(
                    "{}{}    goto {name}-1\n",
                    lookup(count).repeat(TRIES),
                    lookup(count / 2)
                ),
            };
            // Writing to a String cannot fail.
            write!(text, "  chain {name}-{count} {{\n{rules}  }}\n").unwrap_or_default();
        }
    }
    text
}

/// The chains that drop what comes from elsewhere. What this node itself sends does not come here.
fn guarding(guards: &BTreeMap<u64, Vec<Ipv4Net>>) -> String {
    let chain = |(guard, ranges): (&u64, &Vec<Ipv4Net>)| {
        let ranges: Vec<String> = ranges.iter().map(Ipv4Net::to_string).collect();
        let ranges = ranges.join(", ");
        format!("  chain {GUARD}{guard} {{\n    ip saddr {{ {ranges} }} return\n    drop\n  }}\n")
    };
    guards.iter().map(chain).collect()
}

/// The chains that note where a client went.
fn learning(affinities: &BTreeSet<u32>) -> String {
    let chain = |seconds: &u32| {
        format!(
            "  chain {LEARN}{seconds} {{
    meta l4proto {{ tcp, udp, sctp }} update @affinity {{ ct original ip saddr . {ASKED_FRONT} timeout {seconds}s : ct reply ip saddr . ct reply proto-src }}
  }}
"
        )
    };
    affinities.iter().map(chain).collect()
}

//! The sets and chains of the table `ip bh-svc`. The fixed chains depend only on the node's network; Services are set elements.
//!
//! The NAT chains see only the first packet of a connection. Before Linux 6.17 a lookup can miss an element that another CPU is
//! replacing, so every lookup of a replaceable element is repeated.

use ipnet::Ipv4Net;

use super::chain::Chain;
use super::element::{AFFINITY_CHAIN_PREFIX, LOCAL_ENDPOINTS_MAX, LOCAL_OFFSET, SOURCE_RANGES_CHAIN_PREFIX};
use crate::network::iptables::FORWARDED_MARK;
use crate::network::node::VXLAN_PORT;
use crate::network::{NetworkConfig, gateway};

/// Random draws for an endpoint number. Each draw hits an endpoint with a probability above one half. After the last miss, the number is
/// drawn from the lower half, which has no gaps. Endpoints in that half therefore get at most 1/31 more traffic than the others.
const RANDOM_DRAWS: usize = 5;

/// The `nft` expression for a packet's frontend, and the same with the wildcard address, which node ports use.
const FRONTEND_KEY: &str = "ip daddr . meta l4proto . th dport";
const NODE_PORT_KEY: &str = "ip daddr & 0.0.0.0 . meta l4proto . th dport";
/// The same expressions for a connection after DNAT, built from its original destination.
const ORIGINAL_FRONTEND_KEY: &str = "ct original ip daddr . meta l4proto . ct original proto-dst";
const ORIGINAL_NODE_PORT_KEY: &str = "ct original ip daddr & 0.0.0.0 . meta l4proto . ct original proto-dst";

/// The chain that sends new connections to their Service.
pub(super) const DISPATCH_CHAIN: &str = "lead";
/// The verdict map in which schema level 15 agents keep the content of the sets `fronts` and `sizes`.
pub(super) const LEGACY_FRONTENDS_MAP: &str = "frontends";

/// The declarations of all sets and maps.
///
/// `fronts` and `sizes` are plain sets instead of one verdict map: whenever a verdict is added anywhere in the table, the kernel validates
/// every element of every verdict map, which takes 9 ms for 10,000 Services.
pub(super) const SETS: &str = "  set fronts { type ipv4_addr . inet_proto . inet_service; }
  set sizes { typeof ip daddr . meta l4proto . th dport . numgen random mod 1; }
  map outside { type ipv4_addr . inet_proto . inet_service : verdict; }
  map learning { type ipv4_addr . inet_proto . inet_service : verdict; }
  map endpoints { typeof ip daddr . meta l4proto . th dport . numgen random mod 1 : ip daddr . tcp dport; }
  map guarded { type ipv4_addr . inet_proto . inet_service : verdict; }
  set refused { type ipv4_addr . inet_proto . inet_service; }
  set silent { type ipv4_addr . inet_proto . inet_service; }
  set abroad { type ipv4_addr . inet_proto . inet_service; }
  set self { type ipv4_addr . ipv4_addr; flags dynamic; size 65536; }
  map affinity {
    type ipv4_addr . ipv4_addr . inet_proto . inet_service : ipv4_addr . inet_service
    flags dynamic, timeout; size 65536
  }
";

/// A chain that exists only while a Service needs it. Services with the same setting share it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SharedChain {
    /// Records a client's endpoint for this many seconds (`sessionAffinity`).
    Affinity(u32),
    /// Drops clients outside these ranges (`loadBalancerSourceRanges`). The number is a hash of the ranges.
    SourceRanges(u64, Vec<Ipv4Net>),
}

impl SharedChain {
    pub(super) fn chain(&self) -> Chain {
        match self {
            Self::Affinity(seconds) => Chain::new(
                format!("{AFFINITY_CHAIN_PREFIX}{seconds}"),
                &format!(
                    "meta l4proto {{ tcp, udp, sctp }} update @affinity {{ ct original ip saddr . {ORIGINAL_FRONTEND_KEY} \
                     timeout {seconds}s : ct reply ip saddr . ct reply proto-src }}"
                ),
            ),
            // The node's own connections do not pass through this chain.
            Self::SourceRanges(hash, ranges) => {
                let ranges: Vec<String> = ranges.iter().map(Ipv4Net::to_string).collect();
                let rules = match ranges.is_empty() {
                    true => "drop".to_owned(),
                    false => format!("ip saddr {{ {} }} return\ndrop", ranges.join(", ")),
                };
                Chain::new(format!("{SOURCE_RANGES_CHAIN_PREFIX}{hash}"), &rules)
            }
        }
    }
}

/// Returns the chains that every node has, in the form for a table whose elements are complete.
pub(super) fn fixed_chains(config: &NetworkConfig) -> Vec<Chain> {
    let mut chains = endpoint_selection_chains();
    chains.extend([
        size_lookup_chain("by-size", FRONTEND_KEY, "any"),
        size_lookup_chain("port-by-size", NODE_PORT_KEY, "port-any"),
    ]);
    chains.extend(filter_chains(config));
    chains.extend(nat_chains(config));
    chains
}

/// Returns the form of the chain `unknown` for a table that is still being filled. It drops instead of rejecting, so that the
/// client retries.
pub(super) fn provisional_unknown_chain() -> Chain {
    Chain::new("unknown", "drop")
}

/// The chains that reject, drop and mark packets.
fn filter_chains(config: &NetworkConfig) -> [Chain; 8] {
    let NetworkConfig { bridge, cluster, .. } = config;
    let unknown = config
        .services
        .map(|services| format!("oifname \"{bridge}\" ip daddr {services} goto unknown"));
    let unknown = unknown.unwrap_or_default();
    let mark = format!("meta mark set meta mark | {FORWARDED_MARK} accept");
    [
        Chain::new(
            "deny",
            "meta l4proto tcp reject with tcp reset
            reject with icmp type port-unreachable",
        ),
        Chain::new(
            "refuse",
            &format!(
                "ip daddr 127.0.0.0/8 return
                {FRONTEND_KEY} @refused goto deny
                fib daddr type local {NODE_PORT_KEY} @refused goto deny"
            ),
        ),
        Chain::base(
            "refuse-in",
            "filter hook prerouting priority -110",
            &format!(
                "ct state new {FRONTEND_KEY} vmap @guarded
                ct state new jump refuse
                ct state new ip saddr != {cluster} {FRONTEND_KEY} @silent drop
                ct state new ip saddr != {cluster} fib daddr type local {NODE_PORT_KEY} @silent drop"
            ),
        ),
        Chain::base(
            "refuse-out",
            "filter hook output priority -110",
            "ct state new jump refuse",
        ),
        Chain::new("unknown", "goto deny"),
        Chain::base("unknown-in", "filter hook forward priority 0", &unknown),
        Chain::base("unknown-out", "filter hook output priority 0", &unknown),
        // This chain runs before the FORWARD chain of iptables, where the rules of the module `iptables` accept marked packets and the
        // traffic of the bridge.
        Chain::base(
            "forwarded",
            "filter hook forward priority -10",
            &format!(
                "iifname \"{bridge}\" accept
                oifname \"{bridge}\" accept
                ct status dnat ct reply ip saddr {cluster} {mark}
                meta l4proto {{ tcp, udp, sctp }} ct status dnat {ORIGINAL_FRONTEND_KEY} @abroad {mark}
                meta l4proto {{ tcp, udp, sctp }} ct status dnat {ORIGINAL_NODE_PORT_KEY} @abroad {mark}"
            ),
        ),
    ]
}

/// The chains that translate addresses.
fn nat_chains(config: &NetworkConfig) -> [Chain; 6] {
    let NetworkConfig {
        bridge,
        cluster,
        range,
        ..
    } = config;
    let gateway = gateway(*range);
    let passing = format!("ct status dnat ip saddr != {cluster} ip daddr {cluster} oifname != \"{bridge}\"");
    // The module `firewall` drops packets from pods to a node's VXLAN port, including replies, so SNAT must never choose that port as a
    // client's source port. The kernel keeps a source port below 1024 in that range.
    let ports = format!("{}-65535", VXLAN_PORT + 1);
    // The table `inet bulkhead` uses the priorities -100 and 100 too; the first translation of an address wins.
    [
        Chain::new(
            DISPATCH_CHAIN,
            &format!(
                "{FRONTEND_KEY} @fronts goto by-size
                fib daddr type local {NODE_PORT_KEY} @fronts goto port-by-size"
            ),
        ),
        Chain::base(
            "prerouting",
            "nat hook prerouting priority -100",
            &format!(
                "ip saddr {range} add @self {{ ip saddr . ip saddr }}
                dnat ip to ip saddr . {FRONTEND_KEY} map @affinity
                ip saddr != {cluster} {FRONTEND_KEY} vmap @outside
                ip saddr != {cluster} fib daddr type local {NODE_PORT_KEY} vmap @outside
                jump {DISPATCH_CHAIN}"
            ),
        ),
        Chain::base(
            "output",
            "nat hook output priority -100",
            &format!(
                "ip daddr 127.0.0.0/8 return
                dnat ip to ip saddr . {FRONTEND_KEY} map @affinity
                jump {DISPATCH_CHAIN}"
            ),
        ),
        Chain::new(
            "learn",
            &format!(
                "meta l4proto {{ tcp, udp, sctp }} ct status dnat {ORIGINAL_FRONTEND_KEY} vmap @learning
                meta l4proto {{ tcp, udp, sctp }} ct status dnat {ORIGINAL_NODE_PORT_KEY} vmap @learning"
            ),
        ),
        // For endpoints that are processes of this node.
        Chain::base("input", "nat hook input priority 100", "jump learn"),
        Chain::base(
            "postrouting",
            "nat hook postrouting priority 90",
            &format!(
                "jump learn
                udp sport >= 1024 ip saddr . ip daddr @self snat to {gateway}:{ports} fully-random
                ip saddr . ip daddr @self snat to {gateway} fully-random
                udp sport >= 1024 {passing} masquerade to :{ports} fully-random
                {passing} masquerade fully-random
                ip saddr {cluster} return
                ip daddr {cluster} return
                oifname \"lo\" return
                meta l4proto {{ tcp, udp, sctp }} ct status dnat {ORIGINAL_FRONTEND_KEY} @abroad masquerade fully-random
                meta l4proto {{ tcp, udp, sctp }} ct status dnat {ORIGINAL_NODE_PORT_KEY} @abroad masquerade fully-random"
            ),
        ),
    ]
}

/// Returns the chain that finds the number of a frontend's endpoints, rounded up to a power of two. It searches twice, because the
/// number can change during a search.
fn size_lookup_chain(name: &str, front: &str, choice: &str) -> Chain {
    // nft accepts no literal in a concatenation; `numgen random mod 1 offset N` is the constant N.
    let test = |count| format!("{front} . numgen random mod 1 offset {count} @sizes goto {choice}-{count}\n");
    Chain::new(
        name,
        &powers_of_two(LOCAL_OFFSET)
            .map(test)
            .collect::<String>()
            .repeat(2),
    )
}

/// Returns the chains that pick a random endpoint, one for each power of two.
fn endpoint_selection_chains() -> Vec<Chain> {
    let mut chains = Vec::new();
    for (name, front, first, max) in [
        ("any", FRONTEND_KEY, 0, LOCAL_OFFSET),
        ("near", FRONTEND_KEY, LOCAL_OFFSET, LOCAL_ENDPOINTS_MAX),
        ("port-any", NODE_PORT_KEY, 0, LOCAL_OFFSET),
        ("port-near", NODE_PORT_KEY, LOCAL_OFFSET, LOCAL_ENDPOINTS_MAX),
    ] {
        let offset = match first {
            0 => String::new(),
            first => format!(" offset {first}"),
        };
        let lookup =
            |count: u32| format!("dnat ip to {front} . numgen random mod {count}{offset} map @endpoints\n");
        for count in powers_of_two(max) {
            let rules = match count {
                1 => lookup(1).repeat(2),
                // Fall back by only one size, because the kernel limits the depth of chain calls to 16.
                _ => format!(
                    "{}{}goto {name}-1",
                    lookup(count).repeat(RANDOM_DRAWS),
                    lookup(count / 2)
                ),
            };
            chains.push(Chain::new(format!("{name}-{count}"), &rules));
        }
    }
    chains
}

fn powers_of_two(max: u32) -> impl Iterator<Item = u32> {
    (0..=max.ilog2()).map(|power| 1 << power)
}

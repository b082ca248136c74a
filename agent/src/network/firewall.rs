//! The nftables table `inet bulkhead`: masquerading of traffic that leaves the cluster, host ports, and rules that protect the node
//! from pods.
//!
//! The rules depend only on the node's configuration and are written in one `nft` transaction. Host ports are map elements, which are
//! changed by netlink.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::process::{Output, Stdio};
use std::{fmt, io};

use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::encryption::wireguard_interfaces;
use super::frontend::{ANY_ADDRESS, Flow, Frontend, decode_endpoint, endpoint_key};
use super::host_ports::{HostPorts, PortMap};
use super::load_balancer::POOL_ADDRESS_MARK;
use super::nft::{ChangeSubscription, Data, Entry, NODE_TABLE, Netfilter, Table};
use super::node::{VXLAN_PORT, tunnel_name};
use super::pod::HOST_PREFIX;
use super::{NetworkConfig, NetworkError, gateway, name_server};

/// A host port: a port of the node that is forwarded to a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// The node address to bind to; `None` for all addresses.
    pub host_ip: Option<Ipv4Addr>,
    /// Port of the node.
    pub host_port: u16,
    /// Port of the pod.
    pub container_port: u16,
    /// Transport.
    pub protocol: Protocol,
}

/// A transport protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    pub(super) const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Sctp];

    /// IANA's number.
    pub(super) fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }

    pub(super) fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| protocol.number() == number)
    }

    /// Parses a protocol name from a manifest.
    pub(super) fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|protocol| name.eq_ignore_ascii_case(&protocol.to_string()))
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        })
    }
}

/// The text before the pod's address in the rules of the first release, which had one rule per host port.
const LEGACY_DNAT: &str = " dnat ip to ";
/// The name of the map of host ports.
const PORTS_MAP: &str = "ports";

/// Manages the table `inet bulkhead` and its host ports.
#[derive(Debug)]
pub(super) struct Firewall {
    pub(super) ports: HostPorts,
    netfilter: Netfilter,
    notifications: ChangeSubscription,
    /// The table is unchanged since the last write.
    is_intact: bool,
    /// Another program has changed its own tables.
    others_changed: bool,
    /// Unencrypted pod traffic from and to other nodes is dropped.
    drops_plaintext: bool,
}

impl Firewall {
    /// Adopts the host ports of an earlier agent.
    pub(super) async fn open() -> Result<Self, NetworkError> {
        let failed = || NetworkError::io("read the host ports from nftables");
        let news = ChangeSubscription::open().map_err(failed())?;
        let mut netfilter = Netfilter::open().map_err(failed())?;
        let mut ports = HostPorts::default();
        let mut left = read_legacy_ports().await?;
        left.extend(read_port_map(&mut netfilter).map_err(failed())?);
        ports.inherit(left);
        Ok(Self {
            ports,
            netfilter,
            notifications: news,
            is_intact: false,
            others_changed: true,
            drops_plaintext: false,
        })
    }

    /// Whether the table is unchanged since the last write.
    pub(super) fn check_intact(&mut self) -> Result<bool, NetworkError> {
        let changed = self
            .read_foreign_changes(0)
            .map_err(NetworkError::io("read nftables notifications"))?;
        self.is_intact &= !changed;
        Ok(self.is_intact)
    }

    /// Sets whether unencrypted pod traffic between nodes is dropped. It takes effect with the next `write`.
    pub(super) fn set_drops_plaintext(&mut self, drops_plaintext: bool) {
        self.is_intact &= self.drops_plaintext == drops_plaintext;
        self.drops_plaintext = drops_plaintext;
    }

    /// Whether another program has changed its own tables since the last call.
    pub(super) fn take_others_changed(&mut self) -> bool {
        std::mem::take(&mut self.others_changed)
    }

    /// Whether a program other than this process and `child` has changed the table.
    fn read_foreign_changes(&mut self, child: u32) -> io::Result<bool> {
        let changed = self.notifications.read([self.netfilter.port(), child])?;
        self.others_changed |= changed.contains_foreign();
        Ok(changed.contains(NODE_TABLE))
    }

    /// Writes the host ports, and first the rules if they have changed.
    pub(super) async fn write(&mut self, config: &NetworkConfig) -> Result<(), NetworkError> {
        let failed = || NetworkError::io("write the host ports to nftables");
        let mut is_intact = self.is_intact;
        // The flag stays false if this future is cancelled.
        self.is_intact = false;
        if !is_intact {
            let child = replace_rules(NODE_TABLE, &rules(config, self.drops_plaintext)).await?;
            is_intact = !self.read_foreign_changes(child).map_err(failed())?;
            self.ports
                .set_observed(read_port_map(&mut self.netfilter).map_err(failed())?);
        }
        let change = self.ports.take_change();
        let entry = |frontend: &Frontend, data| Entry {
            set: PORTS_MAP,
            key: frontend.key(),
            data,
        };
        let gone = change
            .deleted
            .iter()
            .map(|frontend| entry(frontend, Data::None))
            .collect();
        let new = change
            .added
            .iter()
            .map(|(frontend, endpoint)| entry(frontend, Data::Value(endpoint_key(*endpoint))));
        self.netfilter
            .commit(NODE_TABLE, gone, new.collect())
            .map_err(failed())?;
        self.is_intact = is_intact;
        let mut frontends = change.frontends();
        frontends.retain(|frontend| frontend.protocol != Protocol::Tcp);
        let is_stale = |flow: &Flow| self.ports.is_stale(config.local_address(), flow);
        self.netfilter
            .delete_stale_flows(&frontends, is_stale)
            .map_err(failed())
    }
}

/// Reads the map of host ports from the kernel.
fn read_port_map(netfilter: &mut Netfilter) -> io::Result<PortMap> {
    let entries = netfilter.elements(NODE_TABLE, PORTS_MAP)?;
    let read = |entry: &Entry| match &entry.data {
        Data::Value(endpoint) => Some((Frontend::decode(&entry.key)?.0, decode_endpoint(endpoint)?)),
        _ => None,
    };
    Ok(entries.iter().filter_map(read).collect())
}

/// Returns the rules of the table. Host ports are elements of its map.
fn rules(config: &NetworkConfig, drops_plaintext: bool) -> String {
    let NetworkConfig {
        bridge,
        cluster,
        range,
        ..
    } = config;
    let (tunnel, gateway) = (tunnel_name(bridge), gateway(*range));
    let (mut guard, mut chains) = dns_rules(config);
    if drops_plaintext {
        let [one, other] = wireguard_interfaces(bridge);
        let ours = format!("{{ \"{bridge}\", \"{one}\", \"{other}\", \"lo\" }}");
        guard += &format!("    iifname != {ours} ip saddr {cluster} drop\n");
        // Also drop plaintext in the firewall, because the unreachable route is not enough. A program that flushes the routes to other
        // nodes, as systemd-networkd does with foreign routes, removes that route too, and the machine's default route would then carry pod
        // traffic unencrypted.
        chains += &format!(
            "  chain closed {{
    type filter hook postrouting priority 0;
    oifname != {ours} oifname != \"{HOST_PREFIX}*\" ip daddr {cluster} drop
  }}
"
        );
    }
    // Notes on the rules below:
    // - -100 is the priority `dstnat`; nft does not accept that name for the output hook.
    // - The `fib` rule in `ports` restricts host ports to the node's own addresses. Packets for other machines pass through unchanged.
    //   A pool address is local too, but belongs to its Service.
    // - The last two rules of `postrouting` handle the node reaching a host port by 127.0.0.1, and a pod reaching its own host port.
    // - `guard` drops loopback addresses from pods, because with route_localnet they could reach services that listen only on 127.0.0.1
    //   (CVE-2020-8558). It runs before NAT is reversed, so a pod's reply to 127.0.0.1 is still addressed to the bridge and passes.
    // - `guard` drops IPv6, because with router advertisements a pod could become the node's router (CVE-2020-13401).
    // - The node's VXLAN port accepts packets with any source for any pod, so only nodes may send to it; pods may not, even through a
    //   tunnel. Between pods it is an ordinary port.
    format!(
        "  map {PORTS_MAP} {{ type ipv4_addr . inet_proto . inet_service : ipv4_addr . inet_service; }}
  set self {{ type ipv4_addr . ipv4_addr; flags dynamic; size 65536; }}
  chain guard {{
    type filter hook prerouting priority -300;
    iifname \"{bridge}\" meta nfproto ipv6 drop
    iifname \"{bridge}\" ip saddr 127.0.0.0/8 drop
    iifname \"{bridge}\" ip daddr 127.0.0.0/8 drop
    iifname \"{bridge}\" ip daddr != {cluster} udp dport {VXLAN_PORT} drop
    iifname {{ \"{bridge}\", \"{tunnel}\" }} fib daddr type local udp dport {VXLAN_PORT} drop
{guard}  }}
{chains}  chain ports {{
    fib daddr type != local return
    meta mark & {POOL_ADDRESS_MARK} != 0 return
    dnat ip to ip daddr . meta l4proto . th dport map @{PORTS_MAP}
    dnat ip to ip daddr & 0.0.0.0 . meta l4proto . th dport map @{PORTS_MAP}
  }}
  chain prerouting {{
    type nat hook prerouting priority -100;
    ip saddr {range} add @self {{ ip saddr . ip saddr }}
    jump ports
  }}
  chain output {{
    type nat hook output priority -100;
    jump ports
  }}
  chain postrouting {{
    type nat hook postrouting priority 100;
    ip saddr {cluster} ip daddr != {cluster} oifname != \"{bridge}\" masquerade
    ip saddr 127.0.0.0/8 oifname \"{bridge}\" masquerade
    ct status dnat ip saddr . ip daddr @self snat ip to {gateway}
  }}
"
    )
}

/// Returns the rules for the end of `guard` that restrict DNS to this node and its pods, and one more chain. UDP queries and
/// responses bypass conntrack, because they need no NAT.
fn dns_rules(config: &NetworkConfig) -> (String, String) {
    let Some(services) = config.services else {
        return Default::default();
    };
    let bridge = &config.bridge;
    let servers = format!("{{ {}, {} }}", gateway(config.range), name_server(services));
    let guard = format!(
        "    iifname != {{ \"{bridge}\", \"lo\" }} ip daddr {servers} meta l4proto {{ tcp, udp }} th dport 53 drop
    iifname \"{bridge}\" ip daddr {servers} udp dport 53 notrack
"
    );
    let untracked = format!(
        "  chain answers {{
    type filter hook output priority -300;
    oifname \"{bridge}\" ip saddr {servers} udp sport 53 notrack
  }}
"
    );
    (guard, untracked)
}

/// Replaces all rules of a table in one transaction, and keeps the elements of its sets. Returns the process id of the `nft` that
/// wrote them.
pub(super) async fn replace_rules(table: Table, rules: &str) -> Result<u32, NetworkError> {
    let script = format!("table {table}\nflush table {table}\ntable {table} {{\n{rules}}}\n");
    if let Ok(child) = run_batch("nft", &script).await {
        return Ok(child);
    }
    // If the rules cannot be replaced, for example because another version's sets have other types, delete and recreate the table.
    run_batch(
        "nft",
        &format!("{}table {table} {{\n{rules}}}\n", delete_table_script(table)),
    )
    .await
}

/// Reads the host ports that an agent of the first release has left.
async fn read_legacy_ports() -> Result<PortMap, NetworkError> {
    let listing = none_if_missing(run_command("nft", &["list", "chain", "inet", "bulkhead", "ports"]).await)?;
    Ok(String::from_utf8_lossy(&listing.unwrap_or_default())
        .lines()
        .filter_map(parse_legacy_rule)
        .collect())
}

/// Parses a host port rule of the first release: `fib daddr type local [ip daddr ADDRESS] PROTOCOL dport PORT dnat ip to ADDRESS:PORT`.
fn parse_legacy_rule(rule: &str) -> Option<(Frontend, SocketAddrV4)> {
    let (from, to) = rule.trim().split_once(LEGACY_DNAT)?;
    let (from, port) = from.rsplit_once(" dport ")?;
    let (from, protocol) = from.rsplit_once(' ')?;
    let frontend = Frontend {
        address: from
            .split_once("ip daddr ")
            .map_or(Some(ANY_ADDRESS), |(_, address)| address.parse().ok())?,
        protocol: Protocol::from_name(protocol)?,
        port: port.parse().ok()?,
    };
    Some((frontend, to.parse().ok()?))
}

/// Distinguishes a missing object (`None`) from a failed query, after which the state is unknown.
fn none_if_missing(answer: Result<Vec<u8>, NetworkError>) -> Result<Option<Vec<u8>>, NetworkError> {
    match answer {
        Ok(listing) => Ok(Some(listing)),
        // ENOENT, which nft prints with strerror(3).
        Err(NetworkError::Rules { message, .. }) if message.contains("No such file or directory") => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the transaction that deletes a table. It declares the table first, because deleting a missing table fails.
pub(super) fn delete_table_script(table: Table) -> String {
    format!("table {table}\ndelete table {table}\n")
}

/// Runs `nft -f -` or `tc -batch -` with `rules` as its input. Returns the process id.
pub(super) async fn run_batch(program: &'static str, rules: &str) -> Result<u32, NetworkError> {
    let flag = if program == "nft" { "-f" } else { "-batch" };
    let what = || format!("run {program} (is it installed?)");
    let mut child = Command::new(program)
        .args([flag, "-"])
        .env("LC_ALL", "C")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(NetworkError::io(what()))?;
    let id = child.id().unwrap_or_default();
    if let Some(mut input) = child.stdin.take() {
        match input.write_all(rules.as_bytes()).await {
            // A broken pipe means that the program exited early; its error output has the reason.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                return Err(NetworkError::io(what())(error));
            }
            _ => {}
        }
    }
    let output = child.wait_with_output().await.map_err(NetworkError::io(what()))?;
    check_output(program, output).map(|_| id)
}

/// Runs a program and returns its standard output.
pub(super) async fn run_command(program: &'static str, arguments: &[&str]) -> Result<Vec<u8>, NetworkError> {
    let output = Command::new(program)
        .args(arguments)
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .map_err(NetworkError::io(format!("run {program} (is it installed?)")))?;
    check_output(program, output)
}

fn check_output(program: &'static str, output: Output) -> Result<Vec<u8>, NetworkError> {
    if output.status.success() {
        return Ok(output.stdout);
    }
    let message = String::from_utf8_lossy(&output.stderr)
        .lines()
        .take(5)
        .collect::<Vec<_>>()
        .join("; ");
    Err(NetworkError::Rules { program, message })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legacy_host_port_rules_are_parsed() {
        let read = |rule| {
            parse_legacy_rule(rule)
                .map(|(frontend, endpoint)| (frontend.address, frontend.protocol, endpoint.to_string()))
        };
        let pod = "10.244.0.2:80".to_owned();
        assert_eq!(
            read("\t\tfib daddr type local udp dport 53 dnat ip to 10.244.0.2:80"),
            Some((ANY_ADDRESS, Protocol::Udp, pod.clone()))
        );
        assert_eq!(
            read("fib daddr type local ip daddr 10.0.0.1 tcp dport 8080 dnat ip to 10.244.0.2:80"),
            Some((Ipv4Addr::new(10, 0, 0, 1), Protocol::Tcp, pod))
        );
        assert_eq!(
            read("dnat ip to ip daddr . meta l4proto . th dport map @ports"),
            None
        );
    }
}

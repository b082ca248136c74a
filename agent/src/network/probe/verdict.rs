//! Turns the results of probes into a fault, and a fault into a message with its fix. Pure.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use rpc::v1::Peer;

use super::echo::Outcome;
use crate::network::host_firewall::{FIREWALLD_TABLE, FirewallManager, POD_ZONE, pod_zone_command};
use crate::network::{MTU_MIN, NetworkConfig, Protocol, VXLAN_PORT, gateway};
use crate::node_conditions::Problem;

/// The number of nftables tables that a message names.
const TABLES_MAX: usize = 3;

/// A fault of the path to another node's pods. Faults of this node sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathFault {
    /// This node does not forward the packets of its pods.
    LocalFirewall,
    /// No packet returns from the other node.
    Unreachable,
    /// The other node receives packets, but does not forward them to its pods.
    PeerFirewall,
    /// Small packets pass, and full-size packets are lost.
    LargePacketsLost,
}

/// Interprets small requests to a peer's probe and to its bridge, followed by full-size requests to both. `is_own` recognizes
/// this node's addresses.
pub(super) fn classify(
    is_own: impl Fn(Ipv4Addr) -> bool,
    [pod, node, large_pod, large_node]: [Outcome; 4],
) -> Option<PathFault> {
    let check_size = |large| (large == Outcome::Lost).then_some(PathFault::LargePacketsLost);
    match (pod, node) {
        // The result for the bridge is irrelevant, because a healthy node may ignore pings.
        (Outcome::Reply, _) => check_size(large_pod),
        (Outcome::Rejected(by), _) if is_own(by) => Some(PathFault::LocalFirewall),
        (Outcome::NoRoute(by), _) if is_own(by) => Some(PathFault::Unreachable),
        // The peer has no probe, for example because its agent is older. Its error message proves that the tunnel works.
        (Outcome::NoRoute(_), Outcome::Reply) => check_size(large_node),
        (Outcome::NoRoute(_), _) => None,
        (Outcome::Rejected(_), _) | (Outcome::Lost, Outcome::Reply) => Some(PathFault::PeerFirewall),
        (Outcome::Lost, _) => Some(PathFault::Unreachable),
    }
}

/// The node's settings and firewalls.
#[derive(Debug)]
pub(crate) struct Surroundings {
    pub(super) config: NetworkConfig,
    /// The UDP ports of the tunnel; empty with plain routes.
    pub(super) ports: Vec<u16>,
    pub(super) pod_mtu: u32,
    pub(super) underlay_mtu: u32,
    /// The nftables tables of other programs that have a chain at the forward hook, and at the input hook.
    pub(super) forward_tables: BTreeSet<String>,
    pub(super) input_tables: BTreeSet<String>,
}

impl Surroundings {
    /// Describes a fault. `largest` is the size of the largest packet that passes, if it is known.
    pub(crate) fn describe_path(&self, peer: &Peer, fault: PathFault, largest: Option<u32>) -> Problem {
        let (name, accept) = (&peer.name, self.accept_pods_advice());
        let (reason, message) = match fault {
            PathFault::LocalFirewall => {
                let tables = name_tables(&self.forward_tables);
                (
                    "ForwardingBlocked",
                    format!(
                        "pods cannot reach node {name}: this node's firewall{tables} blocks forwarded packets. On this node, {accept}"
                    ),
                )
            }
            PathFault::PeerFirewall => (
                "PeerForwardingBlocked",
                format!(
                    "pods reach node {name}, but not its pods: its firewall probably blocks forwarded packets. On {name}, accept packets from {}; `bulkhead-agent doctor` there prints the commands for firewalld",
                    self.config.cluster
                ),
            ),
            PathFault::Unreachable => ("PeerUnreachable", self.describe_unreachable(peer)),
            PathFault::LargePacketsLost => ("PacketsTooLarge", self.describe_black_hole(name, largest)),
        };
        Problem { reason, message }
    }

    /// Describes a DNS server that does not respond.
    pub(crate) fn describe_dns(&self) -> Problem {
        let server = gateway(self.config.range);
        let mut message = format!(
            "pods get no valid response from the cluster's DNS server at {server}:53. Check the agent's log for another program on that port"
        );
        if !self.input_tables.is_empty() {
            let (tables, accept) = (name_tables(&self.input_tables), self.accept_pods_advice());
            message += &format!(". If this node's firewall{tables} blocks the queries, {accept}");
        }
        Problem {
            reason: "DNSUnreachable",
            message,
        }
    }

    fn accept_pods_advice(&self) -> String {
        let cluster = self.config.cluster;
        let mut advice = format!("accept packets from {cluster}, including ICMP");
        if self.input_tables.contains(FIREWALLD_TABLE) {
            advice += &format!(": `{}`", pod_zone_command(&self.config.bridge));
            if self.ports.is_empty() {
                advice += &format!(
                    ", then `firewall-cmd --permanent --zone={POD_ZONE} --add-source={cluster} && firewall-cmd --reload`"
                );
            }
        }
        // Without a tunnel, Ingress and node port traffic reaches a pod from the address of another node.
        if self.ports.is_empty() {
            advice += ". Also forward packets from the addresses of the nodes";
        }
        advice
    }

    fn describe_unreachable(&self, Peer { name, address, .. }: &Peer) -> String {
        let mut message = format!("pods cannot reach node {name} at {address}, although it is Ready. ");
        let own = self.config.node_address;
        if let Some(local) = self.config.underlay.local_address {
            message += &format!(
                "No interface has this node's address {own}: unless NAT translates it to {local}, correct --node-address. "
            );
        }
        if self.ports.is_empty() {
            return message
                + "Plain routes need a shared layer 2 network that carries pod addresses; otherwise set BULKHEAD_BACKEND=vxlan on all nodes";
        }
        let (source, nat) = match (self.ports == [VXLAN_PORT], address.parse()) {
            (_, Err(_)) => return message + "Correct its --node-address",
            // VXLAN has no authentication, so its rule names the source. WireGuard's source can be any NAT gateway.
            (true, Ok(address)) => (Some(address), "Behind NAT, each node needs"),
            (false, Ok(_)) => (
                None,
                "If one node is behind NAT, set BULKHEAD_BEHIND_NAT=true there. If both are, one needs",
            ),
        };
        let manager = match self.input_tables.contains(FIREWALLD_TABLE) {
            true => FirewallManager::Firewalld,
            false => FirewallManager::Ufw,
        };
        let command = manager.open_command(Protocol::Udp, &self.ports, source);
        let list = Vec::from_iter(self.ports.iter().map(u16::to_string)).join(",");
        let tables = name_tables(&self.input_tables);
        format!(
            "{message}Check that {address} is correct, and open UDP port {list} between the nodes, also in a cloud's firewall. If this node's \
             firewall{tables} is {manager}, run `{command}`. On {name}, do the same for {own}. \
             {nat} port forwarding, and its public address in BULKHEAD_NODE_ADDRESS"
        )
    }

    fn describe_black_hole(&self, name: &str, largest: Option<u32>) -> String {
        let pod_mtu = self.pod_mtu;
        let advice = match largest {
            Some(largest) => {
                let mtu = (largest + self.underlay_mtu - pod_mtu).max(MTU_MIN.into());
                format!("The largest packet that passes has {largest} bytes. Set BULKHEAD_MTU={mtu}")
            }
            None => "Set BULKHEAD_MTU to the MTU of the path".to_owned(),
        };
        format!(
            "pod packets of {pod_mtu} bytes to node {name} are lost, so large transfers hang. {advice} in /etc/bulkhead/agent.env \
             on all nodes, and restart their agents"
        )
    }
}

fn name_tables(tables: &BTreeSet<String>) -> String {
    let names = Vec::from_iter(
        tables
            .iter()
            .take(TABLES_MAX)
            .map(|table| format!("`{table:.40}`")),
    );
    match names.is_empty() {
        true => String::new(),
        false => format!(" (nftables table {})", names.join(" or ")),
    }
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Lost, NoRoute, Rejected, Reply};
    use super::PathFault::{LargePacketsLost, LocalFirewall, PeerFirewall, Unreachable};
    use super::*;

    #[test]
    fn older_peers_and_ignored_pings_are_no_faults_and_a_rejection_is_attributed_to_its_sender() {
        let own = "10.244.1.0/24".parse().unwrap();
        let (here, there) = (gateway(own), [10, 244, 2, 0].into());
        for (outcomes, fault) in [
            ([Reply; 4], None),
            ([Reply, Lost, Reply, Lost], None),
            ([NoRoute(there), Reply, Lost, Reply], None),
            ([NoRoute(there), Lost, Lost, Lost], None),
            ([NoRoute(there), Reply, Lost, Lost], Some(LargePacketsLost)),
            ([Reply, Reply, Lost, Lost], Some(LargePacketsLost)),
            ([Rejected(here); 4], Some(LocalFirewall)),
            ([Rejected(there), Reply, Lost, Reply], Some(PeerFirewall)),
            ([Lost, Reply, Lost, Reply], Some(PeerFirewall)),
            ([NoRoute(here); 4], Some(Unreachable)),
            ([Lost; 4], Some(Unreachable)),
        ] {
            assert_eq!(classify(|sender| sender == here, outcomes), fault, "{outcomes:?}");
        }
    }
}

//! The only writer of the conditions `NetworkUnavailable` and `NetworkDegraded`.
//!
//! `NetworkUnavailable` keeps pods off the node, so it needs certain, local evidence. A probe never sets it: the peer may be at fault, or a
//! firewall may block only ICMP. A probe's failure counts only while a controller reports the peer as Ready, because packets cannot
//! distinguish a blocked port from a machine that is switched off.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::error_chain;
use ipnet::Ipv4Net;
use model::status::node_problems::NETWORK_DEGRADED;
use rpc::v1::node_client::NodeClient;
use rpc::v1::{NodeNames, Peer};
use tokio::sync::watch;
use tonic::Status;

use crate::auth::controller_link::{ControllerLink, random};
use crate::cluster::ClusterSettings;
use crate::network::encryption::PodTransport;
use crate::network::probe::{PathFault, Probe};
use crate::network::{Network, NetworkError};
use crate::node_conditions::{NodeConditions, Problem};

/// The number of peers that a node probes. The nodes form a ring in the order of their names, so as many peers probe each node.
const PROBED_PEERS_MAX: usize = 3;
/// The pause between two rounds of probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The consecutive failed rounds that confirm a fault. Their 20 seconds outlast a repair, an agent's restart and a WireGuard handshake.
const ROUNDS_TO_CONFIRM: u32 = 3;
/// While a failure lasts, only every sixth round queries a controller and updates the message. Each update is a write to the Raft log.
const ROUNDS_PER_REVIEW: u32 = 6;
/// The consecutive failed repairs that are reported. They take about as long as `ROUNDS_TO_CONFIRM`.
const REPAIRS_TO_CONFIRM: u32 = 6;
/// The time limit of a call to a controller.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// The pause after a failure to create the probe.
const ATTACH_RETRY: Duration = Duration::from_secs(60);

/// The result of the last attempt to set up or repair the network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SetupState {
    /// Also before the first attempt.
    Working,
    /// The node has no pod network.
    Missing(Problem),
    /// The network exists. The failure may concern only one pod or one peer.
    Damaged(Problem),
}

impl SetupState {
    pub(super) fn setup_failed(error: &NetworkError) -> Self {
        Self::Missing(Problem {
            reason: "SetupFailed",
            message: format!("the agent cannot set up the pod network: {}", explain(error)),
        })
    }

    pub(super) fn repair_failed(error: &NetworkError, failures: u32) -> Self {
        if failures < REPAIRS_TO_CONFIRM {
            return Self::Working;
        }
        Self::Damaged(Problem {
            reason: "RepairFailed",
            message: format!("the agent cannot update the pod network: {}", explain(error)),
        })
    }
}

/// Returns an error's causes, and a fix unless the error names one.
fn explain(error: &NetworkError) -> String {
    let advice = match error {
        NetworkError::Netlink {
            source: rtnetlink::Error::NetlinkError(cause),
            ..
        } => match -cause.raw_code() {
            libc::EEXIST => ". Remove the conflicting interface, or choose another name with BULKHEAD_BRIDGE",
            libc::EADDRINUSE => ". Stop the program or tunnel that uses the tunnel's UDP port",
            libc::EOPNOTSUPP => ". Install the kernel modules bridge, veth and vxlan",
            libc::ENETUNREACH => {
                ". If the nodes are on different networks, set BULKHEAD_BACKEND=vxlan on all of them"
            }
            _ => "",
        },
        NetworkError::Rules { .. } => {
            ". Install the modules of the running kernel, or reboot if the kernel was upgraded"
        }
        _ => "",
    };
    format!("{:.800}{advice}", error_chain(error))
}

/// Keeps both conditions up to date until a sender is dropped.
pub(super) async fn publish(
    conditions: NodeConditions,
    mut setup: watch::Receiver<SetupState>,
    mut transport: watch::Receiver<PodTransport>,
    mut finding: watch::Receiver<Option<Problem>>,
) {
    loop {
        let (unavailable, degraded) = select_problems(
            setup.borrow_and_update().clone(),
            &transport.borrow_and_update(),
            finding.borrow_and_update().clone(),
        );
        conditions.set("NetworkUnavailable", unavailable);
        conditions.set(NETWORK_DEGRADED, degraded);
        let changed = tokio::select! {
            changed = setup.changed() => changed,
            changed = transport.changed() => changed,
            changed = finding.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Returns the problems for `NetworkUnavailable` and for `NetworkDegraded`. A cause hides the failed probes that result from it.
fn select_problems(
    setup: SetupState,
    transport: &PodTransport,
    finding: Option<Problem>,
) -> (Option<Problem>, Option<Problem>) {
    match setup {
        SetupState::Missing(problem) => (Some(problem), None),
        _ if transport.is_cut_off => {
            let message = "the cluster encrypts pod traffic, but this node's kernel has no WireGuard: install a kernel \
                           that has the module `wireguard`, and restart the agent";
            let (reason, message) = ("NoWireGuard", message.to_owned());
            (Some(Problem { reason, message }), None)
        }
        SetupState::Damaged(problem) => (None, Some(problem)),
        SetupState::Working => (None, finding),
    }
}

/// Probes a few peers and the DNS server periodically.
pub(super) struct Prober {
    /// This node's name.
    pub(super) node: String,
    pub(super) link: Arc<ControllerLink>,
    /// The expiry of the node's lease, in milliseconds since boot.
    pub(super) lease: watch::Receiver<u64>,
    pub(super) cluster_settings: watch::Receiver<Option<ClusterSettings>>,
    pub(super) peers: watch::Receiver<Vec<Peer>>,
    /// Receives the most important confirmed fault.
    pub(super) finding: watch::Sender<Option<Problem>>,
}

impl Prober {
    /// Probes the current network until its sender is dropped.
    pub(super) async fn run(&self, mut networks: watch::Receiver<Option<Arc<Network>>>) {
        loop {
            let network = networks.borrow_and_update().clone();
            let probing = async {
                match network {
                    Some(network) => self.probe_network(network).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                changed = networks.changed() => if changed.is_err() { return },
                error = probing => {
                    tracing::warn!(cause = error_chain(&error), "cannot probe the pod network");
                    self.finding.send_replace(None);
                    tokio::time::sleep(ATTACH_RETRY).await;
                }
            }
        }
    }

    /// Returns only if the probe cannot be created.
    async fn probe_network(&self, network: Arc<Network>) -> NetworkError {
        let mut probe = match Probe::attach(network).await {
            Ok(probe) => probe,
            Err(error) => return error,
        };
        let mut history = FailureHistory {
            round: random(), // spreads the reviews of different nodes
            ..FailureHistory::default()
        };
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            // All nodes have the same lease, and the longest remainder approximates its duration.
            let lease_ms = self.lease.borrow().saturating_sub(sys::time::boottime_ms());
            let lease_rounds = u128::from(lease_ms) / PROBE_INTERVAL.as_millis();
            history.lease_rounds = history.lease_rounds.max(lease_rounds as u32);
            match self.run_round(&mut probe, &mut history).await {
                Ok(finding) if finding == *self.finding.borrow() => {}
                Ok(finding) => drop(self.finding.send_replace(finding)),
                Err(cause) => tracing::warn!(%cause, "failed to probe the pod network"),
            }
        }
    }

    async fn run_round(
        &self,
        probe: &mut Probe,
        history: &mut FailureHistory,
    ) -> io::Result<Option<Problem>> {
        let (peers, ranges) = select_peers(&self.node, &self.peers.borrow());
        let faults = probe.check_paths(&ranges).await?;
        let failed = peers.iter().zip(&faults).filter(|(_, fault)| fault.is_some());
        let failed = Vec::from_iter(failed.map(|(peer, _)| peer.name.clone()));
        history.round = history.round.wrapping_add(1);
        let mut ready = None;
        if history.needs_readiness(&failed) {
            match self.query_ready(&failed).await {
                Ok(names) => ready = Some(names),
                Err(cause) => tracing::debug!(%cause, "failed to query the readiness of peers"),
            }
        }
        history.record_peers(failed, ready.as_deref());

        let settings = self.cluster_settings.borrow().clone();
        let has_dns = match settings.filter(|settings| settings.service_range.is_some()) {
            Some(settings) => probe.check_dns(&settings.domain).await?,
            None => true,
        };
        history.dns = if has_dns { 0 } else { history.dns.saturating_add(1) };

        let worst = history.worst_fault(&peers, &faults);
        // The fix for a local firewall also fixes DNS. Otherwise DNS comes first, because every pod needs it.
        if history.dns >= ROUNDS_TO_CONFIRM && !matches!(worst, Some((PathFault::LocalFirewall, _))) {
            return Ok(Some(probe.read_surroundings().await?.describe_dns()));
        }
        let Some((fault, index)) = worst else {
            return Ok(None);
        };
        if self.finding.borrow().is_some() && !history.is_review_due() {
            return Ok(self.finding.borrow().clone());
        }
        let largest = match fault {
            PathFault::LargePacketsLost => probe.measure_largest_packet(ranges[index]).await?,
            _ => None,
        };
        let surroundings = probe.read_surroundings().await?;
        Ok(Some(surroundings.describe_path(&peers[index], fault, largest)))
    }

    /// Returns the Ready nodes among `names`. An older controller does not implement the call.
    async fn query_ready(&self, names: &[String]) -> Result<Vec<String>, Status> {
        let channel = self.link.channel(random() as usize);
        let mut client = NodeClient::new(channel.map_err(|cause| Status::internal(error_chain(&cause)))?);
        let call = client.ready_peers(NodeNames {
            names: names.to_vec(),
        });
        let response = tokio::time::timeout(CALL_TIMEOUT, call).await;
        let response = response.map_err(|_| Status::deadline_exceeded("no controller responded"))??;
        Ok(response.into_inner().names)
    }
}

/// Returns the peers that follow `node` in the ring, and their pod ranges.
fn select_peers(node: &str, peers: &[Peer]) -> (Vec<Peer>, Vec<Ipv4Net>) {
    let mut ring = Vec::from_iter(peers);
    ring.sort_by_key(|peer| (peer.name.as_str() < node, &peer.name));
    let routable = ring
        .into_iter()
        .filter_map(|peer| Some((peer.clone(), peer.pod_cidr.parse::<Ipv4Net>().ok()?)));
    routable.take(PROBED_PEERS_MAX).unzip()
}

/// The numbers of consecutive failed rounds.
#[derive(Debug, Default)]
struct FailureHistory {
    peers: BTreeMap<String, u32>,
    dns: u32,
    round: u32,
    /// The whole rounds in a node lease. A dead peer stays Ready for that long, so its faults need as many more rounds.
    lease_rounds: u32,
}

impl FailureHistory {
    fn is_review_due(&self) -> bool {
        self.round.is_multiple_of(ROUNDS_PER_REVIEW)
    }

    /// Whether to query a controller about these peers: for a new failure, while it is being confirmed, and in reviews.
    fn needs_readiness(&self, failed: &[String]) -> bool {
        let is_undecided = |name: &String| self.peers.get(name) != Some(&0) && !self.is_confirmed(name);
        failed
            .iter()
            .any(|name| self.is_review_due() || is_undecided(name))
    }

    /// Records a round. `ready` is `None` without a response from a controller, which neither confirms nor clears a fault.
    fn record_peers(&mut self, failed: Vec<String>, ready: Option<&[String]>) {
        let before = std::mem::take(&mut self.peers);
        for name in failed {
            let rounds = before.get(&name).copied().unwrap_or_default();
            let rounds = match ready {
                Some(ready) if ready.contains(&name) => rounds.saturating_add(1),
                Some(_) => 0,
                None => rounds,
            };
            self.peers.insert(name, rounds);
        }
    }

    fn is_confirmed(&self, peer: &str) -> bool {
        self.peers
            .get(peer)
            .is_some_and(|rounds| rounds.saturating_sub(self.lease_rounds) >= ROUNDS_TO_CONFIRM)
    }

    /// Returns the most important confirmed fault, and the index of its peer.
    fn worst_fault(&self, peers: &[Peer], faults: &[Option<PathFault>]) -> Option<(PathFault, usize)> {
        let confirmed = (0..peers.len()).filter(|index| self.is_confirmed(&peers[*index].name));
        confirmed.filter_map(|index| Some((faults[index]?, index))).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_probes_and_is_probed_by_a_few_peers() {
        for count in [1, 2, 4, 50] {
            let nodes = Vec::from_iter((0..count).map(|number| Peer {
                name: format!("node-{number}"),
                pod_cidr: format!("10.244.{number}.0/24"),
                ..Peer::default()
            }));
            let (mut probed, expected) = (Vec::new(), PROBED_PEERS_MAX.min(count - 1));
            for node in &nodes {
                let others = Vec::from_iter(nodes.iter().filter(|other| *other != node).cloned());
                let (peers, _) = select_peers(&node.name, &others);
                assert_eq!(peers.len(), expected);
                probed.extend(peers);
            }
            for node in &nodes {
                assert_eq!(probed.iter().filter(|peer| *peer == node).count(), expected);
            }
        }
    }

    #[test]
    fn only_consecutive_failures_of_a_ready_peer_confirm_a_fault() {
        // A probe passes (.), or fails while the peer is Ready (R), not Ready (N) or of unknown readiness (?).
        for (rounds, expected) in [
            ("RRR", true),
            ("RRR?", true),
            ("RR.RR", false),
            ("RRR.", false),
            ("RRRN", false),
            ("RNNNRR", false),
            ("R????", false),
        ] {
            let (mut history, peer) = (FailureHistory::default(), vec!["n2".to_owned()]);
            for round in rounds.chars() {
                match round {
                    '.' => history.record_peers(Vec::new(), Some(&[])),
                    'R' => history.record_peers(peer.clone(), Some(&peer)),
                    'N' => history.record_peers(peer.clone(), Some(&[])),
                    _ => history.record_peers(peer.clone(), None),
                }
            }
            assert_eq!(history.is_confirmed("n2"), expected, "{rounds}");
        }
    }

    #[test]
    fn controller_is_queried_in_each_round_only_until_the_fault_has_outlasted_the_lease() {
        let queries = |lease_rounds, ready: &[String]| {
            let mut history = FailureHistory {
                lease_rounds,
                ..FailureHistory::default()
            };
            Vec::from_iter((1..=12).filter(|round| {
                history.round = *round;
                let failed = vec!["n2".to_owned()];
                let is_queried = history.needs_readiness(&failed);
                history.record_peers(failed, is_queried.then_some(ready));
                is_queried
            }))
        };
        assert_eq!(queries(0, &[]), [1, 6, 12]);
        assert_eq!(queries(0, &["n2".to_owned()]), [1, 2, 3, 6, 12]);
        assert_eq!(queries(4, &["n2".to_owned()]), [1, 2, 3, 4, 5, 6, 7, 12]);
    }

    #[test]
    fn only_a_missing_network_or_missing_wireguard_blocks_scheduling() {
        let reasons = |setup, is_cut_off| {
            let mut transport = PodTransport::default();
            transport.is_cut_off = is_cut_off;
            let (reason, message) = ("PeerUnreachable", String::new());
            let (unavailable, degraded) =
                select_problems(setup, &transport, Some(Problem { reason, message }));
            [unavailable, degraded].map(|problem| problem.map_or("", |problem| problem.reason))
        };
        let error = NetworkError::NoWireguard;
        let repair = |failures| SetupState::repair_failed(&error, failures);
        assert_eq!(
            reasons(SetupState::setup_failed(&error), false),
            ["SetupFailed", ""]
        );
        assert_eq!(reasons(SetupState::Working, true), ["NoWireGuard", ""]);
        assert_eq!(reasons(repair(1), false), ["", "PeerUnreachable"]);
        assert_eq!(reasons(repair(REPAIRS_TO_CONFIRM), false), ["", "RepairFailed"]);
    }
}

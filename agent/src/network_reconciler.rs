//! Opens the node's network once its range is known, and keeps the routes to the other nodes up to date. `health` reports its faults.

mod health;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::{Backoff, error_chain};
use rpc::v1::Peer as PeerMessage;
use tokio::sync::watch;

use crate::auth::controller_link::ControllerLink;
use crate::cluster::ClusterSettings;
use crate::items::ClusterItems;
use crate::network::encryption::{EncryptionMode, PodTransport};
use crate::network::policy::LocalPod;
use crate::network::{Network, NetworkConfig, NetworkError, Peer};
use crate::node_conditions::NodeConditions;
use crate::pod_manager::PodManager;
use crate::settings::Settings;
use health::{Prober, SetupState};

/// Pause between two checks of the kernel. Foreign changes must be repaired within ten seconds.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The backoff after a failure.
const BACKOFF: Backoff = Backoff::from_millis(1_000, CHECK_INTERVAL.as_millis() as i64);
/// After this time all pods that an earlier agent has left were attached again, or never will be.
const REATTACH_PERIOD: Duration = Duration::from_secs(30);

/// The dependencies of the network task.
pub(crate) struct NetworkReconciler {
    pub(crate) settings: Settings,
    pub(crate) pods: Arc<PodManager>,
    pub(crate) cluster_settings: watch::Receiver<Option<ClusterSettings>>,
    pub(crate) peers: watch::Receiver<Vec<PeerMessage>>,
    pub(crate) network: watch::Sender<Option<Arc<Network>>>,
    pub(crate) policy_inputs: PolicyInputs,
    pub(crate) conditions: NodeConditions,
    pub(crate) transport: watch::Receiver<PodTransport>,
    pub(crate) link: Arc<ControllerLink>,
    /// The expiry of the node's lease, in milliseconds since boot.
    pub(crate) lease: watch::Receiver<u64>,
}

/// The inputs that `open` needs to enforce NetworkPolicies before any pod is attached.
#[derive(Clone)]
pub(crate) struct PolicyInputs {
    /// This node's name.
    pub(crate) node: String,
    pub(crate) items: watch::Receiver<Arc<ClusterItems>>,
}

impl NetworkReconciler {
    /// Follows the cluster's ranges and nodes until the task is dropped.
    pub(crate) async fn run(self, open: Option<ClusterSettings>) {
        let setup = watch::Sender::new(SetupState::Working);
        let prober = Prober {
            node: self.policy_inputs.node.clone(),
            link: self.link.clone(),
            lease: self.lease.clone(),
            cluster_settings: self.cluster_settings.clone(),
            peers: self.peers.clone(),
            finding: watch::Sender::new(None),
        };
        let probing = prober.run(self.network.subscribe());
        let publishing = health::publish(
            self.conditions.clone(),
            setup.subscribe(),
            self.transport.clone(),
            prober.finding.subscribe(),
        );
        tokio::select! {
            () = self.reconcile(open, &setup) => {}
            () = probing => {}
            () = publishing => {}
        }
    }

    async fn reconcile(mut self, mut open: Option<ClusterSettings>, setup: &watch::Sender<SetupState>) {
        let mut settles_at = Instant::now() + REATTACH_PERIOD;
        let mut received: Option<Vec<PeerMessage>> = None;
        let (mut failures, mut configured_mode) = (0, None);
        loop {
            let facts = self.cluster_settings.borrow_and_update().clone();
            let now = self.peers.borrow_and_update().clone();
            let is_open = facts.is_some() && open == facts;
            if !is_open {
                settles_at = Instant::now() + REATTACH_PERIOD;
            }
            let done = match &facts {
                None => Ok(()),
                Some(_) if is_open => {
                    // `routable_peers` logs invalid peers, so it runs only when they change.
                    let peers = (received.as_ref() != Some(&now)).then(|| routable_peers(&now));
                    self.repair(peers, settles_at <= Instant::now()).await
                }
                Some(facts) => self.open(facts, &now).await,
            };
            let cause = done.as_ref().err().map(error_chain);
            failures = match &cause {
                None => 0,
                Some(_) => failures + 1,
            };
            let state = match &done {
                Ok(()) => SetupState::Working,
                Err(error) if self.network.borrow().is_none() => SetupState::setup_failed(error),
                Err(error) => SetupState::repair_failed(error, failures),
            };
            if *setup.borrow() != state {
                setup.send_replace(state);
            }
            if let Some(cause) = cause.as_ref().filter(|_| configured_mode != cause) {
                tracing::warn!(cause, "failed to reconcile the node's network; trying again");
            }
            if cause.is_none() {
                (open, received) = (facts, Some(now));
            }
            configured_mode = cause;
            let pause = if failures == 0 {
                CHECK_INTERVAL
            } else {
                BACKOFF.delay(failures - 1)
            };
            tokio::select! {
                changed = self.cluster_settings.changed() => if changed.is_err() { return },
                changed = self.peers.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    async fn open(&self, facts: &ClusterSettings, peers: &[PeerMessage]) -> Result<(), NetworkError> {
        let pods = (self.pods.uids(), self.pods.pods_for_policies());
        let network = open(
            &self.settings,
            facts,
            pods,
            &routable_peers(peers),
            &self.policy_inputs,
        )
        .await?;
        self.network.send_replace(Some(Arc::new(network)));
        Ok(())
    }

    /// Repairs the network. `peers` is set if the other nodes have changed.
    async fn repair(&self, peers: Option<Vec<Peer>>, settled: bool) -> Result<(), NetworkError> {
        let Some(network) = self.network.borrow().clone() else {
            return Ok(());
        };
        if let Some(peers) = peers {
            network.set_peers(&peers).await?;
        }
        if settled {
            network.drop_inherited_ports().await?;
        }
        let repairs = network.repair().await;
        if repairs.steps > 0 {
            tracing::info!(changes = repairs.steps, "repaired the node's network");
        }
        for uid in &repairs.restored_pods {
            let message =
                "The pod's interface was missing or disconnected, and was restored with the same address.";
            self.pods
                .record_warning(uid, "NetworkRestored", message.to_owned());
        }
        for (uid, error) in &repairs.disconnected_pods {
            let cause = error_chain(error);
            let message = format!("The pod's interface is missing and could not be recreated yet: {cause}");
            self.pods.record_warning(uid, "NetworkLost", message);
        }
        repairs.into_result()
    }
}

/// Creates or takes over the network, removes the interfaces of pods that are not in `uids`, and enforces NetworkPolicies for the already
/// attached pods in `tenants`.
pub(crate) async fn open(
    settings: &Settings,
    facts: &ClusterSettings,
    (uids, tenants): (Vec<String>, Vec<(String, LocalPod)>),
    peers: &[Peer],
    policy_inputs: &PolicyInputs,
) -> Result<Network, NetworkError> {
    let config = NetworkConfig {
        bridge: settings.bridge.clone(),
        backend: settings.backend,
        range: facts.pod_range,
        cluster: facts.cluster_range,
        services: facts.service_range,
        node_address: settings.node_address,
        underlay: settings.underlay,
    };
    let received = policy_inputs.items.clone();
    let configured_mode = EncryptionMode::from_cluster_items(&received.borrow(), &policy_inputs.node);
    let network = Network::open_with_encryption(config, configured_mode).await?;
    network.set_policy_peers(peers).await?;
    network
        .start_policies(tenants, received, &policy_inputs.node)
        .await?;
    network.retain(&uids).await?;
    network.set_peers(peers).await?;
    tracing::info!(range = %facts.pod_range, "the node's network is up");
    Ok(network)
}

/// The nodes that have an address and a range; the others have no pods that could be reached.
pub(crate) fn routable_peers(peers: &[PeerMessage]) -> Vec<Peer> {
    let route = |peer: &PeerMessage| {
        let address: Result<Ipv4Addr, _> = peer.address.parse();
        let range = peer.pod_cidr.parse();
        if let (Ok(address), Ok(range)) = (address, range) {
            return Some(Peer { address, range });
        }
        tracing::warn!(
            peer = peer.name,
            address = peer.address,
            range = peer.pod_cidr,
            "no route to a node"
        );
        None
    };
    peers.iter().filter_map(route).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_address_has_no_route() {
        let peer = |address: &str| PeerMessage {
            name: "n2".to_owned(),
            address: address.to_owned(),
            pod_cidr: "10.244.2.0/24".to_owned(),
        };
        let routes = routable_peers(&[peer(""), peer("10.0.0.2"), peer("host")]);
        assert_eq!(routes.len(), 1);
        assert_eq!(routes[0].address, Ipv4Addr::new(10, 0, 0, 2));
    }
}

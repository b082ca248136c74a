//! Opens the node's network once its range is known, and keeps the routes to the other nodes up to date.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rpc::v1::Peer as Told;
use tokio::sync::watch;

use crate::cluster::ClusterFacts;
use crate::network::encryption::Said;
use crate::network::policy::Tenant;
use crate::network::{Network, NetworkConfig, NetworkError, Peer};
use crate::objects::Services;
use crate::pods::Pods;
use crate::settings::Settings;

/// Pause between two checks of the kernel. Foreign changes must be repaired within ten seconds.
const LOOK: Duration = Duration::from_secs(5);
/// Pause after a first failure; later ones last up to `LOOK`.
const PAUSE_FIRST: Duration = Duration::from_secs(1);
/// After this time all pods that an earlier agent has left were attached again, or never will be.
const SETTLED: Duration = Duration::from_secs(30);

/// The dependencies of the network task.
pub(crate) struct Wiring {
    pub(crate) settings: Settings,
    pub(crate) pods: Arc<Pods>,
    pub(crate) facts: watch::Receiver<Option<ClusterFacts>>,
    pub(crate) peers: watch::Receiver<Vec<Told>>,
    pub(crate) network: watch::Sender<Option<Arc<Network>>>,
    pub(crate) guarding: Guarding,
}

/// The inputs for enforcing policies from the start.
#[derive(Clone)]
pub(crate) struct Guarding {
    /// This node's name.
    pub(crate) node: String,
    pub(crate) told: watch::Receiver<Arc<Services>>,
}

impl Wiring {
    /// Follows the cluster's ranges and nodes until the task is dropped.
    pub(crate) async fn run(mut self, open: Option<ClusterFacts>) {
        let mut open = open;
        let mut settles_at = Instant::now() + SETTLED;
        let mut told: Option<Vec<Told>> = None;
        let (mut failures, mut said) = (0, None);
        loop {
            let facts = self.facts.borrow_and_update().clone();
            let now = self.peers.borrow_and_update().clone();
            let is_open = facts.is_some() && open == facts;
            if !is_open {
                settles_at = Instant::now() + SETTLED;
            }
            let done = match &facts {
                None => Ok(()),
                Some(_) if is_open => {
                    // `routes` logs invalid peers, so it runs only when they change.
                    let peers = (told.as_ref() != Some(&now)).then(|| routes(&now));
                    self.look(peers, settles_at <= Instant::now()).await
                }
                Some(facts) => self.open(facts, &now).await,
            };
            let cause = done.err().map(|error| runtime::monitor::chain(&error));
            failures = match &cause {
                None => 0,
                Some(_) => failures + 1,
            };
            if let Some(cause) = cause.as_ref().filter(|_| said != cause) {
                tracing::warn!(cause, "failed to reconcile the node's network; trying again");
            }
            if cause.is_none() {
                (open, told) = (facts, Some(now));
            }
            said = cause;
            let pause = if failures == 0 {
                LOOK
            } else {
                LOOK.min(PAUSE_FIRST * failures)
            };
            tokio::select! {
                changed = self.facts.changed() => if changed.is_err() { return },
                changed = self.peers.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    async fn open(&self, facts: &ClusterFacts, peers: &[Told]) -> Result<(), NetworkError> {
        let pods = (self.pods.uids(), self.pods.tenants());
        let network = open(&self.settings, facts, pods, &routes(peers), &self.guarding).await?;
        self.network.send_replace(Some(Arc::new(network)));
        Ok(())
    }

    /// Repairs the network. `peers` is set if the other nodes have changed.
    async fn look(&self, peers: Option<Vec<Peer>>, settled: bool) -> Result<(), NetworkError> {
        let Some(network) = self.network.borrow().clone() else {
            return Ok(());
        };
        if let Some(peers) = peers {
            network.set_peers(&peers).await?;
        }
        if settled {
            network.settle().await?;
        }
        let mended = network.mend().await;
        if mended.steps > 0 {
            tracing::info!(changes = mended.steps, "repaired the node's network");
        }
        for uid in &mended.pods {
            let message =
                "The pod's interface was missing or disconnected, and was restored with the same address.";
            self.pods.tell(uid, "NetworkRestored", message.to_owned());
        }
        for (uid, error) in &mended.cut_off {
            let cause = runtime::monitor::chain(error);
            let message = format!("The pod's interface is missing and could not be recreated yet: {cause}");
            self.pods.tell(uid, "NetworkLost", message);
        }
        mended.whole()
    }
}

/// Creates or takes over the network, removes the interfaces of pods that are not in `uids`, and enforces policies for `tenants`.
pub(crate) async fn open(
    settings: &Settings,
    facts: &ClusterFacts,
    (uids, tenants): (Vec<String>, Vec<(String, Tenant)>),
    peers: &[Peer],
    guarding: &Guarding,
) -> Result<Network, NetworkError> {
    let config = NetworkConfig {
        bridge: settings.bridge.clone(),
        backend: settings.backend,
        range: facts.pod_range,
        cluster: facts.cluster_range,
        services: facts.service_range,
        node_address: settings.node_address,
    };
    let told = guarding.told.clone();
    let said = Said::of(&told.borrow(), &guarding.node);
    let network = Network::open_as(config, said).await?;
    network.expect_peers(peers).await?;
    network.guard(tenants, told, &guarding.node).await?;
    network.retain(&uids).await?;
    network.set_peers(peers).await?;
    tracing::info!(range = %facts.pod_range, "the node's network is up");
    Ok(network)
}

/// The nodes that have an address and a range; the others have no pods that could be reached.
pub(crate) fn routes(peers: &[Told]) -> Vec<Peer> {
    let route = |peer: &Told| {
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
        let peer = |address: &str| Told {
            name: "n2".to_owned(),
            address: address.to_owned(),
            pod_cidr: "10.244.2.0/24".to_owned(),
        };
        let routes = routes(&[peer(""), peer("10.0.0.2"), peer("host")]);
        assert_eq!(routes.len(), 1);
        assert_eq!(routes[0].address, Ipv4Addr::new(10, 0, 0, 2));
    }
}

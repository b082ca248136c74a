//! Deletes the conntrack entries of deleted pods.
//!
//! A connection's endpoint is chosen for its first packet, and the entry outlives the connection for a while. A client that reuses its
//! source port would be sent to the address of a deleted pod, which may be unassigned or belong to another pod. A node assigns its
//! addresses round-robin, and reuses none before all nodes have deleted these entries (`policy::resting`).

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use tokio::sync::watch;

use super::nft::Netfilter;
use crate::objects::Services;

/// Runs [`keep`] as a subsystem. It does not wait for the node's network, because conntrack entries exist without it.
pub(crate) async fn run(services: watch::Receiver<Arc<Services>>, reached: watch::Sender<u64>) {
    keep(services, &reached).await;
}

/// Deletes entries until the sender of `services` is dropped. `reached` receives the revision that has been applied.
pub async fn keep(mut services: watch::Receiver<Arc<Services>>, reached: &watch::Sender<u64>) {
    let mut ending = BTreeSet::new();
    // An earlier agent has already handled these pods, and their addresses may have been reused.
    let mut went = services.borrow().gone.clone();
    loop {
        let now = services.borrow_and_update().clone();
        let there: BTreeSet<Ipv4Addr> = now.ending.values().copied().collect();
        let at_once = now.gone.iter().filter(|(key, pod)| went.get(*key) != Some(pod));
        let gone: BTreeSet<Ipv4Addr> = ending.difference(&there).copied().collect();
        for gone in gone.into_iter().chain(at_once.map(|(_, (address, _))| *address)) {
            let forgotten = Netfilter::open().and_then(|mut netfilter| netfilter.forget_answers_of(gone));
            if let Err(error) = forgotten {
                tracing::warn!(%error, address = %gone, "failed to delete the conntrack entries of a deleted pod; its clients may stall for up to two minutes");
            }
            tokio::task::yield_now().await;
        }
        ending = there;
        went.clone_from(&now.gone);
        reached.send_replace(now.revision);
        if services.changed().await.is_err() {
            return;
        }
    }
}

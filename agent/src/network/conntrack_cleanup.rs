//! Deletes the conntrack entries of deleted pods.
//!
//! A connection's endpoint is chosen for its first packet, and the entry outlives the connection for a while. A client that reuses its
//! source port would be sent to the address of a deleted pod, which may be unassigned or belong to another pod. A node assigns its
//! addresses round-robin, and reuses none before all nodes have deleted these entries (`policy::quarantine`).

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use tokio::sync::watch;

use super::nft::Netfilter;
use crate::items::ClusterItems;

/// Runs [`delete_stale_entries`] as a subsystem. It does not wait for the node's network, because conntrack entries exist without it.
pub(crate) async fn run(services: watch::Receiver<Arc<ClusterItems>>, applied: watch::Sender<u64>) {
    delete_stale_entries(services, &applied).await;
}

/// Deletes entries until the sender of `services` is dropped. `applied` receives the revision that has been applied.
pub async fn delete_stale_entries(
    mut services: watch::Receiver<Arc<ClusterItems>>,
    applied: &watch::Sender<u64>,
) {
    let mut was_terminating = BTreeSet::new();
    // An earlier agent has already handled these pods, and their addresses may have been reused.
    let mut handled = services.borrow().deleted_pods.clone();
    loop {
        let now = services.borrow_and_update().clone();
        let terminating: BTreeSet<Ipv4Addr> = now.terminating_pods.values().copied().collect();
        let force_deleted = now
            .deleted_pods
            .iter()
            .filter(|(key, pod)| handled.get(*key) != Some(pod));
        let gone: BTreeSet<Ipv4Addr> = was_terminating.difference(&terminating).copied().collect();
        for gone in gone
            .into_iter()
            .chain(force_deleted.map(|(_, (address, _))| *address))
        {
            let deleted = Netfilter::open().and_then(|mut netfilter| netfilter.delete_flows_to(gone));
            if let Err(error) = deleted {
                tracing::warn!(%error, address = %gone, "failed to delete the conntrack entries of a deleted pod; its clients may stall for up to two minutes");
            }
            tokio::task::yield_now().await;
        }
        was_terminating = terminating;
        handled.clone_from(&now.deleted_pods);
        applied.send_replace(now.revision);
        if services.changed().await.is_err() {
            return;
        }
    }
}

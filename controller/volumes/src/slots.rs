//! Limits the number of operations that transfer data at the same time. Waiting operations get their slots in the order of arrival.
//!
//! A storage server can hang. Its operations therefore never get all slots of a node or of the cluster, and moves have separate slots.

use std::sync::Arc;

use rpc::backup_limits::{JOBS_MAX, KeyedSemaphore, PER_SERVER_MAX};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::operation::Failure;

/// The most moves in the cluster, and the most operations with one server. It bounds the load on that server.
const PER_PEER_MAX: usize = 32;
/// The most operations with all servers. It bounds the rate of progress writes.
const TOTAL_MAX: usize = 48;

/// The other end of an operation's transfer.
#[derive(Clone, Copy)]
pub(crate) enum Peer<'a> {
    /// The target of a move.
    Node,
    /// The server of a repository.
    Server(&'a str),
}

/// The slots of all nodes.
pub(crate) struct Slots {
    by_node_and_peer: KeyedSemaphore,
    by_peer: KeyedSemaphore,
    by_node: KeyedSemaphore,
    total: Arc<Semaphore>,
    /// Held from the choice of a node for a restore until that choice is stored, so that the claims of one pod get the same node.
    pub(crate) placement: tokio::sync::Mutex<()>,
}

/// An occupied slot.
#[must_use = "dropping the slot frees it"]
pub(crate) struct Slot {
    _permits: Vec<OwnedSemaphorePermit>,
}

impl Slots {
    pub(crate) fn new() -> Self {
        Self {
            by_node_and_peer: KeyedSemaphore::new(PER_SERVER_MAX),
            by_peer: KeyedSemaphore::new(PER_PEER_MAX),
            by_node: KeyedSemaphore::new(JOBS_MAX),
            total: Arc::new(Semaphore::new(TOTAL_MAX)),
            placement: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn try_acquire(&self, node: &str, peer: Peer<'_>) -> Option<Slot> {
        let permits = self
            .limits(node, peer)
            .into_iter()
            .map(|limit| limit.try_acquire_owned().ok());
        Some(Slot {
            _permits: permits.collect::<Option<_>>()?,
        })
    }

    pub(crate) async fn acquire(&self, node: &str, peer: Peer<'_>) -> Result<Slot, Failure> {
        let mut permits = Vec::new();
        for limit in self.limits(node, peer) {
            let permit = limit.acquire_owned().await;
            permits.push(permit.map_err(|cause| Failure::Transient(cause.to_string()))?);
        }
        Ok(Slot { _permits: permits })
    }

    /// The narrowest limit comes first, so that the queue of one node or server does not occupy the shared slots.
    fn limits(&self, node: &str, peer: Peer<'_>) -> Vec<Arc<Semaphore>> {
        match peer {
            Peer::Node => vec![self.by_node_and_peer.get(node), self.by_peer.get("")],
            Peer::Server(server) => vec![
                self.by_node_and_peer.get(&format!("{node} {server}")),
                self.by_peer.get(server),
                self.by_node.get(node),
                self.total.clone(),
            ],
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use rpc::backup_limits::JobLimit;

    use super::*;

    #[test]
    fn one_server_cannot_occupy_a_node_or_the_cluster() {
        let slots = Slots::new();
        let (hanging, healthy) = (Peer::Server("hanging"), Peer::Server("healthy"));
        let mut taken = Vec::from_iter(std::iter::from_fn(|| slots.try_acquire("busy", hanging)));
        assert_eq!(taken.len(), PER_SERVER_MAX);
        taken.extend((0..TOTAL_MAX).filter_map(|node| slots.try_acquire(&node.to_string(), hanging)));
        assert_eq!(taken.len(), PER_PEER_MAX);
        let mut queued = Box::pin(slots.acquire("busy", hanging));
        assert!(queued.as_mut().now_or_never().is_none());

        taken.push(slots.try_acquire("busy", healthy).unwrap());
        assert!(slots.try_acquire("busy", healthy).is_none());
        taken.extend((0..TOTAL_MAX).filter_map(|node| slots.try_acquire(&node.to_string(), healthy)));
        assert_eq!(taken.len(), TOTAL_MAX);
        assert!(slots.try_acquire("busy", Peer::Node).is_some());
        drop(taken.swap_remove(0));
        assert!(queued.now_or_never().is_some());
    }

    #[test]
    fn one_server_cannot_occupy_all_jobs_of_a_process() {
        let limit = JobLimit::idle();
        let started = ["a", "a", "a", "b", "c"].map(|server| limit.acquire(server).now_or_never());
        assert_eq!(started.map(|job| job.is_some()), [true, true, false, true, false]);
    }
}

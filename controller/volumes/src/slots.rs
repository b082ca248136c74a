//! Limits the number of operations that transfer data at the same time. Waiting operations get their slots in the order of arrival.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::operation::Failure;

/// The most operations on one node. More would only compete for its disk and take memory from its pods.
const PER_NODE_MAX: usize = 2;
/// The most operations in the cluster. It bounds the load on an S3 server, and the rate of progress writes.
const TOTAL_MAX: usize = 32;

/// The slots of all nodes.
pub(crate) struct Slots {
    total: Arc<Semaphore>,
    nodes: Mutex<BTreeMap<String, Weak<Semaphore>>>,
    /// Held from the choice of a node for a restore until that choice is stored, so that the claims of one pod get the same node.
    pub(crate) placement: tokio::sync::Mutex<()>,
}

/// An occupied slot.
#[must_use = "dropping the slot frees it"]
pub(crate) struct Slot {
    _permits: [OwnedSemaphorePermit; 2],
}

impl Slots {
    pub(crate) fn new() -> Self {
        Self {
            total: Arc::new(Semaphore::new(TOTAL_MAX)),
            nodes: Mutex::default(),
            placement: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn try_acquire(&self, node: &str) -> Option<Slot> {
        let on_node = self.for_node(node).try_acquire_owned().ok()?;
        let _permits = [on_node, self.total.clone().try_acquire_owned().ok()?];
        Some(Slot { _permits })
    }

    /// Takes the node's slot first, so that the queue of one node does not occupy the slots of the cluster.
    pub(crate) async fn acquire(&self, node: &str) -> Result<Slot, Failure> {
        let closed = |cause: tokio::sync::AcquireError| Failure::Transient(cause.to_string());
        let on_node = self.for_node(node).acquire_owned().await.map_err(closed)?;
        let _permits = [on_node, self.total.clone().acquire_owned().await.map_err(closed)?];
        Ok(Slot { _permits })
    }

    fn for_node(&self, node: &str) -> Arc<Semaphore> {
        let mut nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(used) = nodes.get(node).and_then(Weak::upgrade) {
            return used;
        }
        nodes.retain(|_, semaphore| semaphore.strong_count() > 0);
        let new = Arc::new(Semaphore::new(PER_NODE_MAX));
        nodes.insert(node.to_owned(), Arc::downgrade(&new));
        new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_limited_per_node_and_in_total() {
        let slots = Slots::new();
        let mut taken = Vec::from_iter(std::iter::from_fn(|| slots.try_acquire("busy")));
        assert_eq!(taken.len(), PER_NODE_MAX);
        taken.extend((0..TOTAL_MAX).filter_map(|node| slots.try_acquire(&node.to_string())));
        assert_eq!(taken.len(), TOTAL_MAX);
        drop(taken.swap_remove(0));
        assert!(slots.try_acquire("busy").is_some());
    }
}

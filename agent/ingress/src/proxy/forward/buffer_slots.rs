//! Limits the memory of buffered request bodies, for the node and for each client.
//!
//! A growing body waits for a slot of the next size, and then releases its smaller slot. A body in the largest slot waits for no other
//! body, so the waits cannot form a cycle. With one budget of bytes, half-read bodies could exhaust it and wait for each other.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::proxy::client_limits::source_address;

/// The limit for one body. By default, ingress-nginx refuses bodies above 1 MiB.
pub(super) const BODY_BYTES_MAX: usize = 16 << 20;
/// The size and the number of a node's slots: 256 MiB in total.
const SIZES: [(usize, usize); 3] = [(1 << 20, 64), (4 << 20, 16), (BODY_BYTES_MAX, 8)];
/// The number of clients that it takes to occupy all slots of one size.
const SHARES: usize = 4;

/// The slots of one proxy.
pub(crate) struct BufferSlots {
    node: [Arc<Semaphore>; SIZES.len()],
    /// By the client's address and the index in [`SIZES`].
    shares: Mutex<HashMap<(IpAddr, usize), Arc<Semaphore>>>,
}

/// The permission to buffer one body. Dropping it admits the next body.
pub(super) struct Slot {
    pub(super) bytes: usize,
    _permits: [OwnedSemaphorePermit; 2],
}

impl Default for BufferSlots {
    fn default() -> Self {
        Self {
            node: SIZES.map(|(_, count)| Arc::new(Semaphore::new(count))),
            shares: Mutex::default(),
        }
    }
}

impl BufferSlots {
    /// Waits for the smallest slot that has this many bytes. Returns `None` above [`BODY_BYTES_MAX`].
    pub(super) async fn acquire(&self, client: IpAddr, bytes: usize) -> Option<Slot> {
        let index = SIZES.iter().position(|(size, _)| bytes <= *size)?;
        // Only a closed semaphore fails. The share comes first, so that one client cannot fill the node's queue.
        let share = self.share(client, index).acquire_owned().await.ok()?;
        let node = self.node[index].clone().acquire_owned().await.ok()?;
        Some(Slot {
            bytes: SIZES[index].0,
            _permits: [share, node],
        })
    }

    fn share(&self, client: IpAddr, index: usize) -> Arc<Semaphore> {
        let mut shares = self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        if shares.len() == shares.capacity() {
            shares.retain(|_, share| Arc::strong_count(share) > 1);
        }
        let share = shares.entry((source_address(client), index));
        share
            .or_insert_with(|| Arc::new(Semaphore::new(SIZES[index].1 / SHARES)))
            .clone()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn each_client_gets_its_share_until_the_node_is_full() {
        let slots = BufferSlots::default();
        for (bytes, count) in SIZES {
            let take_all = |client| {
                let take = || slots.acquire([192, 0, 2, client].into(), bytes).now_or_never()?;
                Vec::from_iter(std::iter::from_fn(take))
            };
            let (mut held, share) = ([1, 2, 3, 4, 5].map(take_all), count / SHARES);
            assert_eq!(held.each_ref().map(Vec::len), [share, share, share, share, 0]);
            held[0].pop();
            assert_eq!(take_all(5).len(), 1);
        }
    }

    #[tokio::test]
    async fn shares_of_past_clients_are_removed() {
        let slots = BufferSlots::default();
        for client in 0..=255 {
            slots.acquire([192, 0, 2, client].into(), 1).await.unwrap();
        }
        assert!(slots.shares.lock().unwrap().len() < 16);
    }
}

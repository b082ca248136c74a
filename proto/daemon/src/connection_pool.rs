//! A bounded pool of connections whose clients have not authenticated yet.
//!
//! A listener that stops accepting at its limit lets idle connections lock every other client out. A full pool evicts a
//! connection instead: the oldest connection of the source address that has the most.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::Notify;

/// Connections that wait in the kernel to be accepted: the default of `net.core.somaxconn`, which also caps it.
const BACKLOG: u32 = 4096;
/// This many connections of a preferred source are not counted when the pool chooses a source for eviction. A member opens four.
const PREFERRED_CONNECTIONS: usize = 8;
/// Preferred sources that a pool remembers: more than the nodes of the largest cluster. At the limit the set starts empty again.
const PREFERRED_SOURCES_MAX: usize = 8192;

/// Raises the backlog of a listener. With tokio's 128, the kernel drops the SYN of other clients during each burst of connections.
pub fn raise_backlog(listener: &TcpListener) {
    // On Linux, listen(2) on a listening socket only changes its backlog. The duplicate descriptor is closed again.
    let duplicate = listener.as_fd().try_clone_to_owned();
    let raised = duplicate.and_then(|socket| TcpSocket::from_std_stream(socket.into()).listen(BACKLOG));
    if let Err(cause) = raised {
        tracing::warn!(error = %cause, "failed to raise the backlog of a listener");
    }
}

/// The size of a pool.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Connections of all sources together.
    pub total: usize,
    /// Connections of one IPv4 address or one IPv6 /64 network.
    pub per_source: usize,
}

/// The pool. Clones share the same connections.
#[derive(Clone, Debug)]
pub struct Pool(Arc<Mutex<Connections>>);

/// The place of one connection in a pool. Dropping it frees the place.
#[derive(Debug)]
pub struct Slot {
    pool: Pool,
    source: Source,
    sequence: u64,
    evicted: Arc<Notify>,
}

impl Pool {
    /// Creates an empty pool.
    pub fn new(limits: Limits) -> Self {
        Self(Arc::new(Mutex::new(Connections {
            limits,
            by_source: HashMap::new(),
            total: 0,
            next_sequence: 0,
            preferred: HashSet::new(),
        })))
    }

    /// Adds a connection from `address`. At a limit the pool first evicts an older connection.
    pub fn enter(&self, address: IpAddr) -> Slot {
        let (source, evicted) = (Source::from(address), Arc::new(Notify::new()));
        let mut connections = self.lock();
        let own = connections.by_source.get(&source).map_or(0, BTreeMap::len);
        if own >= connections.limits.per_source {
            connections.evict_oldest(source);
        } else if connections.total >= connections.limits.total {
            connections.evict_from_largest_source();
        }
        let sequence = connections.next_sequence;
        connections.next_sequence += 1;
        connections.total += 1;
        let own = connections.by_source.entry(source).or_default();
        own.insert(sequence, evicted.clone());
        Slot {
            pool: self.clone(),
            source,
            sequence,
            evicted,
        }
    }

    /// Protects the first few connections from `address` against floods from other addresses.
    pub fn prefer(&self, address: IpAddr) {
        let preferred = &mut self.lock().preferred;
        if preferred.len() >= PREFERRED_SOURCES_MAX {
            preferred.clear();
        }
        preferred.insert(address.into());
    }

    /// Evicts one connection, for a process that has no file descriptors left.
    pub fn evict_one(&self) {
        self.lock().evict_from_largest_source();
    }

    fn lock(&self) -> MutexGuard<'_, Connections> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Slot {
    /// Resolves when the pool evicts this connection; the owner must then close it. After the slot is dropped it never resolves.
    pub fn evicted(&self) -> impl Future<Output = ()> + Send + use<> {
        let evicted = self.evicted.clone();
        async move { evicted.notified().await }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.pool.lock().remove(self.source, self.sequence);
    }
}

/// An IPv4 address, or an IPv6 /64 network: one host can use every address of its network (RFC 4291, section 2.5.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Source(IpAddr);

impl From<IpAddr> for Source {
    fn from(address: IpAddr) -> Self {
        // A dual-stack socket reports IPv4 clients as IPv4-mapped addresses, which all share one /64.
        Self(match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
            address @ IpAddr::V4(_) => address,
        })
    }
}

#[derive(Debug)]
struct Connections {
    limits: Limits,
    /// The connections of each source in order of arrival. No map is empty.
    by_source: HashMap<Source, BTreeMap<u64, Arc<Notify>>>,
    total: usize,
    next_sequence: u64,
    preferred: HashSet<Source>,
}

impl Connections {
    fn evict_from_largest_source(&mut self) {
        let largest = self.by_source.iter().max_by_key(|(source, own)| {
            let uncounted = match self.preferred.contains(*source) {
                true => PREFERRED_CONNECTIONS,
                false => 0,
            };
            let oldest = own.keys().next().copied();
            (own.len().saturating_sub(uncounted), std::cmp::Reverse(oldest))
        });
        if let Some((&source, _)) = largest {
            self.evict_oldest(source);
        }
    }

    fn evict_oldest(&mut self, source: Source) {
        let oldest = self.by_source.get(&source).and_then(|own| own.keys().next());
        if let Some(evicted) = oldest.copied().and_then(|oldest| self.remove(source, oldest)) {
            evicted.notify_one();
        }
    }

    fn remove(&mut self, source: Source, sequence: u64) -> Option<Arc<Notify>> {
        let own = self.by_source.get_mut(&source)?;
        let removed = own.remove(&sequence)?;
        if own.is_empty() {
            self.by_source.remove(&source);
        }
        self.total -= 1;
        Some(removed)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    fn pool(total: usize, per_source: usize) -> Pool {
        Pool::new(Limits { total, per_source })
    }

    fn enter(pool: &Pool, addresses: &[&str]) -> Vec<Slot> {
        let addresses = addresses.iter().map(|address| address.parse().unwrap());
        addresses.map(|address| pool.enter(address)).collect()
    }

    /// The positions of the slots that were evicted.
    fn evicted(slots: &[Slot]) -> Vec<usize> {
        let mut context = Context::from_waker(Waker::noop());
        let positions = 0..slots.len();
        positions
            .filter(|at| pin!(slots[*at].evicted()).poll(&mut context).is_ready())
            .collect()
    }

    #[test]
    fn a_source_at_its_limit_loses_its_own_oldest_connection() {
        let slots = enter(&pool(10, 2), &["10.0.0.1", "10.0.0.2", "10.0.0.2", "10.0.0.2"]);
        assert_eq!(evicted(&slots), [1]);
    }

    #[test]
    fn a_full_pool_evicts_from_the_largest_source_and_then_the_oldest() {
        let addresses = ["10.0.0.1", "10.0.0.2", "10.0.0.2", "10.0.0.3", "10.0.0.4"];
        assert_eq!(evicted(&enter(&pool(3, 3), &addresses[..4])), [1]);
        assert_eq!(evicted(&enter(&pool(3, 3), &addresses)), [0, 1]);
    }

    #[test]
    fn a_flood_from_many_addresses_does_not_evict_a_preferred_source() {
        let pool = pool(4, 4);
        pool.prefer([10, 0, 0, 1].into());
        let members = enter(&pool, &["10.0.0.1", "10.0.0.1"]);
        let flood: Vec<Slot> = (0..100).map(|last| pool.enter([10, 9, 9, last].into())).collect();
        assert!(evicted(&members).is_empty());
        assert_eq!(evicted(&flood).len(), 98);
    }

    #[test]
    fn an_ipv6_network_is_one_source_and_mapped_ipv4_addresses_are_not() {
        let addresses = [
            "2001:db8::1",
            "2001:db8::2",
            "::ffff:10.0.0.1",
            "::ffff:10.0.0.2",
            "10.0.0.2",
        ];
        assert_eq!(evicted(&enter(&pool(10, 1), &addresses)), [0, 3]);
    }

    #[test]
    fn dropped_slots_and_preferred_sources_leave_bounded_state() {
        let pool = pool(2, 2);
        drop(enter(&pool, &["10.0.0.1", "10.0.0.1", "10.0.0.1", "10.0.0.2"]));
        for number in 0..=PREFERRED_SOURCES_MAX as u32 {
            pool.prefer(number.to_be_bytes().into());
        }
        let connections = pool.lock();
        assert_eq!((connections.total, connections.by_source.len()), (0, 0));
        assert!(connections.preferred.len() <= PREFERRED_SOURCES_MAX);
    }
}

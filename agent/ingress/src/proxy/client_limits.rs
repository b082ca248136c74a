//! Limits the connections and requests of each source address, so that one client cannot lock out the others.
//!
//! The proxy never stops accepting. At a limit it closes an existing connection, the oldest idle one first. A connection is idle
//! while it has no request in progress, which includes the TLS handshake and an incomplete request head.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::body::Activity;

/// The maximum number of client connections on one node. Each needs about 20 KiB, and up to 64 KiB more for a request head.
const CONNECTIONS_MAX: usize = 16_384;
/// The maximum number of idle connections of one source address. A load balancer in front of the node keeps a few hundred.
const SOURCE_IDLE_MAX: usize = 1_024;
/// File descriptors for listeners, runtimes and the agent's socket.
const RESERVED_DESCRIPTORS: u64 = 128;
/// A request counts as one additional request for every multiple of this size in its head, so the request limit also bounds the memory that
/// request heads use.
const HEAD_BYTES_PER_UNIT: usize = 8 << 10;

/// The limits of one proxy.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) connections: usize,
    /// The maximum number of connections of one source address. The same limit applies separately to its requests in progress, because one
    /// HTTP/2 connection carries many requests.
    pub(super) source: usize,
    pub(super) source_idle: usize,
}

/// All client connections.
#[derive(Debug)]
pub(super) struct Clients {
    limits: Limits,
    registry: Mutex<Registry>,
    emptied: Notify,
}

/// An admitted connection. It is registered until it is dropped or evicted.
#[derive(Debug)]
pub(super) struct Connection {
    clients: Arc<Clients>,
    source: IpAddr,
    id: u64,
    evicted: CancellationToken,
    /// When a request last began or ended.
    pub(super) activity: Arc<Activity>,
}

/// A request in progress.
#[derive(Debug)]
pub(super) struct RequestGuard {
    pub(super) connection: Arc<Connection>,
    weight: usize,
}

#[derive(Debug, Default)]
struct Registry {
    /// A counter that assigns connection ids and orders the idle connections.
    clock: u64,
    connections: HashMap<u64, Entry>,
    sources: HashMap<IpAddr, Source>,
    /// The sources by their number of connections.
    by_size: BTreeSet<(usize, IpAddr)>,
    /// The ids of all idle connections, the longest idle first.
    idle: BTreeMap<u64, u64>,
}

#[derive(Debug)]
struct Entry {
    source: IpAddr,
    /// The weight of its requests in progress.
    load: usize,
    idle_since: u64,
    evicted: CancellationToken,
}

#[derive(Debug, Default)]
struct Source {
    /// The ids of this source's connections, the oldest first.
    connections: BTreeSet<u64>,
    /// This source's idle connections, in the same form as [`Registry::idle`].
    idle: BTreeMap<u64, u64>,
    load: usize,
}

impl Limits {
    /// Returns the limits for a process that may open this many files. A connection needs two: the client's and the backend's.
    pub(super) fn new(open_files: Option<u64>) -> Self {
        let pairs = open_files.map(|files| files.saturating_sub(RESERVED_DESCRIPTORS) / 2);
        let pairs = pairs.and_then(|pairs| usize::try_from(pairs).ok());
        let connections = pairs.unwrap_or(CONNECTIONS_MAX).clamp(2, CONNECTIONS_MAX);
        Self {
            connections,
            // All clients behind one load balancer or NAT are one source, so its share is large.
            source: connections / 2,
            source_idle: SOURCE_IDLE_MAX,
        }
    }
}

impl Clients {
    pub(super) fn new(limits: Limits) -> Arc<Self> {
        Arc::new(Self {
            limits,
            registry: Mutex::default(),
            emptied: Notify::new(),
        })
    }

    /// Registers a new connection, and evicts another if a limit requires it. Returns `None` if the new one must be closed.
    pub(super) fn admit(self: &Arc<Self>, address: IpAddr) -> Option<Arc<Connection>> {
        let source = source_address(address);
        let mut registry = self.lock();
        let own = registry.sources.get(&source);
        let (count, idle) = own.map_or((0, 0), |own| (own.connections.len(), own.idle.len()));
        if count >= self.limits.source || idle >= self.limits.source_idle {
            let victim = *own?.idle.values().next()?;
            registry.remove(victim);
        } else if registry.connections.len() >= self.limits.connections {
            let victim = registry.select_victim(count, self.limits)?;
            registry.remove(victim);
        }
        let evicted = CancellationToken::new();
        let id = registry.insert(source, evicted.clone());
        Some(Arc::new(Connection {
            clients: self.clone(),
            source,
            id,
            evicted,
            activity: Activity::new(),
        }))
    }

    /// Returns when no connection is left.
    pub(super) async fn drained(&self) {
        while !self.lock().connections.is_empty() {
            self.emptied.notified().await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        // No operation on the registry can panic halfway.
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Connection {
    /// Registers a request whose head has this size. Returns `None` if the source has too many requests in progress.
    pub(super) fn begin_request(self: &Arc<Self>, head_bytes: usize) -> Option<RequestGuard> {
        let weight = 1 + head_bytes / HEAD_BYTES_PER_UNIT;
        let mut registry = self.clients.lock();
        if registry.sources.get(&self.source)?.load + weight > self.clients.limits.source {
            return None;
        }
        registry.set_load(self.id, |load| load + weight);
        self.activity.touch();
        Some(RequestGuard {
            connection: self.clone(),
            weight,
        })
    }

    pub(super) fn is_idle(&self) -> bool {
        let registry = self.clients.lock();
        registry
            .connections
            .get(&self.id)
            .is_none_or(|entry| entry.load == 0)
    }

    /// Returns when the connection is evicted in favour of another.
    pub(super) async fn evicted(&self) {
        self.evicted.cancelled().await;
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let mut registry = self.clients.lock();
        registry.remove(self.id);
        if registry.connections.is_empty() {
            self.clients.emptied.notify_one();
        }
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let Self { connection, weight } = &*self;
        connection
            .clients
            .lock()
            .set_load(connection.id, |load| load - weight);
        connection.activity.touch();
    }
}

impl Registry {
    /// Selects the connection that a full proxy evicts for a source that has `count` connections.
    fn select_victim(&self, count: usize, limits: Limits) -> Option<u64> {
        let (size, largest) = self.by_size.last()?;
        let largest = self.sources.get(largest)?;
        let busy = largest.connections.first().filter(|_| *size > count + 1);
        // A few sources that fill the proxy with slow requests must not displace the handshakes of all others.
        let dominant = busy.filter(|_| *size > limits.source_idle);
        let victim = largest.idle.values().next().or(dominant);
        victim.or(self.idle.values().next()).or(busy).copied()
    }

    fn insert(&mut self, address: IpAddr, evicted: CancellationToken) -> u64 {
        self.clock += 1;
        let id = self.clock;
        let source = self.sources.entry(address).or_default();
        self.by_size.remove(&(source.connections.len(), address));
        source.connections.insert(id);
        self.by_size.insert((source.connections.len(), address));
        source.idle.insert(id, id);
        self.idle.insert(id, id);
        let entry = Entry {
            source: address,
            load: 0,
            idle_since: id,
            evicted,
        };
        self.connections.insert(id, entry);
        id
    }

    fn remove(&mut self, id: u64) {
        let Some(entry) = self.connections.remove(&id) else {
            return;
        };
        entry.evicted.cancel();
        self.idle.remove(&entry.idle_since);
        let Some(source) = self.sources.get_mut(&entry.source) else {
            return;
        };
        source.idle.remove(&entry.idle_since);
        source.load -= entry.load;
        self.by_size.remove(&(source.connections.len(), entry.source));
        source.connections.remove(&id);
        if source.connections.is_empty() {
            self.sources.remove(&entry.source);
        } else {
            self.by_size.insert((source.connections.len(), entry.source));
        }
    }

    /// Changes the load of a connection, unless it was evicted.
    fn set_load(&mut self, id: u64, change: impl FnOnce(usize) -> usize) {
        let Some(entry) = self.connections.get_mut(&id) else {
            return;
        };
        let Some(source) = self.sources.get_mut(&entry.source) else {
            return;
        };
        let load = change(entry.load);
        source.load = source.load - entry.load + load;
        entry.load = load;
        source.idle.remove(&entry.idle_since);
        self.idle.remove(&entry.idle_since);
        if load == 0 {
            self.clock += 1;
            entry.idle_since = self.clock;
            source.idle.insert(self.clock, id);
            self.idle.insert(self.clock, id);
        }
    }
}

/// Returns the address that the limits apply to. An IPv6 host can use any address of its /64 (RFC 8981).
fn source_address(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits((address.to_bits() >> 64) << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clients() -> Arc<Clients> {
        Clients::new(Limits {
            connections: 8,
            source: 4,
            source_idle: 2,
        })
    }

    fn connect(clients: &Arc<Clients>, source: u8) -> Option<Arc<Connection>> {
        clients.admit(IpAddr::from([192, 0, 2, source]))
    }

    fn start_request(clients: &Arc<Clients>, source: u8) -> RequestGuard {
        connect(clients, source).unwrap().begin_request(0).unwrap()
    }

    #[test]
    fn source_at_its_idle_limit_loses_its_longest_idle_connection() {
        let clients = clients();
        let (other, working) = (connect(&clients, 2).unwrap(), start_request(&clients, 1));
        let [first, second] = [1, 1].map(|source| connect(&clients, source).unwrap());
        drop(first.begin_request(0));
        let _third = connect(&clients, 1).unwrap();
        let evicted = [&other, &working.connection, &first, &second].map(|one| one.evicted.is_cancelled());
        assert_eq!(evicted, [false, false, false, true]);
    }

    #[test]
    fn source_with_only_busy_connections_is_refused_at_its_limit() {
        let clients = clients();
        let requests = [1; 4].map(|source| start_request(&clients, source));
        assert!(connect(&clients, 1).is_none());
        assert!(requests[0].connection.begin_request(0).is_none());
        assert!(
            connect(&clients, 2)
                .unwrap()
                .begin_request(4 * HEAD_BYTES_PER_UNIT)
                .is_none()
        );
        drop(requests);
        let registry = clients.lock();
        assert!(registry.sources.is_empty() && registry.by_size.is_empty() && registry.idle.is_empty());
    }

    #[test]
    fn full_proxy_evicts_from_the_largest_source_before_the_handshakes_of_others() {
        let clients = clients();
        let requests = [1, 1, 1, 1, 2, 2, 2].map(|source| start_request(&clients, source));
        let [first, _second] = [3, 4].map(|source| connect(&clients, source).unwrap());
        assert!(requests[0].connection.evicted.is_cancelled() && !first.evicted.is_cancelled());
    }

    #[test]
    fn full_proxy_of_small_sources_evicts_only_idle_connections() {
        let clients = clients();
        let idle = connect(&clients, 0).unwrap();
        let _requests = [1, 2, 3, 4, 5, 6, 7, 8].map(|source| start_request(&clients, source));
        assert!(idle.evicted.is_cancelled());
        assert!(connect(&clients, 9).is_none());
    }

    #[test]
    fn addresses_of_one_ipv6_subnet_are_one_source() {
        let source = |address: &str| source_address(address.parse().unwrap());
        assert_eq!(source("2001:db8::1"), source("2001:db8::ffff:2"));
        assert_ne!(source("2001:db8::1"), source("2001:db8:0:1::1"));
        assert_ne!(source("::ffff:192.0.2.1"), source("::ffff:192.0.2.2"));
    }
}

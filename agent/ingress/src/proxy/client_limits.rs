//! Limits the connections and requests of each source address, so that one client cannot lock out the others.
//!
//! The proxy never stops accepting. At a limit it closes an existing connection, the oldest idle one first. A connection is idle
//! while it has no request in progress, which includes the TLS handshake and an incomplete request head.
//!
//! Requests only change atomic counters. The registry, which has a lock, reads them when it needs a connection to close.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::poll_fn;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Instant;

use futures_util::task::AtomicWaker;
use tokio::sync::Notify;

/// The maximum number of client connections on one node. An idle one needs about 4 KiB without TLS, and up to 64 KiB more for a request head.
const CONNECTIONS_MAX: usize = 16_384;
/// The maximum number of idle connections of one source address. A load balancer in front of the node keeps a few hundred.
const SOURCE_IDLE_MAX: usize = 1_024;
/// File descriptors for listeners, runtimes and the agent's socket.
const RESERVED_DESCRIPTORS: u64 = 128;
/// A request counts as one additional request for every multiple of this size in its head, so the request limit also bounds the memory that
/// request heads use.
const HEAD_BYTES_PER_UNIT: usize = 8 << 10;
/// The value of [`Activity::idle_since`] during a request.
const BUSY: u64 = u64::MAX;
/// As [`BUSY`], after the registry has removed the connection from its idle lists. The connection adds itself when it becomes idle.
const BUSY_UNLISTED: u64 = u64::MAX - 1;

/// The limits of one proxy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) connections: usize,
    /// The maximum number of connections of one source address. The same limit applies separately to its requests in progress, because one
    /// HTTP/2 connection carries many requests.
    pub(crate) source: usize,
    pub(crate) source_idle: usize,
}

/// The role of a source address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SourceKind {
    Client,
    /// A load balancer that the operator trusts. It carries many clients, so only the limit of the node applies.
    Proxy,
}

/// All client connections.
#[derive(Debug)]
pub(crate) struct Clients {
    pub(crate) limits: Limits,
    started: Instant,
    registry: Mutex<Registry>,
    emptied: Notify,
}

/// An admitted connection. It is registered until it is dropped or evicted. Only one thread begins and ends its requests.
#[derive(Debug)]
pub(crate) struct Connection {
    clients: Arc<Clients>,
    id: u64,
    activity: Arc<Activity>,
    source: Arc<SourceLoad>,
    /// The limit of [`SourceLoad::weight`].
    weight_max: usize,
    requests: AtomicUsize,
}

/// A request in progress.
#[derive(Debug)]
pub(crate) struct RequestGuard {
    connection: Arc<Connection>,
    weight: usize,
}

/// The state that a connection shares with the registry.
#[derive(Debug)]
struct Activity {
    /// Nanoseconds after [`Clients::started`], or [`BUSY`], or [`BUSY_UNLISTED`].
    idle_since: AtomicU64,
    is_evicted: AtomicBool,
    /// The task that serves the connection.
    task: AtomicWaker,
}

/// The requests in progress of one source address.
#[derive(Debug, Default)]
struct SourceLoad {
    weight: AtomicUsize,
    /// The number of connections that carry them.
    connections: AtomicUsize,
}

/// Connections as pairs of a time and an id, the longest idle first. The time is the last that the registry has read: the connection may have
/// had requests since, or have one now.
type IdleList = BTreeSet<(u64, u64)>;

#[derive(Debug, Default)]
struct Registry {
    last_id: u64,
    connections: BTreeMap<u64, Entry>,
    sources: HashMap<IpAddr, Source>,
    /// The sources by their number of connections.
    by_size: BTreeSet<(usize, IpAddr)>,
    idle: IdleList,
}

#[derive(Debug)]
struct Entry {
    source: IpAddr,
    activity: Arc<Activity>,
    /// The connection's time in the idle lists.
    listed: Option<u64>,
}

#[derive(Debug, Default)]
struct Source {
    /// The ids of this source's connections, the oldest first.
    connections: BTreeSet<u64>,
    idle: IdleList,
    load: Arc<SourceLoad>,
}

impl Limits {
    /// Returns the limits for a process that may open this many files. A connection needs two: the client's and the backend's.
    pub(crate) fn new(open_files: Option<u64>) -> Self {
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
    pub(crate) fn new(limits: Limits) -> Arc<Self> {
        Arc::new(Self {
            limits,
            started: Instant::now(),
            registry: Mutex::default(),
            emptied: Notify::new(),
        })
    }

    /// Registers a new connection, and evicts another if a limit requires it. Returns `None` if the new one must be closed.
    pub(crate) fn admit(self: &Arc<Self>, address: IpAddr, kind: SourceKind) -> Option<Arc<Connection>> {
        let (address, limits) = (source_address(address), self.limits);
        let mut registry = self.lock();
        let own = registry.sources.get(&address);
        let count = own.map_or(0, |own| own.connections.len());
        let idle = count.saturating_sub(own.map_or(0, |own| own.load.connections.load(Relaxed)));
        if kind == SourceKind::Client && (count >= limits.source || idle >= limits.source_idle) {
            let victim = registry.longest_idle(Some(address))?;
            registry.remove(victim);
        } else if registry.connections.len() >= limits.connections {
            let victim = registry.select_victim(count, limits)?;
            registry.remove(victim);
        }
        let activity = Arc::new(Activity {
            idle_since: self.now().into(),
            is_evicted: false.into(),
            task: AtomicWaker::new(),
        });
        let (id, source) = registry.insert(address, activity.clone());
        Some(Arc::new(Connection {
            clients: self.clone(),
            id,
            activity,
            source,
            weight_max: match kind {
                SourceKind::Client => limits.source,
                SourceKind::Proxy => limits.connections,
            },
            requests: AtomicUsize::new(0),
        }))
    }

    /// Returns the weight of all requests in progress.
    #[cfg(test)]
    pub(crate) fn load(&self) -> usize {
        let registry = self.lock();
        registry
            .sources
            .values()
            .map(|source| source.load.weight.load(Relaxed))
            .sum()
    }

    /// Returns when no connection is left.
    pub(crate) async fn drained(&self) {
        while !self.lock().connections.is_empty() {
            self.emptied.notified().await;
        }
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64 // enough for 584 years
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        // No operation on the registry can panic halfway.
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Connection {
    /// Registers a request whose head has this size. Returns `None` if the source has too many requests in progress.
    pub(crate) fn begin_request(self: &Arc<Self>, head_bytes: usize) -> Option<RequestGuard> {
        let weight = 1 + head_bytes / HEAD_BYTES_PER_UNIT;
        if self.source.weight.fetch_add(weight, Relaxed) + weight > self.weight_max {
            self.source.weight.fetch_sub(weight, Relaxed);
            return None;
        }
        if self.requests.fetch_add(1, Relaxed) == 0 {
            self.source.connections.fetch_add(1, Relaxed);
            self.activity.idle_since.store(BUSY, Relaxed);
        }
        Some(RequestGuard {
            connection: self.clone(),
            weight,
        })
    }

    /// Returns when the connection is evicted in favour of another. Only one task may wait for that.
    pub(crate) fn evicted(&self) -> impl Future<Output = ()> {
        poll_fn(|context| {
            self.activity.task.register(context.waker());
            match self.activity.is_evicted.load(Relaxed) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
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
        let connection = &self.connection;
        connection.source.weight.fetch_sub(self.weight, Relaxed);
        if connection.requests.fetch_sub(1, Relaxed) == 1 {
            connection.source.connections.fetch_sub(1, Relaxed);
            let now = connection.clients.now();
            if connection.activity.idle_since.swap(now, Relaxed) == BUSY_UNLISTED {
                connection.clients.lock().list(connection.id, Some(now));
            }
        }
    }
}

impl Registry {
    /// Selects the connection that a full proxy evicts for a source that has `count` connections.
    fn select_victim(&mut self, count: usize, limits: Limits) -> Option<u64> {
        let (size, largest) = *self.by_size.last()?;
        let oldest = self.sources.get(&largest)?.connections.first().copied();
        let busy = oldest.filter(|_| size > count + 1);
        // A few sources that fill the proxy with slow requests must not displace the handshakes of all others.
        let dominant = busy.filter(|_| size > limits.source_idle);
        let victim = self.longest_idle(Some(largest)).or(dominant);
        victim.or_else(|| self.longest_idle(None)).or(busy)
    }

    /// Returns the longest idle connection of one source, or of all. Each entry that it corrects was outdated by a request, so the work is
    /// at most logarithmic per request.
    fn longest_idle(&mut self, source: Option<IpAddr>) -> Option<u64> {
        loop {
            let (listed, id) = *match source {
                Some(source) => self.sources.get(&source)?.idle.first()?,
                None => self.idle.first()?,
            };
            let idle_since = &self.connections.get(&id)?.activity.idle_since;
            match idle_since.compare_exchange(BUSY, BUSY_UNLISTED, Relaxed, Relaxed) {
                Err(current) if current == listed => return Some(id),
                Ok(_) | Err(BUSY_UNLISTED) => self.list(id, None),
                Err(current) => self.list(id, Some(current)),
            }
        }
    }

    /// Sets the time of a connection in the idle lists, unless it was evicted. `None` removes it from them.
    fn list(&mut self, id: u64, time: Option<u64>) {
        if let Some(entry) = self.connections.get_mut(&id)
            && let Some(source) = self.sources.get_mut(&entry.source)
        {
            let before = std::mem::replace(&mut entry.listed, time);
            for list in [&mut self.idle, &mut source.idle] {
                if let Some(before) = before {
                    list.remove(&(before, id));
                }
                list.extend(time.map(|time| (time, id)));
            }
        }
    }

    fn insert(&mut self, address: IpAddr, activity: Arc<Activity>) -> (u64, Arc<SourceLoad>) {
        self.last_id += 1;
        let (id, idle_since) = (self.last_id, activity.idle_since.load(Relaxed));
        let source = self.sources.entry(address).or_default();
        self.by_size.remove(&(source.connections.len(), address));
        source.connections.insert(id);
        self.by_size.insert((source.connections.len(), address));
        let load = source.load.clone();
        let entry = Entry {
            source: address,
            activity,
            listed: None,
        };
        self.connections.insert(id, entry);
        self.list(id, Some(idle_since));
        (id, load)
    }

    fn remove(&mut self, id: u64) {
        self.list(id, None);
        let Some(entry) = self.connections.remove(&id) else {
            return;
        };
        entry.activity.is_evicted.store(true, Relaxed);
        entry.activity.task.wake(); // also publishes the flag
        let Some(source) = self.sources.get_mut(&entry.source) else {
            return;
        };
        self.by_size.remove(&(source.connections.len(), entry.source));
        source.connections.remove(&id);
        if source.connections.is_empty() {
            self.sources.remove(&entry.source);
        } else {
            self.by_size.insert((source.connections.len(), entry.source));
        }
    }
}

/// Returns the address that the limits apply to. An IPv6 host can use any address of its /64 (RFC 8981).
pub(crate) fn source_address(address: IpAddr) -> IpAddr {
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
        clients.admit(IpAddr::from([192, 0, 2, source]), SourceKind::Client)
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
        let evicted =
            [&other, &working.connection, &first, &second].map(|one| one.activity.is_evicted.load(Relaxed));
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
        assert!(
            requests[0].connection.activity.is_evicted.load(Relaxed)
                && !first.activity.is_evicted.load(Relaxed)
        );
    }

    #[test]
    fn full_proxy_of_small_sources_evicts_only_idle_connections() {
        let clients = clients();
        let idle = connect(&clients, 0).unwrap();
        let _requests = [1, 2, 3, 4, 5, 6, 7, 8].map(|source| start_request(&clients, source));
        assert!(idle.activity.is_evicted.load(Relaxed));
        assert!(connect(&clients, 9).is_none());
    }

    #[test]
    fn connection_that_was_busy_during_an_eviction_can_be_evicted_later() {
        let clients = clients();
        let request = start_request(&clients, 1);
        let first = request.connection.clone();
        let [evicted, second, third] = [1; 3].map(|source| connect(&clients, source).unwrap());
        assert!(evicted.activity.is_evicted.load(Relaxed));
        let _requests = [&second, &third].map(|connection| connection.begin_request(0));
        drop(request);
        let _new = [1; 2].map(|source| connect(&clients, source).unwrap());
        assert!(first.activity.is_evicted.load(Relaxed));
    }

    #[test]
    fn trusted_proxy_has_only_the_limit_of_the_node() {
        let clients = clients();
        let admit = || clients.admit(IpAddr::from([192, 0, 2, 1]), SourceKind::Proxy);
        let connections = [(); 8].map(|()| admit().unwrap());
        assert!(!connections[0].activity.is_evicted.load(Relaxed));
        let _requests = connections.map(|connection| connection.begin_request(0).unwrap());
        assert!(admit().is_none());
    }

    #[test]
    fn addresses_of_one_ipv6_subnet_are_one_source() {
        let source = |address: &str| source_address(address.parse().unwrap());
        assert_eq!(source("2001:db8::1"), source("2001:db8::ffff:2"));
        assert_ne!(source("2001:db8::1"), source("2001:db8:0:1::1"));
        assert_ne!(source("::ffff:192.0.2.1"), source("::ffff:192.0.2.2"));
    }
}

//! Forwards queries for names outside the cluster, and caches the responses briefly.
//!
//! Concurrent identical queries share one upstream query. If no resolver responds, an expired response is served for a while
//! (RFC 8767).

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::message::{UpstreamQuery, UpstreamResponse};
use super::resolvers::Resolvers;

/// Longest cache time of a response, and the cache time of a negative response.
const CACHE_TTL_MAX: Duration = Duration::from_secs(30);
const NEGATIVE_CACHE_TTL: Duration = Duration::from_secs(5);
/// How long an expired response is served while no resolver responds.
const SERVE_STALE_MAX: Duration = Duration::from_secs(60);
/// How long to wait for a fresh response before serving the expired one. Clients time out after 5 s.
const SERVE_STALE_AFTER: Duration = Duration::from_millis(1_500);
/// Responses in each half of the cache. The older half is dropped when the newer half is full.
const GENERATION_ENTRIES_MAX: usize = 5_000;
/// Bytes in each half of the cache; about `GENERATION_ENTRIES_MAX` full datagrams.
const GENERATION_BYTES_MAX: usize = 6 << 20;
/// Concurrent upstream queries. Each needs a socket.
const IN_FLIGHT_MAX: usize = 1_000;

/// A cached response and its time of arrival.
#[derive(Clone, Debug)]
pub(super) struct CachedResponse {
    pub(super) response: Arc<UpstreamResponse>,
    pub(super) received_at: Instant,
}

/// Forwards queries to the upstream resolvers.
#[derive(Debug)]
pub(super) struct Forwarder {
    resolvers: Resolvers,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    new: CacheGeneration,
    old: CacheGeneration,
    /// Upstream queries in progress. The result is `None` if all resolvers fail.
    in_flight: HashMap<UpstreamQuery, watch::Receiver<Option<Option<CachedResponse>>>>,
}

#[derive(Debug, Default)]
struct CacheGeneration {
    entries: HashMap<UpstreamQuery, CachedResponse>,
    bytes: usize,
}

impl Forwarder {
    pub(super) fn new(resolvers: Resolvers) -> Self {
        Self {
            resolvers,
            state: Mutex::default(),
        }
    }

    /// Returns the cached response, unless it has expired.
    pub(super) fn cached(&self, query: &UpstreamQuery) -> Option<CachedResponse> {
        self.state()
            .find(query)
            .filter(|cached| cached.age() < cached.ttl())
    }

    /// Returns the cached or a fresh response, or `None` if no resolver responds.
    pub(super) async fn resolve(self: &Arc<Self>, query: &UpstreamQuery) -> Option<CachedResponse> {
        let (old, pending) = {
            let mut state = self.state();
            let cached = state.find(query);
            match cached {
                Some(cached) if cached.age() < cached.ttl() => return Some(cached),
                cached => (
                    cached.filter(|cached| cached.age() < cached.ttl() + SERVE_STALE_MAX),
                    self.join_or_start_query(&mut state, query),
                ),
            }
        };
        let Some(mut pending) = pending else { return old };
        let response = async {
            // The wait fails if the querying task was dropped at exit.
            pending.wait_for(Option::is_some).await.ok()?.clone().flatten()
        };
        match old {
            None => response.await,
            Some(old) => match tokio::time::timeout(SERVE_STALE_AFTER, response).await {
                Ok(Some(cached)) => Some(cached),
                Ok(None) | Err(_) => Some(old),
            },
        }
    }

    /// Joins or starts the upstream query. Returns `None` if too many queries are in progress.
    fn join_or_start_query(
        self: &Arc<Self>,
        state: &mut State,
        query: &UpstreamQuery,
    ) -> Option<watch::Receiver<Option<Option<CachedResponse>>>> {
        if let Some(pending) = state.in_flight.get(query) {
            return Some(pending.clone());
        }
        if state.in_flight.len() >= IN_FLIGHT_MAX {
            return None;
        }
        let (sender, pending) = watch::channel(None);
        state.in_flight.insert(query.clone(), pending.clone());
        let (forwarder, query) = (Arc::clone(self), query.clone());
        tokio::spawn(async move {
            let response = forwarder.resolvers.query(&query).await;
            let cached = response.map(|response| CachedResponse {
                response: Arc::new(response),
                received_at: Instant::now(),
            });
            let mut state = forwarder.state();
            state.in_flight.remove(&query);
            if let Some(cached) = cached.clone().filter(|cached| !cached.response.is_truncated()) {
                state.insert(query, cached);
            }
            drop(state);
            sender.send_replace(Some(cached));
        });
        Some(pending)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn find(&self, query: &UpstreamQuery) -> Option<CachedResponse> {
        let cached = self
            .new
            .entries
            .get(query)
            .or_else(|| self.old.entries.get(query));
        cached.cloned()
    }

    fn insert(&mut self, query: UpstreamQuery, cached: CachedResponse) {
        if self.new.entries.len() >= GENERATION_ENTRIES_MAX || self.new.bytes >= GENERATION_BYTES_MAX {
            self.old = std::mem::take(&mut self.new);
        }
        self.new.bytes += cached.response.size();
        if let Some(before) = self.new.entries.insert(query, cached) {
            self.new.bytes -= before.response.size();
        }
    }
}

impl CachedResponse {
    pub(super) fn age(&self) -> Duration {
        self.received_at.elapsed()
    }

    fn ttl(&self) -> Duration {
        match self.response.ttl() {
            Some(ttl) => CACHE_TTL_MAX.min(ttl),
            None => NEGATIVE_CACHE_TTL,
        }
    }
}

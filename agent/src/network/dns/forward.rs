//! Forwards queries for names outside the cluster, and caches the responses briefly.
//!
//! Concurrent identical queries share one upstream query. If no resolver responds, an expired response is served for a while
//! (RFC 8767).

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::message::{Asked, Heard};
use super::resolvers::Resolvers;

/// Longest cache time of a response, and the cache time of a negative response.
const KEPT: Duration = Duration::from_secs(30);
const NOTHING_KEPT: Duration = Duration::from_secs(5);
/// How long an expired response is served while no resolver responds.
const STALE: Duration = Duration::from_secs(60);
/// How long to wait for a fresh response before serving the expired one. Clients time out after 5 s.
const STALE_AFTER: Duration = Duration::from_millis(1_500);
/// Responses in each half of the cache. The older half is dropped when the newer half is full.
const HALF_MAX: usize = 5_000;
/// Bytes in each half of the cache; about `HALF_MAX` full datagrams.
const HALF_BYTES_MAX: usize = 6 << 20;
/// Concurrent upstream queries. Each needs a socket.
const ASKED_MAX: usize = 1_000;

/// A cached response and its time of arrival.
#[derive(Clone, Debug)]
pub(super) struct Known {
    pub(super) heard: Arc<Heard>,
    pub(super) at: Instant,
}

/// Forwards queries to the upstream resolvers.
#[derive(Debug)]
pub(super) struct Forwarder {
    resolvers: Resolvers,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    new: Half,
    old: Half,
    /// Upstream queries in progress. The result is `None` if all resolvers fail.
    asked: HashMap<Asked, watch::Receiver<Option<Option<Known>>>>,
}

#[derive(Debug, Default)]
struct Half {
    known: HashMap<Asked, Known>,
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
    pub(super) fn recall(&self, asked: &Asked) -> Option<Known> {
        self.state()
            .find(asked)
            .filter(|known| known.age() < known.life())
    }

    /// Returns the cached or a fresh response, or `None` if no resolver responds.
    pub(super) async fn ask(self: &Arc<Self>, asked: &Asked) -> Option<Known> {
        let (old, coming) = {
            let mut state = self.state();
            let known = state.find(asked);
            match known {
                Some(known) if known.age() < known.life() => return Some(known),
                known => (
                    known.filter(|known| known.age() < known.life() + STALE),
                    self.coming(&mut state, asked),
                ),
            }
        };
        let Some(mut coming) = coming else { return old };
        let heard = async {
            // The wait fails if the querying task was dropped at exit.
            coming.wait_for(Option::is_some).await.ok()?.clone().flatten()
        };
        match old {
            None => heard.await,
            Some(old) => match tokio::time::timeout(STALE_AFTER, heard).await {
                Ok(Some(known)) => Some(known),
                Ok(None) | Err(_) => Some(old),
            },
        }
    }

    /// Joins or starts the upstream query. Returns `None` if too many queries are in progress.
    fn coming(
        self: &Arc<Self>,
        state: &mut State,
        asked: &Asked,
    ) -> Option<watch::Receiver<Option<Option<Known>>>> {
        if let Some(coming) = state.asked.get(asked) {
            return Some(coming.clone());
        }
        if state.asked.len() >= ASKED_MAX {
            return None;
        }
        let (sender, coming) = watch::channel(None);
        state.asked.insert(asked.clone(), coming.clone());
        let (forwarder, asked) = (Arc::clone(self), asked.clone());
        tokio::spawn(async move {
            let heard = forwarder.resolvers.ask(&asked).await;
            let known = heard.map(|heard| Known {
                heard: Arc::new(heard),
                at: Instant::now(),
            });
            let mut state = forwarder.state();
            state.asked.remove(&asked);
            if let Some(known) = known.clone().filter(|known| !known.heard.is_cut()) {
                state.keep(asked, known);
            }
            drop(state);
            sender.send_replace(Some(known));
        });
        Some(coming)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn find(&self, asked: &Asked) -> Option<Known> {
        let known = self.new.known.get(asked).or_else(|| self.old.known.get(asked));
        known.cloned()
    }

    fn keep(&mut self, asked: Asked, known: Known) {
        if self.new.known.len() >= HALF_MAX || self.new.bytes >= HALF_BYTES_MAX {
            self.old = std::mem::take(&mut self.new);
        }
        self.new.bytes += known.heard.bytes();
        if let Some(before) = self.new.known.insert(asked, known) {
            self.new.bytes -= before.heard.bytes();
        }
    }
}

impl Known {
    pub(super) fn age(&self) -> Duration {
        self.at.elapsed()
    }

    fn life(&self) -> Duration {
        match self.heard.ttl() {
            Some(ttl) => KEPT.min(ttl),
            None => NOTHING_KEPT,
        }
    }
}

//! Keeps idle HTTP/1.1 connections for reuse. Opening one costs a round trip to the agent and up to two TLS handshakes.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper::client::conn::http1::SendRequest;
use tokio::sync::oneshot;
use tonic::body::Body;

use super::backends::Backend;
use super::{Route, Tls};

/// Idle connections of a member. At the limit, the oldest is closed.
const IDLE_MAX: usize = 128;
/// An idle connection is closed after this time. Go's servers close theirs after 90 seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Requests with equal keys may share a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PoolKey {
    pub(super) route: Route,
    /// The fingerprint of the TLS settings, so that a changed CA bundle or client certificate takes effect at once.
    tls: Option<[u8; 32]>,
}

impl PoolKey {
    pub(super) fn new(route: &Route, tls: Option<&Tls>) -> Self {
        Self {
            route: route.clone(),
            tls: tls.map(Tls::fingerprint),
        }
    }
}

/// An open connection. Dropping it closes the connection once its response is complete.
pub(super) struct Connection {
    pub(super) sender: SendRequest<Body>,
    /// `None` for a host outside the cluster.
    pub(super) backend: Option<Backend>,
}

struct Idle {
    key: PoolKey,
    connection: Connection,
    /// Dropping it stops the timer of this entry. It is closed once the timer has expired.
    timer: oneshot::Sender<()>,
}

#[derive(Default)]
pub(super) struct Pool {
    /// The oldest first.
    idle: Arc<Mutex<VecDeque<Idle>>>,
    turn: AtomicUsize,
}

impl Pool {
    /// Returns a number that grows with each new connection, for round-robin among endpoints.
    pub(super) fn next_turn(&self) -> usize {
        self.turn.fetch_add(1, Ordering::Relaxed)
    }

    /// Removes and returns the most recently used connection that is open and passes `is_usable`. It closes those that fail.
    pub(super) fn take(
        &self,
        key: &PoolKey,
        is_usable: impl Fn(Option<&Backend>) -> bool,
    ) -> Option<Connection> {
        loop {
            let connection = {
                let mut idle = lock(&self.idle);
                let newest = idle.iter().rposition(|entry| entry.key == *key)?;
                idle.remove(newest)?.connection
            };
            if connection.sender.is_ready() && is_usable(connection.backend.as_ref()) {
                return Some(connection);
            }
        }
    }

    /// Adds a connection once its response has been read. A connection that was closed or upgraded never becomes ready.
    pub(super) fn keep_when_ready(&self, key: PoolKey, mut connection: Connection) {
        let idle = self.idle.clone();
        tokio::spawn(async move {
            if connection.sender.ready().await.is_err() {
                return;
            }
            let (timer, removed) = oneshot::channel();
            {
                let mut idle = lock(&idle);
                if idle.len() >= IDLE_MAX {
                    idle.pop_front();
                }
                idle.push_back(Idle {
                    key,
                    connection,
                    timer,
                });
            }
            let has_expired = tokio::time::timeout(IDLE_TIMEOUT, removed).await.is_err();
            if has_expired {
                lock(&idle).retain(|entry| !entry.timer.is_closed());
            }
        });
    }
}

fn lock(idle: &Mutex<VecDeque<Idle>>) -> MutexGuard<'_, VecDeque<Idle>> {
    idle.lock().unwrap_or_else(PoisonError::into_inner)
}

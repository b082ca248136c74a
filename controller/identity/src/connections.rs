//! The limits on the connections of one listener.
//!
//! A connection passes through up to three pools before its client is authenticated. Each pool evicts only its own connections,
//! so a flood of silent connections cannot interrupt a handshake, and a flood of handshakes cannot interrupt a join.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use daemon::connection_pool::{Limits, Pool};

use crate::member_certificate::ClientAuth;
use crate::principal::Identity;

/// The limits of each of the two handshake pools. A connection there buffers at most one handshake message of 64 KiB.
const HANDSHAKES_MAX: Limits = Limits {
    total: 512,
    per_source: 256,
};
/// The limits for connections without a valid certificate. Each has the buffers of an HTTP/2 connection.
const UNAUTHENTICATED_MAX: Limits = Limits {
    total: 512,
    per_source: 256,
};
/// Maximum number of connections of one node, member or user.
pub(crate) const PER_IDENTITY_MAX: usize = 1024;

/// The connections of one listener.
#[derive(Debug)]
pub(crate) struct Connections {
    /// Accepted, and without a complete ClientHello.
    pub(crate) silent: Pool,
    /// Between the ClientHello and the end of the handshake.
    pub(crate) handshaking: Pool,
    /// Established without a certificate, or with a revoked or expired certificate, and without a bearer token.
    pub(crate) unauthenticated: Pool,
    pub(crate) authenticated: ConnectionCounts,
}

impl Connections {
    /// `authenticated_max` limits the connections of authenticated clients.
    pub(crate) fn new(authenticated_max: usize, client_auth: ClientAuth) -> Self {
        Self {
            silent: Pool::new(HANDSHAKES_MAX),
            handshaking: Pool::new(HANDSHAKES_MAX),
            unauthenticated: Pool::new(UNAUTHENTICATED_MAX),
            authenticated: ConnectionCounts::new(authenticated_max, client_auth),
        }
    }

    /// Gives priority to later handshakes from this address, which belongs to a member or a node.
    pub(crate) fn prefer(&self, address: IpAddr) {
        self.silent.prefer(address);
        self.handshaking.prefer(address);
    }

    /// Closes one connection of each pool, to free file descriptors.
    pub(crate) fn shed(&self) {
        for pool in [&self.silent, &self.handshaking, &self.unauthenticated] {
            pool.evict_one();
        }
    }
}

/// Counts the connections of authenticated clients. Clones share the counts.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionCounts {
    total_max: usize,
    client_auth: ClientAuth,
    open: Arc<Mutex<OpenCounts>>,
}

#[derive(Debug, Default)]
struct OpenCounts {
    total: usize,
    /// The connections of clients that may not use the reserved part of the limit; see `ConnectionCounts::admit`.
    ordinary: usize,
    by_identity: HashMap<String, usize>,
}

/// One counted connection. Dropping it lowers the counts.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    counts: ConnectionCounts,
    identity: String,
    ordinary: bool,
}

impl ConnectionCounts {
    pub(crate) fn new(total_max: usize, client_auth: ClientAuth) -> Self {
        Self {
            total_max,
            client_auth,
            open: Arc::default(),
        }
    }

    /// Counts one more connection. Returns `None` at a limit.
    pub(crate) fn admit(&self, identity: &Identity) -> Option<ConnectionPermit> {
        let is_member = matches!(identity, Identity::Member(_));
        let (may_use_reserve, ordinary_max) = match self.client_auth {
            // The peer port refuses every call of a non-member. Such a client needs a connection only to receive that error.
            ClientAuth::Required => (is_member, self.total_max.div_ceil(8)),
            ClientAuth::Optional => (
                is_member || matches!(identity, Identity::Node(_)) || identity.is_admin(),
                self.total_max - self.total_max / 4,
            ),
        };
        let (identity, ordinary) = (identity.to_string(), !may_use_reserve);
        let mut open = self.lock();
        let own = open.by_identity.get(&identity).copied().unwrap_or(0);
        if open.total >= self.total_max
            || own >= PER_IDENTITY_MAX
            || (ordinary && open.ordinary >= ordinary_max)
        {
            return None;
        }
        open.total += 1;
        open.ordinary += usize::from(ordinary);
        open.by_identity.insert(identity.clone(), own + 1);
        Some(ConnectionPermit {
            counts: self.clone(),
            identity,
            ordinary,
        })
    }

    #[cfg(test)]
    pub(crate) fn count(&self, identity: &str) -> usize {
        self.lock().by_identity.get(identity).copied().unwrap_or(0)
    }

    fn lock(&self) -> MutexGuard<'_, OpenCounts> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut open = self.counts.lock();
        open.total -= 1;
        open.ordinary -= usize::from(self.ordinary);
        if let Some(own) = open.by_identity.get_mut(&self.identity) {
            *own -= 1;
            if *own == 0 {
                open.by_identity.remove(&self.identity);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::principal::ADMINS;

    fn user(name: &str, groups: &[&str]) -> Identity {
        Identity::User {
            name: name.to_owned(),
            groups: groups.iter().map(|&group| group.to_owned()).collect(),
        }
    }

    fn fill(counts: &ConnectionCounts, identity: &Identity) -> Vec<ConnectionPermit> {
        std::iter::from_fn(|| counts.admit(identity)).collect()
    }

    #[test]
    fn users_leave_a_quarter_of_the_api_port_to_nodes_and_administrators() {
        let counts = ConnectionCounts::new(16, ClientAuth::Optional);
        let users = fill(&counts, &user("ann", &[]));
        assert_eq!(users.len(), 12);
        assert!(counts.admit(&user("bob", &[])).is_none());
        assert!(counts.admit(&user("root", &[ADMINS])).is_some());
        assert_eq!(fill(&counts, &Identity::Node("n1".to_owned())).len(), 4);
        drop(users);
        assert_eq!(fill(&counts, &user("bob", &[])).len(), 12);
    }

    #[test]
    fn nodes_and_users_cannot_fill_the_peer_port() {
        let counts = ConnectionCounts::new(16, ClientAuth::Required);
        let node = fill(&counts, &Identity::Node("n1".to_owned()));
        assert_eq!(node.len(), 2);
        assert!(counts.admit(&user("root", &[ADMINS])).is_none());
        assert_eq!(fill(&counts, &Identity::Member(2)).len(), 14);
    }
}

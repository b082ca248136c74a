//! The aggregation layer: the API groups that APIServices delegate to servers in pods.

use crate::raft::Node;
use crate::security::authorities::Authorities;
use crate::tunnel::Tunnel;

/// A member's client for aggregated APIs. Clones share their caches.
#[derive(Clone)]
pub(crate) struct Aggregator {
    node: Node,
    tunnel: Tunnel,
    authorities: Authorities,
}

impl Aggregator {
    pub(crate) fn new(node: Node, tunnel: Tunnel, authorities: Authorities) -> Self {
        Self {
            node,
            tunnel,
            authorities,
        }
    }
}

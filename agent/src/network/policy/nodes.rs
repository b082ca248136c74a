//! The source addresses of other nodes, as NetworkPolicies match them.
//!
//! A node does not reach remote pods from its own address. Its own connections, the ingress controller's connections and
//! forwarded node port traffic leave from its tunnel address. Its connections to a Service leave from its bridge address.
//! An `ipBlock` that contains the node's address therefore matches these two addresses as well.

use std::net::Ipv4Addr;

use model::kinds::network_policy::block_contains;
use proto::v1::IpBlock;

use super::{Elements, Key};
use crate::network::nft::Data;
use crate::network::{Peer, gateway};

/// The nodes that a rule admits.
#[derive(Clone, Debug)]
pub(super) enum AllowedNodes {
    All,
    /// Nodes whose address is in one of these blocks.
    Within(Vec<IpBlock>),
}

impl AllowedNodes {
    /// Returns all source addresses of the admitted nodes.
    pub(super) fn elements(&self, peers: &[Peer]) -> Elements {
        let admitted = peers.iter().filter(|peer| self.contains(peer.address));
        let sources = admitted.flat_map(|peer| [peer.address, peer.range.network(), gateway(peer.range)]);
        sources
            .map(|address| (Key::Address(address), Data::None))
            .collect()
    }

    fn contains(&self, address: Ipv4Addr) -> bool {
        match self {
            Self::All => true,
            Self::Within(blocks) => blocks.iter().any(|block| block_contains(block, address.into())),
        }
    }
}

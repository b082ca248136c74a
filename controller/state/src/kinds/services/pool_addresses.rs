//! Conflicts between pool addresses, the addresses of nodes, and `externalIPs`.

use std::net::Ipv4Addr;

use model::kinds::address_pool::AddressRange;
use proto::v1::Service;

use super::{Allocation, ServiceIndex, service_key};
use crate::key::ObjectKey;
use crate::kinds::address_pools::PoolIndex;

impl ServiceIndex {
    /// Returns the index of pool addresses.
    pub fn pools(&self) -> &PoolIndex {
        &self.pools
    }

    /// Returns a node whose address is in a range.
    pub(crate) fn node_in(&self, range: AddressRange) -> Option<(Ipv4Addr, &str)> {
        self.holders
            .first_node_from(range.first)
            .filter(|(address, _)| range.contains(*address))
    }

    /// Whether a Service may get this pool address: no node and no other Service uses it.
    pub(crate) fn is_address_free(&self, address: Ipv4Addr, service: &Service) -> bool {
        let is_other = |holder: &ObjectKey| service_key(service).as_ref() != Some(holder);
        if self.pools.holder(address).is_some_and(is_other)
            || self.holders.node_with_address(address).is_some()
        {
            return false;
        }
        let claims = self
            .allocations
            .range(Allocation::ExternalPort(address, 0, String::new())..);
        let mut claims = claims
            .take_while(|(claim, _)| matches!(claim, Allocation::ExternalPort(at, ..) if *at == address));
        !claims.any(|(_, holder)| is_other(holder))
    }

    /// Returns the reason why a Service may not list this address in `externalIPs`.
    pub(super) fn external_ip_error(&self, service: &ObjectKey, address: Ipv4Addr) -> Option<String> {
        if let Some(node) = self.holders.node_with_address(address) {
            return Some(format!(
                "{address} is the address of node {node}: remove it; with type: LoadBalancer the service is reached there"
            ));
        }
        let holder = self.pools.holder(address).filter(|holder| *holder != service)?;
        let (namespace, name) = (holder.namespace(), holder.name());
        Some(format!(
            "{address} is the pool address of service {namespace}/{name}: remove it"
        ))
    }
}

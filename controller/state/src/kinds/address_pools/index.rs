//! The index of Services by pool address.

use std::net::Ipv4Addr;

use imbl::{OrdMap, OrdSet};
use model::annotations::load_balancer::AddressRequest;
use model::kinds::address_pool::AddressRange;
use model::kinds::service::may_use_pool;
use proto::v1::Service;

use super::{assignment, pool_address};
use crate::key::ObjectKey;

/// The Services that have or want a pool address. A clone shares everything with the original.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PoolIndex {
    holders: OrdMap<Ipv4Addr, ObjectKey>,
    waiting: OrdSet<ObjectKey>,
}

impl PoolIndex {
    /// Updates the index after a Service was created, changed or removed.
    pub(crate) fn update(&mut self, key: &ObjectKey, old: Option<&Service>, new: Option<&Service>) {
        let [was, is] = [old, new].map(|service| service.and_then(pool_address));
        if was != is {
            if let Some(address) = was.filter(|address| self.holder(*address) == Some(key)) {
                self.holders.remove(&address);
            }
            self.holders.extend(is.map(|address| (address, key.clone())));
        }
        match is.is_none() && new.is_some_and(wants_address) {
            true => self.waiting.insert(key.clone()),
            false => self.waiting.remove(key),
        };
    }

    /// Returns the Service that has this address.
    pub fn holder(&self, address: Ipv4Addr) -> Option<&ObjectKey> {
        self.holders.get(&address)
    }

    /// Returns the Services that have an address.
    pub fn holders(&self) -> impl Iterator<Item = &ObjectKey> {
        self.holders.values()
    }

    /// Returns the Services that wait for an address, or that request one while the nodes serve them.
    pub fn waiting(&self) -> impl Iterator<Item = &ObjectKey> {
        self.waiting.iter()
    }

    /// Returns the Services whose address is in a range.
    pub(super) fn assigned_in(&self, range: AddressRange) -> impl Iterator<Item = &ObjectKey> {
        self.holders.range(range.first..=range.last).map(|(_, key)| key)
    }
}

fn wants_address(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(may_use_pool)
        && (assignment(service).is_some() || AddressRequest::from_service(service).is_explicit())
}

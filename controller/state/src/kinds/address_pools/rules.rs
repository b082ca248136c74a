//! The rules for AddressPools and their Services that depend on other objects. No write may take a verified address from its Service
//! without giving it another one.

use model::kinds::address_pool::{AddressRange, contains, ranges};
use model::kinds::service::{CONTROL_PLANE_CLASS, has_system_class};
use proto::Feature;
use proto::v1::object::Object as Any;
use proto::v1::{AddressPool, Object, Service};

use super::{Placement, SYSTEM_NAMESPACE, verified_address};
use crate::key::ObjectKey;
use crate::store::State;

impl State {
    /// Returns the reason why a write of an AddressPool or a Service is rejected.
    pub(crate) fn address_pool_error(&self, object: &Object) -> Option<String> {
        match object.object.as_ref()? {
            Any::AddressPool(pool) => self.pool_error(pool),
            Any::Service(service) if self.supports(Feature::AddressPools) => {
                system_class_error(service).or_else(|| self.lost_address_error(service))
            }
            _ => None,
        }
    }

    /// Returns the reason why the object with this key cannot be deleted, if it is an AddressPool.
    pub(crate) fn pool_deletion_error(&self, key: &ObjectKey) -> Option<String> {
        let pool = self.records.get(key)?.typed::<AddressPool>()?;
        let user = self.dropped_address(pool, &AddressPool::default())?;
        Some(format!("{key} is in use, {user}"))
    }

    fn pool_error(&self, pool: &AddressPool) -> Option<String> {
        let name = pool.metadata.as_ref()?.name.as_str();
        let stored = self.address_pool(name);
        // A node that has joined with an address of the pool must not block changes of other fields.
        let is_new =
            |range: &AddressRange| stored.is_none_or(|stored| ranges(stored).all(|old| old != *range));
        let mut new = ranges(pool).enumerate().filter(|(_, range)| is_new(range));
        let overlap = new.find_map(|(index, range)| {
            let other = self.overlap(name, range)?;
            Some(format!(
                "spec.addresses[{index}]: {range} overlaps {other}: choose unused addresses"
            ))
        });
        overlap.or_else(|| {
            Some(format!(
                "spec.addresses: {}",
                self.dropped_address(stored?, pool)?
            ))
        })
    }

    /// Describes another use of addresses in a range of this pool.
    fn overlap(&self, pool: &str, range: AddressRange) -> Option<String> {
        let settings = self.settings()?;
        for (purpose, cidr) in [("pod", &settings.pod_cidr), ("Service", &settings.service_cidr)] {
            if AddressRange::parse(cidr).is_ok_and(|other| other.overlaps(range)) {
                return Some(format!("the {purpose} CIDR {cidr}"));
            }
        }
        if let Some((address, node)) = self.services().node_in(range) {
            return Some(format!("the address {address} of node {node}"));
        }
        let mut others = self.address_pools().filter(|(name, _)| *name != pool);
        others.find_map(|(name, other)| {
            let common = ranges(other).find(|other| other.overlaps(range))?;
            Some(format!("{common} of the AddressPool {name}"))
        })
    }

    /// Describes a verified address that is in the pool `old`, but not in `new`.
    fn dropped_address(&self, old: &AddressPool, new: &AddressPool) -> Option<String> {
        let mut users = ranges(old).flat_map(|range| self.services().pools().assigned_in(range));
        users.find_map(|key| {
            let address = verified_address(self.records.get(key)?.typed()?)?;
            let (namespace, name) = (key.namespace(), key.name());
            (!contains(new, address)).then(|| {
                format!("service {namespace}/{name} has the address {address}: delete that Service or give it another address first")
            })
        })
    }

    /// A mistyped `loadBalancerIP` must not interrupt the traffic of a Service.
    fn lost_address_error(&self, service: &Service) -> Option<String> {
        let address = verified_address(self.stored_service(service)?)?;
        match self.place_service(service) {
            Placement::Pending(cause) => Some(format!(
                "the Service would lose its address {address} and get no other, because {cause}"
            )),
            Placement::Unpooled | Placement::Assigned { .. } => None,
        }
    }
}

fn system_class_error(service: &Service) -> Option<String> {
    let spec = service.spec.as_ref().filter(|spec| has_system_class(spec))?;
    let class = spec.load_balancer_class.as_str();
    if class == CONTROL_PLANE_CLASS && service.metadata.as_ref()?.namespace != SYSTEM_NAMESPACE {
        return Some(format!(
            "spec.loadBalancerClass: {class} is allowed only in the namespace {SYSTEM_NAMESPACE}"
        ));
    }
    if !spec.selector.is_empty() {
        return Some(format!(
            "spec.selector: a Service of the class {class} selects no pods: remove it"
        ));
    }
    let index = spec.ports.iter().position(|port| port.protocol != "TCP")?;
    Some(format!(
        "spec.ports[{index}].protocol: the class {class} supports only TCP"
    ))
}

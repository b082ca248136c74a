//! AddressPools, and the addresses that LoadBalancer Services get from them.
//!
//! A Service's `status.assignment` is the only record of its address. Apply decides it at every write of the Service, so Raft's order
//! keeps an address from being allocated twice. When the decision would differ, for example because an address was freed, the leader writes
//! the Service again. The leader also chooses the node that announces the address.
//!
//! | file | job |
//! |---|---|
//! | `placement.rs` | decides which address a Service gets |
//! | `rules.rs` | rejects writes that conflict with other objects, or that would take an address away |
//! | `index.rs` | finds Services by address |

mod index;
mod placement;
mod rules;

use std::net::Ipv4Addr;

use model::Kind;
use model::kinds::address_pool::ranges;
use model::kinds::service::{CONTROL_PLANE_CLASS, INGRESS_CLASS};
use proto::v1::{AddressAssignment, AddressPool, AddressPoolStatus, Service, ServiceStatus};

pub use index::PoolIndex;
pub use placement::{PendingCause, Placement};

use crate::key::ObjectKey;
use crate::record::controller_ref;
use crate::store::State;

/// The namespace of the Services that stand for the whole cluster: the control plane, and all Ingresses.
pub const SYSTEM_NAMESPACE: &str = "kube-system";

/// Returns the record of a Service that has a pool address or waits for one.
pub fn assignment(service: &Service) -> Option<&AddressAssignment> {
    service.status.as_ref()?.assignment.as_ref()
}

/// Returns the pool address that is allocated to a Service.
pub fn pool_address(service: &Service) -> Option<Ipv4Addr> {
    assignment(service)?.address.parse().ok()
}

/// Returns a Service's pool address once a node has found it unused. Clients may depend on it from then on.
pub fn verified_address(service: &Service) -> Option<Ipv4Addr> {
    pool_address(service).filter(|_| assignment(service).is_some_and(|assigned| assigned.verified))
}

/// Returns the address of a Service that serves all Ingresses. A Service with an owner serves only that owner, a Gateway.
pub fn shared_ingress_address(service: &Service) -> Option<Ipv4Addr> {
    let meta = service.metadata.as_ref()?;
    let is_shared = meta.namespace == SYSTEM_NAMESPACE && controller_ref(&meta.owner_references).is_none();
    verified_address(service).filter(|_| is_shared && class(service) == INGRESS_CLASS)
}

/// Restores the stored assignment in a status that the leader computed from an earlier state.
pub(crate) fn keep_newer_assignment(new: &mut ServiceStatus, old: &ServiceStatus) {
    let is_current = match (&new.assignment, &old.assignment) {
        (Some(new), Some(old)) => {
            let is_same_epoch = new.epoch == old.epoch && new.announcer == old.announcer;
            (&new.pool, &new.address) == (&old.pool, &old.address) && (is_same_epoch || new.epoch > old.epoch)
        }
        (new, old) => new == old,
    };
    if !is_current {
        new.assignment.clone_from(&old.assignment);
    }
}

impl State {
    /// Returns the AddressPool with this name.
    pub fn address_pool(&self, name: &str) -> Option<&AddressPool> {
        self.records
            .get(&ObjectKey::new(Kind::AddressPool, "", name))?
            .typed()
    }

    /// Counts the assigned and the available addresses of a pool.
    pub fn pool_usage(&self, pool: &AddressPool) -> AddressPoolStatus {
        let index = self.services().pools();
        let assigned = ranges(pool).flat_map(|range| index.assigned_in(range)).count();
        let size = ranges(pool).flat_map(|range| range.addresses()).count();
        let count = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
        AddressPoolStatus {
            assigned: count(assigned),
            available: count(size.saturating_sub(assigned)),
        }
    }

    /// Returns the pool addresses of the built-in ingress controller. Without any, clients use the addresses of the nodes.
    pub fn ingress_pool_addresses(&self) -> Vec<Ipv4Addr> {
        self.system_services()
            .filter_map(shared_ingress_address)
            .collect()
    }

    /// Returns the pool addresses of the control plane, including those that are not verified yet.
    pub fn control_plane_addresses(&self) -> Vec<Ipv4Addr> {
        let services = self.system_services();
        let services = services.filter(|service| class(service) == CONTROL_PLANE_CLASS);
        services.filter_map(pool_address).collect()
    }

    fn system_services(&self) -> impl Iterator<Item = &Service> {
        let entries = self.entries(Kind::Service, Some(SYSTEM_NAMESPACE), None);
        entries.filter_map(|(_, record)| record.typed())
    }

    /// Returns all pools, ordered by name.
    fn address_pools(&self) -> impl Iterator<Item = (&str, &AddressPool)> {
        let entries = self.entries(Kind::AddressPool, None, None);
        entries.filter_map(|(key, record)| Some((key.name(), record.typed()?)))
    }
}

fn class(service: &Service) -> &str {
    service.spec.as_ref().map_or("", |spec| &spec.load_balancer_class)
}

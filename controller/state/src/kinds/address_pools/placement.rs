//! Decides which pool address a Service gets.
//!
//! * A Service keeps its address while that satisfies its request.
//! * A Service that requests an address or a pool gets it, or waits.
//! * Another Service gets the first free address of the pools with `autoAssign`. Without such a pool, the nodes serve it.
//! * A pool with namespace rules gives new addresses only to those namespaces, which use it before the open pools, as in MetalLB
//!   (`pinnedPoolsForService`).
//! * A Service that the nodes already serve has clients at their addresses. It moves only on request, and only if it gets an address.

use std::net::Ipv4Addr;

use model::annotations::load_balancer::AddressRequest;
use model::kinds::address_pool::{assigns_automatically, contains, ranges};
use model::kinds::service::{has_system_class, may_use_pool};
use model::selector::Labels;
use model::text::excerpt;
use proto::Feature;
use proto::v1::{AddressAssignment, AddressPool, Service};

use super::{assignment, pool_address};
use crate::kinds::services::holds_balancer_ports;
use crate::store::State;

/// The address at which the built-in load balancer serves a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Placement {
    /// The Service uses no pool. If it is a LoadBalancer without a class, the nodes serve it at their own addresses.
    Unpooled,
    /// The Service waits for an address.
    Pending(PendingCause),
    /// The Service has an address.
    Assigned {
        /// The name of the pool.
        pool: String,
        /// The address.
        address: Ipv4Addr,
    },
}

/// The reason why a Service gets no address. The messages name no other Service, because it may be in another tenant's namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PendingCause {
    /// No pool has `autoAssign`.
    NoAutomaticPool,
    /// The requested pool does not exist.
    UnknownPool(String),
    /// The requested pool, or the pool of the requested address, is reserved for other namespaces.
    Reserved(String),
    /// These pools have no free address.
    Exhausted(Vec<String>),
    /// The requested address is in no pool, or not in the requested pool.
    OutsidePool {
        /// The address, as written.
        address: String,
        /// The requested pool.
        pool: Option<String>,
    },
    /// A node or another Service has the requested address.
    Taken(Ipv4Addr),
}

impl PendingCause {
    /// Returns the reason for conditions and events.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::NoAutomaticPool | Self::UnknownPool(_) => "NoAddressPool",
            Self::Reserved(_) => "AddressPoolReserved",
            Self::Exhausted(_) => "AddressPoolExhausted",
            Self::OutsidePool { .. } => "AddressNotInPool",
            Self::Taken(_) => "AddressTaken",
        }
    }
}

impl std::fmt::Display for PendingCause {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NoAutomaticPool => write!(f, "no AddressPool assigns addresses automatically"),
            Self::UnknownPool(pool) => write!(f, "the AddressPool {} does not exist", excerpt(pool)),
            Self::Reserved(pool) => write!(f, "the AddressPool {pool} is reserved for other namespaces"),
            Self::Exhausted(pools) => {
                write!(f, "no address is free in the AddressPool {}", pools.join(" or "))
            }
            Self::OutsidePool { address, pool } => {
                write!(f, "the requested address {} is ", excerpt(address))?;
                match pool {
                    Some(pool) => write!(f, "not in the AddressPool {pool}"),
                    None => write!(f, "in no AddressPool"),
                }
            }
            Self::Taken(address) => write!(
                f,
                "the requested address {address} belongs to a node or to another Service, and Services cannot share an address"
            ),
        }
    }
}

impl Placement {
    /// Whether the status of a Service records this placement.
    pub fn is_recorded_in(&self, service: &Service) -> bool {
        match (self, assignment(service)) {
            (Self::Unpooled, stored) => stored.is_none(),
            (Self::Pending(_), stored) => stored.is_some_and(|stored| stored.address.is_empty()),
            (Self::Assigned { pool, address }, stored) => {
                stored.is_some_and(|stored| stored.pool == *pool) && pool_address(service) == Some(*address)
            }
        }
    }
}

impl State {
    /// Returns the placement that a write of this Service would record.
    pub fn place_service(&self, service: &Service) -> Placement {
        let spec = service.spec.as_ref();
        let Some(spec) = spec.filter(|spec| may_use_pool(spec) && self.supports(Feature::AddressPools))
        else {
            return Placement::Unpooled;
        };
        let (request, stored) = (
            AddressRequest::from_service(service),
            self.stored_service(service),
        );
        if let Some(kept) = stored.and_then(|stored| self.current_placement(stored, request)) {
            return kept;
        }
        let is_at_nodes = !has_system_class(spec) && stored.is_some_and(holds_balancer_ports);
        let wants_pool = match request.is_explicit() {
            _ if has_system_class(spec) => true,
            true => self.address_pools().next().is_some(),
            false => {
                !is_at_nodes
                    && self
                        .address_pools()
                        .any(|(_, pool)| assigns_automatically(pool) && self.pool_allows(pool, service))
            }
        };
        match wants_pool.then(|| self.find_address(service, request)) {
            Some(Ok((pool, address))) => Placement::Assigned {
                pool: pool.to_owned(),
                address,
            },
            Some(Err(cause)) if !is_at_nodes => Placement::Pending(cause),
            Some(Err(_)) | None => Placement::Unpooled,
        }
    }

    /// Sets `status.assignment` of a Service that is about to be stored.
    pub(crate) fn assign_pool_address(&self, service: &mut Service) {
        let placement = self.place_service(service);
        if placement.is_recorded_in(service) {
            return;
        }
        service.status.get_or_insert_default().assignment = match placement {
            Placement::Unpooled => None,
            Placement::Pending(_) => Some(AddressAssignment::default()),
            Placement::Assigned { pool, address } => Some(AddressAssignment {
                pool,
                address: address.to_string(),
                ..AddressAssignment::default()
            }),
        };
    }

    /// Returns the placement of a stored Service, if it has an address that satisfies the request.
    fn current_placement(&self, stored: &Service, request: AddressRequest) -> Option<Placement> {
        let (pool, address) = (&assignment(stored)?.pool, pool_address(stored)?);
        let is_valid = contains(self.address_pool(pool)?, address)
            && request.pool.is_none_or(|requested| requested == pool)
            && request
                .address
                .is_none_or(|requested| requested.parse() == Ok(address));
        is_valid.then(|| Placement::Assigned {
            pool: pool.clone(),
            address,
        })
    }

    /// Whether the namespace rules of a pool allow a Service.
    fn pool_allows(&self, pool: &AddressPool, service: &Service) -> bool {
        let is_selected = || {
            let (spec, name) = (pool.spec.as_ref()?, &service.metadata.as_ref()?.namespace);
            if spec.namespaces.contains(name) {
                return Some(true);
            }
            let selector = Labels::from_selector(spec.namespace_selector.as_ref()?).ok()?;
            Some(selector.matches(&self.namespace(name)?.metadata.as_ref()?.labels))
        };
        is_open(pool) || is_selected() == Some(true)
    }

    /// Whether an address is in a pool that excludes the namespace of a Service.
    pub fn is_reserved_address(&self, address: Ipv4Addr, service: &Service) -> bool {
        self.address_pools()
            .any(|(_, pool)| contains(pool, address) && !self.pool_allows(pool, service))
    }

    /// Finds a free address for a request, and returns it with the name of its pool.
    pub(crate) fn find_address(
        &self,
        service: &Service,
        request: AddressRequest,
    ) -> Result<(&str, Ipv4Addr), PendingCause> {
        let is_eligible = |(name, pool): &(&str, &AddressPool)| match request.pool {
            _ if pool
                .metadata
                .as_ref()
                .is_some_and(|meta| meta.deletion_timestamp.is_some()) =>
            {
                false
            }
            Some(requested) => requested == *name,
            None => {
                request.address.is_some() || (assigns_automatically(pool) && self.pool_allows(pool, service))
            }
        };
        let mut pools: Vec<(&str, &AddressPool)> = self.address_pools().filter(is_eligible).collect();
        pools.sort_by_key(|(_, pool)| is_open(pool));
        let address = request.address.and_then(|text| text.parse().ok());
        let requested = pools
            .iter()
            .find(|(_, pool)| request.pool.is_some() || address.is_some_and(|it| contains(pool, it)));
        if let Some((name, _)) = requested.filter(|(_, pool)| !self.pool_allows(pool, service)) {
            return Err(PendingCause::Reserved((*name).to_owned()));
        }
        let is_free = |address: &Ipv4Addr| self.services().is_address_free(*address, service);
        match (request.pool, request.address) {
            (Some(pool), _) if pools.is_empty() => Err(PendingCause::UnknownPool(pool.to_owned())),
            (_, None) if pools.is_empty() => Err(PendingCause::NoAutomaticPool),
            (_, None) => {
                let free = pools.iter().find_map(|(name, pool)| {
                    let addresses = ranges(pool).flat_map(|range| range.addresses());
                    Some((*name, addresses.filter(is_host_address).find(is_free)?))
                });
                let names = || pools.iter().map(|(name, _)| (*name).to_owned()).collect();
                free.ok_or_else(|| PendingCause::Exhausted(names()))
            }
            (pool, Some(text)) => {
                let found = text.parse().ok().and_then(|address| {
                    let (name, _) = pools.iter().find(|(_, pool)| contains(pool, address))?;
                    Some((*name, address))
                });
                match found {
                    Some((_, address)) if !is_free(&address) => Err(PendingCause::Taken(address)),
                    Some(found) => Ok(found),
                    None => Err(PendingCause::OutsidePool {
                        address: text.to_owned(),
                        pool: pool.map(str::to_owned),
                    }),
                }
            }
        }
    }
}

/// Whether a pool has no namespace rules.
fn is_open(pool: &AddressPool) -> bool {
    let spec = pool.spec.as_ref();
    spec.is_none_or(|spec| spec.namespaces.is_empty() && spec.namespace_selector.is_none())
}

/// Addresses that end in .0 or .255 are usually the network or broadcast address, which a CIDR such as 192.0.2.240/28 includes. A Service
/// gets one only on request.
fn is_host_address(address: &Ipv4Addr) -> bool {
    !matches!(address.octets()[3], 0 | 255)
}

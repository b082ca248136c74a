//! Warnings for LoadBalancer Services that do not get the ports or the address that they request, and for AddressPools that leave
//! existing Services at the nodes' addresses.

use model::annotations::load_balancer::{AddressRequest, POOL};
use model::kinds::address_pool::assigns_automatically;
use model::kinds::service::uses_built_in_balancer;
use model::{Kind, object};
use proto::v1::{AddressPool, Object, Service};

use super::{FieldWarning, WarningContext};
use crate::kinds::address_pools::Placement;
use crate::kinds::nodes::load_balancer_address;
use crate::kinds::services::{PortHolder, holds_balancer_ports};
use crate::store::State;

impl WarningContext<'_> {
    pub(super) fn blocked_port_warning(&self, applied: &Object) -> Option<FieldWarning> {
        let service =
            object::of::<Service>(applied).filter(|service| self.state.may_wait_for_ports(service))?;
        let is_at_nodes = self.state.place_service(service) == Placement::Unpooled;
        let blocked = self.state.blocked_port(service).filter(|_| is_at_nodes)?;
        let until = "until all of its ports are free";
        let (cause, until) = match &blocked.holder {
            PortHolder::Reserved(_) => (blocked.to_string(), "unless you choose another port"),
            PortHolder::Object(key) if self.can_read(key) => (blocked.to_string(), until),
            PortHolder::Object(_) => (format!("port {} of the nodes is in use", blocked.port), until),
        };
        let message = format!("{cause}: the Service's external address is pending {until}");
        Some((format!("spec.ports[{}].port", blocked.index), message))
    }
}

pub(super) fn warning(state: &State, applied: &Object) -> Option<FieldWarning> {
    if let Some(pool) = object::of::<AddressPool>(applied) {
        return unmoved_services_warning(state, pool);
    }
    let service = object::of::<Service>(applied)?;
    let request = AddressRequest::from_service(service);
    let path = match service.spec.as_ref()?.load_balancer_ip.as_str() {
        "" if request.is_explicit() => "metadata.annotations",
        "" => "spec.type",
        _ => "spec.loadBalancerIP",
    };
    let message = match state.place_service(service) {
        Placement::Assigned { .. } => return None,
        Placement::Pending(cause) => format!("{cause}: the Service's external address is pending"),
        Placement::Unpooled if state.count(Kind::AddressPool) == 0 => {
            return unrouted_address_warning(state, service);
        }
        Placement::Unpooled if request.is_explicit() && holds_balancer_ports(service) => {
            let cause = state.find_address(service, request).err()?;
            format!("{cause}: the nodes keep serving the Service at their own addresses")
        }
        Placement::Unpooled => return None,
    };
    Some((path.to_owned(), message))
}

/// A pool does not move the Services that the nodes already serve, which its author may expect.
fn unmoved_services_warning(state: &State, pool: &AddressPool) -> Option<FieldWarning> {
    let name = &pool
        .metadata
        .as_ref()
        .filter(|_| assigns_automatically(pool))?
        .name;
    let services = state.entries(Kind::Service, None, None);
    let services = services.filter_map(|(_, record)| record.typed::<Service>());
    let stays = |service: &&Service| {
        holds_balancer_ports(service) && state.place_service(service) == Placement::Unpooled
    };
    let count = services.filter(stays).count();
    (count > 0).then(|| {
        let message = format!(
            "existing LoadBalancer Services ({count}) stay at the nodes' addresses; to move one to this pool, give it the annotation {POOL}: {name}"
        );
        ("spec.autoAssign".to_owned(), message)
    })
}

fn unrouted_address_warning(state: &State, service: &Service) -> Option<FieldWarning> {
    let spec = service.spec.as_ref()?;
    let requested = spec.load_balancer_ip.as_str();
    let is_one = uses_built_in_balancer(spec) && !requested.is_empty();
    if !is_one
        || state
            .nodes()
            .filter_map(load_balancer_address)
            .any(|address| address == requested)
    {
        return None;
    }
    let message = format!(
        "Bulkhead does not route {requested} to the nodes: they serve the Service at their own addresses; create an AddressPool that \
         has it, or if your network routes {requested} to them, set externalIPs: [{requested}]"
    );
    Some(("spec.loadBalancerIP".to_owned(), message))
}

//! Warnings for LoadBalancer Services whose port is in use, or whose `loadBalancerIP` is not the address of a node.

use model::kinds::service::uses_built_in_balancer;
use model::object;
use proto::v1::{Object, Service};

use super::{FieldWarning, WarningContext};
use crate::kinds::nodes::load_balancer_address;
use crate::kinds::services::PortHolder;
use crate::store::State;

impl WarningContext<'_> {
    pub(super) fn blocked_port_warning(&self, applied: &Object) -> Option<FieldWarning> {
        let service =
            object::of::<Service>(applied).filter(|service| self.state.may_wait_for_ports(service))?;
        let blocked = self.state.blocked_port(service)?;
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
    let spec = object::of::<Service>(applied)?.spec.as_ref()?;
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
        "Bulkhead does not route {requested} to the nodes: they serve the Service at their own addresses; if your network routes {requested} to \
         them, set externalIPs: [{requested}]"
    );
    Some(("spec.loadBalancerIP".to_owned(), message))
}

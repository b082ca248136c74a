//! Warnings for Services whose `loadBalancerIP` is not the address of a node.

use model::kinds::service::uses_built_in_balancer;
use model::object;
use proto::v1::{Object, Service};

use super::FieldWarning;
use crate::kinds::nodes::load_balancer_address;
use crate::store::State;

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

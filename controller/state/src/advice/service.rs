//! Warnings for Services whose `loadBalancerIP` is not the address of a node.

use model::kinds::service::LOAD_BALANCER;
use model::object;
use proto::v1::{Object, Service};

use super::Said;
use crate::nodes::entrance;
use crate::store::State;

pub(super) fn said(state: &State, applied: &Object) -> Option<Said> {
    let spec = object::of::<Service>(applied)?.spec.as_ref()?;
    let wish = spec.load_balancer_ip.as_str();
    let is_one = spec.r#type == LOAD_BALANCER && !wish.is_empty();
    if !is_one || state.nodes().filter_map(entrance).any(|address| address == wish) {
        return None;
    }
    let message = format!(
        "Bulkhead does not route {wish} to the nodes: they serve the Service at their own addresses; if your network routes {wish} to \
         them, set externalIPs: [{wish}]"
    );
    Some(("spec.loadBalancerIP".to_owned(), message))
}

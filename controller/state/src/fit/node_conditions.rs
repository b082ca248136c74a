//! The filter for a node's conditions and its agent's schema level.

use super::reason::FilterFailure;
use super::taint::tolerates_cordon;
use super::{NodeInfo, pressure};
use crate::record::Template;

pub(super) fn check(node: &NodeInfo, template: &Template) -> Option<FilterFailure> {
    if !node.ready {
        return Some(FilterFailure::NotReady);
    }
    // A host-network pod does not need the pod network.
    let has_own = || template.spec().is_none_or(|spec| !spec.host_network);
    if node.network_unavailable && has_own() {
        return Some(FilterFailure::NetworkUnavailable);
    }
    if template.level > node.level {
        return Some(FilterFailure::AgentTooOld);
    }
    if !node.pressure.is_none()
        && let Some(misfit) = pressure::check(node, template)
    {
        return Some(misfit);
    }
    // As in Kubernetes, a pod with `nodeName` may use a cordoned node.
    let named = || template.spec().is_some_and(|spec| spec.node_name == node.name());
    (node.cordoned && !named() && !tolerates_cordon(template)).then_some(FilterFailure::Cordoned)
}

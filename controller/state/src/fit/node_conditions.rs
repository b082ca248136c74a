//! The filter for a node's conditions and its agent's schema level.

use super::reason::FilterFailure;
use super::taint::tolerates_cordon;
use super::{NodeInfo, pressure};
use crate::record::Template;

pub(super) fn check(node: &NodeInfo, template: &Template) -> Option<FilterFailure> {
    check_availability(node, template)
        .or_else(|| (template.level > node.level).then_some(FilterFailure::AgentTooOld))
        .or_else(|| check_pressure_and_cordon(node, template))
}

/// Like `check`, but ignores the agent's schema level.
pub(super) fn are_tolerated(node: &NodeInfo, template: &Template) -> bool {
    check_availability(node, template).is_none() && check_pressure_and_cordon(node, template).is_none()
}

impl NodeInfo {
    /// Whether both have the same cordon and the same conditions that affect scheduling.
    pub fn has_same_conditions(&self, other: &NodeInfo) -> bool {
        let conditions =
            |node: &NodeInfo| (node.ready, node.network_unavailable, node.pressure, node.cordoned);
        conditions(self) == conditions(other) && self.host_faults == other.host_faults
    }
}

#[inline]
fn check_availability(node: &NodeInfo, template: &Template) -> Option<FilterFailure> {
    if !node.ready {
        return Some(FilterFailure::NotReady);
    }
    if !node.host_faults.is_none()
        && let Some(failure) = node.host_faults.check(template)
    {
        return Some(failure);
    }
    // A host-network pod does not need the pod network.
    let has_own = || template.spec().is_none_or(|spec| !spec.host_network);
    (node.network_unavailable && has_own()).then_some(FilterFailure::NetworkUnavailable)
}

#[inline]
fn check_pressure_and_cordon(node: &NodeInfo, template: &Template) -> Option<FilterFailure> {
    if !node.pressure.is_none()
        && let Some(misfit) = pressure::check(node, template)
    {
        return Some(misfit);
    }
    // As in Kubernetes, a pod with `nodeName` may use a cordoned node.
    let named = || template.spec().is_some_and(|spec| spec.node_name == node.name());
    (node.cordoned && !named() && !tolerates_cordon(template)).then_some(FilterFailure::Cordoned)
}

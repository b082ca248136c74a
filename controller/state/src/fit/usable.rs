//! The filter for a node's conditions and its agent's schema level.

use super::reason::Misfit;
use super::taint::bears_cordon;
use super::{Slot, pressure};
use crate::record::Template;

pub(super) fn misfit(node: &Slot, template: &Template) -> Option<Misfit> {
    if !node.ready {
        return Some(Misfit::NotReady);
    }
    // A host-network pod does not need the pod network.
    let has_own = || template.spec().is_none_or(|spec| !spec.host_network);
    if node.cut_off && has_own() {
        return Some(Misfit::CutOff);
    }
    if template.level > node.level {
        return Some(Misfit::Older);
    }
    if !node.pressure.is_none()
        && let Some(misfit) = pressure::misfit(node, template)
    {
        return Some(misfit);
    }
    // As in Kubernetes, a pod with `nodeName` may use a cordoned node.
    let named = || template.spec().is_some_and(|spec| spec.node_name == node.name());
    (node.cordoned && !named() && !bears_cordon(template)).then_some(Misfit::Cordoned)
}

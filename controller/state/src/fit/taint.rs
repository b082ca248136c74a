//! The filter for taints and tolerations.

use model::taint::{NO_EXECUTE, PREFER_NO_SCHEDULE, UNSCHEDULABLE, is_tolerated, own};
use proto::v1::Taint;

use super::Slot;
use super::reason::Misfit;
use crate::record::Template;

/// Returns the first taint that the pod does not tolerate. As in Kubernetes, a pod with `nodeName` ignores taints, except those that would
/// evict it at once.
pub fn misfit(node: &Slot, template: &Template) -> Option<Misfit> {
    let named = || template.spec().is_some_and(|spec| spec.node_name == node.name());
    let keeps_away = |taint: &&Taint| match named() {
        true => taint.effect == NO_EXECUTE,
        false => taint.effect != PREFER_NO_SCHEDULE,
    };
    first(node, template, keeps_away)
}

/// Returns the NoExecute taint that evicts a template's pods from a node.
pub(super) fn ends(node: &Slot, template: &Template) -> Option<Misfit> {
    first(node, template, |taint| taint.effect == NO_EXECUTE)
}

fn first(node: &Slot, template: &Template, counts: impl FnMut(&&Taint) -> bool) -> Option<Misfit> {
    let mut taints = node.taints().iter().filter(counts);
    let untolerated = taints.find(|taint| !is_tolerated(taint, template.tolerations()))?;
    Some(Misfit::Taint {
        key: untolerated.key.clone(),
        value: untolerated.value.clone(),
        effect: untolerated.effect.clone(),
    })
}

/// Counts the PreferNoSchedule taints that the pod does not tolerate.
#[inline]
pub fn shuns(node: &Slot, template: &Template) -> u32 {
    let preferred = node
        .taints()
        .iter()
        .filter(|taint| taint.effect == PREFER_NO_SCHEDULE);
    let untolerated = preferred.filter(|taint| !is_tolerated(taint, template.tolerations()));
    u32::try_from(untolerated.count()).unwrap_or(u32::MAX)
}

/// Whether a template's pods tolerate cordoned nodes.
pub fn bears_cordon(template: &Template) -> bool {
    let tolerations = template.tolerations();
    !tolerations.is_empty() && is_tolerated(&own(UNSCHEDULABLE, model::taint::NO_SCHEDULE), tolerations)
}

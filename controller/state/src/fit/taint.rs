//! The filter for taints and tolerations.

use model::pod_spec::taint::{NO_EXECUTE, PREFER_NO_SCHEDULE, UNSCHEDULABLE, is_tolerated, system_taint};
use proto::v1::Taint;

use super::reason::FilterFailure;
use super::{NodeInfo, node_conditions};
use crate::record::Template;

/// Returns the first taint that the pod does not tolerate. As in Kubernetes, a pod with `nodeName` ignores taints, except those that would
/// evict it at once.
pub fn check(node: &NodeInfo, template: &Template) -> Option<FilterFailure> {
    let named = || template.spec().is_some_and(|spec| spec.node_name == node.name());
    let keeps_away = |taint: &&Taint| match named() {
        true => taint.effect == NO_EXECUTE,
        false => taint.effect != PREFER_NO_SCHEDULE,
    };
    first_untolerated(node, template, keeps_away)
}

/// Whether a node counts for a topology spread constraint with `nodeTaintsPolicy: Honor`. Kubernetes represents a cordon and the node's
/// conditions as taints ("Taints and Tolerations", Taint Nodes by Condition), so they exclude the node too.
pub fn counts_for_spread(node: &NodeInfo, template: &Template) -> bool {
    check(node, template).is_none() && node_conditions::are_tolerated(node, template)
}

/// Returns the NoExecute taint that evicts a template's pods from a node.
pub(super) fn check_no_execute(node: &NodeInfo, template: &Template) -> Option<FilterFailure> {
    first_untolerated(node, template, |taint| taint.effect == NO_EXECUTE)
}

fn first_untolerated(
    node: &NodeInfo,
    template: &Template,
    counts: impl FnMut(&&Taint) -> bool,
) -> Option<FilterFailure> {
    let mut taints = node.taints().iter().filter(counts);
    let untolerated = taints.find(|taint| !is_tolerated(taint, template.tolerations()))?;
    Some(FilterFailure::Taint {
        key: untolerated.key.clone(),
        value: untolerated.value.clone(),
        effect: untolerated.effect.clone(),
    })
}

/// Counts the PreferNoSchedule taints that the pod does not tolerate.
#[inline]
pub fn count_prefer_no_schedule(node: &NodeInfo, template: &Template) -> u32 {
    let preferred = node
        .taints()
        .iter()
        .filter(|taint| taint.effect == PREFER_NO_SCHEDULE);
    let untolerated = preferred.filter(|taint| !is_tolerated(taint, template.tolerations()));
    u32::try_from(untolerated.count()).unwrap_or(u32::MAX)
}

/// Whether a template's pods tolerate cordoned nodes.
pub fn tolerates_cordon(template: &Template) -> bool {
    let tolerations = template.tolerations();
    !tolerations.is_empty()
        && is_tolerated(
            &system_taint(UNSCHEDULABLE, model::pod_spec::taint::NO_SCHEDULE),
            tolerations,
        )
}

//! Explains why a pod is unschedulable, and writes that to its `PodScheduled` condition.

use std::collections::BTreeMap;

use proto::state::v1::operation::Operation as Op;
use proto::v1::Condition;
use state::fields::conditions;
use state::fit::{FilterFailure, NodeInfo, describe_failure};
use state::key::ObjectKey;
use state::record::{PodRecord, Template, millis, timestamp};

use super::{InterPodConstraints, NodeReason};
use crate::controllers::set_pod_condition;

/// The shortest interval between updates of a pod's reason, so that pending pods do not flood the log.
pub(crate) const REASON_UPDATE_MS: i64 = 10_000;
/// If only the numbers in a reason have changed, each group of this many pending pods lengthens that interval by [`REASON_UPDATE_MS`].
const PODS_PER_INTERVAL: usize = 100;

/// The nodes, grouped by why they reject a template.
pub(crate) struct RejectedNodes<'a> {
    template: &'a Template,
    constraints: &'a InterPodConstraints<'a>,
    /// The only candidate node; empty for all nodes.
    named: &'a str,
    groups: BTreeMap<FilterFailure, Vec<(&'a str, &'a NodeInfo)>>,
}

impl<'a> RejectedNodes<'a> {
    /// Returns `None` if a node fits. `pinned`: the only node that the pods may use.
    pub(crate) fn collect(
        nodes: impl Iterator<Item = (&'a str, &'a NodeInfo)>,
        template: &'a Template,
        bonds: &'a InterPodConstraints<'a>,
        pinned: Option<&'a str>,
    ) -> Option<RejectedNodes<'a>> {
        let requested = template.spec().map_or("", |spec| spec.node_name.as_str());
        let named = pinned.unwrap_or(requested);
        let mut groups: BTreeMap<FilterFailure, Vec<(&str, &NodeInfo)>> = BTreeMap::new();
        for (name, slot) in nodes.filter(|(name, _)| named.is_empty() || *name == named) {
            let misfit = slot.run_filters(template, pinned);
            let misfit = misfit.or_else(|| bonds.first_violation(slot).map(FilterFailure::InterPod))?;
            groups.entry(misfit).or_default().push((name, slot));
        }
        Some(RejectedNodes {
            template,
            constraints: bonds,
            named,
            groups,
        })
    }

    pub(crate) fn messages(&self) -> Vec<NodeReason> {
        if self.groups.is_empty() {
            let message = match self.named {
                "" => "no node has joined".to_owned(),
                named => format!("node {named}, which the pod requests, does not exist"),
            };
            return vec![NodeReason {
                nodes: Vec::new(),
                message,
            }];
        }
        let groups = self.groups.iter().map(|(misfit, nodes)| {
            let slots: Vec<&NodeInfo> = nodes.iter().map(|(_, slot)| *slot).collect();
            NodeReason {
                message: match misfit {
                    FilterFailure::InterPod(rule) => self.constraints.describe_violation(*rule, &slots),
                    _ => describe_failure(misfit, &slots, self.template),
                },
                nodes: nodes.iter().map(|(name, _)| (*name).to_owned()).collect(),
            }
        });
        groups.collect()
    }
}

/// Formats reasons as one line, such as `0 of 5 nodes fit: 3 lack memory (need 2Gi, most free 1Gi), 2 cordoned`.
pub(crate) fn summary(reasons: &[NodeReason]) -> String {
    let considered: usize = reasons.iter().map(|reason| reason.nodes.len()).sum();
    let parts: Vec<String> = reasons
        .iter()
        .map(|reason| match reason.nodes.len() {
            0 => reason.message.clone(),
            count => format!("{count} {}", reason.message),
        })
        .collect();
    match considered {
        0 => parts.join(", "),
        _ => format!("0 of {considered} nodes fit: {}", parts.join(", ")),
    }
}

/// The decision about updating a pod's reason.
pub(crate) enum ReasonUpdate {
    /// The pod already has this reason.
    Same,
    /// The reason was updated recently; retry at this time.
    Later(i64),
    /// The operation that sets the new `PodScheduled=False` condition.
    Now(Op),
}

/// Decides whether to update a pod's reason. `others`: the number of pending pods in its class.
pub(crate) fn update_reason(
    key: &ObjectKey,
    pod: &PodRecord,
    message: &str,
    others: usize,
    now: i64,
) -> ReasonUpdate {
    let status = pod.status.decoded();
    if let Some(there) = conditions::get(&status.conditions, "PodScheduled")
        && there.status == "False"
    {
        if there.message == message {
            return ReasonUpdate::Same;
        }
        let times = match words_without_numbers(&there.message).eq(words_without_numbers(message)) {
            true => 1 + others / PODS_PER_INTERVAL,
            false => 1,
        };
        let stays = REASON_UPDATE_MS.saturating_mul(i64::try_from(times).unwrap_or(i64::MAX));
        // A time in the future means that the clock was set back, and causes no delay.
        let since = millis(there.last_update_time.as_ref());
        if (0..stays).contains(&now.saturating_sub(since)) {
            return ReasonUpdate::Later(since.saturating_add(stays));
        }
    }
    let condition = Condition {
        r#type: "PodScheduled".to_owned(),
        status: "False".to_owned(),
        reason: "Unschedulable".to_owned(),
        message: message.to_owned(),
        last_update_time: Some(timestamp(now)),
        ..Default::default()
    };
    ReasonUpdate::Now(set_pod_condition(key, pod, condition))
}

/// Returns the words of a message that contain no digit.
fn words_without_numbers(message: &str) -> impl Iterator<Item = &str> {
    message
        .split(' ')
        .filter(|word| !word.contains(|c: char| c.is_ascii_digit()))
}

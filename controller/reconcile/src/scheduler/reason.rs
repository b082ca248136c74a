//! Why nodes do not take a pod, as people are told.

use std::collections::BTreeMap;

use model::object;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{Condition, ObjectMeta, Pod, PodStatus};

use super::{Bonds, NodeReason};
use crate::controllers::set_status;
use state::conditions;
use state::fit::Slot;
use state::fit::{Misfit, tell};
use state::key::ObjectKey;
use state::record::{PodRecord, Template, millis, timestamp};

/// How long a reason stays: pending pods must not write the log full.
pub(crate) const REASON_MS: i64 = 10_000;
/// So many pods that wait for the same may be told anew each time only their figures differ; of more, each is told later.
const TOLD_MAX: usize = 100;

/// Why no node takes pods of a template.
pub(crate) struct Reasons<'a> {
    template: &'a Template,
    bonds: &'a Bonds<'a>,
    /// The only node that matters, if there is one.
    named: &'a str,
    groups: BTreeMap<Misfit, Vec<(&'a str, &'a Slot)>>,
}

impl<'a> Reasons<'a> {
    /// `None` when one does. `pinned`: the only node that they may go to.
    pub(crate) fn of(
        nodes: impl Iterator<Item = (&'a str, &'a Slot)>,
        template: &'a Template,
        bonds: &'a Bonds<'a>,
        pinned: Option<&'a str>,
    ) -> Option<Reasons<'a>> {
        let asked = template.spec().map_or("", |spec| spec.node_name.as_str());
        let named = pinned.unwrap_or(asked);
        let mut groups: BTreeMap<Misfit, Vec<(&str, &Slot)>> = BTreeMap::new();
        for (name, slot) in nodes.filter(|(name, _)| named.is_empty() || *name == named) {
            let misfit = slot.misfit(template, pinned);
            let misfit = misfit.or_else(|| bonds.misfit(slot).map(Misfit::Bond))?;
            groups.entry(misfit).or_default().push((name, slot));
        }
        Some(Reasons {
            template,
            bonds,
            named,
            groups,
        })
    }

    pub(crate) fn told(&self) -> Vec<NodeReason> {
        if self.groups.is_empty() {
            let message = match self.named {
                "" => "no node has joined".to_owned(),
                named => format!("node {named}, which the pod asks for, does not exist"),
            };
            return vec![NodeReason {
                nodes: Vec::new(),
                message,
            }];
        }
        let groups = self.groups.iter().map(|(misfit, nodes)| {
            let slots: Vec<&Slot> = nodes.iter().map(|(_, slot)| *slot).collect();
            NodeReason {
                message: match misfit {
                    Misfit::Bond(rule) => self.bonds.tell(*rule, &slots),
                    _ => tell(misfit, &slots, self.template),
                },
                nodes: nodes.iter().map(|(name, _)| (*name).to_owned()).collect(),
            }
        });
        groups.collect()
    }
}

/// In one line, as `0 of 5 nodes fit: 3 lack memory (need 2Gi, most free 1Gi), 2 cordoned`.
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

/// What becomes of a reason.
pub(crate) enum Said {
    /// It stands there already.
    Same,
    /// Another one was said a short while ago: not before this time.
    Later(i64),
    /// The condition PodScheduled=False, which says something new.
    Now(Op),
}

/// Says why a pod waits, which so many others do for the same reason.
pub(crate) fn say(key: &ObjectKey, pod: &PodRecord, message: &str, others: usize, now: i64) -> Said {
    let status = pod.status.decoded();
    if let Some(there) = conditions::get(&status.conditions, "PodScheduled")
        && there.status == "False"
    {
        if there.message == message {
            return Said::Same;
        }
        let times = match kind(&there.message).eq(kind(message)) {
            true => 1 + others / TOLD_MAX,
            false => 1,
        };
        let stays = REASON_MS.saturating_mul(i64::try_from(times).unwrap_or(i64::MAX));
        // One of the future is not: the clock was set back since.
        let since = millis(there.last_update_time.as_ref());
        if (0..stays).contains(&now.saturating_sub(since)) {
            return Said::Later(since.saturating_add(stays));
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
    let pod = Pod {
        metadata: Some(ObjectMeta {
            name: key.name().to_owned(),
            namespace: key.namespace().to_owned(),
            uid: pod.uid.as_ref().to_owned(),
            ..Default::default()
        }),
        status: Some(PodStatus {
            conditions: vec![condition],
            ..Default::default()
        }),
        ..Default::default()
    };
    Said::Now(set_status(object::from(pod), Vec::new()))
}

/// A message without its figures.
fn kind(message: &str) -> impl Iterator<Item = &str> {
    message
        .split(' ')
        .filter(|word| !word.contains(|c: char| c.is_ascii_digit()))
}

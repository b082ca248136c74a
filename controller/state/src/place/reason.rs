//! Why nodes do not take a pod, as people are told.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::huge_pages::Size;
use model::object;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{Condition, ObjectMeta, Pod, PodStatus};

use super::{Bonds, NodeReason, Slot, affinity};
use crate::conditions;
use crate::key::ObjectKey;
use crate::loops::set_status;
use crate::quantity::{HostPort, show_bytes, show_cpu};
use crate::record::{PodRecord, Template, millis, timestamp};

/// How long a reason stays: pending pods must not write the log full.
pub(crate) const REASON_MS: i64 = 10_000;
/// So many pods that wait for the same may be told anew each time only their figures differ; of more, each is told later.
const TOLD_MAX: usize = 100;

/// Why a node does not take a pod, in the order in which people are told.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Misfit {
    Memory,
    Cpu,
    Storage,
    /// Its name, and how many are needed.
    Extended(Arc<str>, i64),
    Pods,
    Port(HostPort),
    Label {
        key: String,
        value: String,
    },
    Taint {
        key: String,
        value: String,
        effect: String,
    },
    /// `nodeAffinity` does not mean it.
    Affinity,
    /// The rule of this number: what pods are there.
    Bond(usize),
    /// The condition that says what it is short of.
    Pressure(&'static str),
    Cordoned,
    Older,
    CutOff,
    NotReady,
}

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
                message: tell(misfit, &slots, self.template, self.bonds),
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

/// What is said of nodes with the same misfit.
pub(super) fn tell(misfit: &Misfit, slots: &[&Slot], template: &Template, bonds: &Bonds) -> String {
    let requests = &template.requests;
    let most = |of: fn(&Slot) -> i64| slots.iter().map(|slot| of(slot)).max().unwrap_or(0).max(0);
    match misfit {
        Misfit::NotReady => "not ready".to_owned(),
        Misfit::Cordoned => "cordoned".to_owned(),
        Misfit::CutOff => "without a network for pods (`ctl why node/NAME`)".to_owned(),
        Misfit::Older => "with an agent too old for what the pod asks".to_owned(),
        Misfit::Label { key, value } => format!("without the label {key}={value}"),
        Misfit::Taint { key, value, effect } => {
            let equals = if value.is_empty() { "" } else { "=" };
            format!("with the taint {key}{equals}{value}:{effect}")
        }
        Misfit::Affinity => format!("outside of nodeAffinity{}", affinity::nearest(slots, template)),
        Misfit::Bond(rule) => bonds.tell(*rule, slots),
        Misfit::Port(port) => format!("with host port {port} taken"),
        Misfit::Memory => format!(
            "lack memory (need {}, most free {})",
            show_bytes(requests.memory),
            show_bytes(most(Slot::free_memory))
        ),
        Misfit::Cpu => format!(
            "lack cpu (need {}, most free {})",
            show_cpu(requests.cpu),
            show_cpu(most(Slot::free_cpu))
        ),
        Misfit::Storage => format!(
            "lack ephemeral-storage (need {}, most free {})",
            show_bytes(requests.storage),
            show_bytes(most(Slot::free_storage))
        ),
        Misfit::Extended(name, _) if slots.iter().all(|slot| slot.extended(name) == 0) => {
            match Size::of(name) {
                Some(_) => format!("have no {name} (their kernels set pages aside: docs/workloads.md)"),
                None => format!("have no {name} (`--resource` of their agents says what they have)"),
            }
        }
        Misfit::Extended(name, need) => {
            let free = slots.iter().map(|slot| slot.free_extended(name));
            let [need, most] = [*need, free.fold(0, i64::max)].map(|amount| match Size::of(name) {
                Some(_) => show_bytes(amount),
                None => amount.to_string(),
            });
            format!("lack {name} (need {need}, most free {most})")
        }
        Misfit::Pressure(condition) => format!("with {condition} (`ctl why node/NAME`)"),
        Misfit::Pods => "full of pods".to_owned(),
    }
}

//! The reasons why a node rejects a pod, and their messages.

use std::sync::Arc;

use model::huge_pages::Size;

use super::{Slot, affinity};
use crate::quantity::{HostPort, show_bytes, show_cpu};
use crate::record::Template;

/// The reason why a node rejects a pod. Messages list the reasons in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Misfit {
    /// Too little free memory.
    Memory,
    /// Too little free CPU.
    Cpu,
    /// Too little free ephemeral storage.
    Storage,
    /// Too little of an extended resource: its name and the requested amount.
    Extended(Arc<str>, i64),
    /// The node has its maximum number of pods.
    Pods,
    /// The host port is in use.
    Port(HostPort),
    /// The node lacks a label of `nodeSelector`.
    Label {
        /// The key.
        key: String,
        /// The value.
        value: String,
    },
    /// The pod does not tolerate a taint.
    Taint {
        /// The key.
        key: String,
        /// The value.
        value: String,
        /// The effect.
        effect: String,
    },
    /// The node does not match the required `nodeAffinity`.
    Affinity,
    /// The inter-pod constraint with this index is violated. Only the scheduler checks these.
    Bond(usize),
    /// The node has this pressure condition.
    Pressure(&'static str),
    /// The node is unschedulable.
    Cordoned,
    /// The agent's schema level is too low for the pod.
    Older,
    /// The node's pod network is unavailable.
    CutOff,
    /// The node is not ready.
    NotReady,
}

/// Describes nodes that reject a pod for the same reason.
pub fn tell(misfit: &Misfit, slots: &[&Slot], template: &Template) -> String {
    let requests = &template.requests;
    let most = |of: fn(&Slot) -> i64| slots.iter().map(|slot| of(slot)).max().unwrap_or(0).max(0);
    match misfit {
        Misfit::NotReady => "not ready".to_owned(),
        Misfit::Cordoned => "cordoned".to_owned(),
        Misfit::CutOff => "without a network for pods (`ctl why node/NAME`)".to_owned(),
        Misfit::Older => "with an agent too old for the pod's spec".to_owned(),
        Misfit::Label { key, value } => format!("without the label {key}={value}"),
        Misfit::Taint { key, value, effect } => {
            let equals = if value.is_empty() { "" } else { "=" };
            format!("with the taint {key}{equals}{value}:{effect}")
        }
        Misfit::Affinity => format!("outside of nodeAffinity{}", affinity::nearest(slots, template)),
        Misfit::Bond(_) => "violate an inter-pod constraint".to_owned(),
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
                Some(_) => format!("have no {name} (reserve huge pages in the nodes' kernels)"),
                None => format!("have no {name} (declare it with the agent's `--resource` flag)"),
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

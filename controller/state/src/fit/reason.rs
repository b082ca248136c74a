//! The reasons why a node rejects a pod, and their messages.

use std::sync::Arc;

use model::pod_spec::huge_pages::PageSize;

use super::{NodeInfo, affinity};
use crate::fields::quantity::{HostPort, format_bytes, format_cpu};
use crate::record::Template;

/// The reason why a node rejects a pod. Messages list the reasons in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FilterFailure {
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
    InterPod(usize),
    /// The node has this pressure condition.
    Pressure(&'static str),
    /// The node is unschedulable.
    Cordoned,
    /// The agent's schema level is too low for the pod.
    AgentTooOld,
    /// The node's pod network is unavailable.
    NetworkUnavailable,
    /// The node has this condition, because its host lacks a feature that the pod needs.
    HostFault(&'static str),
    /// The node is not ready.
    NotReady,
}

/// Describes nodes that reject a pod for the same reason.
pub fn describe_failure(misfit: &FilterFailure, slots: &[&NodeInfo], template: &Template) -> String {
    let requests = &template.requests;
    let most = |of: fn(&NodeInfo) -> i64| slots.iter().map(|slot| of(slot)).max().unwrap_or(0).max(0);
    match misfit {
        FilterFailure::NotReady => "not ready".to_owned(),
        FilterFailure::Cordoned => "cordoned".to_owned(),
        FilterFailure::NetworkUnavailable => "without a network for pods (`ctl why node/NAME`)".to_owned(),
        FilterFailure::AgentTooOld => "with an agent too old for the pod's spec".to_owned(),
        FilterFailure::Label { key, value } => format!("without the label {key}={value}"),
        FilterFailure::Taint { key, value, effect } => {
            let equals = if value.is_empty() { "" } else { "=" };
            format!("with the taint {key}{equals}{value}:{effect}")
        }
        FilterFailure::Affinity => format!(
            "outside of nodeAffinity{}",
            affinity::describe_nearest(slots, template)
        ),
        FilterFailure::InterPod(_) => "violate an inter-pod constraint".to_owned(),
        FilterFailure::Port(port) => format!("with host port {port} taken"),
        FilterFailure::Memory => format!(
            "lack memory (need {}, most free {})",
            format_bytes(requests.memory),
            format_bytes(most(NodeInfo::free_memory))
        ),
        FilterFailure::Cpu => format!(
            "lack cpu (need {}, most free {})",
            format_cpu(requests.cpu),
            format_cpu(most(NodeInfo::free_cpu))
        ),
        FilterFailure::Storage => format!(
            "lack ephemeral-storage (need {}, most free {})",
            format_bytes(requests.storage),
            format_bytes(most(NodeInfo::free_storage))
        ),
        FilterFailure::Extended(name, _) if slots.iter().all(|slot| slot.extended_capacity(name) == 0) => {
            match PageSize::from_resource(name) {
                Some(_) => format!("have no {name} (reserve huge pages in the nodes' kernels)"),
                None => format!(
                    "have no {name} (run its device plugin, or declare it with the agent's `--resource` flag)"
                ),
            }
        }
        FilterFailure::Extended(name, need) => {
            let free = slots.iter().map(|slot| slot.free_extended(name));
            let [need, most] =
                [*need, free.fold(0, i64::max)].map(|amount| match PageSize::from_resource(name) {
                    Some(_) => format_bytes(amount),
                    None => amount.to_string(),
                });
            format!("lack {name} (need {need}, most free {most})")
        }
        FilterFailure::Pressure(condition) | FilterFailure::HostFault(condition) => {
            format!("with {condition} (`ctl why node/NAME`)")
        }
        FilterFailure::Pods => "full of pods".to_owned(),
    }
}

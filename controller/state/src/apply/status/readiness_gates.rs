//! Applies a pod's readiness gates to its `Ready` condition (Kubernetes, pkg/kubelet/status/generate.go, `GeneratePodReadyCondition`).
//!
//! The state machine does this instead of the agent, so a gate takes effect in the write that sets its condition.

use proto::Timestamp;
use proto::v1::{Condition, PodReadinessGate, PodStatus};

use crate::fields::conditions;
use crate::record::PodRecord;

/// Sets `Ready` in the pod's new status if the pod has gates and its containers are ready. `before`: the stored conditions.
pub(super) fn apply(pod: &PodRecord, status: &mut PodStatus, before: &[Condition], time: &Timestamp) {
    let gates = pod.template.spec().map_or(&[][..], |spec| &spec.readiness_gates);
    if gates.is_empty() || !conditions::is_true(&status.conditions, "ContainersReady") {
        return;
    }
    let closed = gates
        .iter()
        .filter_map(|gate| closed_reason(gate, &status.conditions));
    let message = closed.collect::<Vec<_>>().join(", ");
    let (is_ready, reason) = match message.is_empty() {
        true => ("True", ""),
        false => ("False", "ReadinessGatesNotReady"),
    };
    let ready = Condition {
        r#type: "Ready".to_owned(),
        status: is_ready.to_owned(),
        reason: reason.to_owned(),
        message,
        ..Condition::default()
    };
    for ready in conditions::replace_all(before, &[ready], time) {
        match status
            .conditions
            .iter_mut()
            .find(|there| there.r#type == ready.r#type)
        {
            Some(there) => *there = ready,
            None => status.conditions.push(ready),
        }
    }
}

fn closed_reason(gate: &PodReadinessGate, all: &[Condition]) -> Option<String> {
    let name = &gate.condition_type;
    match conditions::get(all, name) {
        Some(condition) if condition.status == "True" => None,
        Some(condition) => Some(format!(
            "the status of pod readiness gate \"{name}\" is not \"True\", but {}",
            condition.status
        )),
        None => Some(format!(
            "corresponding condition of pod readiness gate \"{name}\" does not exist."
        )),
    }
}

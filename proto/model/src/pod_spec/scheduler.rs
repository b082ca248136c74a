//! The fields by which other controllers take part in starting a pod: `schedulerName`, `schedulingGates` and `readinessGates`.

use proto::v1::PodSpec;

use crate::name;
use crate::validate::{Cause, Errors, limits};

/// The name of the built-in scheduler.
const DEFAULT_SCHEDULER: &str = "default-scheduler";
/// Maximum number of gates of each kind. Each status report of a pod checks all of its readiness gates.
const GATES_MAX: usize = 64;

/// Returns the name of the external scheduler that must bind pods with this spec. A pod with `nodeName` needs no scheduler.
#[inline]
pub fn external_scheduler(spec: &PodSpec) -> Option<&str> {
    let name = spec.scheduler_name.as_str();
    (!name.is_empty() && name != DEFAULT_SCHEDULER && spec.node_name.is_empty()).then_some(name)
}

pub(crate) fn validate(errors: &mut Errors, path: &str, spec: &PodSpec) {
    if !spec.scheduler_name.is_empty() {
        let result = name::validate_dns1123_subdomain(&spec.scheduler_name);
        errors.check(format!("{path}.schedulerName"), result);
    }
    let readiness = spec.readiness_gates.iter().map(|gate| &gate.condition_type);
    validate_gates(errors, path, ["readinessGates", "conditionType"], readiness);
    let scheduling = spec.scheduling_gates.iter().map(|gate| &gate.name);
    validate_gates(errors, path, ["schedulingGates", "name"], scheduling);
}

fn validate_gates<'a>(
    errors: &mut Errors,
    spec: &str,
    [list, field]: [&str; 2],
    names: impl ExactSizeIterator<Item = &'a String>,
) {
    if names.len() == 0
        || limits::report_excess(errors, &format!("{spec}.{list}"), names.len(), GATES_MAX, "gates")
    {
        return;
    }
    for (index, name) in names.enumerate().filter(|(_, name)| !name.is_empty()) {
        errors.check(
            format!("{spec}.{list}[{index}].{field}"),
            name::validate_label_key(name),
        );
    }
}

/// Validates an update of a pod's scheduling gates, which can only be removed (Kubernetes, `validateOnlyDeletedSchedulingGates`).
pub(crate) fn validate_gates_update(errors: &mut Errors, before: &PodSpec, after: &PodSpec) {
    for (index, gate) in after.scheduling_gates.iter().enumerate() {
        if !before.scheduling_gates.contains(gate) {
            let path = format!("spec.schedulingGates[{index}].name");
            errors.add_as(
                Cause::Forbidden,
                path,
                "only deletion is allowed: a gate cannot be added to an existing pod",
            );
        }
    }
}

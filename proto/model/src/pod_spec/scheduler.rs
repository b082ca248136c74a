//! The fields by which other controllers take part in starting a pod: `schedulerName` and `readinessGates`.

use proto::v1::PodSpec;

use crate::name;
use crate::validate::{Errors, limits};

/// The name of the built-in scheduler.
const DEFAULT_SCHEDULER: &str = "default-scheduler";
/// Maximum number of readiness gates. Each status report of the pod checks all of them.
const READINESS_GATES_MAX: usize = 64;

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
    if spec.readiness_gates.is_empty() {
        return;
    }
    let list = format!("{path}.readinessGates");
    if limits::report_excess(
        errors,
        &list,
        spec.readiness_gates.len(),
        READINESS_GATES_MAX,
        "gates",
    ) {
        return;
    }
    for (index, gate) in spec.readiness_gates.iter().enumerate() {
        if !gate.condition_type.is_empty() {
            let result = name::validate_label_key(&gate.condition_type);
            errors.check(format!("{list}[{index}].conditionType"), result);
        }
    }
}

//! Validates node taints and pod tolerations.

use std::collections::BTreeSet;

use proto::v1::{Taint, Toleration};

use super::{Errors, limits};
use crate::name;
use crate::pod_spec::taint::NO_EXECUTE;

/// Maximum number of taints on a node, and of tolerations in a pod. The scheduler may compare every pair for every pending pod.
const COUNT_MAX: usize = 64;

pub(crate) fn validate_taints(errors: &mut Errors, path: &str, taints: &[Taint]) {
    if limits::report_excess(errors, path, taints.len(), COUNT_MAX, "taints") {
        return;
    }
    let mut seen = BTreeSet::new();
    for (index, taint) in taints.iter().enumerate() {
        let path = format!("{path}[{index}]");
        if errors.required(format!("{path}.key"), &taint.key) {
            errors.check(format!("{path}.key"), name::validate_label_key(&taint.key));
        }
        errors.check(format!("{path}.value"), name::validate_label_value(&taint.value));
        errors.required(format!("{path}.effect"), &taint.effect);
        if !seen.insert((&taint.key, &taint.effect)) {
            let message = format!(
                "there is another `{}` with the effect {}",
                taint.key, taint.effect
            );
            errors.add(path, message);
        }
    }
}

pub(crate) fn validate_tolerations(errors: &mut Errors, path: &str, tolerations: &[Toleration]) {
    if limits::report_excess(errors, path, tolerations.len(), COUNT_MAX, "tolerations") {
        return;
    }
    for (index, one) in tolerations.iter().enumerate() {
        let path = format!("{path}[{index}]");
        let is_any_value = one.operator == "Exists";
        if !one.key.is_empty() {
            errors.check(format!("{path}.key"), name::validate_label_key(&one.key));
        } else if !is_any_value {
            let message = "must be Exists without a key: it then matches all taints";
            errors.add(format!("{path}.operator"), message);
        }
        if is_any_value && !one.value.is_empty() {
            errors.add(format!("{path}.value"), "must be empty with Exists");
        } else {
            errors.check(format!("{path}.value"), name::validate_label_value(&one.value));
        }
        if one.toleration_seconds.is_some() && one.effect != NO_EXECUTE {
            let message = "needs `effect: NoExecute`: other taints evict no pods";
            errors.add(format!("{path}.tolerationSeconds"), message);
        }
    }
}

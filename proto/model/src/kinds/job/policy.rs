//! Validates the per-index settings and the pod failure policy of a Job (Kubernetes, pkg/apis/batch/validation).

use proto::v1::{
    JobSpec, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyRule, PodSpec, SuccessPolicyRule,
};

use super::{INDEXED, replaces_only_terminated_pods};
use crate::kinds::job::indexes::Indexes;
use crate::name;
use crate::validate::Errors;

/// Maximum number of indexes, equal to Kubernetes' parallelism limit. It keeps the list of completed indexes small.
const INDEXES_MAX: i32 = 100_000;
/// Maximum number of indexes with `backoffLimitPerIndex`. The cluster tracks a failure count for each index and records it on
/// each pod.
const TRACKED_INDEXES_MAX: i32 = 10_000;
/// Maximum number of rules in a policy, and of conditions in a rule.
const RULES_MAX: usize = 20;
/// Maximum number of exit codes in a rule.
const CODES_MAX: usize = 255;

/// Validates the fields that only an Indexed Job may or must set.
pub(super) fn validate_indexed(errors: &mut Errors, path: &str, spec: &JobSpec) {
    let is_indexed = spec.completion_mode == INDEXED;
    for (field, is_set) in [
        ("backoffLimitPerIndex", spec.backoff_limit_per_index.is_some()),
        ("successPolicy", spec.success_policy.is_some()),
    ] {
        if is_set && !is_indexed {
            errors.add_forbidden(format!("{path}.{field}"), "is for completionMode: Indexed only");
        }
    }
    if let Some(max) = spec.max_failed_indexes {
        let field = format!("{path}.maxFailedIndexes");
        match spec.backoff_limit_per_index {
            Some(_) => errors.range(field, max, 0, spec.completions.unwrap_or(0)),
            None => errors.add_forbidden(field, "is for backoffLimitPerIndex only"),
        }
    }
    if spec.backoff_limit_per_index.is_some() && restart_policy(spec) != "Never" {
        errors.add(
            format!("{path}.backoffLimitPerIndex"),
            "needs restartPolicy: Never",
        );
    }
    if !is_indexed {
        return;
    }
    let max = match spec.backoff_limit_per_index {
        Some(_) => TRACKED_INDEXES_MAX,
        None => INDEXES_MAX,
    };
    match spec.completions {
        Some(completions) => errors.range(format!("{path}.completions"), completions, 0, max),
        None => errors.add_required(
            format!("{path}.completions"),
            "is required with completionMode: Indexed",
        ),
    }
    let Some(policy) = &spec.success_policy else {
        return;
    };
    let field = format!("{path}.successPolicy.rules");
    if !(1..=RULES_MAX).contains(&policy.rules.len()) {
        let message = format!("has from 1 to {RULES_MAX} rules, not {}", policy.rules.len());
        errors.add(&field, message);
    }
    for (number, rule) in policy.rules.iter().enumerate() {
        validate_success_rule(
            errors,
            &format!("{field}[{number}]"),
            rule,
            spec.completions.unwrap_or(0),
        );
    }
}

fn validate_success_rule(errors: &mut Errors, path: &str, rule: &SuccessPolicyRule, completions: i32) {
    if rule.succeeded_indexes.is_empty() && rule.succeeded_count.is_none() {
        errors.add_required(path, "needs succeededIndexes, succeededCount or both");
    }
    let max = match Indexes::parse(&rule.succeeded_indexes, completions) {
        Ok(indexes) if !rule.succeeded_indexes.is_empty() => indexes.count(),
        Ok(_) => completions,
        Err(message) => return errors.add(format!("{path}.succeededIndexes"), message),
    };
    if let Some(count) = rule.succeeded_count {
        errors.range(format!("{path}.succeededCount"), count, 0, max);
    }
}

/// Validates `podFailurePolicy`.
pub(super) fn validate_failure_policy(errors: &mut Errors, path: &str, spec: &JobSpec) {
    let Some(policy) = &spec.pod_failure_policy else {
        return;
    };
    let field = format!("{path}.podFailurePolicy");
    if restart_policy(spec) != "Never" {
        errors.add(
            &field,
            "needs restartPolicy: Never: otherwise containers are restarted and the pod does not fail",
        );
    }
    if !replaces_only_terminated_pods(spec) {
        let message = "must be Failed with podFailurePolicy: the policy can be evaluated only after a pod has terminated";
        errors.add(format!("{path}.podReplacementPolicy"), message);
    }
    if policy.rules.len() > RULES_MAX {
        let message = format!("has at most {RULES_MAX} rules, not {}", policy.rules.len());
        errors.add(format!("{field}.rules"), message);
    }
    for (number, rule) in policy.rules.iter().enumerate() {
        validate_failure_rule(errors, &format!("{field}.rules[{number}]"), rule, spec);
    }
}

fn validate_failure_rule(errors: &mut Errors, path: &str, rule: &PodFailurePolicyRule, spec: &JobSpec) {
    if rule.action == "FailIndex" && spec.backoff_limit_per_index.is_none() {
        errors.add(format!("{path}.action"), "FailIndex needs backoffLimitPerIndex");
    }
    match (&rule.on_exit_codes, rule.on_pod_conditions.is_empty()) {
        (Some(_), false) | (None, true) => {
            errors.add(path, "has to have either onExitCodes or onPodConditions");
        }
        (Some(codes), true) => {
            validate_exit_codes(errors, &format!("{path}.onExitCodes"), codes, pod_spec(spec))
        }
        (None, false) => {
            if rule.on_pod_conditions.len() > RULES_MAX {
                let message = format!(
                    "has at most {RULES_MAX} conditions, not {}",
                    rule.on_pod_conditions.len()
                );
                errors.add(format!("{path}.onPodConditions"), message);
            }
            for (number, pattern) in rule.on_pod_conditions.iter().enumerate() {
                let path = format!("{path}.onPodConditions[{number}].type");
                if errors.required(path.clone(), &pattern.r#type) {
                    errors.check(path, name::validate_label_key(&pattern.r#type));
                }
            }
        }
    }
}

fn validate_exit_codes(
    errors: &mut Errors,
    path: &str,
    codes: &PodFailurePolicyOnExitCodesRequirement,
    pods: Option<&PodSpec>,
) {
    let name = codes.container_name.as_str();
    let all = pods
        .iter()
        .flat_map(|spec| spec.init_containers.iter().chain(&spec.containers));
    if !name.is_empty() && !all.into_iter().any(|container| container.name == name) {
        let message = format!("the pods have no container `{name}`");
        errors.add(format!("{path}.containerName"), message);
    }
    let field = format!("{path}.values");
    if !(1..=CODES_MAX).contains(&codes.values.len()) {
        let message = format!("has from 1 to {CODES_MAX} exit codes, not {}", codes.values.len());
        errors.add(&field, message);
    }
    if codes.operator == "In" && codes.values.contains(&0) {
        errors.add(&field, "must not have 0, which is not a failure");
    }
    if codes.values.windows(2).any(|pair| pair[0] >= pair[1]) {
        errors.add(&field, "must be in ascending order, each once");
    }
}

fn pod_spec(spec: &JobSpec) -> Option<&PodSpec> {
    spec.template.as_ref()?.spec.as_ref()
}

fn restart_policy(spec: &JobSpec) -> &str {
    pod_spec(spec).map_or("", |spec| &spec.restart_policy)
}

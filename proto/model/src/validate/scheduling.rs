//! Validates affinity and topology spread constraints by Kubernetes' rules (pkg/apis/core/validation: `validateAffinity`,
//! `validateTopologySpreadConstraints`).

use std::collections::BTreeSet;

use proto::v1::{
    Affinity, LabelSelector, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodAffinityTerm,
    TopologySpreadConstraint, WeightedPodAffinityTerm,
};

use super::{Errors, limits};
use crate::kinds::stateful_set::{POD_INDEX, POD_NAME};
use crate::kinds::workload;
use crate::name;
use crate::selector::NODE_NAME_FIELD;
use crate::text::excerpt;

/// Maximum number of terms in a list, and of constraints in a pod. The scheduler may evaluate each against every node and its
/// pods.
const COUNT_MAX: usize = 64;
/// Maximum weight of a preferred term.
const WEIGHT_MAX: i32 = 100;
/// The label that holds the completion index of a Job's pod.
const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

pub(super) fn validate_affinity(errors: &mut Errors, path: &str, affinity: &Affinity) {
    if let Some(nodes) = &affinity.node_affinity {
        let path = format!("{path}.nodeAffinity");
        if let Some(selector) = &nodes.required_during_scheduling_ignored_during_execution {
            validate_node_selector(errors, &format!("{path}.{REQUIRED}"), selector);
        }
        let path = format!("{path}.{PREFERRED}");
        let terms = &nodes.preferred_during_scheduling_ignored_during_execution;
        if !limits::report_excess(errors, &path, terms.len(), COUNT_MAX, "terms") {
            for (index, term) in terms.iter().enumerate() {
                errors.range(format!("{path}[{index}].weight"), term.weight, 1, WEIGHT_MAX);
                if let Some(nodes) = &term.preference {
                    validate_node_term(errors, &format!("{path}[{index}].preference"), nodes);
                }
            }
        }
    }
    let near = affinity.pod_affinity.as_ref().map(|pods| {
        let required = &pods.required_during_scheduling_ignored_during_execution;
        let preferred = &pods.preferred_during_scheduling_ignored_during_execution;
        ("podAffinity", required, preferred)
    });
    let apart = affinity.pod_anti_affinity.as_ref().map(|pods| {
        let required = &pods.required_during_scheduling_ignored_during_execution;
        let preferred = &pods.preferred_during_scheduling_ignored_during_execution;
        ("podAntiAffinity", required, preferred)
    });
    for (field, required, preferred) in near.into_iter().chain(apart) {
        validate_pod_terms(errors, &format!("{path}.{field}"), required, preferred);
    }
}

/// Validates a node selector, whose terms are alternatives.
pub(crate) fn validate_node_selector(errors: &mut Errors, path: &str, selector: &NodeSelector) {
    let path = format!("{path}.nodeSelectorTerms");
    let terms = &selector.node_selector_terms;
    if terms.is_empty() {
        errors.add_required(&path, "is required: without a term no node fits");
    }
    if limits::report_excess(errors, &path, terms.len(), COUNT_MAX, "terms") {
        return;
    }
    for (index, term) in terms.iter().enumerate() {
        validate_node_term(errors, &format!("{path}[{index}]"), term);
    }
}

fn validate_node_term(errors: &mut Errors, path: &str, term: &NodeSelectorTerm) {
    for (index, expression) in term.match_expressions.iter().enumerate() {
        let path = format!("{path}.matchExpressions[{index}]");
        if !expression.key.is_empty() {
            errors.check(format!("{path}.key"), name::validate_label_key(&expression.key));
        }
        validate_operator(errors, &path, expression);
        for (index, value) in expression.values.iter().enumerate() {
            errors.check(
                format!("{path}.values[{index}]"),
                name::validate_label_value(value),
            );
        }
    }
    for (index, field) in term.match_fields.iter().enumerate() {
        let path = format!("{path}.matchFields[{index}]");
        if !field.key.is_empty() {
            errors.one_of(format!("{path}.key"), &field.key, &[NODE_NAME_FIELD]);
        }
        if !field.operator.is_empty() {
            errors.one_of(format!("{path}.operator"), &field.operator, &["In", "NotIn"]);
        }
        match field.values.as_slice() {
            [node] => errors.check(
                format!("{path}.values[0]"),
                name::validate_dns1123_subdomain(node),
            ),
            _ => errors.add(
                format!("{path}.values"),
                "must be one name; write a term for each",
            ),
        }
    }
}

/// Validates that the values suit the operator.
fn validate_operator(errors: &mut Errors, path: &str, expression: &NodeSelectorRequirement) {
    let path = format!("{path}.values");
    match (expression.operator.as_str(), expression.values.as_slice()) {
        ("In" | "NotIn", []) => errors.add_required(path, "is required with In and NotIn"),
        ("Exists" | "DoesNotExist", [_, ..]) => {
            errors.add(path, "must be empty with Exists and DoesNotExist");
        }
        ("Gt" | "Lt", [number]) if number.parse::<i64>().is_ok() => {}
        ("Gt" | "Lt", _) => errors.add(path, "must be one whole number with Gt and Lt"),
        _ => {}
    }
}

fn validate_pod_terms(
    errors: &mut Errors,
    path: &str,
    required: &[PodAffinityTerm],
    preferred: &[WeightedPodAffinityTerm],
) {
    let required_path = format!("{path}.{REQUIRED}");
    if !limits::report_excess(errors, &required_path, required.len(), COUNT_MAX, "terms") {
        for (index, term) in required.iter().enumerate() {
            validate_pod_term(errors, &format!("{required_path}[{index}]"), term);
        }
    }
    let path = format!("{path}.{PREFERRED}");
    if !limits::report_excess(errors, &path, preferred.len(), COUNT_MAX, "terms") {
        for (index, one) in preferred.iter().enumerate() {
            errors.range(format!("{path}[{index}].weight"), one.weight, 1, WEIGHT_MAX);
            if let Some(term) = &one.pod_affinity_term {
                validate_pod_term(errors, &format!("{path}[{index}].podAffinityTerm"), term);
            }
        }
    }
}

fn validate_pod_term(errors: &mut Errors, path: &str, term: &PodAffinityTerm) {
    validate_topology_key(errors, path, &term.topology_key);
    if limits::report_excess(
        errors,
        &format!("{path}.namespaces"),
        term.namespaces.len(),
        COUNT_MAX,
        "names",
    ) {
        return;
    }
    for (index, namespace) in term.namespaces.iter().enumerate() {
        errors.check(
            format!("{path}.namespaces[{index}]"),
            name::validate_dns1123_label(namespace),
        );
    }
    if let Some(selector) = &term.namespace_selector {
        workload::validate_label_selector(errors, &format!("{path}.namespaceSelector"), selector);
    }
    validate_pod_selector(
        errors,
        path,
        term.label_selector.as_ref(),
        &[
            ("matchLabelKeys", &term.match_label_keys),
            ("mismatchLabelKeys", &term.mismatch_label_keys),
        ],
    );
}

fn validate_topology_key(errors: &mut Errors, path: &str, key: &str) {
    if !key.is_empty() {
        errors.check(format!("{path}.topologyKey"), name::validate_label_key(key));
    }
}

/// Validates a pod selector and its label key lists, such as `matchLabelKeys`.
fn validate_pod_selector(
    errors: &mut Errors,
    path: &str,
    selector: Option<&LabelSelector>,
    own: &[(&str, &Vec<String>)],
) {
    let (mut selector_keys, mut named) = (BTreeSet::new(), BTreeSet::new());
    if let Some(selector) = selector {
        let path = format!("{path}.labelSelector");
        workload::validate_label_selector(errors, &path, selector);
        let labels = selector.match_labels.keys();
        let labels = labels.map(|key| (format!("{path}.matchLabels[{key}]"), key));
        let expressions = selector.match_expressions.iter().enumerate();
        let expressions = expressions
            .map(|(index, expression)| (format!("{path}.matchExpressions[{index}].key"), &expression.key));
        for (path, key) in labels.chain(expressions) {
            reject_per_pod_label(errors, path, key);
            selector_keys.insert(key.as_str());
        }
    }
    for (field, keys) in own {
        let path = format!("{path}.{field}");
        if limits::report_excess(errors, &path, keys.len(), COUNT_MAX, "labels") {
            continue;
        }
        if selector.is_none() && !keys.is_empty() {
            errors.add_required(&path, "needs a labelSelector: without one, no pod is selected");
        }
        for (index, key) in keys.iter().enumerate() {
            let path = format!("{path}[{index}]");
            errors.check(&path, name::validate_label_key(key));
            reject_per_pod_label(errors, path.clone(), key);
            // A key in `mismatchLabelKeys` may also be in the selector, which can require that the label exists.
            let is_twice = *field == "matchLabelKeys" && selector_keys.contains(key.as_str());
            if is_twice || !named.insert(key) {
                errors.add(
                    path,
                    format!("`{}` is already in the selector or a key list", excerpt(key)),
                );
            }
        }
    }
}

/// Rejects per-pod labels, because pods are counted by the labels that all pods of a template share.
fn reject_per_pod_label(errors: &mut Errors, path: String, key: &str) {
    if matches!(key, POD_NAME | POD_INDEX | COMPLETION_INDEX) {
        let message = "is not supported here yet: write a label that all pods of the workload have";
        errors.add(path, message);
    }
}

pub(super) fn validate_spread_constraints(
    errors: &mut Errors,
    path: &str,
    constraints: &[TopologySpreadConstraint],
) {
    if limits::report_excess(errors, path, constraints.len(), COUNT_MAX, "constraints") {
        return;
    }
    let mut seen = BTreeSet::new();
    for (index, one) in constraints.iter().enumerate() {
        let path = format!("{path}[{index}]");
        errors.range(format!("{path}.maxSkew"), one.max_skew, 1, i32::MAX);
        validate_topology_key(errors, &path, &one.topology_key);
        let is_hard = one.when_unsatisfiable == "DoNotSchedule";
        if let Some(domains) = one.min_domains {
            let path = format!("{path}.minDomains");
            match is_hard {
                true => errors.range(path, domains, 1, i32::MAX),
                false => errors.add_forbidden(path, "is for whenUnsatisfiable: DoNotSchedule only"),
            }
        }
        let own = [("matchLabelKeys", &one.match_label_keys)];
        validate_pod_selector(errors, &path, one.label_selector.as_ref(), &own);
        if !seen.insert((&one.topology_key, &one.when_unsatisfiable)) {
            let message = format!(
                "duplicates another constraint for {} with the same whenUnsatisfiable",
                one.topology_key
            );
            errors.add(path, message);
        }
    }
}

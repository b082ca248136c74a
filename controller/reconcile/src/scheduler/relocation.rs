//! Predicts whether the replacements of running pods can be scheduled together on another node, for a volume move.

use std::collections::BTreeMap;

use state::State;
use state::fit::describe_failure;
use state::key::ObjectKey;
use state::record::{PodRecord, Template};

use super::{InterPodConstraints, NodeIndex};
use crate::cache::pod_classes::{PodClasses, PodShape};

/// Returns, for each node that rejects one of the pods, the pod and the reason. It ignores the pods' claims, and it does not count the pods
/// themselves in inter-pod constraints, because they stop before their replacements are scheduled.
pub fn rejected_nodes(state: &State, pods: &[(&ObjectKey, &PodRecord)]) -> BTreeMap<String, String> {
    let mut nodes = NodeIndex::for_filtering(state);
    let has_constraints = |template: &Template| template.constraints.is_some();
    let classes = match state.pod_templates().any(has_constraints) {
        true => PodClasses::without_pods(state, pods),
        false => PodClasses::default(),
    };
    let mut rejected = BTreeMap::new();
    for (index, (key, pod)) in pods.iter().enumerate() {
        let shape = PodShape::for_pod(key, pod);
        let constraints = InterPodConstraints::build(state, &classes, &mut nodes, &shape);
        let requested = pod.template.spec().map_or("", |spec| spec.node_name.as_str());
        let only = pod.pinned_node.as_deref().unwrap_or(requested);
        for (name, node) in nodes.iter() {
            let mut node = node.clone();
            for (_, earlier) in &pods[..index] {
                node.reserve(&earlier.template.requests);
            }
            let reason = if !only.is_empty() && name.as_str() != only {
                format!("it runs only on {only}")
            } else if let Some(failure) = node.run_filters(&pod.template, None) {
                describe_failure(&failure, &[&node], &pod.template)
            } else if let Some(rule) = constraints.first_violation(&node) {
                constraints.describe_violation(rule, &[&node])
            } else {
                continue;
            };
            let message = || format!("pod/{} cannot be scheduled there: {reason}", key.name());
            rejected.entry(name.to_string()).or_insert_with(message);
        }
    }
    rejected
}

//! Creates and deletes pods with scheduling constraints, and checks those constraints.
//!
//! Each pod is created separately, so they arrive in any order and under any leader. The state machine does not check these constraints
//! when it applies a binding.

use std::collections::BTreeSet;

use model::object;
use proto::v1::{Object, Pod};

use super::client::Client;
use super::scenario::NODES;
use super::workload_checks::{has_ended, is_terminating, node_of};

/// The label that names a pod's group.
const GROUP: &str = "rule";
/// Nodes that the anti-affinity pods avoid, so that one of those pods is usually pending.
const EXCLUDED_NODES: [&str; 2] = ["n1", "n2"];

const ANTI_AFFINITY: &str = "affinity: {
    nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms:
      [{matchExpressions: [{key: kubernetes.io/hostname, operator: NotIn, values: SHUNNED}]}]}},
    podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution:
      [{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {rule: apart}}}]}}";
/// There are no more of these pods than nodes, so two on one node always violate the constraint.
const TOPOLOGY_SPREAD: &str = "topologySpreadConstraints:
    [{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {rule: even}}}]";

impl Client {
    /// Applies or deletes one random pod with constraints.
    pub(super) async fn churn_constrained_pods(&mut self) {
        let (group, rule) = match self.random.below(5) {
            0 => return self.delete_any_pod(GROUP).await,
            1 | 2 => (
                "apart",
                ANTI_AFFINITY.replace("SHUNNED", &format!("{EXCLUDED_NODES:?}")),
            ),
            _ => ("even", TOPOLOGY_SPREAD.to_owned()),
        };
        let manifest = format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {group}-NUMBER, labels: {{{GROUP}: {group}}}}},
              spec: {{containers: [{{name: main, image: 'ruled:1'}}], {rule}}}}}"
        );
        let number = self.random.below(NODES);
        self.apply_manifest(&manifest, number).await;
    }
}

/// Whether the object is a scheduled pod of this group.
pub(super) fn is_scheduled_in_group(found: &Object, group: &str) -> bool {
    object::meta(found)
        .labels
        .get(GROUP)
        .is_some_and(|own| own == group)
        && object::of::<Pod>(found).is_some_and(|pod| !node_of(pod).is_empty())
}

/// Returns a violated constraint. Terminating pods count for anti-affinity, but not for topology spread.
pub(super) fn find_violation<'a>(pods: impl Iterator<Item = (&'a Object, &'a Pod)>) -> Option<String> {
    let (mut apart, mut even) = (BTreeSet::from(EXCLUDED_NODES), BTreeSet::new());
    pods.filter(|(_, pod)| !has_ended(pod)).find_map(|(found, pod)| {
        let node = node_of(pod);
        let is_wrong = is_scheduled_in_group(found, "apart") && !apart.insert(node)
            || is_scheduled_in_group(found, "even") && !is_terminating(found) && !even.insert(node);
        is_wrong.then(|| format!("{} is on {node}, against its rules", object::display(found)))
    })
}

//! Pods with rules of placement: who makes and deletes them, and whether their rules hold.
//!
//! Each is made by itself, so that they come in any order, under any leader. Applying a bind looks at no such rule.

use std::collections::BTreeSet;

use model::object;
use proto::v1::{Object, Pod};

use super::client::Client;
use super::kinds::{has_ended, is_going, node_of};
use super::story::NODES;

/// The label that says to which group a pod belongs.
const GROUP: &str = "rule";
/// Nodes that those who keep apart don't want: so they have few, and mostly somebody waits.
const SHUNNED: [&str; 2] = ["n1", "n2"];

const APART: &str = "affinity: {
    nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms:
      [{matchExpressions: [{key: kubernetes.io/hostname, operator: NotIn, values: SHUNNED}]}]}},
    podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution:
      [{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {rule: apart}}}]}}";
/// Of no more pods than there are nodes: whichever of them go meanwhile, a second one on a node is one too many.
const EVEN: &str = "topologySpreadConstraints:
    [{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {rule: even}}}]";

impl Client {
    /// Makes one of them, unless it is there, or deletes one.
    pub(super) async fn stir_pods_with_rules(&mut self) {
        let (group, rule) = match self.random.below(5) {
            0 => return self.delete_any_pod(GROUP).await,
            1 | 2 => ("apart", APART.replace("SHUNNED", &format!("{SHUNNED:?}"))),
            _ => ("even", EVEN.to_owned()),
        };
        let manifest = format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {group}-NUMBER, labels: {{{GROUP}: {group}}}}},
              spec: {{containers: [{{name: main, image: 'ruled:1'}}], {rule}}}}}"
        );
        let number = self.random.below(NODES);
        self.bring(&manifest, number).await;
    }
}

/// Whether it is a pod of this group that has a node.
pub(super) fn is_placed(found: &Object, group: &str) -> bool {
    object::meta(found)
        .labels
        .get(GROUP)
        .is_some_and(|own| own == group)
        && object::of::<Pod>(found).is_some_and(|pod| !node_of(pod).is_empty())
}

/// A rule that does not hold among these pods. Those on their way out count for anti-affinity, and not for a spread.
pub(super) fn broken<'a>(pods: impl Iterator<Item = (&'a Object, &'a Pod)>) -> Option<String> {
    let (mut apart, mut even) = (BTreeSet::from(SHUNNED), BTreeSet::new());
    pods.filter(|(_, pod)| !has_ended(pod)).find_map(|(found, pod)| {
        let node = node_of(pod);
        let is_wrong = is_placed(found, "apart") && !apart.insert(node)
            || is_placed(found, "even") && !is_going(found) && !even.insert(node);
        is_wrong.then(|| format!("{} is on {node}, against its rules", object::display(found)))
    })
}

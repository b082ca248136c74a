//! Explains why a PodDisruptionBudget allows no evictions, and which pods it keeps on a node.

use model::{Kind, object};
use proto::v1::{Node, Pod, PodDisruptionBudget};

use crate::{Cause, Diagnoser, Severity, cause};

/// The maximum number of pods reported for one node.
const PODS_MAX: usize = 10;

impl Diagnoser<'_> {
    pub(crate) fn diagnose_disruption_budget(&self, budget: &PodDisruptionBudget) -> Vec<Cause> {
        let subject = object::display(&object::from(budget.clone()));
        let standing = self.state.budget_status(budget);
        if standing.replicas == 0 {
            let message = "spec.selector matches no running pod";
            return vec![cause(Severity::Info, &subject, "NoPods", message)];
        }
        let Some(blocked) = self.state.budget_blocker(budget) else {
            return Vec::new();
        };
        let message = format!("no pod may be evicted: {}", blocked.message);
        if blocked.is_permanent {
            let hint = "change the budget or the number of replicas: `ctl drain` fails as long as such a pod is on the node";
            return vec![cause(Severity::Error, &subject, "NeverMet", message).hint(hint)];
        }
        let finding = cause(Severity::Waiting, &subject, "InsufficientPods", message);
        let policy = budget
            .spec
            .as_ref()
            .map(|spec| &*spec.unhealthy_pod_eviction_policy);
        let is_short = standing.healthy < standing.desired && policy == Some("");
        vec![match is_short {
            true => finding.hint(
                "unready pods are protected too; set unhealthyPodEvictionPolicy: AlwaysAllow to allow their eviction",
            ),
            false => finding,
        }]
    }

    /// Reports the pods on a cordoned node whose eviction is blocked by a budget.
    pub(crate) fn blocked_evictions(&self, node: &Node) -> Vec<Cause> {
        if node.spec.as_ref().is_none_or(|spec| !spec.unschedulable) {
            return Vec::new();
        }
        let name = node.metadata.as_ref().map_or("", |meta| meta.name.as_str());
        // A drain does not evict DaemonSet pods.
        let stays = |pod: &Pod| {
            let owners = pod.metadata.iter().flat_map(|meta| &meta.owner_references);
            owners
                .into_iter()
                .any(|owner| owner.kind == Kind::DaemonSet.as_str())
        };
        let pods = self
            .state
            .pods_on(name)
            .filter(|pod| !stays(pod))
            .map(object::from);
        let blocked = pods.filter_map(|pod| {
            Some((
                object::display(&pod),
                self.state.eviction_blocker(&object::key(&pod))?,
            ))
        });
        let finding = blocked.take(PODS_MAX).map(|(pod, blocked)| {
            let hint = format!(
                "`ctl why pdb/{} -n {}` shows the details",
                blocked.budget.name, blocked.budget.namespace
            );
            cause(Severity::Waiting, &pod, "DisruptionBudget", blocked.to_string()).hint(hint)
        });
        finding.collect()
    }
}

//! Executes a managed rollout ([`crate::rollout`]) by choosing the revision of each node. Lost nodes do not count, so they cannot fail a
//! rollout.

use std::collections::BTreeSet;

use model::kinds::daemon_set::revision_hash;
use model::rollout::Phase;
use proto::v1::{PodTemplateSpec, RolloutStatus};
use state::record::PodRecord;

use super::{DaemonSetSync, pod_node, pod_template, revision_label};
use crate::controllers::ReconcileResult;
use crate::controllers::replica_set::active_pods;
use crate::controllers::revisions::Revisions;
use crate::rollout::{self, Decision, Observation, Target};

impl<'a> DaemonSetSync<'a> {
    /// Decides the phase of the rollout, and sets the revisions that the nodes should run. Returns `None` if the rollout is not managed.
    pub(super) fn advance_rollout(
        &mut self,
        result: &mut ReconcileResult,
        revisions: &Revisions<'a>,
    ) -> Option<Decision> {
        let (state, status) = (self.view.state, self.set.status.as_ref());
        let policy = rollout::policy(state, self.meta)?;
        let before = status.and_then(|status| status.rollout.as_deref());
        let nodes = self.rollout_nodes(before.filter(|before| before.revision == revisions.update));
        let counted = active_pods(state, &self.meta.uid).filter(|(_, pod)| nodes.contains(pod_node(pod)));
        let mut counted = counted.map(|(key, pod)| {
            (
                revision_label(pod).unwrap_or_default(),
                self.is_available(result, key, pod),
            )
        });
        let desired = i32::try_from(nodes.len()).unwrap_or(i32::MAX);
        let seen = Observation {
            state,
            subject: self.subject(),
            policy,
            deadline_seconds: rollout::annotated_deadline(policy, self.spec.min_ready_seconds),
            revision: revisions.update,
            template: revisions.template,
            revisions: revisions.count_pods(&mut counted, revision_hash),
            desired,
            covered: desired,
            is_paused: false,
            conditions: status.map_or(&[], |status| &status.conditions),
        };
        let decision = rollout::advance(before, &seen);
        let canary_count = match decision.target {
            Target::Template | Target::Hold => return Some(decision),
            Target::Canary(replicas) => usize::try_from(replicas).unwrap_or(0),
            Target::Stable => 0,
        };
        if let Some(name) = revisions.find(&decision.status.stable_revision)
            && let Some(template) = self.stable_template(&decision.status)
        {
            self.canary_nodes = self.select_canary_nodes(&nodes, canary_count);
            (self.revision, self.template) = (name, template);
        }
        Some(decision)
    }

    fn stable_template(&self, status: &RolloutStatus) -> Option<&'a PodTemplateSpec> {
        self.view
            .state
            .revision_template(self.key.namespace(), &status.stable_revision)
    }

    /// Returns the nodes that the rollout covers. The templates may select different nodes: the stable one decides until the canary is
    /// promoted, and a canary pod needs a node that both select.
    fn rollout_nodes(&self, status: Option<&RolloutStatus>) -> BTreeSet<&'a str> {
        let stable =
            status.and_then(|status| Some((Phase::from_status(status), self.stable_template(status)?)));
        match stable {
            Some((Phase::Canary, stable)) => &self.live_nodes(stable) & &self.live_nodes(self.template),
            Some((phase, stable)) if phase.is_rollback() => self.live_nodes(stable),
            _ => self.live_nodes(self.template),
        }
    }

    fn live_nodes(&self, template: &PodTemplateSpec) -> BTreeSet<&'a str> {
        let template = pod_template(template);
        let nodes = self.view.nodes.iter().filter(|(name, node)| {
            node.allows_running(&template)
                && node.is_eligible_for(&template)
                && self.view.state.is_node_alive(name)
        });
        nodes.map(|(name, _)| name.as_str()).collect()
    }

    /// Selects the nodes that already have a canary pod, and then the first ones by name.
    fn select_canary_nodes(&self, nodes: &BTreeSet<&'a str>, count: usize) -> BTreeSet<&'a str> {
        let is_updated = |pod: &PodRecord| revision_label(pod) == Some(revision_hash(self.update));
        let updated = active_pods(self.view.state, &self.meta.uid).filter(|(_, pod)| is_updated(pod));
        let updated: BTreeSet<&str> = updated.map(|(_, pod)| pod_node(pod)).collect();
        let mut ranked: Vec<&str> = nodes.iter().copied().collect();
        ranked.sort_by_key(|node| !updated.contains(node));
        ranked.into_iter().take(count).collect()
    }
}

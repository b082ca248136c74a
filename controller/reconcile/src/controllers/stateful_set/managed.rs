//! Executes a managed rollout ([`crate::rollout`]) by choosing the revision of each ordinal. The highest ordinals are the canary.

use std::collections::BTreeMap;

use super::order::{ObservedPod, OrderingRules, PodStage};
use super::{Pods, StatefulSetSync, revision_of};
use crate::controllers::revisions::Revisions;
use crate::rollout::{self, Decision, Observation, Target};

/// The revision that each ordinal should have.
#[derive(Clone, Copy)]
pub(super) struct RevisionSplit<'a> {
    /// This ordinal and all higher ones have the template's revision.
    pub(super) first_updated: i32,
    /// The revision of the lower ordinals.
    pub(super) lower: &'a str,
}

impl StatefulSetSync<'_> {
    /// Decides the phase of the rollout. Returns `None` if it is not managed.
    pub(super) fn advance_rollout(
        &self,
        rules: &OrderingRules,
        observed: &BTreeMap<i32, ObservedPod>,
        pods: &Pods,
        revisions: &Revisions,
    ) -> Option<Decision> {
        let policy = rollout::policy(self.view.state, self.meta)?;
        let status = self.set.status.as_ref();
        let active = pods
            .values()
            .zip(observed.values())
            .filter(|((_, pod), _)| pod.is_active());
        let mut active = active.map(|((_, pod), it)| (revision_of(pod), it.stage == PodStage::Available));
        let seen = Observation {
            state: self.view.state,
            subject: self.subject(),
            policy,
            deadline_seconds: rollout::annotated_deadline(policy, self.spec.min_ready_seconds),
            revision: revisions.update,
            revisions: revisions.count_pods(&mut active, |name| name),
            desired: rules.wanted.end - rules.wanted.start,
            covered: rules.updated.end - rules.updated.start,
            is_paused: false,
            conditions: &[],
        };
        Some(rollout::advance(
            status.and_then(|status| status.rollout.as_deref()),
            &seen,
        ))
    }
}

/// Marks the pods that a canary or a rollback replaces. Returns `None` if the rollout proceeds as usual.
pub(super) fn split_revisions<'a>(
    decision: &Decision,
    rules: &OrderingRules,
    observed: &mut BTreeMap<i32, ObservedPod>,
    pods: &Pods,
    revisions: &Revisions<'a>,
) -> Option<RevisionSplit<'a>> {
    for ((_, pod), seen) in pods.values().zip(observed.values_mut()) {
        // A pod of a failed revision that was ready once would block an ordered rollout forever, so it is replaced out of turn.
        let has_failed = decision
            .status
            .failures
            .iter()
            .any(|it| it.revision == revision_of(pod) && !it.retried);
        if has_failed && seen.stage == PodStage::Unready {
            seen.stage = PodStage::Starting;
        }
    }
    let first_updated = match decision.target {
        Target::Template | Target::Hold => return None,
        Target::Canary(replicas) => rules.wanted.end - replicas,
        Target::Stable => i32::MAX,
    };
    let lower = revisions.find(&decision.status.stable_revision)?;
    for ((ordinal, (_, pod)), seen) in pods.iter().zip(observed.values_mut()) {
        if *ordinal < first_updated {
            seen.outdated = revision_of(pod) != lower;
        }
    }
    Some(RevisionSplit { first_updated, lower })
}

//! Executes a managed rollout ([`crate::rollout`]) by choosing the revision of each ordinal. The highest ordinals are the canary.

use std::collections::BTreeMap;

use model::{Kind, config_rollout};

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
    /// Replaces the lowest unready pod out of turn if it has the old values of a Secret. They may be the cause, and an ordered rollout
    /// would then wait forever. The next such pod follows only when the replacement is available.
    pub(super) fn unblock_rotation(
        &self,
        rules: &OrderingRules,
        observed: &mut BTreeMap<i32, ObservedPod>,
        pods: &Pods,
    ) {
        let Some(config) = self.set.status.as_ref().and_then(|it| it.config.as_ref()) else {
            return;
        };
        let is_stuck = |it: &ObservedPod| it.stage == PodStage::Unready && it.outdated;
        let mut wanted = rules.wanted.clone().map(|ordinal| observed.get(&ordinal));
        if !rules.ordered
            || !wanted.all(|it| it.is_some_and(|it| it.stage == PodStage::Available || is_stuck(it)))
        {
            return;
        }
        let mut all = pods.values().zip(observed.values_mut());
        let Some(((_, pod), seen)) = all.find(|(_, it)| is_stuck(it)) else {
            return;
        };
        let own = config_rollout::versions(&pod.template.content);
        let has_old_secret = config.sources.iter().any(|entry| {
            let secret = config_rollout::Source::from_status(entry).filter(|it| it.kind == Kind::Secret);
            secret
                .and_then(|it| own.get(&it))
                .is_some_and(|version| *version != entry.current_version)
        });
        if has_old_secret {
            seen.stage = PodStage::Starting;
        }
    }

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
            template: revisions.template,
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

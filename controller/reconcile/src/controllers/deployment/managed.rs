//! Executes a managed rollout ([`crate::rollout`]) by scaling a Deployment's ReplicaSets.

use model::annotations::rollout::RolloutPolicy;
use proto::v1::PodTemplateSpec;

use super::rollout::{RolloutBounds, is_recreate, sum};
use super::{DeploymentSync, Revision};
use crate::rollout::{self, DEADLINE_SECONDS, Observation, RevisionCounts, Target};

impl DeploymentSync<'_> {
    /// Like [`DeploymentSync::rollout`], with automatic rollback or a canary.
    pub(super) fn managed_rollout<'r>(
        &mut self,
        policy: RolloutPolicy,
        old: &mut Vec<Revision<'r>>,
        current: &mut Option<Revision<'r>>,
        template: &PodTemplateSpec,
    ) -> Option<String> {
        let newest = old.iter().map(Revision::number).max().unwrap_or(0);
        let next_number = newest.saturating_add(1);
        let Some(revision) = current else {
            if self.spec.paused {
                if !self.roll_back_while_paused(policy, old) {
                    return self.rollout(old, current, template);
                }
                self.commit_all(old, None, newest);
                return None;
            }
            // The ReplicaSet starts empty, because the revision may be rejected or begin with a canary.
            self.commit_all(old, None, newest);
            let name = self.start_revision(template, 0, newest);
            let created = RevisionCounts {
                name: &name,
                number: to_i32(next_number),
                ..RevisionCounts::default()
            };
            self.advance(policy, old, created, template);
            return Some(name);
        };
        let counts = RevisionCounts {
            number: to_i32(revision.number().max(next_number)),
            ..counts(revision)
        };
        match self.advance(policy, old, counts, template) {
            Target::Template => return self.rollout(old, current, template),
            // A pause stops a rollout, but not its rollback.
            Target::Canary(_) if self.spec.paused => return self.rollout(old, current, template),
            Target::Hold => {}
            Target::Canary(replicas) => self.scale_beside_stable(old, revision, replicas),
            Target::Stable => self.scale_beside_stable(old, revision, 0),
        }
        self.commit_all(old, current.as_ref(), newest);
        None
    }

    /// Continues the last rollout of a paused Deployment whose template has no ReplicaSet yet. Returns whether it is a rollback.
    fn roll_back_while_paused(&mut self, policy: RolloutPolicy, all: &mut Vec<Revision>) -> bool {
        self.rollout_status = self.deployment.status.as_ref().and_then(|it| it.rollout.clone());
        let name = self.rollout_status.as_ref().map(|it| it.revision.as_str());
        let Some(place) = all.iter().position(|it| Some(it.key.name()) == name) else {
            return false;
        };
        let mut last = all.remove(place);
        let template = rollout::find_template(self.view.state, self.key, last.key.name()).unwrap_or_default();
        let is_rollback = self.advance(policy, all, counts(&last), &template) == Target::Stable;
        if is_rollback {
            self.scale_beside_stable(all, &mut last, 0);
        }
        all.insert(place, last);
        is_rollback
    }

    /// Decides the phase, and stores its status for [`DeploymentSync::update_status`].
    fn advance(
        &mut self,
        policy: RolloutPolicy,
        old: &[Revision],
        current: RevisionCounts,
        template: &PodTemplateSpec,
    ) -> Target {
        let status = self.deployment.status.as_ref();
        let desired = RolloutBounds::from_spec(self.spec).desired;
        let seen = Observation {
            state: self.view.state,
            subject: self.subject(),
            policy,
            deadline_seconds: self
                .spec
                .progress_deadline_seconds
                .unwrap_or(DEADLINE_SECONDS)
                .into(),
            revision: current.name,
            template,
            revisions: old.iter().map(counts).chain([current]).collect(),
            desired,
            covered: desired,
            is_paused: self.spec.paused,
            conditions: status.map_or(&[], |status| &status.conditions),
        };
        let decision = rollout::advance(status.and_then(|status| status.rollout.as_deref()), &seen);
        if let Some(missing) = &decision.missing_revision {
            let newest = seen.revisions.iter().map(|it| it.number).max().unwrap_or(0);
            self.create(missing, 0, u64::from(newest.unsigned_abs()) + 1);
        }
        self.events.extend(decision.events);
        self.requeue_at = decision.requeue_at;
        self.rollout_status = Some(decision.status);
        decision.target
    }

    /// Whether a ReplicaSet must outlive the history limit.
    pub(super) fn is_retained(&self, revision: &Revision) -> bool {
        let status = self.rollout_status.as_deref();
        status.is_some_and(|it| rollout::retained_revisions(it).contains(&revision.key.name()))
    }

    /// Whether a ReplicaSet is the one that a rollback restores.
    fn is_stable(&self, revision: &Revision) -> bool {
        let status = self.rollout_status.as_ref();
        status.is_some_and(|status| status.stable_revision == revision.key.name())
    }

    /// Moves towards `replicas` pods of the current revision and none of other unstable ones, within the strategy's bounds. The stable
    /// revision keeps as many pods as `maxSurge` and the capacity allow, so that an abort needs few new ones.
    fn scale_beside_stable<'r>(&self, old: &mut [Revision<'r>], current: &mut Revision<'r>, replicas: i32) {
        let mut bounds = RolloutBounds::from_spec(self.spec);
        let canary = self.rollout_status.as_ref().and_then(|it| it.canary);
        let stable_replicas = match canary.is_some_and(|it| it.replaces_stable_pods) {
            true => bounds.desired - replicas,
            false => bounds.desired.min(bounds.max_pods - replicas),
        };
        let available = sum(old, |it| it.available()).saturating_add(current.available());
        let mut held = sum(old, |it| it.surge_count()).saturating_add(current.surge_count());
        let goal = |it: &Revision| if self.is_stable(it) { stable_replicas } else { 0 };
        if is_recreate(self.spec) {
            bounds.min_available = 0;
            let mut others = old.iter().chain([&*current]).filter(|it| !self.is_stable(it));
            if others.any(|it| it.counts.running > 0 || it.current_replicas > 0) {
                held = bounds.max_pods;
            }
        }
        let mut spare = available.saturating_sub(bounds.min_available).max(0);
        let mut capacity = bounds.max_pods.saturating_sub(held).max(0);
        // The current revision is first in both directions, and the stable revision is last.
        let mut all: Vec<_> = old.iter_mut().map(|it| (goal(it), it)).collect();
        all.sort_by_key(|(goal, _)| *goal);
        for (goal, revision) in [(replicas, current)].into_iter().chain(all) {
            if revision.current_replicas <= goal {
                let more = capacity.min(goal - revision.current_replicas);
                revision.target_replicas += more;
                capacity -= more;
            } else {
                // A ReplicaSet deletes its unavailable pods first, which costs no availability.
                let kept = revision.available().max(goal);
                let fewer = spare.min(kept - goal);
                revision.target_replicas = kept - fewer;
                spare -= fewer;
            }
        }
    }
}

fn counts<'a>(revision: &Revision<'a>) -> RevisionCounts<'a> {
    RevisionCounts {
        name: revision.key.name(),
        number: to_i32(revision.number()),
        active: revision.counts.active,
        available: revision.counts.available,
    }
}

fn to_i32(number: u64) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}

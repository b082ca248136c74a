//! A Deployment's status: counts, and the conditions Available and Progressing with Kubernetes' reasons.

use model::rollout::Phase;
use model::status::conditions::foreign;
use model::{Kind, object};
use proto::v1::{Condition, Deployment, DeploymentStatus};
use state::REVISION_ANNOTATION;
use state::fields::conditions;
use state::record::{millis, timestamp};

use super::rollout::RolloutBounds;
use super::{DeploymentSync, Revision};
use crate::controllers::replica_set::REPLICA_FAILURE;
use crate::controllers::set_status;
use crate::controllers::status_metadata;
use crate::rollout::{self, DEADLINE_SECONDS};

/// The reason of the condition Progressing while a canary runs.
const CANARY_RUNNING: &str = "CanaryRunning";

impl DeploymentSync<'_> {
    /// Updates the status. `created` is the ReplicaSet that this reconcile creates.
    pub(super) fn update_status(
        &mut self,
        old: &[Revision],
        current: Option<&Revision>,
        created: Option<&str>,
    ) {
        let before = self.deployment.status.clone().unwrap_or_default();
        let sum = |of: fn(&Revision) -> i32| old.iter().chain(current).map(of).fold(0, i32::saturating_add);
        let replicas = sum(|revision| revision.counts.active);
        let available = sum(|revision| revision.counts.available);
        let mut status = DeploymentStatus {
            config: before.config.clone(),
            observed_generation: self.meta.generation,
            rollout: self.rollout_status.clone(),
            replicas,
            updated_replicas: current.map_or(0, |current| current.counts.active),
            ready_replicas: sum(|revision| revision.counts.ready),
            available_replicas: available,
            unavailable_replicas: (replicas - available).max(0),
            terminating_replicas: sum(|revision| revision.counts.terminating),
            conditions: Vec::new(),
        };
        let bounds = RolloutBounds::from_spec(self.spec);
        let wanted = [
            available_condition(available, bounds),
            self.progressing_condition(&before, &status, current, created),
        ];
        let kept = wanted.map(
            |wanted| match conditions::get(&before.conditions, &wanted.r#type) {
                // An unchanged condition keeps its times, unless there was progress.
                Some(there)
                    if there.reason == wanted.reason
                        && there.status == wanted.status
                        && !(wanted.reason == "ReplicaSetUpdated" && has_progressed(&before, &status)) =>
                {
                    Condition {
                        message: wanted.message,
                        ..there.clone()
                    }
                }
                there => {
                    let now = timestamp(self.view.now);
                    let since = there.filter(|there| there.status == wanted.status);
                    let since = since.and_then(|there| there.last_transition_time);
                    Condition {
                        last_transition_time: Some(since.unwrap_or(now)),
                        last_update_time: Some(now),
                        ..wanted
                    }
                }
            },
        );
        status.conditions = kept.into();
        // As in Kubernetes, take the failure of the current revision, or else of the newest that has one.
        let mut revisions = current.into_iter().chain(old.iter().rev());
        let failed = revisions
            .find_map(|revision| conditions::get(&revision.set.status.as_ref()?.conditions, REPLICA_FAILURE));
        if let Some(failed) = failed {
            // Keep the stored time, or the status would differ in every reconcile.
            let failed = std::slice::from_ref(failed);
            let timed = conditions::replace_all(&before.conditions, failed, &timestamp(self.view.now));
            status.conditions.extend(timed);
        }
        status
            .conditions
            .extend(foreign(Kind::Deployment, &before.conditions).cloned());
        let (was, is) = (before.rollout.as_deref(), status.rollout.as_deref());
        rollout::sync_stalled(&mut status.conditions, self.subject(), was, is);
        if status == before {
            return;
        }
        let object = Deployment {
            metadata: Some(status_metadata(self.meta)),
            status: Some(status),
            ..Default::default()
        };
        self.operations.push(set_status(object::from(object), Vec::new()));
    }

    fn progressing_condition(
        &mut self,
        before: &DeploymentStatus,
        status: &DeploymentStatus,
        current: Option<&Revision>,
        created: Option<&str>,
    ) -> Condition {
        let there = conditions::get(&before.conditions, "Progressing");
        let reason_before = there.map_or("", |there| there.reason.as_str());
        let name = created
            .or(current.and_then(|current| Some(current.meta()?.name.as_str())))
            .unwrap_or_default();
        let desired = self.spec.replicas.unwrap_or(1).max(0);
        let complete = created.is_none()
            && status.updated_replicas == desired
            && status.replicas == desired
            && status.available_replicas == desired;
        let condition = |status: &str, reason: &str, message: String| Condition {
            r#type: "Progressing".to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message,
            ..Default::default()
        };
        if self.spec.paused {
            return condition("Unknown", "DeploymentPaused", "Deployment is paused".to_owned());
        }
        let managed = status.rollout.as_deref();
        match managed {
            // kubectl, Helm and Flux recognize a failed rollout only by this reason.
            Some(it) if rollout::has_failed(it) => {
                return condition("False", "ProgressDeadlineExceeded", it.message.clone());
            }
            Some(it) if Phase::from_status(it) == Phase::Canary && desired > 0 => {
                return condition("True", CANARY_RUNNING, it.message.clone());
            }
            _ => {}
        }
        if reason_before == "DeploymentPaused" {
            return condition("Unknown", "DeploymentResumed", "Deployment is resumed".to_owned());
        }
        if created.is_some() {
            return condition(
                "True",
                "NewReplicaSetCreated",
                format!("Created new replica set \"{name}\""),
            );
        }
        if complete {
            let message = format!("ReplicaSet \"{name}\" has successfully progressed.");
            return condition("True", "NewReplicaSetAvailable", message);
        }
        let was_complete = reason_before == "NewReplicaSetAvailable"
            && status.replicas == status.updated_replicas
            && before.observed_generation == status.observed_generation;
        if let Some(there) = there.filter(|_| was_complete) {
            // A pod that fails later does not turn a complete rollout into a failed one.
            return there.clone();
        }
        // After a failed rollout, switching to any other template, earlier or new, starts a new deadline.
        let another = || match current {
            Some(current) => {
                let marked = self.meta.annotations.get(REVISION_ANNOTATION);
                marked != Some(&current.number().to_string())
            }
            None => before.observed_generation != status.observed_generation,
        };
        let retried = reason_before == "ProgressDeadlineExceeded" && another();
        let was_held =
            reason_before == CANARY_RUNNING || before.rollout.as_deref().is_some_and(rollout::has_failed);
        // A rollout that can be rolled back has its own deadline.
        let is_guarded = managed.is_some_and(rollout::can_roll_back)
            && rollout::policy(self.view.state, self.meta).is_some_and(|policy| policy.auto_rollback);
        let is_restarted = retried || was_held || reason_before == "NewReplicaSetAvailable";
        if is_restarted || is_guarded || has_progressed(before, status) {
            return condition(
                "True",
                "ReplicaSetUpdated",
                format!("ReplicaSet \"{name}\" is progressing."),
            );
        }
        let deadline = i64::from(self.spec.progress_deadline_seconds.unwrap_or(DEADLINE_SECONDS)) * 1000;
        match there {
            None if current.is_some() => condition(
                "True",
                "FoundNewReplicaSet",
                format!("Found new replica set \"{name}\""),
            ),
            None => condition(
                "True",
                "ReplicaSetUpdated",
                "waiting for the old pods to terminate".to_owned(),
            ),
            Some(there) => {
                let end = millis(there.last_update_time.as_ref()).saturating_add(deadline);
                if end < self.view.now {
                    let message = format!("ReplicaSet \"{name}\" has timed out progressing.");
                    return condition("False", "ProgressDeadlineExceeded", message);
                }
                self.requeue_at = self.requeue_at.into_iter().chain([end.saturating_add(1)]).min();
                there.clone()
            }
        }
    }
}

fn available_condition(available: i32, bounds: RolloutBounds) -> Condition {
    let (status, reason, message) = if available >= bounds.min_available {
        (
            "True",
            "MinimumReplicasAvailable",
            "Deployment has minimum availability.",
        )
    } else {
        (
            "False",
            "MinimumReplicasUnavailable",
            "Deployment does not have minimum availability.",
        )
    };
    Condition {
        r#type: "Available".to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        ..Default::default()
    }
}

/// Whether there are more updated, ready or available pods, or fewer old pods, than before.
fn has_progressed(before: &DeploymentStatus, now: &DeploymentStatus) -> bool {
    now.updated_replicas > before.updated_replicas
        || now.replicas - now.updated_replicas < before.replicas - before.updated_replicas
        || now.ready_replicas > before.ready_replicas
        || now.available_replicas > before.available_replicas
}

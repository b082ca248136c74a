//! Managed rollouts: automatic rollback and canaries, for Deployments, StatefulSets and DaemonSets alike.
//!
//! ```text
//! Canary ──▶ Progressing ──▶ Verifying ──▶ Complete
//!    └───────────┴───────────────┴────────────┴──▶ Failed ──▶ RollingBack ──▶ RolledBack
//! ```
//!
//! A rollback never writes the workload's spec. The status records the failed revision, and the workload's controller runs the stable
//! revision instead. So a GitOps tool sees no drift, and applying the same revision again changes nothing. Argo Rollouts treats an aborted
//! rollout in the same way.
//!
//! Every timer and every request is in the status, so a new leader continues where the previous one stopped.

mod error_rate;
mod pods;
mod templates;
mod transition;

use model::annotations::rollout::RolloutPolicy;
use model::rollout::{Phase, STALLED};
use model::status::conditions::is_built_in;
use proto::Feature;
use proto::v1::{Condition, ObjectMeta, PodTemplateSpec, RolloutStatus};
use state::State;
use state::event::{EventSubject, PendingEvent};
use state::fields::conditions;
use state::record::timestamp;

pub use error_rate::{Verdict, describe_traffic, judge_canary};
pub use pods::revision_pods;
pub(crate) use pods::{describes_pull_failure, is_unschedulable, is_waiting_to_start};
pub(crate) use templates::{
    differ_only_in_versions, find_template, is_same_release, manifest_template, revision_template,
};
pub(crate) use transition::advance;

/// The default progress deadline, as in Kubernetes.
pub(crate) const DEADLINE_SECONDS: i32 = 600;

/// One revision of a workload, with its pod counts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RevisionCounts<'a> {
    /// The name of the ReplicaSet or ControllerRevision.
    pub(crate) name: &'a str,
    pub(crate) number: i32,
    /// The pods that are neither finished nor terminating.
    pub(crate) active: i32,
    pub(crate) available: i32,
}

/// The facts about a workload that decide the next phase of its rollout.
pub(crate) struct Observation<'a> {
    pub(crate) state: &'a State,
    /// The workload and the current time.
    pub(crate) subject: EventSubject<'a>,
    pub(crate) policy: RolloutPolicy,
    pub(crate) deadline_seconds: i64,
    /// The name of the template's revision.
    pub(crate) revision: &'a str,
    /// The template of that revision, which may not be stored yet.
    pub(crate) template: &'a PodTemplateSpec,
    pub(crate) revisions: Vec<RevisionCounts<'a>>,
    /// The desired number of pods.
    pub(crate) desired: i32,
    /// The number of those pods that a rollout may replace. A StatefulSet's partition lowers it.
    pub(crate) covered: i32,
    pub(crate) is_paused: bool,
    /// The workload's stored conditions.
    pub(crate) conditions: &'a [Condition],
}

/// The result of [`advance`].
pub(crate) struct Decision {
    pub(crate) status: Box<RolloutStatus>,
    pub(crate) target: Target,
    /// A template that the controller must store as a revision without pods.
    pub(crate) missing_revision: Option<PodTemplateSpec>,
    /// The events to record with the status.
    pub(crate) events: Vec<PendingEvent>,
    pub(crate) requeue_at: Option<i64>,
}

/// The pods that a workload's controller should run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// All pods have the template's revision.
    Template,
    /// This many pods have the template's revision, and the others have the stable one.
    Canary(i32),
    /// All pods have the stable revision.
    Stable,
    /// No pod is created or deleted in this reconcile.
    Hold,
}

/// Returns the workload's policy, or `None` if its rollouts are not managed.
pub(crate) fn policy(state: &State, meta: &ObjectMeta) -> Option<RolloutPolicy> {
    RolloutPolicy::from_annotations(&meta.annotations).filter(|_| state.supports(Feature::ManagedRollouts))
}

/// Returns the progress deadline of a StatefulSet or DaemonSet, in seconds.
pub(crate) fn annotated_deadline(policy: RolloutPolicy, min_ready_seconds: i32) -> i64 {
    let default = i64::from(DEADLINE_SECONDS) + i64::from(min_ready_seconds);
    policy.deadline_seconds.unwrap_or(default)
}

/// Whether the template's revision has failed.
pub(crate) fn has_failed(status: &RolloutStatus) -> bool {
    let phase = Phase::from_status(status);
    phase == Phase::Failed || phase.is_rollback()
}

/// Whether the rollout has a revision to return to.
pub(crate) fn can_roll_back(status: &RolloutStatus) -> bool {
    !status.stable_revision.is_empty() && status.stable_revision != status.revision
}

/// Returns the revisions that must outlive the history limit.
pub(crate) fn retained_revisions(status: &RolloutStatus) -> [&str; 2] {
    [&status.stable_revision, &status.fallback_revision]
}

/// Adds or removes the condition `Stalled` in `list`, which contains the stored one. `before` and `after` are the rollout's stored and new
/// status. Without either, the condition belongs to another controller.
pub(crate) fn sync_stalled(
    list: &mut Vec<Condition>,
    subject: EventSubject,
    before: Option<&RolloutStatus>,
    after: Option<&RolloutStatus>,
) {
    if before.or(after).is_none() {
        return;
    }
    let stalled = after.filter(|status| has_failed(status)).map(|status| Condition {
        r#type: STALLED.to_owned(),
        status: "True".to_owned(),
        reason: "RolloutFailed".to_owned(),
        message: status.message.clone(),
        ..Condition::default()
    });
    let stalled = conditions::replace_all(list, stalled.as_slice(), &timestamp(subject.now));
    list.retain(|condition| condition.r#type != STALLED);
    // The state stores the conditions of other controllers last. Another order would differ from the stored status in every reconcile.
    let is_own = |condition: &&Condition| is_built_in(subject.key.kind, &condition.r#type) == Some(true);
    let end = list.iter().take_while(is_own).count();
    list.splice(end..end, stalled);
}

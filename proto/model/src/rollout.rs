//! The status of rollouts with automatic rollback or a canary: its phases, and the requests that users may send in each.

use proto::v1::object::Object as Any;
use proto::v1::{Object, RolloutStatus};

use crate::object;
use crate::rules::Progress;

/// The condition of a workload whose rollout has failed. Flux and Helm 4 read it (kubernetes-sigs/cli-utils, pkg/kstatus).
pub const STALLED: &str = "Stalled";
/// The number of trusted revisions in a status. The oldest one is dropped, and gets a canary again.
const TRUSTED_MAX: usize = 16;

/// The values of `status.rollout.phase`, which the schema describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Some pods run the new revision.
    Canary,
    /// The pods are being replaced.
    Progressing,
    /// All pods are available, and must stay so for a few seconds.
    Verifying,
    /// All pods run the template.
    Complete,
    /// The rollout has failed, and its pods are kept until their logs are collected.
    Failed,
    /// The stable revision replaces the failed one.
    RollingBack,
    /// All pods run the stable revision.
    RolledBack,
}

impl Phase {
    /// Returns the phase of a rollout.
    pub fn from_status(status: &RolloutStatus) -> Phase {
        match status.phase.as_str() {
            "Canary" => Phase::Canary,
            "Verifying" => Phase::Verifying,
            "Complete" => Phase::Complete,
            "Failed" => Phase::Failed,
            "RollingBack" => Phase::RollingBack,
            "RolledBack" => Phase::RolledBack,
            _ => Phase::Progressing,
        }
    }

    /// Returns the stored value.
    pub fn as_str(self) -> &'static str {
        match self {
            Phase::Canary => "Canary",
            Phase::Progressing => "Progressing",
            Phase::Verifying => "Verifying",
            Phase::Complete => "Complete",
            Phase::Failed => "Failed",
            Phase::RollingBack => "RollingBack",
            Phase::RolledBack => "RolledBack",
        }
    }

    /// Whether the stable revision runs instead of the template.
    pub fn is_rollback(self) -> bool {
        matches!(self, Phase::RollingBack | Phase::RolledBack)
    }
}

/// A user's request to a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Ends the canary phase and replaces the remaining pods.
    Promote,
    /// Rolls an unfinished rollout back.
    Abort,
    /// Rolls a failed revision out again.
    Retry,
}

impl Action {
    /// Parses `status.rollout.request`, or the action of a `ControlRollout` call.
    pub fn parse(text: &str) -> Option<Action> {
        let all = [Action::Promote, Action::Abort, Action::Retry];
        all.into_iter().find(|action| action.as_str() == text)
    }

    /// Returns the stored value.
    pub fn as_str(self) -> &'static str {
        match self {
            Action::Promote => "Promote",
            Action::Abort => "Abort",
            Action::Retry => "Retry",
        }
    }

    /// Returns the reason why the action is impossible in this status, if it is.
    pub fn obstacle(self, status: &RolloutStatus) -> Option<&'static str> {
        let phase = Phase::from_status(status);
        match self {
            Action::Promote if status.request == Action::Abort.as_str() => Some("is being aborted"),
            Action::Promote => (phase != Phase::Canary).then_some("has no canary to promote"),
            Action::Retry => (!phase.is_rollback()).then_some("has no rolled back revision to retry"),
            Action::Abort if !matches!(phase, Phase::Canary | Phase::Progressing | Phase::Verifying) => {
                Some("has no rollout in progress")
            }
            Action::Abort if status.stable_revision == status.revision => {
                Some("is already returning to its stable revision")
            }
            Action::Abort => status
                .stable_revision
                .is_empty()
                .then_some("has no earlier healthy revision"),
        }
    }
}

/// Lets a revision be rolled out without a canary, even if it has failed before.
pub fn trust_revision(status: &mut RolloutStatus, revision: &str) {
    for failure in &mut status.failures {
        failure.retried |= failure.revision == revision;
    }
    let trusted = &mut status.trusted_revisions;
    if !trusted.iter().any(|it| it == revision) {
        trusted.push(revision.to_owned());
        trusted.drain(..trusted.len().saturating_sub(TRUSTED_MAX));
    }
}

/// Returns `status.rollout` of a workload.
pub fn status(object: &Object) -> Option<&RolloutStatus> {
    match object.object.as_ref()? {
        Any::Deployment(it) => it.status.as_ref()?.rollout.as_deref(),
        Any::StatefulSet(it) => it.status.as_ref()?.rollout.as_deref(),
        Any::DaemonSet(it) => it.status.as_ref()?.rollout.as_deref(),
        _ => None,
    }
}

/// Returns the field `status.rollout`, or `None` if the object has no such field or no status.
pub fn status_mut(object: &mut Object) -> Option<&mut Option<Box<RolloutStatus>>> {
    match object.object.as_mut()? {
        Any::Deployment(it) => Some(&mut it.status.as_mut()?.rollout),
        Any::StatefulSet(it) => Some(&mut it.status.as_mut()?.rollout),
        Any::DaemonSet(it) => Some(&mut it.status.as_mut()?.rollout),
        _ => None,
    }
}

/// Restores `status.rollout` after a client's write to the status. It is the only record of the stable and the failed revisions.
pub(crate) fn keep_status(new: &mut Object, live: &Object) {
    if status(live).is_some() && status_mut(new).is_none() {
        object::init_status(new);
    }
    if let Some(field) = status_mut(new) {
        *field = status(live).cloned().map(Box::new);
    }
}

/// Returns the operand of a `SetStatus` operation: the workload's identity and its status, without the spec.
pub fn status_update(workload: &Object) -> Object {
    let meta = object::meta(workload);
    let mut update = object::with_key(object::kind(workload), &meta.namespace, &meta.name);
    object::meta_mut(&mut update).uid.clone_from(&meta.uid);
    object::copy_status(&mut update, workload);
    update
}

/// Returns the progress of a rollout, or `None` if the workload's pod counts determine it. `waiting` adds the workload's name.
pub(crate) fn progress(
    status: Option<&RolloutStatus>,
    waiting: &dyn Fn(String) -> Progress,
) -> Option<Progress> {
    let status = status?;
    if !status.request.is_empty() {
        return Some(waiting("waiting for the request to be observed".to_owned()));
    }
    match Phase::from_status(status) {
        Phase::Progressing | Phase::Complete => None,
        // A workload without replicas has nothing to wait for.
        Phase::Canary if status.canary.as_ref().is_none_or(|canary| canary.replicas == 0) => None,
        Phase::Canary | Phase::Verifying | Phase::Failed => Some(waiting(status.message.clone())),
        Phase::RollingBack | Phase::RolledBack => Some(Progress::Failed(status.message.clone())),
    }
}

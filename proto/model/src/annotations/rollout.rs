//! The annotations of a Deployment, StatefulSet or DaemonSet that control its rollouts.

use std::collections::BTreeMap;

use base::duration;
use proto::v1::ObjectMeta;

use super::table::{self, Place};
use crate::Kind;
use crate::text::excerpt;
use crate::validate::Errors;

/// `"true"`: a change of a referenced ConfigMap or Secret starts a rollout.
pub const CONFIG_ROLLOUT: &str = "bulkhead.io/config-rollout";
/// `"true"`: a failed rollout is rolled back.
pub const AUTO_ROLLBACK: &str = "bulkhead.io/auto-rollback";
/// The number or percentage of pods that run a new revision before the others.
pub const CANARY: &str = "bulkhead.io/canary";
/// How long a canary runs before it is promoted. Without it, a user promotes the canary.
pub const CANARY_DURATION: &str = "bulkhead.io/canary-duration";
/// The equivalent of a Deployment's `progressDeadlineSeconds` for the other two kinds.
pub const PROGRESS_DEADLINE: &str = "bulkhead.io/progress-deadline";

/// The longest duration: a week. A larger value is probably a mistake in the unit.
const DURATION_SECONDS_MAX: i64 = 7 * 24 * 3600;

/// The size of a canary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CanarySize {
    /// A number of pods.
    Pods(i32),
    /// A percentage of the desired pods.
    Percent(i32),
}

impl CanarySize {
    /// Returns the number of canary pods among `desired` pods. A percentage rounds up.
    pub fn resolve(self, desired: i32) -> i32 {
        let pods = match self {
            CanarySize::Pods(pods) => i64::from(pods),
            CanarySize::Percent(percent) => (i64::from(desired) * i64::from(percent) + 99) / 100,
        };
        i32::try_from(pods).map_or(desired, |pods| pods.min(desired))
    }

    pub(super) fn parse(text: &str) -> Result<CanarySize, String> {
        let size = match text.strip_suffix('%') {
            Some(percent) => percent.parse().map(CanarySize::Percent),
            None => text.parse().map(CanarySize::Pods),
        };
        match size {
            Ok(size @ (CanarySize::Pods(1..) | CanarySize::Percent(1..=100))) => Ok(size),
            _ => Err(format!(
                "must be a number of pods such as \"2\", or a percentage from \"1%\" to \"100%\", is `{}`",
                excerpt(text)
            )),
        }
    }
}

/// The settings for automatic rollback and canaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RolloutPolicy {
    /// A failure outside the canary phase is rolled back too.
    pub auto_rollback: bool,
    /// The size of the canary, if rollouts start with one.
    pub canary: Option<CanarySize>,
    /// The value of [`CANARY_DURATION`].
    pub canary_seconds: Option<i64>,
    /// The value of [`PROGRESS_DEADLINE`].
    pub deadline_seconds: Option<i64>,
}

impl RolloutPolicy {
    /// Reads validated annotations. Returns `None` if they request neither automatic rollback nor a canary.
    pub fn from_annotations(annotations: &BTreeMap<String, String>) -> Option<RolloutPolicy> {
        let auto_rollback = annotations
            .get(AUTO_ROLLBACK)
            .is_some_and(|value| value == "true");
        let canary = annotations
            .get(CANARY)
            .and_then(|text| CanarySize::parse(text).ok());
        let seconds = |key: &str| parse_seconds(annotations.get(key)?).ok();
        (auto_rollback || canary.is_some()).then(|| RolloutPolicy {
            auto_rollback,
            canary,
            canary_seconds: seconds(CANARY_DURATION),
            deadline_seconds: seconds(PROGRESS_DEADLINE),
        })
    }
}

/// Returns all annotations of this module.
pub fn keys() -> impl Iterator<Item = &'static str> {
    table::keys(|place| place == Place::Workload)
}

/// Whether an object may have the annotations.
pub(super) fn is_workload(kind: Kind, meta: &ObjectMeta) -> bool {
    // A Deployment copies them to its ReplicaSets, from which `kubectl rollout undo` restores its annotations.
    let is_copy = kind == Kind::ReplicaSet && meta.owner_references.iter().any(|it| it.kind == "Deployment");
    is_copy || kind.rolls_out()
}

/// Rejects an annotation that has no effect with this kind of workload and its other annotations.
pub(super) fn validate_dependencies(kind: Kind, meta: &ObjectMeta, key: &str) -> Result<(), String> {
    let has = |key: &str| meta.annotations.contains_key(key);
    match key {
        CANARY_DURATION if !has(CANARY) => Err(format!("has no effect without {CANARY}")),
        PROGRESS_DEADLINE if kind == Kind::Deployment => {
            Err("is for StatefulSets and DaemonSets: set spec.progressDeadlineSeconds".to_owned())
        }
        PROGRESS_DEADLINE if !has(AUTO_ROLLBACK) && !has(CANARY) => {
            Err(format!("has no effect without {AUTO_ROLLBACK} or {CANARY}"))
        }
        _ => Ok(()),
    }
}

pub(super) fn validate_duration(text: &str) -> Result<(), String> {
    parse_seconds(text).map(drop)
}

/// Validates the annotations against a workload's strategy type and its `minReadySeconds`.
pub(crate) fn validate_strategy(
    errors: &mut Errors,
    meta: Option<&ObjectMeta>,
    strategy: &str,
    min_ready: i32,
) {
    let Some(policy) = meta.and_then(|meta| RolloutPolicy::from_annotations(&meta.annotations)) else {
        return;
    };
    let message = || format!("needs the strategy RollingUpdate, not {strategy}");
    if policy.canary.is_some() && matches!(strategy, "Recreate" | "OnDelete") {
        errors.add_forbidden(path(CANARY), message());
    }
    if policy.auto_rollback && strategy == "OnDelete" {
        errors.add_forbidden(path(AUTO_ROLLBACK), message());
    }
    if policy
        .deadline_seconds
        .is_some_and(|seconds| seconds <= i64::from(min_ready))
    {
        let message = format!("must be longer than minReadySeconds ({min_ready})");
        errors.add(path(PROGRESS_DEADLINE), message);
    }
}

fn path(key: &str) -> String {
    format!("metadata.annotations[{key}]")
}

/// Parses a duration of whole hours, minutes and seconds, such as `1h30m`.
pub(super) fn parse_seconds(text: &str) -> Result<i64, String> {
    let syntax = duration::Syntax {
        units: &["h", "m", "s"],
        allows_plus: true,
    };
    syntax
        .parse(text)
        .and_then(|total| i64::try_from(total.as_secs()).ok())
        .filter(|total| (1..=DURATION_SECONDS_MAX).contains(total))
        .ok_or_else(|| {
            format!(
                "must be a duration from 1s to 168h, such as 90s, 5m or 1h30m, is `{}`",
                excerpt(text)
            )
        })
}

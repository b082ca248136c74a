//! The annotations of a Deployment, StatefulSet or DaemonSet that control its rollouts.

use std::collections::BTreeMap;

use proto::v1::ObjectMeta;

use crate::text::excerpt;
use crate::validate::Errors;
use crate::{Kind, schema};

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
/// All annotations of this module.
pub const ANNOTATIONS: [&str; 5] = [
    CONFIG_ROLLOUT,
    AUTO_ROLLBACK,
    CANARY,
    CANARY_DURATION,
    PROGRESS_DEADLINE,
];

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

    fn parse(text: &str) -> Result<CanarySize, String> {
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

/// Whether an object has any annotation of this module.
pub fn is_annotated(meta: &ObjectMeta) -> bool {
    ANNOTATIONS.iter().any(|key| meta.annotations.contains_key(*key))
}

/// Validates the annotations in an object's own metadata.
pub(crate) fn validate(errors: &mut Errors, meta: &ObjectMeta, kind: Kind) {
    let has = |key: &str| meta.annotations.contains_key(key);
    // A Deployment copies them to its ReplicaSets, from which `kubectl rollout undo` restores its annotations.
    let is_copy =
        || kind == Kind::ReplicaSet && meta.owner_references.iter().any(|it| it.kind == "Deployment");
    for key in ANNOTATIONS {
        let Some(value) = meta.annotations.get(key) else {
            continue;
        };
        let result = match key {
            _ if !kind.rolls_out() && !is_copy() => Err(misplaced_message()),
            CANARY => CanarySize::parse(value).map(drop),
            CANARY_DURATION if !has(CANARY) => Err(format!("has no effect without {CANARY}")),
            PROGRESS_DEADLINE if kind == Kind::Deployment => {
                Err("is for StatefulSets and DaemonSets: set spec.progressDeadlineSeconds".to_owned())
            }
            PROGRESS_DEADLINE if !has(AUTO_ROLLBACK) && !has(CANARY) => {
                Err(format!("has no effect without {AUTO_ROLLBACK} or {CANARY}"))
            }
            CANARY_DURATION | PROGRESS_DEADLINE => parse_seconds(value).map(drop),
            _ => schema::one_of(value, &["true", "false"]),
        };
        errors.check(path(key), result);
    }
}

/// Returns the error for an annotation on a pod template or on another kind.
pub(crate) fn misplaced_message() -> String {
    "has no effect here: write it into metadata.annotations of a Deployment, StatefulSet or DaemonSet"
        .to_owned()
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
    let mut parts = text.split_inclusive(['h', 'm', 's']);
    let total = parts.try_fold(0_i64, |total, part| {
        let units = [('h', 3600), ('m', 60), ('s', 1)];
        let (number, unit) = units
            .into_iter()
            .find_map(|(suffix, unit)| Some((part.strip_suffix(suffix)?, unit)))?;
        total.checked_add(i64::from(number.parse::<u32>().ok()?) * unit)
    });
    total
        .filter(|total| (1..=DURATION_SECONDS_MAX).contains(total))
        .ok_or_else(|| {
            format!(
                "must be a duration from 1s to 168h, such as 90s, 5m or 1h30m, is `{}`",
                excerpt(text)
            )
        })
}

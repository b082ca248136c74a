//! Decides whether an autoscaler's new status is written.

use model::kinds::horizontal_pod_autoscaler::{MetricSource, TargetValue};
use proto::v1::{HorizontalPodAutoscalerSpec, HorizontalPodAutoscalerStatus, MetricValueStatus};
use state::fields::conditions;

use super::metric::thousandths;

/// Whether a new status is worth a Raft log entry. If only the metrics differ, it is written only when `is_due` and a metric has moved by
/// more than 5 % of its target.
pub(super) fn needs_status_update(
    stored: &HorizontalPodAutoscalerStatus,
    new: &HorizontalPodAutoscalerStatus,
    spec: &HorizontalPodAutoscalerSpec,
    is_due: bool,
) -> bool {
    // Ignore messages, which may contain changing numbers.
    let conditions = |status: &HorizontalPodAutoscalerStatus| -> Vec<_> {
        let all = status.conditions.iter();
        all.map(|it| (it.r#type.clone(), it.status.clone(), it.reason.clone()))
            .collect()
    };
    let without = |status: &HorizontalPodAutoscalerStatus| HorizontalPodAutoscalerStatus {
        current_metrics: Vec::new(),
        conditions: Vec::new(),
        ..status.clone()
    };
    if without(stored) != without(new) || conditions(stored) != conditions(new) {
        return true;
    }
    if is_due
        && conditions::get(&stored.conditions, "ScalingActive")
            != conditions::get(&new.conditions, "ScalingActive")
    {
        return true; // the cause of a failure has changed
    }
    spec.metrics
        .iter()
        .filter_map(MetricSource::from_spec)
        .any(|source| {
            let Some(target) = source.target() else {
                return false;
            };
            let [old, now] = [stored, new].map(|status| {
                let value = source.current_value(&status.current_metrics)?;
                with_target(value, target)
            });
            match (old, now) {
                (Some((old, target)), Some((now, _))) => is_due && old.abs_diff(now) * 20 > target,
                (old, now) => old.is_some() != now.is_some(),
            }
        })
}

/// Returns a measured value and its target in the same unit.
fn with_target(value: &MetricValueStatus, target: TargetValue<'_>) -> Option<(u128, u128)> {
    let percent = |percent: i32| u128::from(percent.unsigned_abs());
    Some(match target {
        TargetValue::Utilization(target) => (percent(value.average_utilization?), percent(target)),
        TargetValue::Average(target) => (thousandths(value.average_value.as_ref()?), thousandths(target)),
        TargetValue::Total(target) => (thousandths(value.value.as_ref()?), thousandths(target)),
    })
}

//! Computes the replica count that brings one metric to its target (Kubernetes, pkg/controller/podautoscaler/replica_calculator.go).

use model::kinds::horizontal_pod_autoscaler::UTILIZATION;
use model::pod_spec::sidecar;
use model::quantity::{self, Amount};
use proto::v1::{MetricTarget, MetricValueStatus, ResourceMetricSource};
use state::fields::conditions;
use state::key::ObjectKey;
use state::record::{PodRecord, millis};

use super::ContainerUsage;

/// For this long after its start, a pod's CPU usage counts only while it is ready, because startup is CPU-intensive.
const CPU_INITIALIZATION_MS: i64 = 300_000;
/// An unready pod whose readiness last changed within this time after its start counts as never ready.
const INITIAL_READINESS_DELAY_MS: i64 = 30_000;
/// The longest time from the start of the last measurement until now.
const METRIC_WINDOW_MS: i64 = 30_000;

/// A pod with its measured usage.
pub(super) struct MeasuredPod<'a> {
    pub(super) key: &'a ObjectKey,
    pub(super) record: &'a PodRecord,
    /// `None` if it has no measurement.
    pub(super) usage: Option<&'a [ContainerUsage]>,
}

/// The result for one metric.
#[derive(Debug, PartialEq)]
pub(super) struct MetricResult {
    /// The recommended replica count.
    pub(super) recommendation: i32,
    pub(super) value: MetricValueStatus,
}

/// How a pod enters the calculation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PodGroup {
    Counted,
    Unready,
    Unmeasured,
}

/// The total usage and the total target of a group of pods. Both are multiplied by 100, so that percentage targets stay exact.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct UsageTotals {
    measured_usage: u128,
    target: u128,
    pods: u128,
}

impl UsageTotals {
    fn add(&mut self, used: u128, wanted: u128) {
        self.measured_usage += used;
        self.target += wanted;
        self.pods += 1;
    }

    fn is_above_target(self) -> bool {
        self.measured_usage > self.target
    }

    fn is_below_target(self) -> bool {
        self.measured_usage < self.target
    }

    /// Whether the usage is within the tolerance of 10 %.
    fn is_within_tolerance(self) -> bool {
        self.measured_usage.abs_diff(self.target) * 10 <= self.target
    }

    /// Returns the replica count that meets the target. It stays at `current` if the result would scale in the opposite direction, as can
    /// happen with the surge pods of a rollout.
    fn recommend(self, current: i32) -> i32 {
        if self.is_within_tolerance() {
            return current;
        }
        let recommendation = (self.measured_usage * self.pods).div_ceil(self.target.max(1));
        let recommendation = i32::try_from(recommendation).unwrap_or(i32::MAX);
        match self.is_above_target() {
            true => recommendation.max(current),
            false => recommendation.min(current),
        }
    }
}

/// Evaluates one resource metric for a workload with `current` replicas.
pub(super) fn evaluate_metric(
    source: &ResourceMetricSource,
    pods: &[MeasuredPod],
    current: i32,
    now: i64,
) -> Result<MetricResult, String> {
    let none = MetricTarget::default();
    let target = source.target.as_ref().unwrap_or(&none);
    let is_share = target.r#type == UTILIZATION;
    let percent = u128::try_from(target.average_utilization).unwrap_or(0);
    let value = target
        .average_value
        .as_ref()
        .map(|value| parse_amount(source, &value.text));
    let (mut counted, mut requested) = (UsageTotals::default(), 0);
    let (mut unready, mut unmeasured) = (Vec::new(), Vec::new());
    for pod in pods {
        let request = if is_share {
            requested_amount(source, pod)?
        } else {
            0
        };
        let wanted = match is_share {
            true => request * percent,
            false => value.unwrap_or(0) * 100,
        };
        let used = measured_usage(source, pod);
        match classify_pod(source, pod, used.is_some(), now) {
            PodGroup::Counted => {
                counted.add(used.unwrap_or(0) * 100, wanted);
                requested += request;
            }
            PodGroup::Unready => unready.push(wanted),
            // For scaling down, assume that a pod without metrics uses its whole request, or the target if that is higher.
            PodGroup::Unmeasured => unmeasured.push((wanted, wanted.max(request * 100))),
        }
    }
    if counted.pods == 0 {
        return Err(match pods.is_empty() {
            true => "it has no pods".to_owned(),
            false => format!(
                "no {} was measured of its pods yet, or none is ready",
                source.name
            ),
        });
    }
    let share = (counted.measured_usage)
        .checked_div(requested)
        .filter(|_| is_share);
    let value = MetricValueStatus {
        average_utilization: share.map(|share| i32::try_from(share).unwrap_or(i32::MAX)),
        average_value: Some(to_quantity(source, counted.measured_usage / 100 / counted.pods)),
        value: None,
    };
    let mut all = counted;
    for (wanted, most) in unmeasured {
        if counted.is_below_target() {
            all.add(most, wanted);
        } else if counted.is_above_target() {
            all.add(0, wanted);
        }
    }
    if counted.is_above_target() {
        unready.into_iter().for_each(|wanted| all.add(0, wanted));
    }
    let turns = counted.is_above_target() && all.is_below_target()
        || counted.is_below_target() && all.is_above_target();
    let recommendation = if turns { current } else { all.recommend(current) };
    Ok(MetricResult {
        recommendation,
        value,
    })
}

fn classify_pod(source: &ResourceMetricSource, pod: &MeasuredPod, is_measured: bool, now: i64) -> PodGroup {
    let (status, is_cpu) = (&pod.record.status, source.name == "cpu");
    let is_settled = status.ready && status.ready_since.saturating_add(METRIC_WINDOW_MS) <= now;
    if is_settled {
        return match is_measured {
            true => PodGroup::Counted,
            false => PodGroup::Unmeasured,
        };
    }
    let decoded = status.decoded();
    if decoded.phase == "Pending" || decoded.phase.is_empty() {
        return PodGroup::Unready;
    }
    if !is_measured {
        return PodGroup::Unmeasured;
    }
    let Some(start) = decoded.start_time.as_ref().map(|start| millis(Some(start))) else {
        return if is_cpu {
            PodGroup::Unready
        } else {
            PodGroup::Counted
        };
    };
    let turned = conditions::get(&decoded.conditions, "Ready");
    let turned = turned.map_or(0, |ready| millis(ready.last_transition_time.as_ref()));
    let is_beginning = start.saturating_add(CPU_INITIALIZATION_MS) > now;
    let was_never_ready = !status.ready && start.saturating_add(INITIAL_READINESS_DELAY_MS) > turned;
    match is_cpu && (is_beginning || was_never_ready) {
        true => PodGroup::Unready,
        false => PodGroup::Counted,
    }
}

fn selects_container(source: &ResourceMetricSource, container: &str) -> bool {
    source.container.is_empty() || source.container == container
}

/// Returns a pod's usage in millionths of a CPU or in bytes; `None` if the selected containers have no measurement.
fn measured_usage(source: &ResourceMetricSource, pod: &MeasuredPod) -> Option<u128> {
    let meant = pod
        .usage?
        .iter()
        .filter(|figure| selects_container(source, &figure.container));
    let used = meant.map(|figure| match source.name.as_str() {
        "cpu" => u128::from(figure.cpu),
        _ => u128::from(figure.memory),
    });
    used.reduce(|sum, one| sum + one)
}

fn requested_amount(source: &ResourceMetricSource, pod: &MeasuredPod) -> Result<u128, String> {
    let (name, mut sum) = (source.name.as_str(), None);
    let containers = pod
        .record
        .template
        .spec()
        .into_iter()
        .flat_map(sidecar::long_running);
    for container in containers.filter(|container| selects_container(source, &container.name)) {
        let resources = container.resources.as_ref();
        // A missing request defaults to the limit.
        let request = resources.and_then(|it| it.requests.get(name).or_else(|| it.limits.get(name)));
        let Some(request) = request else {
            return Err(format!(
                "container {} of pod {} requests no {name}, so its utilization is undefined: set a request",
                container.name,
                pod.key.name()
            ));
        };
        sum = Some(sum.unwrap_or(0) + parse_amount(source, &request.text));
    }
    sum.ok_or_else(|| format!("pod {} has no container {}", pod.key.name(), source.container))
}

/// Parses a quantity into millionths of a CPU or bytes; 0 if invalid. Stored quantities are validated.
fn parse_amount(source: &ResourceMetricSource, text: &str) -> u128 {
    let amount = quantity::parse(text).unwrap_or_default();
    let units = match source.name.as_str() {
        "cpu" => amount.cpu_millis().saturating_mul(1000),
        _ => amount.bytes(),
    };
    u128::try_from(units).unwrap_or(0)
}

fn to_quantity(source: &ResourceMetricSource, amount: u128) -> proto::v1::Quantity {
    let amount = i64::try_from(amount).unwrap_or(i64::MAX);
    match source.name.as_str() {
        "cpu" => Amount::from_millis(amount.saturating_add(999) / 1000).to_decimal(),
        // Round down to KiB for readability.
        _ => Amount::from_units(amount >> 10 << 10).to_binary(),
    }
}

//! Computes the replica count that brings one metric to its target (Kubernetes, pkg/controller/podautoscaler/replica_calculator.go).

use std::cmp::Ordering;

use model::kinds::horizontal_pod_autoscaler::TargetValue;
use model::pod_spec::{pod_resources, sidecar};
use model::quantity::{self, Amount};
use proto::v1::{
    HorizontalPodAutoscalerBehavior, HpaScalingRules, MetricValueStatus, Quantity, ResourceMetricSource,
};
use state::fields::conditions;
use state::key::ObjectKey;
use state::record::{PodRecord, millis};

use super::ContainerUsage;
use super::adapter::MetricValues;

/// The default tolerance in thousandths: 10 %.
const TOLERANCE: u128 = 100;
/// For this long after its start, a pod's CPU usage counts only while it is ready, because startup is CPU-intensive.
const CPU_INITIALIZATION_MS: i64 = 300_000;
/// An unready pod whose readiness last changed within this time after its start counts as never ready.
const INITIAL_READINESS_DELAY_MS: i64 = 30_000;
/// The longest time from the start of the last measurement until now.
const METRIC_WINDOW_MS: i64 = 30_000;

const NO_PODS: &str = "it has no pods";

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

/// The workload for which metrics are evaluated.
pub(super) struct Calculator<'a> {
    pub(super) pods: Vec<MeasuredPod<'a>>,
    /// The desired number of replicas.
    pub(super) current: i32,
    pub(super) tolerance: Tolerance,
    pub(super) now: i64,
}

/// The deviations from the target that cause no scaling, in thousandths of the target.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tolerance {
    above: u128,
    below: u128,
}

impl Tolerance {
    pub(super) fn new(behavior: Option<&HorizontalPodAutoscalerBehavior>) -> Self {
        let of = |rules: Option<&HpaScalingRules>| {
            rules
                .and_then(|it| it.tolerance.as_ref())
                .map_or(TOLERANCE, thousandths)
        };
        Self {
            above: of(behavior.and_then(|it| it.scale_up.as_ref())),
            below: of(behavior.and_then(|it| it.scale_down.as_ref())),
        }
    }

    fn allows(self, value: u128, target: u128) -> bool {
        let tolerance = if value > target { self.above } else { self.below };
        value.abs_diff(target).saturating_mul(1000) <= target.saturating_mul(tolerance)
    }
}

/// The value of a per-pod metric for one pod.
struct PodSample {
    group: PodGroup,
    value: u128,
    target: u128,
    /// The value to assume for scaling down if the pod has no measurement.
    assumed: u128,
}

/// The total value and the total target of a group of pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Totals {
    value: u128,
    target: u128,
    pods: u128,
}

impl Totals {
    fn add(&mut self, value: u128, target: u128) {
        self.value += value;
        self.target += target;
        self.pods += 1;
    }
}

impl Calculator<'_> {
    /// Evaluates a Resource or ContainerResource metric. Values are multiplied by 100, so that percentage targets stay exact.
    pub(super) fn resource(
        &self,
        source: &ResourceMetricSource,
        target: TargetValue<'_>,
    ) -> Result<MetricResult, String> {
        let (mut samples, mut requested) = (Vec::new(), 0);
        for pod in &self.pods {
            let (request, target) = match target {
                TargetValue::Utilization(percent) => {
                    let request = requested_amount(source, pod)?;
                    (request, request * u128::try_from(percent).unwrap_or(0))
                }
                TargetValue::Average(amount) | TargetValue::Total(amount) => {
                    (0, parse_amount(source, amount) * 100)
                }
            };
            let used = measured_usage(source, pod);
            let group = classify_pod(&source.name, pod, used.is_some(), self.now);
            if group == PodGroup::Counted {
                requested += request;
            }
            samples.push(PodSample {
                group,
                value: used.unwrap_or(0) * 100,
                target,
                assumed: target.max(request * 100),
            });
        }
        let (recommendation, counted) = self.recommend_for_pods(&source.name, &samples)?;
        let value = MetricValueStatus {
            average_utilization: counted.value.checked_div(requested).map(to_count),
            average_value: Some(to_quantity(source, counted.value / 100 / counted.pods)),
            value: None,
        };
        Ok(MetricResult {
            recommendation,
            value,
        })
    }

    /// Evaluates a Pods metric (`calcPlainMetricReplicas`).
    pub(super) fn per_pod(&self, values: &MetricValues, target: &Quantity) -> Result<MetricResult, String> {
        let target = thousandths(target);
        let samples = self.pods.iter().map(|pod| {
            let value = values.by_pod.get(pod.key.name());
            PodSample {
                group: classify_pod("", pod, value.is_some(), self.now),
                value: value.map_or(0, |value| u128::try_from(*value).unwrap_or(0)),
                target,
                assumed: target,
            }
        });
        let (recommendation, counted) = self.recommend_for_pods("value", &samples.collect::<Vec<_>>())?;
        let average = i64::try_from(counted.value / counted.pods).unwrap_or(i64::MAX);
        Ok(MetricResult {
            recommendation,
            value: average_status(average),
        })
    }

    /// Evaluates an Object or External metric whose total is divided among the pods (`GetExternalPerPodMetricReplicas`).
    pub(super) fn shared(&self, values: &MetricValues, target: &Quantity) -> MetricResult {
        let (total, target) = (
            u128::try_from(values.total).unwrap_or(0),
            thousandths(target).max(1),
        );
        let pods = self.pods.len() as u128;
        // Within the tolerance Kubernetes returns the number of pods, which would make the surge pods of a rollout permanent.
        let recommendation = match pods > 0 && self.tolerance.allows(total, target * pods) {
            true => self.current,
            false => to_count(total.div_ceil(target)),
        };
        let average = i64::try_from(total.div_ceil(pods.max(1))).unwrap_or(i64::MAX);
        MetricResult {
            recommendation,
            value: average_status(average),
        }
    }

    /// Evaluates an Object or External metric with a target for its total (`getUsageRatioReplicaCount`).
    pub(super) fn total(&self, values: &MetricValues, target: &Quantity) -> Result<MetricResult, String> {
        let (total, target) = (
            u128::try_from(values.total).unwrap_or(0),
            thousandths(target).max(1),
        );
        let ready = self.pods.iter().filter(|pod| pod.record.status.ready).count() as u128;
        let recommendation = match self.tolerance.allows(total, target) {
            true => self.current,
            false if self.pods.is_empty() => return Err(NO_PODS.to_owned()),
            false => to_count((total * ready).div_ceil(target)),
        };
        let value = MetricValueStatus {
            value: Some(Amount::from_millis(values.total).to_decimal()),
            ..MetricValueStatus::default()
        };
        Ok(MetricResult {
            recommendation,
            value,
        })
    }

    /// Returns the replica count that meets the target, and the totals of the measured pods, of which there is at least one. The other
    /// pods enter with the values that dampen the change.
    fn recommend_for_pods(&self, what: &str, samples: &[PodSample]) -> Result<(i32, Totals), String> {
        let mut counted = Totals::default();
        for sample in samples.iter().filter(|sample| sample.group == PodGroup::Counted) {
            counted.add(sample.value, sample.target);
        }
        if counted.pods == 0 {
            return Err(match samples.is_empty() {
                true => NO_PODS.to_owned(),
                false => format!("no {what} was measured of its pods yet, or none is ready"),
            });
        }
        let direction = counted.value.cmp(&counted.target);
        let mut all = counted;
        for sample in samples {
            match (sample.group, direction) {
                (PodGroup::Unmeasured | PodGroup::Unready, Ordering::Greater) => all.add(0, sample.target),
                (PodGroup::Unmeasured, Ordering::Less) => all.add(sample.assumed, sample.target),
                _ => {}
            }
        }
        if all.value.cmp(&all.target) != direction || self.tolerance.allows(all.value, all.target) {
            return Ok((self.current, counted));
        }
        let needed = to_count(all.value.saturating_mul(all.pods).div_ceil(all.target.max(1)));
        // The surge pods of a rollout must not cause scaling in the opposite direction.
        let recommendation = match direction {
            Ordering::Greater => needed.max(self.current),
            Ordering::Less | Ordering::Equal => needed.min(self.current),
        };
        Ok((recommendation, counted))
    }
}

/// Parses a quantity into thousandths; 0 if it is invalid. Stored quantities are validated.
pub(super) fn thousandths(amount: &Quantity) -> u128 {
    u128::try_from(quantity::from_proto(amount).unwrap_or_default().cpu_millis()).unwrap_or(0)
}

fn to_count(number: u128) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}

fn average_status(millis: i64) -> MetricValueStatus {
    MetricValueStatus {
        average_value: Some(Amount::from_millis(millis).to_decimal()),
        ..MetricValueStatus::default()
    }
}

fn classify_pod(resource: &str, pod: &MeasuredPod, is_measured: bool, now: i64) -> PodGroup {
    let (status, is_cpu) = (&pod.record.status, resource == "cpu");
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
    let spec = pod.record.template.spec();
    if source.container.is_empty()
        && let Some(request) = spec.and_then(|spec| pod_resources::request(spec, name))
    {
        return Ok(parse_amount(source, request));
    }
    let containers = spec.into_iter().flat_map(sidecar::long_running);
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
        sum = Some(sum.unwrap_or(0) + parse_amount(source, request));
    }
    sum.ok_or_else(|| format!("pod {} has no container {}", pod.key.name(), source.container))
}

/// Parses a quantity into millionths of a CPU or bytes; 0 if invalid. Stored quantities are validated.
fn parse_amount(source: &ResourceMetricSource, amount: &Quantity) -> u128 {
    let amount = quantity::from_proto(amount).unwrap_or_default();
    let units = match source.name.as_str() {
        "cpu" => amount.cpu_millis().saturating_mul(1000),
        _ => amount.bytes(),
    };
    u128::try_from(units).unwrap_or(0)
}

fn to_quantity(source: &ResourceMetricSource, amount: u128) -> Quantity {
    let amount = i64::try_from(amount).unwrap_or(i64::MAX);
    match source.name.as_str() {
        "cpu" => Amount::from_millis(amount.saturating_add(999) / 1000).to_decimal(),
        // Round down to KiB for readability.
        _ => Amount::from_units(amount >> 10 << 10).to_binary(),
    }
}

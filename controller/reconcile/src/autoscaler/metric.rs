//! Computes the replica count that brings one metric to its target (Kubernetes, pkg/controller/podautoscaler/replica_calculator.go).

use model::kinds::horizontal_pod_autoscaler::UTILIZATION;
use model::quantity::{self, Amount};
use model::sidecar;
use proto::v1::{MetricTarget, MetricValueStatus, ResourceMetricSource};
use state::conditions;
use state::key::ObjectKey;
use state::record::{PodRecord, millis};

use super::Figure;

/// For this long after its start, a pod's CPU usage counts only while it is ready, because startup is CPU-intensive.
const BEGINNING_MS: i64 = 300_000;
/// An unready pod whose readiness last changed within this time after its start counts as never ready.
const NEVER_READY_MS: i64 = 30_000;
/// The longest time from the start of the last measurement until now.
const MEASURED_MS: i64 = 30_000;

/// A pod with its measured usage.
pub(super) struct Pod<'a> {
    pub(super) key: &'a ObjectKey,
    pub(super) record: &'a PodRecord,
    /// `None` if it has no measurement.
    pub(super) figures: Option<&'a [Figure]>,
}

/// The result for one metric.
#[derive(Debug, PartialEq)]
pub(super) struct Measured {
    /// The recommended replica count.
    pub(super) wish: i32,
    pub(super) value: MetricValueStatus,
}

/// How a pod enters the calculation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Counted,
    Unready,
    Unmeasured,
}

/// Total usage and total target, in hundredths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Sums {
    used: u128,
    wanted: u128,
    pods: u128,
}

impl Sums {
    fn add(&mut self, used: u128, wanted: u128) {
        self.used += used;
        self.wanted += wanted;
        self.pods += 1;
    }

    fn grows(self) -> bool {
        self.used > self.wanted
    }

    fn shrinks(self) -> bool {
        self.used < self.wanted
    }

    /// Whether the usage is within the tolerance of 10 %.
    fn is_near(self) -> bool {
        self.used.abs_diff(self.wanted) * 10 <= self.wanted
    }

    /// Returns the replica count that meets the target. It stays at `current` if the result would scale in the opposite direction, as can
    /// happen with the surge pods of a rollout.
    fn wish(self, current: i32) -> i32 {
        if self.is_near() {
            return current;
        }
        let wish = (self.used * self.pods).div_ceil(self.wanted.max(1));
        let wish = i32::try_from(wish).unwrap_or(i32::MAX);
        match self.grows() {
            true => wish.max(current),
            false => wish.min(current),
        }
    }
}

/// Evaluates one resource metric for a workload with `current` replicas.
pub(super) fn measure(
    source: &ResourceMetricSource,
    pods: &[Pod],
    current: i32,
    now: i64,
) -> Result<Measured, String> {
    let none = MetricTarget::default();
    let target = source.target.as_ref().unwrap_or(&none);
    let is_share = target.r#type == UTILIZATION;
    let percent = u128::try_from(target.average_utilization).unwrap_or(0);
    let value = target
        .average_value
        .as_ref()
        .map(|value| amount(source, &value.text));
    let (mut counted, mut requested) = (Sums::default(), 0);
    let (mut unready, mut unmeasured) = (Vec::new(), Vec::new());
    for pod in pods {
        let request = if is_share { request(source, pod)? } else { 0 };
        let wanted = match is_share {
            true => request * percent,
            false => value.unwrap_or(0) * 100,
        };
        let used = used(source, pod);
        match standing(source, pod, used.is_some(), now) {
            Standing::Counted => {
                counted.add(used.unwrap_or(0) * 100, wanted);
                requested += request;
            }
            Standing::Unready => unready.push(wanted),
            // For scaling down, assume that it uses its whole request, or the target if that is higher.
            Standing::Unmeasured => unmeasured.push((wanted, wanted.max(request * 100))),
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
    let share = (counted.used).checked_div(requested).filter(|_| is_share);
    let value = MetricValueStatus {
        average_utilization: share.map(|share| i32::try_from(share).unwrap_or(i32::MAX)),
        average_value: Some(shown(source, counted.used / 100 / counted.pods)),
    };
    let mut all = counted;
    for (wanted, most) in unmeasured {
        if counted.shrinks() {
            all.add(most, wanted);
        } else if counted.grows() {
            all.add(0, wanted);
        }
    }
    if counted.grows() {
        unready.into_iter().for_each(|wanted| all.add(0, wanted));
    }
    let turns = counted.grows() && all.shrinks() || counted.shrinks() && all.grows();
    let wish = if turns { current } else { all.wish(current) };
    Ok(Measured { wish, value })
}

fn standing(source: &ResourceMetricSource, pod: &Pod, is_measured: bool, now: i64) -> Standing {
    let (status, is_cpu) = (&pod.record.status, source.name == "cpu");
    let is_settled = status.ready && status.ready_since.saturating_add(MEASURED_MS) <= now;
    if is_settled {
        return match is_measured {
            true => Standing::Counted,
            false => Standing::Unmeasured,
        };
    }
    let said = status.decoded();
    if said.phase == "Pending" || said.phase.is_empty() {
        return Standing::Unready;
    }
    if !is_measured {
        return Standing::Unmeasured;
    }
    let Some(start) = said.start_time.as_ref().map(|start| millis(Some(start))) else {
        return if is_cpu {
            Standing::Unready
        } else {
            Standing::Counted
        };
    };
    let turned = conditions::get(&said.conditions, "Ready");
    let turned = turned.map_or(0, |ready| millis(ready.last_transition_time.as_ref()));
    let is_beginning = start.saturating_add(BEGINNING_MS) > now;
    let was_never_ready = !status.ready && start.saturating_add(NEVER_READY_MS) > turned;
    match is_cpu && (is_beginning || was_never_ready) {
        true => Standing::Unready,
        false => Standing::Counted,
    }
}

fn is_meant(source: &ResourceMetricSource, container: &str) -> bool {
    source.container.is_empty() || source.container == container
}

/// Returns a pod's usage in millionths of a CPU or in bytes; `None` if the selected containers have no measurement.
fn used(source: &ResourceMetricSource, pod: &Pod) -> Option<u128> {
    let meant = pod
        .figures?
        .iter()
        .filter(|figure| is_meant(source, &figure.container));
    let used = meant.map(|figure| match source.name.as_str() {
        "cpu" => u128::from(figure.cpu),
        _ => u128::from(figure.memory),
    });
    used.reduce(|sum, one| sum + one)
}

fn request(source: &ResourceMetricSource, pod: &Pod) -> Result<u128, String> {
    let (name, mut sum) = (source.name.as_str(), None);
    let containers = pod.record.template.spec().into_iter().flat_map(sidecar::lasting);
    for container in containers.filter(|container| is_meant(source, &container.name)) {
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
        sum = Some(sum.unwrap_or(0) + amount(source, &request.text));
    }
    sum.ok_or_else(|| format!("pod {} has no container {}", pod.key.name(), source.container))
}

/// Parses a quantity into millionths of a CPU or bytes; 0 if invalid. Stored quantities are validated.
fn amount(source: &ResourceMetricSource, text: &str) -> u128 {
    let amount = quantity::parse(text).unwrap_or_default();
    let units = match source.name.as_str() {
        "cpu" => amount.cpu_millis().saturating_mul(1000),
        _ => amount.bytes(),
    };
    u128::try_from(units).unwrap_or(0)
}

fn shown(source: &ResourceMetricSource, amount: u128) -> proto::v1::Quantity {
    let amount = i64::try_from(amount).unwrap_or(i64::MAX);
    match source.name.as_str() {
        "cpu" => Amount::from_millis(amount.saturating_add(999) / 1000).to_decimal(),
        // Round down to KiB for readability.
        _ => Amount::from_units(amount >> 10 << 10).to_binary(),
    }
}

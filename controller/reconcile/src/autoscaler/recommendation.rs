//! Combines the metrics of one autoscaler into a recommendation (Kubernetes, pkg/controller/podautoscaler, `computeReplicasForMetrics`).

use model::kinds::horizontal_pod_autoscaler::{MetricSource, TargetValue};
use model::selector::Labels;
use proto::v1::MetricStatus;

use super::metric::{Calculator, MeasuredPod, MetricResult, Tolerance};
use super::target::Target;
use super::{AutoscalerSync, MetricQuery};

/// The highest replica count that any metric needs.
pub(super) struct Recommendation {
    pub(super) replicas: i32,
    /// The description of that metric.
    pub(super) metric: String,
    /// The first of the other metrics that is unavailable.
    pub(super) failure: Option<MetricFailure>,
}

/// The reason why a metric has no value.
pub(super) struct MetricFailure {
    /// The reason for the `ScalingActive` condition.
    pub(super) reason: String,
    pub(super) cause: String,
}

impl MetricFailure {
    fn new(reason: &str, cause: &str) -> Self {
        Self {
            reason: reason.to_owned(),
            cause: cause.to_owned(),
        }
    }
}

impl AutoscalerSync<'_> {
    /// Evaluates all metrics and appends their values to `measured`. Clients match that list with the spec's metrics by position, so a
    /// failed metric gets an entry without a value if a measured one follows it.
    pub(super) fn recommend(
        &self,
        target: &Target<'_>,
        measured: &mut Vec<MetricStatus>,
    ) -> Result<Recommendation, MetricFailure> {
        let Some(selector) = &target.selector else {
            let cause = "the target reports no pod selector at the labelSelectorPath of its CRD";
            return Err(MetricFailure::new("InvalidSelector", cause));
        };
        let calculator = self.calculator(target);
        let (mut highest, mut failure, mut skipped) = (None::<(i32, String)>, None, Vec::new());
        for spec in &self.spec.metrics {
            let Some(source) = MetricSource::from_spec(spec) else {
                continue;
            };
            match self.evaluate_metric(&calculator, source, selector) {
                Ok(MetricResult {
                    recommendation,
                    value,
                }) => {
                    if highest.as_ref().is_none_or(|(most, _)| recommendation > *most) {
                        highest = Some((recommendation, describe_metric(source)));
                    }
                    measured.append(&mut skipped);
                    measured.push(source.to_status(Some(value)));
                }
                Err(cause) => {
                    skipped.push(source.to_status(None));
                    failure.get_or_insert_with(|| {
                        MetricFailure::new(&format!("FailedGet{}Metric", spec.r#type), &cause)
                    });
                }
            }
        }
        match (highest, failure) {
            // A failed metric might recommend more than the others, so it prevents scaling down.
            (Some((replicas, metric)), failure) if failure.is_none() || replicas >= target.replicas => {
                Ok(Recommendation {
                    replicas,
                    metric,
                    failure,
                })
            }
            (_, failure) => {
                Err(failure
                    .unwrap_or_else(|| MetricFailure::new("InvalidMetricSourceType", "it has no metrics")))
            }
        }
    }

    fn calculator<'t>(&'t self, target: &Target<'t>) -> Calculator<'t> {
        let pods = target
            .pods(self.state)
            .into_iter()
            .map(|(key, record)| MeasuredPod {
                key,
                record,
                usage: self
                    .measurements
                    .usages
                    .get(record.uid.as_ref())
                    .map(Vec::as_slice),
            });
        Calculator {
            pods: pods.collect(),
            current: target.replicas,
            tolerance: Tolerance::new(self.spec.behavior.as_ref()),
            now: self.now,
        }
    }

    fn evaluate_metric(
        &self,
        calculator: &Calculator<'_>,
        source: MetricSource<'_>,
        pods: &Labels,
    ) -> Result<MetricResult, String> {
        let no_target = || format!("{} has no target", describe_metric(source));
        let values = || {
            let query = MetricQuery::new(self.state, &self.meta.namespace, source, pods)?;
            match self.measurements.responses.get(&query) {
                Some(response) => response.as_ref().map_err(String::clone),
                None => {
                    Err("the autoscaler has just changed, and its metric is fetched within 15 s".to_owned())
                }
            }
        };
        let values =
            || values().map_err(|cause| format!("unable to get {}: {cause}", describe_metric(source)));
        match (source, source.target().ok_or_else(no_target)?) {
            (MetricSource::Resource(source), target) => calculator.resource(source, target),
            (MetricSource::Pods(_), TargetValue::Average(target)) => calculator.per_pod(values()?, target),
            (_, TargetValue::Average(target)) => Ok(calculator.shared(values()?, target)),
            (_, TargetValue::Total(target)) => calculator.total(values()?, target),
            (_, TargetValue::Utilization(_)) => Err(no_target()),
        }
    }
}

/// Describes a metric in Kubernetes' wording.
fn describe_metric(source: MetricSource<'_>) -> String {
    let name = source.identifier().map_or("", |metric| &metric.name);
    match source {
        MetricSource::Resource(resource) => {
            let scope = if resource.container.is_empty() {
                ""
            } else {
                " container"
            };
            let unit = match source.target() {
                Some(TargetValue::Utilization(_)) => " utilization (percentage of request)",
                _ => "",
            };
            format!("{}{scope} resource{unit}", resource.name)
        }
        MetricSource::Pods(_) => format!("pods metric {name}"),
        MetricSource::Object(object) => {
            let kind = object.described_object.as_ref().map_or("", |it| &it.kind);
            format!("{kind} metric {name}")
        }
        MetricSource::External(_) => format!("external metric {name}"),
    }
}

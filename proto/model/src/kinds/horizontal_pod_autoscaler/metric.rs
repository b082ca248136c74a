//! The five types of metric that a HorizontalPodAutoscaler scales by: their validation and their table cells.

use proto::v1::{
    MetricIdentifier, MetricSpec, MetricStatus, MetricTarget, MetricValueStatus, NamedMetricSource,
    NamedMetricStatus, ObjectMetricSource, ObjectMetricStatus, Quantity, ResourceMetricSource,
    ResourceMetricStatus,
};

use super::{CONTAINER_RESOURCE, RESOURCE, UTILIZATION};
use crate::kinds::workload;
use crate::validate::{Errors, limits};
use crate::{name, quantity};

const PODS: &str = "Pods";
const OBJECT: &str = "Object";
const EXTERNAL: &str = "External";
const AVERAGE_VALUE: &str = "AverageValue";
const VALUE: &str = "Value";
/// Maximum number of custom and external metrics of one autoscaler. The leader sends a request for each of them every 15 seconds.
const ADAPTER_METRICS_MAX: usize = 64;

/// The source that a metric's `type` selects.
#[derive(Clone, Copy, Debug)]
pub enum MetricSource<'a> {
    /// The CPU or memory usage of each pod, or of one container in each pod.
    Resource(&'a ResourceMetricSource),
    /// A custom metric of each pod.
    Pods(&'a NamedMetricSource),
    /// A custom metric of one object.
    Object(&'a ObjectMetricSource),
    /// A metric from outside the cluster.
    External(&'a NamedMetricSource),
}

/// The value at which the autoscaler holds a metric.
#[derive(Clone, Copy, Debug)]
pub enum TargetValue<'a> {
    /// A percentage of the pods' requests.
    Utilization(i32),
    /// An amount per pod.
    Average(&'a Quantity),
    /// An amount for the whole workload.
    Total(&'a Quantity),
}

impl<'a> MetricSource<'a> {
    /// Returns `None` if the field for the metric's type is unset, which validation rejects.
    pub fn from_spec(metric: &'a MetricSpec) -> Option<Self> {
        match metric.r#type.as_str() {
            RESOURCE => metric.resource.as_ref().map(Self::Resource),
            CONTAINER_RESOURCE => metric.container_resource.as_ref().map(Self::Resource),
            PODS => metric.pods.as_ref().map(Self::Pods),
            OBJECT => metric.object.as_ref().map(Self::Object),
            EXTERNAL => metric.external.as_ref().map(Self::External),
            _ => None,
        }
    }

    /// Returns the effective target. As in Kubernetes (pkg/controller/podautoscaler/horizontal.go), the target's `type` is ignored for
    /// Pods and External metrics.
    pub fn target(self) -> Option<TargetValue<'a>> {
        let target = self.written_target()?;
        let average = target.average_value.as_ref().map(TargetValue::Average);
        let total = target.value.as_ref().map(TargetValue::Total);
        match (self, target.r#type.as_str()) {
            (Self::Resource(_), UTILIZATION) => Some(TargetValue::Utilization(target.average_utilization)),
            (Self::Resource(_) | Self::Pods(_), _) | (Self::Object(_), AVERAGE_VALUE) => average,
            (Self::Object(_), _) => total,
            (Self::External(_), _) => average.or(total),
        }
    }

    /// Returns the name and selector of a metric that an adapter provides.
    pub fn identifier(self) -> Option<&'a MetricIdentifier> {
        match self {
            Self::Resource(_) => None,
            Self::Pods(source) | Self::External(source) => source.metric.as_ref(),
            Self::Object(source) => source.metric.as_ref(),
        }
    }

    /// Returns the entry of `status.currentMetrics` for a measured value.
    pub fn to_status(self, current: Option<MetricValueStatus>) -> MetricStatus {
        let metric = self.identifier().cloned();
        let mut status = MetricStatus::default();
        let metric_type = match self {
            Self::Resource(source) => {
                let (metric_type, field) = match source.container.is_empty() {
                    true => (RESOURCE, &mut status.resource),
                    false => (CONTAINER_RESOURCE, &mut status.container_resource),
                };
                *field = current.map(|current| ResourceMetricStatus {
                    name: source.name.clone(),
                    container: source.container.clone(),
                    current: Some(current),
                });
                metric_type
            }
            Self::Pods(_) => {
                status.pods = current.is_some().then_some(NamedMetricStatus { metric, current });
                PODS
            }
            Self::External(_) => {
                status.external = current.is_some().then_some(NamedMetricStatus { metric, current });
                EXTERNAL
            }
            Self::Object(source) => {
                status.object = current.is_some().then(|| ObjectMetricStatus {
                    described_object: source.described_object.clone(),
                    metric,
                    current,
                });
                OBJECT
            }
        };
        metric_type.clone_into(&mut status.r#type);
        status
    }

    /// Finds the measured value of this metric in `status.currentMetrics`.
    pub fn current_value(self, measured: &[MetricStatus]) -> Option<&MetricValueStatus> {
        measured.iter().find_map(|status| match self {
            Self::Resource(source) => {
                let status = status.resource.as_ref().or(status.container_resource.as_ref())?;
                let is_same = status.name == source.name && status.container == source.container;
                status.current.as_ref().filter(|_| is_same)
            }
            Self::Pods(source) => named_value(status.pods.as_ref()?, source),
            Self::External(source) => named_value(status.external.as_ref()?, source),
            Self::Object(source) => {
                let status = status.object.as_ref()?;
                let is_same =
                    status.metric == source.metric && status.described_object == source.described_object;
                status.current.as_ref().filter(|_| is_same)
            }
        })
    }

    fn written_target(self) -> Option<&'a MetricTarget> {
        match self {
            Self::Resource(source) => source.target.as_ref(),
            Self::Pods(source) | Self::External(source) => source.target.as_ref(),
            Self::Object(source) => source.target.as_ref(),
        }
    }
}

fn named_value<'a>(
    status: &'a NamedMetricStatus,
    source: &NamedMetricSource,
) -> Option<&'a MetricValueStatus> {
    status.current.as_ref().filter(|_| status.metric == source.metric)
}

/// Formats the current and the target value as kubectl does (pkg/printers/internalversion, `formatHPAMetrics`): `cpu: 12%/80%`, or
/// `3/10 (avg)`.
pub(super) fn format(metric: &MetricSpec, measured: &[MetricStatus]) -> Option<String> {
    let source = MetricSource::from_spec(metric)?;
    let target = source.target()?;
    let value = source.current_value(measured).cloned().unwrap_or_default();
    let (current, wanted) = match target {
        TargetValue::Utilization(percent) => (
            value.average_utilization.map(|current| format!("{current}%")),
            format!("{percent}%"),
        ),
        TargetValue::Average(amount) => (value.average_value.map(|it| it.text), amount.text.clone()),
        TargetValue::Total(amount) => (value.value.map(|it| it.text), amount.text.clone()),
    };
    let pair = format!("{}/{wanted}", current.as_deref().unwrap_or("<unknown>"));
    Some(match (source, target) {
        (MetricSource::Resource(source), _) => format!("{}: {pair}", source.name),
        (MetricSource::Object(_) | MetricSource::External(_), TargetValue::Average(_)) => {
            format!("{pair} (avg)")
        }
        _ => pair,
    })
}

pub(super) fn validate_all(errors: &mut Errors, metrics: &[MetricSpec]) {
    let sources = metrics.iter().filter_map(MetricSource::from_spec);
    let count = sources.filter_map(MetricSource::identifier).count();
    limits::report_excess(
        errors,
        "spec.metrics",
        count,
        ADAPTER_METRICS_MAX,
        "custom and external metrics",
    );
    for (index, metric) in metrics.iter().enumerate() {
        validate(errors, &format!("spec.metrics[{index}]"), metric);
    }
}

fn validate(errors: &mut Errors, path: &str, metric: &MetricSpec) {
    let fields = [
        (
            RESOURCE,
            "resource",
            metric.resource.as_ref().map(MetricSource::Resource),
        ),
        (
            CONTAINER_RESOURCE,
            "containerResource",
            metric.container_resource.as_ref().map(MetricSource::Resource),
        ),
        (PODS, "pods", metric.pods.as_ref().map(MetricSource::Pods)),
        (OBJECT, "object", metric.object.as_ref().map(MetricSource::Object)),
        (
            EXTERNAL,
            "external",
            metric.external.as_ref().map(MetricSource::External),
        ),
    ];
    for (metric_type, field, source) in fields {
        let path = format!("{path}.{field}");
        match (source, metric.r#type == metric_type) {
            (None, true) => errors.add_required(path, format!("is required with type {metric_type}")),
            (Some(_), false) => errors.add_forbidden(path, format!("needs type {metric_type}")),
            (Some(MetricSource::Resource(source)), true) => {
                validate_resource(errors, &path, source, metric_type)
            }
            (Some(source), true) => validate_adapter_metric(errors, &path, source),
            (None, false) => {}
        }
    }
}

fn validate_resource(errors: &mut Errors, path: &str, source: &ResourceMetricSource, metric_type: &str) {
    errors.required(format!("{path}.name"), &source.name);
    match (metric_type == CONTAINER_RESOURCE, source.container.is_empty()) {
        (true, true) => errors.missing(format!("{path}.container")),
        (false, false) => errors.add_forbidden(format!("{path}.container"), "needs type ContainerResource"),
        _ => {}
    }
    let path = format!("{path}.target");
    let Some(target) = &source.target else {
        return errors.missing(path);
    };
    if target.r#type == VALUE || target.value.is_some() {
        let field = if target.r#type == VALUE { "type" } else { "value" };
        let message =
            "a total is only possible for Object and External metrics: use Utilization or AverageValue";
        return errors.add_forbidden(format!("{path}.{field}"), message);
    }
    match (
        target.r#type == UTILIZATION,
        target.average_utilization,
        &target.average_value,
    ) {
        (true, _, Some(_)) => errors.add_forbidden(format!("{path}.averageValue"), "needs type AverageValue"),
        (false, 1.., _) => {
            errors.add_forbidden(format!("{path}.averageUtilization"), "needs type Utilization")
        }
        (true, percent, None) => errors.range(format!("{path}.averageUtilization"), percent, 1, i32::MAX),
        (false, _, value) => validate_positive(errors, format!("{path}.averageValue"), value.as_ref()),
    }
}

/// The names become segments of a request's path, so they must not contain a slash or be `..`.
fn validate_adapter_metric(errors: &mut Errors, path: &str, source: MetricSource<'_>) {
    let metric = source.identifier().cloned().unwrap_or_default();
    let mut segments = vec![("metric.name", metric.name)];
    if let MetricSource::Object(source) = source {
        let object = source.described_object.clone().unwrap_or_default();
        segments.extend([
            ("describedObject.kind", object.kind),
            ("describedObject.name", object.name),
        ]);
    }
    for (field, segment) in segments {
        if errors.required(format!("{path}.{field}"), &segment) {
            errors.check(format!("{path}.{field}"), name::validate_path_segment(&segment));
        }
    }
    if let Some(selector) = &metric.selector {
        workload::validate_label_selector(errors, &format!("{path}.metric.selector"), selector);
    }
    let path = format!("{path}.target");
    let Some(target) = source.written_target() else {
        return errors.missing(path);
    };
    if target.average_utilization != 0 {
        errors.add_forbidden(
            format!("{path}.averageUtilization"),
            "is only possible for cpu and memory",
        );
    }
    let (average, total) = (format!("{path}.averageValue"), format!("{path}.value"));
    match (source, source.target()) {
        (MetricSource::External(_), _) if target.average_value.is_some() && target.value.is_some() => {
            errors.add_forbidden(total, "cannot be combined with averageValue");
        }
        (_, Some(TargetValue::Total(amount))) => validate_positive(errors, total, Some(amount)),
        (_, Some(_)) => validate_positive(errors, average, target.average_value.as_ref()),
        (MetricSource::Object(_), None) if target.r#type != AVERAGE_VALUE => errors.missing(total),
        (_, None) => errors.missing(average),
    }
}

fn validate_positive(errors: &mut Errors, path: String, value: Option<&Quantity>) {
    let amount = value.map(quantity::from_proto);
    if !matches!(amount, Some(Ok(amount)) if !amount.is_zero() && !amount.is_negative()) {
        errors.add(path, "must be an amount above 0, as 500m");
    }
}

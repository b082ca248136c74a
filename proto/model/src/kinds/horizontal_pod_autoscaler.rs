//! HorizontalPodAutoscaler: scales a workload by the resource usage of its pods (Kubernetes, pkg/apis/autoscaling/validation).

use proto::v1::object::Object as Any;
use proto::v1::{
    Condition, CrossVersionObjectReference, HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec,
    HorizontalPodAutoscalerStatus, HpaScalingRules, MetricSpec, MetricStatus, MetricTarget,
    MetricValueStatus, Object, Quantity, ResourceMetricSource,
};

use crate::kind::KindError;
use crate::kinds::Kind;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, Status,
    WorkloadFields, cell,
};
use crate::validate::Errors;
use crate::{name, quantity};

/// The older API version, whose only metric is `targetCPUUtilizationPercentage`.
pub const LEGACY_API_VERSION: &str = "autoscaling/v1";
/// The target type that is a percentage of the resource requests.
pub const UTILIZATION: &str = "Utilization";
/// The metric type for whole pods.
pub const RESOURCE: &str = "Resource";
/// The metric type for one container of each pod.
pub const CONTAINER_RESOURCE: &str = "ContainerResource";
/// The default target, in percent of the CPU requests.
const CPU_PERCENT: i32 = 80;
/// Kubernetes' limits on the stabilization window and on the period of a scaling policy.
const WINDOW_SECONDS_MAX: i32 = 3600;
const PERIOD_SECONDS_MAX: i32 = 1800;

impl KindRules for HorizontalPodAutoscaler {
    const INFO: KindInfo = KindInfo {
        api_version: "autoscaling/v2",
        plural: "horizontalpodautoscalers",
        short_names: &["hpa"],
        categories: &["all"],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::Edit,
        stored: true,
        rank: CreationOrder::Workload,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        let Some(spec) = &mut self.spec else { return };
        convert_spec_to_v2(spec);
        spec.min_replicas.get_or_insert(1);
        if spec.metrics.is_empty() {
            spec.metrics.push(cpu_metric(CPU_PERCENT));
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.missing("spec");
        };
        match &spec.scale_target_ref {
            None => errors.missing("spec.scaleTargetRef"),
            Some(target) => check_target(errors, target),
        }
        let min_replicas = spec.min_replicas.unwrap_or(1);
        // Kubernetes allows 0 only with metric sources that are not supported here.
        errors.range("spec.minReplicas".to_owned(), min_replicas, 1, i32::MAX);
        if spec.max_replicas < min_replicas.max(1) {
            let message = format!(
                "must be at least {}, is {}",
                min_replicas.max(1),
                spec.max_replicas
            );
            errors.add("spec.maxReplicas", message);
        }
        for (index, metric) in spec.metrics.iter().enumerate() {
            check_metric(errors, &format!("spec.metrics[{index}]"), metric);
        }
        let behavior = spec.behavior.clone().unwrap_or_default();
        for (field, rules) in [("scaleUp", behavior.scale_up), ("scaleDown", behavior.scale_down)] {
            validate_scaling_rules(
                errors,
                &format!("spec.behavior.{field}"),
                &rules.unwrap_or_default(),
            );
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.clone().unwrap_or_default();
        let status = self.status.clone().unwrap_or_default();
        let target = spec.scale_target_ref.clone().unwrap_or_default();
        let targets: Vec<String> = spec
            .metrics
            .iter()
            .map(|metric| format_metric(metric, &status.current_metrics))
            .collect();
        vec![
            rules::name_cell(self),
            cell("REFERENCE", format!("{}/{}", target.kind, target.name)),
            cell("TARGETS", targets.join(", ")),
            cell("MINPODS", spec.min_replicas.unwrap_or(1)),
            cell("MAXPODS", spec.max_replicas),
            cell("REPLICAS", status.current_replicas),
            rules::age_cell(self, now),
        ]
    }
}

impl Status for HorizontalPodAutoscalerStatus {
    fn initial() -> Self {
        Self::default()
    }

    fn conditions(&self) -> Option<&Vec<Condition>> {
        Some(&self.conditions)
    }

    fn conditions_mut(&mut self) -> Option<&mut Vec<Condition>> {
        Some(&mut self.conditions)
    }
}

/// Converts an autoscaling/v1 spec to autoscaling/v2.
fn convert_spec_to_v2(spec: &mut HorizontalPodAutoscalerSpec) {
    if let Some(percent) = spec.target_cpu_utilization_percentage.take() {
        spec.metrics = vec![cpu_metric(percent)];
    }
}

/// Converts a freshly parsed object to autoscaling/v2, so that it can be compared with the stored form.
pub(crate) fn convert_to_v2(object: &mut Object) {
    if let Some(Any::HorizontalPodAutoscaler(autoscaler)) = &mut object.object
        && let Some(spec) = &mut autoscaler.spec
    {
        convert_spec_to_v2(spec);
    }
}

/// Returns a metric that targets this percentage of the pods' CPU requests.
pub fn cpu_metric(percent: i32) -> MetricSpec {
    MetricSpec {
        r#type: RESOURCE.to_owned(),
        resource: Some(ResourceMetricSource {
            name: "cpu".to_owned(),
            target: Some(MetricTarget {
                r#type: UTILIZATION.to_owned(),
                average_utilization: percent,
                ..MetricTarget::default()
            }),
            ..ResourceMetricSource::default()
        }),
        ..MetricSpec::default()
    }
}

/// Returns the resource source of a metric of either type.
pub fn metric_source(metric: &MetricSpec) -> Option<&ResourceMetricSource> {
    match metric.r#type.as_str() {
        CONTAINER_RESOURCE => metric.container_resource.as_ref(),
        _ => metric.resource.as_ref(),
    }
}

/// Returns the kind of the scale target.
pub fn target_kind(target: &CrossVersionObjectReference) -> Result<Kind, String> {
    let kind = Kind::from_name(&target.kind).filter(|kind| kind.has_replicas());
    let kind = kind.ok_or_else(|| format!("must be {}", Kind::list_matching(Kind::has_replicas)))?;
    match target.api_version.as_str() {
        "" => Ok(kind),
        version if version == kind.api_version() => Ok(kind),
        found => Err(KindError::Version {
            kind: kind.as_str(),
            expected: kind.api_version(),
            found: found.to_owned(),
        }
        .to_string()),
    }
}

fn check_target(errors: &mut Errors, target: &CrossVersionObjectReference) {
    let path = |field: &str| format!("spec.scaleTargetRef.{field}");
    if errors.required(path("kind"), &target.kind) {
        errors.check(path("kind"), target_kind(target).map(|_| ()));
    }
    if errors.required(path("name"), &target.name) {
        errors.check(path("name"), name::validate_dns1123_subdomain(&target.name));
    }
}

fn check_metric(errors: &mut Errors, path: &str, metric: &MetricSpec) {
    let fields = [
        (RESOURCE, "resource", &metric.resource),
        (
            CONTAINER_RESOURCE,
            "containerResource",
            &metric.container_resource,
        ),
    ];
    for (kind, field, source) in fields {
        let path = format!("{path}.{field}");
        match (source, metric.r#type == kind) {
            (None, true) => errors.add_required(path, format!("is required with type {kind}")),
            (Some(_), false) => errors.add_forbidden(path, format!("needs type {kind}")),
            (Some(source), true) => validate_metric_source(errors, &path, source, kind == CONTAINER_RESOURCE),
            (None, false) => {}
        }
    }
}

fn validate_metric_source(
    errors: &mut Errors,
    path: &str,
    source: &ResourceMetricSource,
    is_of_container: bool,
) {
    errors.required(format!("{path}.name"), &source.name);
    match (is_of_container, source.container.is_empty()) {
        (true, true) => errors.missing(format!("{path}.container")),
        (false, false) => errors.add_forbidden(format!("{path}.container"), "needs type ContainerResource"),
        _ => {}
    }
    let Some(target) = &source.target else {
        return errors.missing(format!("{path}.target"));
    };
    let path = format!("{path}.target");
    let is_utilization = target.r#type == UTILIZATION;
    match (is_utilization, target.average_utilization, &target.average_value) {
        (true, _, Some(_)) => errors.add_forbidden(format!("{path}.averageValue"), "needs type AverageValue"),
        (false, 1.., _) => {
            errors.add_forbidden(format!("{path}.averageUtilization"), "needs type Utilization")
        }
        (true, percent, None) => {
            errors.range(format!("{path}.averageUtilization"), percent, 1, i32::MAX);
        }
        (false, _, value) => {
            let amount = value.as_ref().map(quantity::from_proto);
            if !matches!(amount, Some(Ok(amount)) if !amount.is_zero() && !amount.is_negative()) {
                errors.add(
                    format!("{path}.averageValue"),
                    "must be an amount above 0, as 500m",
                );
            }
        }
    }
}

fn validate_scaling_rules(errors: &mut Errors, path: &str, rules: &HpaScalingRules) {
    let window = rules.stabilization_window_seconds.unwrap_or(0);
    let field = format!("{path}.stabilizationWindowSeconds");
    errors.range(field, window, 0, WINDOW_SECONDS_MAX);
    for (index, policy) in rules.policies.iter().enumerate() {
        let path = format!("{path}.policies[{index}]");
        errors.required(format!("{path}.type"), &policy.r#type);
        errors.range(format!("{path}.value"), policy.value, 1, i32::MAX);
        let field = format!("{path}.periodSeconds");
        errors.range(field, policy.period_seconds, 1, PERIOD_SECONDS_MAX);
    }
}

/// Formats the current and target values as `cpu: 12%/80%`. A missing measurement appears as `<unknown>`.
fn format_metric(metric: &MetricSpec, measured: &[MetricStatus]) -> String {
    let Some(source) = metric_source(metric) else {
        return String::new();
    };
    let target = source.target.clone().unwrap_or_default();
    let found = measured.iter().find_map(|status| {
        let of_container = status.container_resource.as_ref();
        let status = status.resource.as_ref().or(of_container)?;
        let same = status.name == source.name && status.container == source.container;
        status.current.as_ref().filter(|_| same)
    });
    let is_utilization = target.r#type == UTILIZATION;
    let shown = |value: &MetricValueStatus| match is_utilization {
        true => value.average_utilization.map(|percent| format!("{percent}%")),
        false => value.average_value.as_ref().map(|value| value.text.clone()),
    };
    let current = found.and_then(shown).unwrap_or_else(|| "<unknown>".to_owned());
    let wanted = match is_utilization {
        true => format!("{}%", target.average_utilization),
        false => target
            .average_value
            .map_or_else(String::new, |Quantity { text }| text),
    };
    format!("{}: {current}/{wanted}", source.name)
}

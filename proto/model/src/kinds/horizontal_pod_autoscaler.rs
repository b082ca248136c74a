//! HorizontalPodAutoscaler: scales a workload by resource usage, custom metrics or external metrics (Kubernetes,
//! pkg/apis/autoscaling/validation).

mod metric;

use proto::v1::object::Object as Any;
use proto::v1::{
    CrossVersionObjectReference, HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec,
    HorizontalPodAutoscalerStatus, HpaScalingRules, MetricSpec, MetricTarget, Object, ResourceMetricSource,
};

pub use self::metric::{MetricSource, TargetValue};
use crate::kind::KindError;
use crate::kinds::Kind;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::validate::Errors;
use crate::{InvalidValue, name, quantity};

/// The older API version, whose only metric is `targetCPUUtilizationPercentage`.
pub const LEGACY_API_VERSION: &str = "autoscaling/v1";
/// The target type that is a percentage of the resource requests.
pub const UTILIZATION: &str = "Utilization";
/// The metric type for whole pods.
pub const RESOURCE: &str = "Resource";
/// The metric type for one container of each pod.
const CONTAINER_RESOURCE: &str = "ContainerResource";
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
        // Kubernetes allows 0 only with the alpha feature HPAScaleToZero.
        errors.range("spec.minReplicas".to_owned(), min_replicas, 1, i32::MAX);
        if spec.max_replicas < min_replicas.max(1) {
            let message = format!(
                "must be at least {}, is {}",
                min_replicas.max(1),
                spec.max_replicas
            );
            errors.add("spec.maxReplicas", message);
        }
        metric::validate_all(errors, &spec.metrics);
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

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.clone().unwrap_or_default();
        let status = self.status.clone().unwrap_or_default();
        let target = spec.scale_target_ref.clone().unwrap_or_default();
        let targets: Vec<String> = spec
            .metrics
            .iter()
            .filter_map(|spec| metric::format(spec, &status.current_metrics))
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

rules::status_with_conditions!(HorizontalPodAutoscalerStatus);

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

/// Whether the scale target is a custom resource. Its CRD need not exist yet.
pub fn is_custom_target(target: &CrossVersionObjectReference) -> bool {
    let (group, _) = target.api_version.split_once('/').unwrap_or_default();
    group.contains('.') && Kind::ALL.into_iter().all(|kind| kind.group() != group)
}

/// Whether the scale target of an autoscaler is a custom resource.
pub fn scales_custom_resource(autoscaler: &HorizontalPodAutoscaler) -> bool {
    let target = autoscaler
        .spec
        .as_ref()
        .and_then(|spec| spec.scale_target_ref.as_ref());
    target.is_some_and(is_custom_target)
}

/// Returns the kind of a built-in scale target.
pub fn target_kind(target: &CrossVersionObjectReference) -> Result<Kind, InvalidValue> {
    let kind = Kind::from_name(&target.kind).filter(|kind| kind.has_replicas());
    let kind = kind
        .ok_or_else(|| {
            let built_in = Kind::list_matching(Kind::has_replicas);
            format!("must be {built_in}, unless apiVersion names a custom resource")
        })
        .map_err(InvalidValue)?;
    match target.api_version.as_str() {
        "" => Ok(kind),
        version if version == kind.api_version() => Ok(kind),
        found => Err(InvalidValue(
            KindError::Version {
                kind: kind.as_str(),
                expected: kind.api_version(),
                found: found.to_owned(),
            }
            .to_string(),
        )),
    }
}

fn check_target(errors: &mut Errors, target: &CrossVersionObjectReference) {
    let path = |field: &str| format!("spec.scaleTargetRef.{field}");
    if errors.required(path("kind"), &target.kind) && !is_custom_target(target) {
        errors.check(path("kind"), target_kind(target).map(|_| ()));
    }
    if errors.required(path("name"), &target.name) {
        errors.check(path("name"), name::validate_dns1123_subdomain(&target.name));
    }
}

fn validate_scaling_rules(errors: &mut Errors, path: &str, rules: &HpaScalingRules) {
    let window = rules.stabilization_window_seconds.unwrap_or(0);
    let field = format!("{path}.stabilizationWindowSeconds");
    errors.range(field, window, 0, WINDOW_SECONDS_MAX);
    if let Some(tolerance) = &rules.tolerance
        && !quantity::from_proto(tolerance).is_ok_and(|amount| !amount.is_negative())
    {
        errors.add(
            format!("{path}.tolerance"),
            "must be a ratio of at least 0, as 0.05",
        );
    }
    for (index, policy) in rules.policies.iter().enumerate() {
        let path = format!("{path}.policies[{index}]");
        errors.required(format!("{path}.type"), &policy.r#type);
        errors.range(format!("{path}.value"), policy.value, 1, i32::MAX);
        let field = format!("{path}.periodSeconds");
        errors.range(field, policy.period_seconds, 1, PERIOD_SECONDS_MAX);
    }
}

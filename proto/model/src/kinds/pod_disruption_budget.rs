//! PodDisruptionBudget: limits voluntary disruptions, such as evictions during a node drain (Kubernetes,
//! pkg/apis/policy/validation).

use proto::v1::int_or_string::Value;
use proto::v1::{IntOrString, PodDisruptionBudget, PodDisruptionBudgetStatus};

use crate::kinds::workload;
use crate::name;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::validate::Errors;

impl KindRules for PodDisruptionBudget {
    const INFO: KindInfo = KindInfo {
        api_version: "policy/v1",
        plural: "poddisruptionbudgets",
        short_names: &["pdb"],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_path_segment,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::Edit,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {}

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.missing("spec");
        };
        if let Some(selector) = &spec.selector {
            workload::validate_label_selector(errors, "spec.selector", selector);
        }
        if spec.min_available.is_some() && spec.max_unavailable.is_some() {
            errors.add("spec.maxUnavailable", "cannot be combined with minAvailable");
        }
        for (field, value) in [
            ("minAvailable", &spec.min_available),
            ("maxUnavailable", &spec.max_unavailable),
        ] {
            workload::validate_int_or_percent(errors, format!("spec.{field}"), value.as_ref(), true);
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.clone().unwrap_or_default();
        let allowed = self
            .status
            .as_ref()
            .map_or(0, |status| status.disruptions_allowed);
        vec![
            rules::name_cell(self),
            cell(
                "MIN AVAILABLE",
                format_int_or_percent(spec.min_available.as_ref()),
            ),
            cell(
                "MAX UNAVAILABLE",
                format_int_or_percent(spec.max_unavailable.as_ref()),
            ),
            cell("ALLOWED DISRUPTIONS", allowed),
            rules::age_cell(self, now),
        ]
    }
}

rules::status_with_conditions!(PodDisruptionBudgetStatus);

/// Whether a budget sets neither `minAvailable` nor `maxUnavailable`. As in Kubernetes, it then allows no eviction of a ready pod.
pub fn has_no_bounds(budget: &PodDisruptionBudget) -> bool {
    let spec = budget.spec.as_ref();
    spec.is_some_and(|spec| spec.min_available.is_none() && spec.max_unavailable.is_none())
}

/// Formats a number or percentage as it was written.
pub fn format_int_or_percent(value: Option<&IntOrString>) -> String {
    match value.and_then(|value| value.value.as_ref()) {
        Some(Value::Number(number)) => number.to_string(),
        Some(Value::Text(text)) => text.clone(),
        None => "N/A".to_owned(),
    }
}

//! PodDisruptionBudget: limits voluntary disruptions, such as evictions during a node drain (Kubernetes,
//! pkg/apis/policy/validation).

use proto::v1::int_or_string::Value;
use proto::v1::{Condition, IntOrString, PodDisruptionBudget, PodDisruptionBudgetStatus};

use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, Status, cell};
use crate::validate::Errors;
use crate::{name, workload};

impl Rules for PodDisruptionBudget {
    const ABOUT: About = About {
        api_version: "policy/v1",
        plural: "poddisruptionbudgets",
        short: &["pdb"],
        categories: &[],
        scope: Scope::Namespaced,
        name: name::dns1123_subdomain,
        made_by: MadeBy::People,
        pruned: true,
        read_by: Least::View,
        written_by: Least::Edit,
        stored: true,
        rank: Rank::Named,
        idle: None,
    };

    fn complete(&mut self) {}

    fn check(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.add("spec", "is required");
        };
        if let Some(selector) = &spec.selector {
            workload::requirements(errors, "spec.selector", selector);
        }
        match (&spec.min_available, &spec.max_unavailable) {
            (Some(_), Some(_)) => errors.add("spec.maxUnavailable", "cannot be combined with minAvailable"),
            // Deviation: Kubernetes accepts such a budget and then blocks every eviction.
            (None, None) => errors.add("spec", "must set minAvailable or maxUnavailable"),
            _ => {}
        }
        for (field, value) in [
            ("minAvailable", &spec.min_available),
            ("maxUnavailable", &spec.max_unavailable),
        ] {
            workload::share(errors, format!("spec.{field}"), value.as_ref(), true);
        }
    }

    fn check_change(&self, _: &Self, _: &mut Errors) {}

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    fn row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.clone().unwrap_or_default();
        let allowed = self
            .status
            .as_ref()
            .map_or(0, |status| status.disruptions_allowed);
        vec![
            rules::name(self),
            cell("MIN AVAILABLE", shown(spec.min_available.as_ref())),
            cell("MAX UNAVAILABLE", shown(spec.max_unavailable.as_ref())),
            cell("ALLOWED DISRUPTIONS", allowed),
            rules::age(self, now),
        ]
    }
}

impl Status for PodDisruptionBudgetStatus {
    fn first() -> Self {
        Self::default()
    }

    fn conditions(&self) -> Option<&Vec<Condition>> {
        Some(&self.conditions)
    }

    fn conditions_mut(&mut self) -> Option<&mut Vec<Condition>> {
        Some(&mut self.conditions)
    }
}

/// Formats a number or percentage as it was written.
pub fn shown(value: Option<&IntOrString>) -> String {
    match value.and_then(|value| value.value.as_ref()) {
        Some(Value::Number(number)) => number.to_string(),
        Some(Value::Text(text)) => text.clone(),
        None => "N/A".to_owned(),
    }
}

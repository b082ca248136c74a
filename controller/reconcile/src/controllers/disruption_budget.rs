//! Updates the status of a PodDisruptionBudget. Evictions use the live counts instead ([`state::kinds::disruption_budgets`]).

use model::object;
use proto::v1::{Condition, ObjectMeta, PodDisruptionBudget, PodDisruptionBudgetStatus};
use state::fields::conditions;
use state::key::ObjectKey;
use state::kinds::disruption_budgets::DISRUPTION_TIMEOUT_MS;
use state::record::{millis, timestamp};

use super::{ReconcileContext, ReconcileResult, set_status};

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let record = view
        .state
        .records()
        .get(key)
        .filter(|record| !record.is_terminating());
    let Some(budget) = record.and_then(|record| record.typed::<PodDisruptionBudget>()) else {
        return result;
    };
    let meta = budget.metadata.clone().unwrap_or_default();
    let counts = view.state.budget_status(budget);
    // The reasons are Kubernetes' (pkg/apis/policy/v1, DisruptionAllowedCondition).
    let (status, reason) = match counts.disruptions_allowed() {
        0 => ("False", "InsufficientPods"),
        _ => ("True", "SufficientPods"),
    };
    let allowed = Condition {
        r#type: "DisruptionAllowed".to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        observed_generation: meta.generation,
        ..Condition::default()
    };
    let stored = budget.status.as_ref();
    let conditions = stored.map_or(&[][..], |status| &status.conditions);
    let disrupted_pods = view.state.pending_disruptions(budget, view.now);
    let oldest = disrupted_pods.values().map(|time| millis(Some(time))).min();
    result.requeue(oldest.map(|time| time.saturating_add(DISRUPTION_TIMEOUT_MS)));
    let status = PodDisruptionBudgetStatus {
        observed_generation: meta.generation,
        disruptions_allowed: counts.disruptions_allowed(),
        current_healthy: counts.healthy,
        desired_healthy: counts.desired,
        expected_pods: counts.expected,
        conditions: conditions::merge(conditions, &[allowed], &timestamp(view.now)),
        disrupted_pods,
    };
    if stored != Some(&status) {
        let object = PodDisruptionBudget {
            metadata: Some(ObjectMeta {
                uid: meta.uid,
                name: meta.name,
                namespace: meta.namespace,
                ..ObjectMeta::default()
            }),
            status: Some(status),
            ..PodDisruptionBudget::default()
        };
        result.add_operation(set_status(object::from(object), Vec::new()), Vec::new());
    }
    result
}

//! Updates the status of a PodDisruptionBudget. Evictions use the live counts instead ([`state::budgets`]).

use model::object;
use proto::v1::{Condition, ObjectMeta, PodDisruptionBudget, PodDisruptionBudgetStatus};
use state::conditions;
use state::key::ObjectKey;
use state::record::timestamp;

use super::{Look, View, set_status};

pub(super) fn look(view: &View, key: &ObjectKey) -> Look {
    let mut look = Look::default();
    let record = view.state.records().get(key).filter(|record| !record.deleting());
    let Some(budget) = record.and_then(|record| record.typed::<PodDisruptionBudget>()) else {
        return look;
    };
    let meta = budget.metadata.clone().unwrap_or_default();
    let standing = view.state.standing(budget);
    // The reasons are Kubernetes' (pkg/apis/policy/v1, DisruptionAllowedCondition).
    let (status, reason) = match standing.allowed() {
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
    let there = budget.status.as_ref();
    let conditions = there.map_or(&[][..], |status| &status.conditions);
    let status = PodDisruptionBudgetStatus {
        observed_generation: meta.generation,
        disruptions_allowed: standing.allowed(),
        current_healthy: standing.healthy,
        desired_healthy: standing.desired,
        expected_pods: standing.expected,
        conditions: conditions::with(conditions, &[allowed], &timestamp(view.now)),
    };
    if there != Some(&status) {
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
        look.alone(set_status(object::from(object), Vec::new()), Vec::new());
    }
    look
}

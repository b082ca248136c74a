//! Type-checks each generation of a ValidatingAdmissionPolicy, and reports the result in its status (Kubernetes,
//! pkg/controller/validatingadmissionpolicystatus).

use model::admission_policy::type_warnings;
use model::object;
use proto::v1::{ObjectMeta, TypeChecking, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyStatus};
use state::key::ObjectKey;

use super::{ReconcileContext, ReconcileResult, expect_version, set_status};

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let record = view.state.records().get(key);
    let Some(policy) = record.and_then(|record| record.typed::<ValidatingAdmissionPolicy>()) else {
        return result;
    };
    let (Some(meta), Some(spec)) = (&policy.metadata, &policy.spec) else {
        return result;
    };
    let stored = policy.status.clone().unwrap_or_default();
    if stored.observed_generation >= meta.generation {
        return result;
    }
    let checked = ValidatingAdmissionPolicy {
        metadata: Some(ObjectMeta {
            uid: meta.uid.clone(),
            name: meta.name.clone(),
            ..ObjectMeta::default()
        }),
        status: Some(ValidatingAdmissionPolicyStatus {
            observed_generation: meta.generation,
            type_checking: Some(TypeChecking {
                expression_warnings: type_warnings(spec, view.state.definitions()),
            }),
            conditions: stored.conditions,
        }),
        ..ValidatingAdmissionPolicy::default()
    };
    let operation = set_status(object::from(checked), Vec::new());
    result.add_step(
        vec![expect_version(key, &meta.resource_version)],
        vec![operation],
        Vec::new(),
    );
    result
}

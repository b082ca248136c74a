//! Deletes finished pods above the cluster's threshold (Kubernetes, pkg/controller/podgc/gc_controller.go, gcTerminated).
//!
//! A Job counts a pod in the command that finishes it, so deleting the pod later changes no count.

use state::key::ObjectKey;

use super::{ReconcileContext, ReconcileResult, delete};

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    if view.surplus_pods.contains(key)
        && let Some(record) = view.state.records().get(key)
    {
        result.add_operation(delete(key, record.uid(), "Background"), Vec::new());
    }
    result
}

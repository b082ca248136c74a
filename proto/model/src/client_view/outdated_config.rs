//! Shows outdated configuration ([`OUTDATED`]) in the status fields that GitOps tools read without any setup.
//!
//! kstatus, which Flux uses, reads the condition `Stalled` (cli-utils, pkg/kstatus/status, checkGenericProperties). Argo CD reads the same
//! fields as `kubectl rollout status` (gitops-engine, pkg/health), and that command must succeed after `kubectl rollout undo`. So those
//! fields change only for workloads that Argo CD manages.

use proto::v1::object::Object as Any;
use proto::v1::{Condition, Object, ObjectMeta};

use crate::config_rollout::{OUTDATED, Workload};
use crate::object;
use crate::rollout::STALLED;

const ARGO_TRACKING_ANNOTATION: &str = "argocd.argoproj.io/tracking-id";
/// Identifies Argo CD if it tracks objects by a label, which Helm charts set too.
const ARGO_FIELD_MANAGER: &str = "argocd-controller";

pub(super) fn show(object: &mut Object) {
    if Workload::from_object(object).is_none() || object::conditions(object).is_empty() {
        return;
    }
    let Some(conditions) = object::conditions_mut(object) else {
        return;
    };
    // A client that replaces the status may have stored the condition of an earlier view.
    conditions.retain(|it| it.r#type != STALLED || it.reason != OUTDATED);
    let Some(outdated) = conditions.iter().find(|it| it.r#type == OUTDATED).cloned() else {
        return;
    };
    if conditions.iter().all(|it| it.r#type != STALLED) {
        conditions.push(Condition {
            r#type: STALLED.to_owned(),
            reason: OUTDATED.to_owned(),
            ..outdated.clone()
        });
    }
    if is_managed_by_argo(object::meta(object)) {
        show_no_updated_pods(object, &outdated);
    }
}

fn is_managed_by_argo(meta: &ObjectMeta) -> bool {
    meta.annotations.contains_key(ARGO_TRACKING_ANNOTATION)
        || meta
            .managed_fields
            .iter()
            .any(|it| it.manager == ARGO_FIELD_MANAGER)
}

/// Reports that no pod has the values of the manifests, as after an automatic rollback.
fn show_no_updated_pods(object: &mut Object, outdated: &Condition) {
    match &mut object.object {
        Some(Any::Deployment(deployment)) => {
            let status = deployment.status.get_or_insert_default();
            status.updated_replicas = 0;
            if let Some(progressing) = status.conditions.iter_mut().find(|it| it.r#type == "Progressing") {
                "False".clone_into(&mut progressing.status);
                "ProgressDeadlineExceeded".clone_into(&mut progressing.reason);
                progressing.message.clone_from(&outdated.message);
            }
        }
        Some(Any::StatefulSet(set)) => {
            let strategy = set.spec.as_ref().and_then(|it| it.update_strategy.as_ref());
            // With `OnDelete`, Argo CD ignores these fields, and an operator may delete every pod that they show as outdated.
            if strategy.is_none_or(|it| it.r#type != "OnDelete") {
                let status = set.status.get_or_insert_default();
                status.updated_replicas = 0;
                // Without `rollingUpdate` in the spec, Argo CD compares only the two revisions.
                status.update_revision.clear();
            }
        }
        Some(Any::DaemonSet(set)) => set.status.get_or_insert_default().updated_number_scheduled = 0,
        _ => {}
    }
}

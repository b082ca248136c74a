//! Repeats the condition [`OUTDATED`] as `Stalled`, which kstatus and therefore Flux read (cli-utils, pkg/kstatus/status,
//! checkGenericProperties).
//!
//! The pod counts and the condition `Progressing` stay as stored, because `kubectl rollout status` must succeed after `kubectl rollout undo`.
//! Argo CD's built-in checks read the same fields as that command (gitops-engine, pkg/health), so Argo CD needs `deploy/argocd/health.yaml`.

use proto::v1::{Condition, Object};

use crate::config_rollout::{OUTDATED, ROTATION_BLOCKED, Workload};
use crate::object;
use crate::rollout::STALLED;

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
    // The pods that block a rotation may only be slow to start, and kstatus treats `Stalled` as a failure.
    if outdated.reason != ROTATION_BLOCKED && conditions.iter().all(|it| it.r#type != STALLED) {
        conditions.push(Condition {
            r#type: STALLED.to_owned(),
            reason: OUTDATED.to_owned(),
            ..outdated
        });
    }
}

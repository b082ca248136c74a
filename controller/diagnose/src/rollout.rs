//! Diagnoses canaries and automatic rollbacks.

use model::object;
use model::rollout::{self, Phase};
use proto::v1::{Object, RolloutStatus};
use reconcile::rollout::describe_traffic;
use state::record::millis;

use crate::{Cause, Severity, cause, format_duration};

/// Replaces the general reasons for an unfinished rollout with the phase of a managed one.
pub(crate) fn explain(workload: &Object, causes: &mut Vec<Cause>, now_ms: i64) {
    let Some(status) = rollout::status(workload) else {
        return;
    };
    let subject = object::display(workload);
    let phase = Phase::from_status(status);
    let found = |severity, message: String| cause(severity, &subject, phase.as_str(), message);
    let own = match phase {
        Phase::Progressing | Phase::Complete => return,
        Phase::Verifying | Phase::Failed => found(Severity::Waiting, status.message.clone()),
        Phase::Canary => {
            found(Severity::Waiting, describe_canary(status, now_ms)).hint(format!(
                "`ctl rollout promote {subject}` continues the rollout, `ctl rollout abort {subject}` rolls it back"
            ))
        }
        Phase::RollingBack | Phase::RolledBack => found(Severity::Error, status.message.clone()).hint(format!(
            "`ctl rollout history {subject}` shows the evidence; apply a corrected template, or run `ctl rollout retry {subject}`"
        )),
    };
    let is_general = |it: &Cause| matches!(it.reason.as_str(), "RollingOut" | "ProgressDeadlineExceeded");
    causes.retain(|it| it.subject != subject || !is_general(it));
    causes.insert(0, own);
}

fn describe_canary(status: &RolloutStatus, now_ms: i64) -> String {
    let canary = status.canary.unwrap_or_default();
    let left = canary
        .promote_at
        .map(|time| millis(Some(&time)).saturating_sub(now_ms).max(0));
    let left = left.map(|left| format!(" ({} left)", format_duration(left)));
    let traffic = match canary.traffic.filter(|it| it.canary_requests > 0) {
        Some(traffic) => describe_traffic(&traffic),
        None => "no request has reached it through the ingress controller, so 5xx rates are not compared"
            .to_owned(),
    };
    format!("{}{}; {traffic}", status.message, left.unwrap_or_default())
}

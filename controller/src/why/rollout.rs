//! Diagnoses canaries and automatic rollbacks.

use model::object;
use model::rollout::{self, Phase};
use proto::v1::Object;

use super::{Cause, Severity, cause};

/// Replaces the general reasons for an unfinished rollout with the phase of a managed one.
pub(super) fn explain(workload: &Object, causes: &mut Vec<Cause>) {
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
            let traffic = status.canary.and_then(|canary| canary.traffic);
            let traffic = traffic.map(|it| format!("; {}", reconcile::rollout::describe_traffic(&it)));
            found(Severity::Waiting, format!("{}{}", status.message, traffic.unwrap_or_default())).hint(format!(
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

//! Explains why a Job failed, or why its next pod has not started.

use model::kinds::job::{COMPLETION_INDEX, is_managed_externally};
use model::object;
use proto::v1::{Job, Pod};
use state::kinds::job;

use crate::workload::waiting_for_dependents;
use crate::{Cause, Diagnoser, Severity, cause, condition, format_duration, is_condition_true, non_empty_or};

impl Diagnoser<'_> {
    pub(crate) fn diagnose_job(&self, job: &Job) -> Vec<Cause> {
        let meta = job.metadata.clone().unwrap_or_default();
        let spec = job.spec.clone().unwrap_or_default();
        let status = job.status.clone().unwrap_or_default();
        let subject = format!("job/{}", meta.name);
        let mut causes = waiting_for_dependents(&subject, &object::from(job.clone()), self);
        if is_condition_true(&status.conditions, "Complete") {
            return causes;
        }
        let failed = condition(&status.conditions, "Failed").filter(|it| it.status == "True");
        if let Some(failed) = failed {
            let message = format!("{}; {} of its pods have failed", failed.message, status.failed);
            let hint = format!(
                "`ctl logs {subject}` shows their output; run `ctl delete {subject}` before you apply it again"
            );
            causes.push(
                cause(
                    Severity::Error,
                    &subject,
                    non_empty_or(&failed.reason, "Failed"),
                    message,
                )
                .hint(hint),
            );
        } else if spec.suspend {
            let message = "it is suspended and has no pods";
            let hint = "apply it with spec.suspend false";
            causes.push(cause(Severity::Waiting, &subject, "Suspended", message).hint(hint));
        } else if is_managed_externally(&spec) && status.active == 0 {
            let message = format!(
                "the controller {} manages the Job and reports no active pod",
                spec.managed_by
            );
            let hint = "check that controller, or recreate the Job without spec.managedBy";
            causes.push(cause(Severity::Waiting, &subject, "ManagedExternally", message).hint(hint));
        } else if spec.parallelism == Some(0) {
            let message = "none of its pods may run: spec.parallelism is 0";
            let hint = "apply it with another parallelism";
            causes.push(cause(Severity::Waiting, &subject, "Paused", message).hint(hint));
        } else if status.active == 0
            && let Some(time) = job::backoff_until(&status, self.now_ms)
        {
            let message = format!(
                "{} pods in a row have failed; the next one starts in {}",
                status.failed_in_a_row,
                format_duration(time - self.now_ms)
            );
            let hint = format!("`ctl logs {subject}` shows the output of the last one");
            causes.push(cause(Severity::Waiting, &subject, "BackOff", message).hint(hint));
        }
        if !status.failed_indexes.is_empty() {
            let message = format!("the indexes {} have failed permanently", status.failed_indexes);
            let hint = format!("`ctl get pods -l {COMPLETION_INDEX}=N` shows the pods of one");
            causes.push(cause(Severity::Error, &subject, "FailedIndexes", message).hint(hint));
        }
        if let Some(missing) =
            condition(&status.conditions, "ReplicaFailure").filter(|it| it.status == "True")
        {
            causes.push(cause(
                Severity::Error,
                &subject,
                non_empty_or(&missing.reason, "ReplicaFailure"),
                missing.message.clone(),
            ));
        }
        let pods = self.state.owned_by(&meta.uid).filter_map(object::into::<Pod>);
        let has_succeeded = |pod: &Pod| pod.status.as_ref().is_some_and(|it| it.phase == "Succeeded");
        causes.extend(self.unready_pod_causes(pods.filter(|pod| !has_succeeded(pod))));
        causes
    }
}

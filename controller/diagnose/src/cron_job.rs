//! Explains when a CronJob starts its next Job, and what delays it.

use model::cron::{self, Schedule};
use model::kinds::cron_job::FORBID;
use model::object;
use proto::v1::{CronJob, Job};
use state::record::millis;

use crate::workload::waiting_for_dependents;
use crate::{Cause, Diagnoser, Severity, cause, condition, format_duration};

impl Diagnoser<'_> {
    pub(crate) fn diagnose_cron_job(&self, cron: &CronJob) -> Vec<Cause> {
        let meta = cron.metadata.clone().unwrap_or_default();
        let spec = cron.spec.clone().unwrap_or_default();
        let status = cron.status.clone().unwrap_or_default();
        let subject = format!("cronjob/{}", meta.name);
        let mut causes = waiting_for_dependents(&subject, &object::from(cron.clone()), self);
        let mut jobs: Vec<Job> = self.state.owned_by(&meta.uid).filter_map(object::into).collect();
        jobs.sort_by_key(|job| {
            job.metadata
                .as_ref()
                .map(|meta| millis(meta.creation_timestamp.as_ref()))
        });
        // Diagnose the active Jobs and the last finished one.
        let (ended, active): (Vec<Job>, Vec<Job>) = jobs.into_iter().partition(is_finished);
        causes.extend(
            active
                .iter()
                .chain(ended.last())
                .flat_map(|job| self.diagnose_job(job)),
        );
        if spec.suspend {
            let message = "it is suspended: no Job starts, and scheduled times are skipped";
            let hint = "apply it with spec.suspend false";
            causes.push(cause(Severity::Waiting, &subject, "Suspended", message).hint(hint));
            return causes;
        }
        let (Ok(schedule), Ok(zone)) = (Schedule::parse(&spec.schedule), cron::time_zone(&spec.time_zone))
        else {
            return causes;
        };
        let now = self.now_ms.div_euclid(1000);
        let marks = [status.last_schedule_time, status.counts_from];
        let last = marks.into_iter().flatten().map(|time| time.seconds).max();
        let due = last.and_then(|last| schedule.latest(last, now, &zone));
        if let (Some(due), Some(running)) = (due, active.first().and_then(|job| job.metadata.as_ref())) {
            let message = format!(
                "the Job for {} starts when job/{} has finished (concurrencyPolicy: {})",
                cron::format_in_zone(due, &zone),
                running.name,
                spec.concurrency_policy
            );
            let finding = cause(Severity::Waiting, &subject, "JobAlreadyActive", message);
            causes.push(match spec.concurrency_policy == FORBID {
                true => finding.hint(format!("`ctl delete job/{}` lets it start now", running.name)),
                false => finding,
            });
        }
        if let Some(next) = schedule.next(now, &zone) {
            let message = format!(
                "the next Job starts in {}, at {}",
                format_duration((next - now) * 1000),
                cron::format_in_zone(next, &zone)
            );
            causes.push(cause(Severity::Info, &subject, "Scheduled", message));
        } else {
            let message = "the schedule matches no date, so no Job starts automatically";
            let hint = "start one with `ctl create job NAME --from cronjob/NAME`";
            causes.push(cause(Severity::Info, &subject, "NeverScheduled", message).hint(hint));
        }
        causes
    }
}

fn is_finished(job: &Job) -> bool {
    let conditions = job.status.as_ref().map_or(&[][..], |status| &status.conditions);
    let holds = |name| condition(conditions, name).is_some_and(|condition| condition.status == "True");
    holds("Complete") || holds("Failed")
}

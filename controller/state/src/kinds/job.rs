//! Rules that depend only on a Job itself: how many pods it may have, which come next, and when.

mod count;
mod index;

pub(crate) use count::{DISCARDED, FinishedPod, POD_FAILURE_POLICY, count_finished_pod};
pub(crate) use index::{
    add_failure_count, add_index_metadata, hostname, pending_index_filter, strip_index_metadata,
};
pub use index::{is_indexed, next_indexes, succeeded_by_policy, trim_indexes};

use std::collections::BTreeMap;

use base::Backoff;
use model::kinds::job::indexes::Indexes;
use model::kinds::job::{BACKOFF_LIMIT, CONTROLLER_UID, replaces_only_terminated_pods};
use proto::v1::{Job, JobSpec, JobStatus, PodTemplateSpec};

use crate::fields::conditions;
use crate::record::{PodRecord, millis};

/// The backoff after a failed pod (Kubernetes, pkg/controller/job, DefaultJobPodFailureBackOff).
const BACKOFF: Backoff = Backoff::from_millis(10_000, 600_000);

/// One of these conditions is True once a Job's outcome is decided.
pub(crate) const TERMINAL_CONDITIONS: [&str; 4] =
    ["SuccessCriteriaMet", "FailureTarget", "Complete", "Failed"];

/// Returns how many pods a Job should run at once, given its number of active pods.
pub fn desired_active_pods(job: &Job, active: i32) -> i32 {
    let Some(spec) = &job.spec else { return 0 };
    let none = JobStatus::default();
    let status = job.status.as_ref().unwrap_or(&none);
    let is_decided = TERMINAL_CONDITIONS
        .iter()
        .any(|name| conditions::is_true(&status.conditions, name));
    if spec.suspend || is_decided {
        return 0;
    }
    let needed = match spec.completions {
        Some(completions) if is_indexed(spec) => {
            let ended = |text: &str| Indexes::parse_or_empty(text).retain_below(completions).count();
            completions - ended(&status.completed_indexes) - ended(&status.failed_indexes)
        }
        Some(completions) => completions.saturating_sub(status.succeeded),
        // In a work queue, one success means that no work is left for new pods.
        None if status.succeeded > 0 => active,
        None => i32::MAX,
    };
    needed.min(spec.parallelism.unwrap_or(1)).max(0)
}

/// Whether a pod blocks the creation of another. Depending on `podReplacementPolicy`, a terminating pod does until it has finished.
pub fn blocks_replacement(spec: Option<&JobSpec>, pod: &PodRecord) -> bool {
    let waits = spec.is_some_and(replaces_only_terminated_pods) && !pod.status.finished;
    pod.is_active() || pod.may_run_fenced() || waits
}

/// Returns how many pods may fail.
pub fn backoff_limit(spec: &JobSpec) -> i32 {
    spec.backoff_limit.unwrap_or(BACKOFF_LIMIT)
}

/// Returns the end of the backoff after failed pods, in milliseconds since 1970.
pub fn backoff_until(status: &JobStatus, now: i64) -> Option<i64> {
    let last = millis(status.last_failure_time.as_ref());
    backoff_after(status.failed_in_a_row, last, now)
}

/// Returns the end of the backoff after `failures` failures, the last one at `last`.
fn backoff_after(failures: i32, last: i64, now: i64) -> Option<i64> {
    let wait = BACKOFF.delay_ms(u32::try_from(failures).ok()?.checked_sub(1)?);
    // A failure in the future means that the clock was set back, and causes no backoff.
    (last <= now && now < last.saturating_add(wait)).then(|| last.saturating_add(wait))
}

/// Returns the template of a Job's pods, with the labels that name the Job.
pub fn pod_template(job: &Job) -> PodTemplateSpec {
    let template = job.spec.as_ref().and_then(|spec| spec.template.clone());
    let mut template = template.unwrap_or_default();
    let spec = job.spec.as_ref();
    if spec.is_some_and(is_indexed) {
        index::add_index_variable(&mut template);
    }
    // With a manual selector, the user chooses the labels.
    let is_chosen = spec.is_some_and(|spec| spec.manual_selector);
    if let Some(meta) = job.metadata.as_ref().filter(|_| !is_chosen) {
        let labels: BTreeMap<String, String> = [
            (CONTROLLER_UID, &meta.uid),
            ("batch.kubernetes.io/job-name", &meta.name),
            // The legacy labels.
            ("controller-uid", &meta.uid),
            ("job-name", &meta.name),
        ]
        .map(|(key, value)| (key.to_owned(), value.clone()))
        .into();
        template.metadata.get_or_insert_default().labels.extend(labels);
    }
    template
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::timestamp;

    #[test]
    fn backoff_doubles_up_to_ten_minutes() {
        let wait = |failed_in_a_row, now| {
            let status = JobStatus {
                failed_in_a_row,
                last_failure_time: Some(timestamp(1_000)),
                ..JobStatus::default()
            };
            backoff_until(&status, now)
        };
        let waits = [0, 1, 2, 3, 7, i32::MAX].map(|count| wait(count, 1_000));
        assert_eq!(
            waits,
            [
                None,
                Some(11_000),
                Some(21_000),
                Some(41_000),
                Some(601_000),
                Some(601_000)
            ]
        );
        assert_eq!(wait(1, 11_000), None);
        assert_eq!(wait(1, 999), None, "the clock was set back");
    }
}

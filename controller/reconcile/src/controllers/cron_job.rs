//! The CronJob controller: it creates a Job at each scheduled time.
//!
//! Only the latest missed time runs, however many were missed (Kubernetes gives up after a hundred, kubernetes#42649). A new, changed or
//! resumed schedule ignores earlier times (kubernetes#63371). A Job is named after its time and is created in the step that records the
//! time, so a time never gets two Jobs.

use model::cron::{self, Schedule};
use model::kinds::cron_job::{DEFAULT_FAILED_HISTORY, DEFAULT_SUCCESSFUL_HISTORY, FORBID, REPLACE};
use model::{Kind, object};
use proto::state::v1::Put;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{
    CronJob, CronJobSpec, CronJobStatus, Job, JobTemplateSpec, Object, ObjectMeta, ObjectReference,
};
use state::event::{EventSubject, PendingEvent};
use state::fields::conditions;
use state::identity;
use state::key::ObjectKey;
use state::record::{controller_ref, millis, timestamp};

use super::replica_set::controller_reference;
use super::{
    BATCH_MAX, ReconcileContext, ReconcileResult, delete, expect_absent, expect_version, set_status,
    status_metadata,
};

/// The annotation with a Job's scheduled time.
const SCHEDULED_AT: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// A recorded time more than this far in the future is always attributed to a wrong clock (cron(8) uses the same 3 hours).
const SET_BACK_SECONDS_MAX: i64 = 3 * 3600;
/// The clocks of two controllers may differ by this much without one of them being wrong.
const CLOCK_SKEW_SECONDS_MAX: i64 = 30;
/// Newest Jobs listed in `status.active`; the limit bounds the replicated status.
const ACTIVE_MAX: usize = 100;

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let Some(record) = view.state.records().get(key) else {
        return result;
    };
    if let Some(cron) = record.typed::<CronJob>()
        && let (Some(meta), Some(spec)) = (&cron.metadata, &cron.spec)
        && let Some(template) = &spec.job_template
        && !record.is_terminating()
        && !view.is_namespace_terminating(key.namespace())
    {
        let turn = CronJobSync {
            view,
            key,
            cron,
            meta,
            spec,
            template,
            now: view.now.div_euclid(1000),
        };
        turn.run(&mut result);
    }
    result
}

/// One reconcile of a CronJob. Times are seconds since 1970.
struct CronJobSync<'a> {
    view: &'a ReconcileContext<'a>,
    key: &'a ObjectKey,
    cron: &'a CronJob,
    meta: &'a ObjectMeta,
    spec: &'a CronJobSpec,
    template: &'a JobTemplateSpec,
    now: i64,
}

/// A Job that the CronJob owns.
struct OwnedJob<'a> {
    key: &'a ObjectKey,
    meta: &'a ObjectMeta,
    /// Its final condition: Complete or Failed.
    outcome: Option<&'static str>,
    completed: Option<proto::Timestamp>,
    is_terminating: bool,
}

impl CronJobSync<'_> {
    fn run(&self, result: &mut ReconcileResult) {
        let jobs = self.jobs();
        let before = self.cron.status.clone().unwrap_or_default();
        let mut status = self.status_with_start(&before);
        let mut events = self.completion_events(&before, &jobs);
        let completed = jobs.iter().filter_map(|job| job.completed);
        status.last_successful_time = completed
            .chain(before.last_successful_time)
            .max_by_key(|time| millis(Some(time)));
        let active: Vec<&OwnedJob> = jobs.iter().filter(|job| job.outcome.is_none()).collect();
        let newest = active.iter().rev().take(ACTIVE_MAX);
        status.active = newest.map(|job| reference_to(job.key, &job.meta.uid)).collect();
        let mut operations = Vec::new();
        let mut preconditions = Vec::new();
        if let Some((time, shown)) = self.due_time(result, &mut status, &active, &mut events) {
            let job = self.build_job(time, shown);
            let meta = object::meta(&job);
            let job_key = ObjectKey::new(Kind::Job, self.key.namespace(), &meta.name);
            status.last_schedule_time = Some(timestamp(time * 1000));
            match self.view.state.records().get(&job_key) {
                // The Job for this time exists already: it ran before the clock was set back.
                Some(_) if jobs.iter().any(|job| *job.key == job_key) => {}
                // Another Job has this name, so the time is skipped.
                Some(_) => {
                    let message = format!("{} already exists and belongs to another owner", job_key.name());
                    events.push(self.subject().warning("FailedCreate", message));
                }
                None => {
                    status.active.insert(0, reference_to(&job_key, &meta.uid));
                    events.push(
                        self.subject()
                            .normal("SuccessfulCreate", format!("Created job {}", job_key.name())),
                    );
                    preconditions.push(expect_absent(job_key.to_proto()));
                    operations.push(Op::Put(Box::new(Put { object: Some(job) })));
                }
            }
        }
        self.prune_history(result, &jobs);
        if status == before {
            return;
        }
        preconditions.push(expect_version(self.key, &self.meta.resource_version));
        let object = CronJob {
            metadata: Some(status_metadata(self.meta)),
            status: Some(status),
            ..CronJob::default()
        };
        operations.push(set_status(object::from(object), Vec::new()));
        result.add_step(preconditions, operations, events);
    }

    /// Returns the CronJob's Jobs, the oldest first.
    fn jobs(&self) -> Vec<OwnedJob<'_>> {
        let uid = self.meta.uid.as_str();
        let owned = self.view.state.owned(uid).filter_map(|(key, record)| {
            controller_ref(record.owners()).filter(|owner| owner.uid == uid)?;
            let job = record.job()?;
            let status = job.status.as_ref();
            let conditions = status.map_or(&[][..], |status| &status.conditions);
            let mut ends = ["Complete", "Failed"].into_iter();
            Some(OwnedJob {
                key,
                meta: job.metadata.as_ref()?,
                outcome: ends.find(|end| conditions::is_true(conditions, end)),
                completed: status.and_then(|status| status.completion_time),
                is_terminating: record.is_terminating(),
            })
        });
        let mut jobs: Vec<OwnedJob> = owned.collect();
        jobs.sort_by_key(|job| (millis(job.meta.creation_timestamp.as_ref()), job.key));
        jobs
    }

    /// Returns the status with `counts_from` updated: the time after which scheduled runs are due. It is reset to now when the schedule,
    /// the time zone or `suspend` changes, or when a recorded time comes from a wrong clock.
    fn status_with_start(&self, before: &CronJobStatus) -> CronJobStatus {
        let mut status = before.clone();
        let counts_for = match self.spec.suspend {
            true => String::new(),
            false => format!("{} {}", self.spec.schedule, self.spec.time_zone)
                .trim_end()
                .to_owned(),
        };
        let now = timestamp(self.now * 1000);
        if status.counts_from.is_none() {
            status.counts_from = self.meta.creation_timestamp.or(Some(now));
        } else if status.counts_for != counts_for {
            status.counts_from = Some(now);
        }
        status.counts_for = counts_for;
        let marks = [status.last_schedule_time, status.counts_from];
        if marks
            .into_iter()
            .flatten()
            .any(|mark| self.is_from_wrong_clock(mark.seconds))
        {
            status.last_schedule_time = None;
            status.counts_from = Some(now);
        }
        status
    }

    /// Whether a time in the status was written by a clock that ran ahead, and would suppress runs until it is reached.
    /// A time that suppresses only its own run stays, so a daily Job does not run twice when the clock is set back.
    fn is_from_wrong_clock(&self, time: i64) -> bool {
        if time <= self.now + CLOCK_SKEW_SECONDS_MAX {
            return false;
        }
        // Validation has accepted the schedule and the time zone.
        let schedule = Schedule::parse(&self.spec.schedule).ok();
        let zone = cron::time_zone(&self.spec.time_zone).ok();
        let next = schedule
            .zip(zone)
            .and_then(|(schedule, zone)| schedule.next(self.now, &zone));
        time > self.now + SET_BACK_SECONDS_MAX || next.is_some_and(|next| next < time)
    }

    /// Returns the scheduled time that is due now, and its text in the CronJob's time zone.
    fn due_time(
        &self,
        result: &mut ReconcileResult,
        status: &mut CronJobStatus,
        active: &[&OwnedJob],
        events: &mut Vec<PendingEvent>,
    ) -> Option<(i64, String)> {
        if self.spec.suspend {
            return None;
        }
        // Validation has accepted the schedule and the time zone. An unparsable schedule never runs.
        let schedule = Schedule::parse(&self.spec.schedule).ok()?;
        let zone = cron::time_zone(&self.spec.time_zone).ok()?;
        let marks = [status.last_schedule_time, status.counts_from];
        let last = marks.into_iter().flatten().map(|time| time.seconds).max()?;
        let time = schedule.latest(last, self.now, &zone);
        let next = schedule.next(time.unwrap_or(last), &zone);
        result.requeue(next.map(|next| next.saturating_mul(1000)));
        let time = time?;
        let shown = cron::format_in_zone(time, &zone);
        if let Some(seconds) = self.spec.starting_deadline_seconds {
            let deadline = time.saturating_add(i64::from(seconds));
            // Kubernetes checks the deadline before it sends the Job, so the duration of the Job's admission does not count.
            let submitted = self.view.object_admission.pending_since(self.key, self.view.now);
            let submitted = submitted.map(|ms| ms.div_euclid(1000)).filter(|at| *at >= time);
            if submitted.unwrap_or(self.now) > deadline {
                let message =
                    format!("Missed scheduled time to start a job: {shown}, more than {seconds} s ago");
                events.push(self.subject().warning("MissSchedule", message));
                status.counts_from = Some(timestamp(time * 1000));
                return None;
            }
            result.requeue((self.now <= deadline).then(|| deadline.saturating_add(1).saturating_mul(1000)));
        }
        match self.spec.concurrency_policy.as_str() {
            FORBID | REPLACE if active.is_empty() => Some((time, shown)),
            FORBID => None,
            // Foreground deletion keeps the old Job's pods from running beside those of the next Job.
            REPLACE => {
                let running: Vec<&OwnedJob> =
                    active.iter().filter(|job| !job.is_terminating).copied().collect();
                self.delete(result, &running, "Foreground");
                // A replaced Job is not reported as missing later.
                status.active.clear();
                None
            }
            _ => Some((time, shown)),
        }
    }

    fn build_job(&self, time: i64, shown: String) -> Object {
        let name = format!("{}-{}", self.meta.name, time.div_euclid(60));
        let mut meta = self.template.metadata.clone().unwrap_or_default();
        meta.annotations.insert(SCHEDULED_AT.to_owned(), shown);
        let revision = self.view.state.revision().to_string();
        object::from(Job {
            metadata: Some(ObjectMeta {
                uid: identity::uid(&[&self.meta.uid, &name, &revision]),
                name,
                namespace: self.meta.namespace.clone(),
                labels: meta.labels,
                annotations: meta.annotations,
                finalizers: meta.finalizers,
                owner_references: vec![controller_reference(Kind::CronJob, self.meta)],
                ..ObjectMeta::default()
            }),
            spec: self.template.spec.clone(),
            ..Job::default()
        })
    }

    /// Returns the events for active Jobs that have finished or were deleted (Kubernetes, pkg/controller/cronjob).
    fn completion_events(&self, before: &CronJobStatus, jobs: &[OwnedJob]) -> Vec<PendingEvent> {
        let was_active = |job: &&OwnedJob| before.active.iter().any(|active| active.uid == job.meta.uid);
        let events = jobs.iter().filter(was_active).filter_map(|job| {
            let message = format!(
                "Saw completed job: {}, condition: {}",
                job.key.name(),
                job.outcome?
            );
            Some(self.subject().normal("SawCompletedJob", message))
        });
        let missing = before
            .active
            .iter()
            .filter(|active| !self.view.state.has_uid(active.uid.as_str()));
        let missing = missing.map(|job| {
            self.subject()
                .normal("MissingJob", format!("Active job went missing: {}", job.name))
        });
        events.chain(missing).collect()
    }

    /// Deletes the oldest finished Jobs above the history limits.
    fn prune_history(&self, result: &mut ReconcileResult, jobs: &[OwnedJob]) {
        for (end, limit) in [
            (
                "Complete",
                self.spec
                    .successful_jobs_history_limit
                    .unwrap_or(DEFAULT_SUCCESSFUL_HISTORY),
            ),
            (
                "Failed",
                self.spec
                    .failed_jobs_history_limit
                    .unwrap_or(DEFAULT_FAILED_HISTORY),
            ),
        ] {
            let ended = jobs
                .iter()
                .filter(|job| job.outcome == Some(end) && !job.is_terminating);
            let mut ended: Vec<&OwnedJob> = ended.collect();
            // Jobs with a creation time in the future are pruned first. They come from a clock that ran ahead, and would otherwise displace
            // the history of later runs.
            let latest = (self.now + CLOCK_SKEW_SECONDS_MAX) * 1000;
            ended.sort_by_key(|job| millis(job.meta.creation_timestamp.as_ref()) <= latest);
            let surplus = ended.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
            self.delete(result, &ended[..surplus], "Background");
        }
    }

    fn delete(&self, result: &mut ReconcileResult, jobs: &[&OwnedJob], propagation: &str) {
        for jobs in jobs.chunks(BATCH_MAX) {
            let deletes = jobs.iter().map(|job| delete(job.key, &job.meta.uid, propagation));
            let events = jobs.iter().map(|job| {
                let message = format!("Deleted job {}", job.key.name());
                self.subject().normal("SuccessfulDelete", message)
            });
            result.add_step(Vec::new(), deletes.collect(), events.collect());
            result.changed.extend(jobs.iter().map(|job| job.key.clone()));
        }
    }

    fn subject(&self) -> EventSubject<'_> {
        EventSubject {
            key: self.key,
            uid: &self.meta.uid,
            version: &self.meta.resource_version,
            now: self.view.now,
        }
    }
}

fn reference_to(key: &ObjectKey, uid: &str) -> ObjectReference {
    ObjectReference {
        api_version: key.kind.api_version().to_owned(),
        kind: key.kind.as_str().to_owned(),
        namespace: key.namespace().to_owned(),
        name: key.name().to_owned(),
        uid: uid.to_owned(),
        ..ObjectReference::default()
    }
}

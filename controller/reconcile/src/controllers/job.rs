//! The Job controller: it runs pods until enough have succeeded or too many have failed.
//!
//! Raft's apply counts each pod when it finishes. The outcome is decided once and recorded in a condition. A second
//! condition marks the Job as finished when none of its pods runs any more.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use model::Kind;
use model::kinds::job::indexes::Indexes;
use model::kinds::job::{CONTROLLER_UID, is_managed_externally, replaces_only_terminated_pods};
use model::name::GENERATED_PREFIX_MAX;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{GiveUp, NewPod, Precondition, Remove};
use proto::v1::{Condition, Job, JobSpec, JobStatus, LabelSelector, ObjectMeta};
use state::event::{EventSubject, PendingEvent};
use state::fields::conditions;
use state::key::ObjectKey;
use state::kinds::job;
use state::record::{PodRecord, controller_ref, millis, timestamp};
use state::{identity, rbac};

use super::replica_set::{
    PodAdopter, active_pods, add_create_steps, admitted_pod_count, create, unfinished_pods,
    with_replica_failure,
};
use super::{
    BATCH_MAX, OPERATIONS_MAX, ReconcileContext, ReconcileResult, delete, expect_version, scale_down,
    set_status, status_metadata,
};

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let Some(record) = view.state.records().get(key) else {
        return result;
    };
    let Some(job) = record.job() else { return result };
    let owner = controller_ref(record.owners());
    let is_abandoned = owner.is_some_and(|owner| view.state.is_owner_deleted(owner));
    if record.is_terminating() || is_abandoned || view.is_namespace_terminating(key.namespace()) {
        return result;
    }
    if let (Some(meta), Some(spec)) = (&job.metadata, &job.spec) {
        let sync = JobSync {
            view,
            key,
            job,
            meta,
            spec,
        };
        sync.run(&mut result);
    }
    result
}

/// One reconcile of a Job.
struct JobSync<'a> {
    view: &'a ReconcileContext<'a>,
    key: &'a ObjectKey,
    job: &'a Job,
    meta: &'a ObjectMeta,
    spec: &'a JobSpec,
}

/// Counts of the Job's pods.
#[derive(Default)]
struct PodCounts {
    active: i32,
    ready: i32,
    /// Including terminating pods.
    running: i32,
    /// Terminating pods that must exit before they are replaced.
    blocking: i32,
}

/// The outcome of a Job.
enum JobOutcome {
    Undecided,
    Success { reason: String, message: String },
    Failure { reason: String, message: String },
}

fn success(reason: &str, message: &str) -> JobOutcome {
    JobOutcome::Success {
        reason: reason.to_owned(),
        message: message.to_owned(),
    }
}

fn failure(reason: &str, message: &str) -> JobOutcome {
    JobOutcome::Failure {
        reason: reason.to_owned(),
        message: message.to_owned(),
    }
}

impl JobSync<'_> {
    fn run(&self, result: &mut ReconcileResult) {
        let before = self.job.status.clone().unwrap_or_default();
        let ended = ["Complete", "Failed"].into_iter().find_map(|name| {
            let condition = conditions::get(&before.conditions, name)?;
            (condition.status == "True").then_some(condition)
        });
        if let Some(ended) = ended {
            return self.delete_after_ttl(result, ended);
        }
        if is_managed_externally(self.spec) {
            return; // only the TTL applies, for which Kubernetes has a separate controller
        }
        if self.adopt(result) {
            return; // pods are counted once the change of ownership is applied
        }
        let counts = self.counts();
        let mut status = JobStatus {
            active: counts.active,
            ready: counts.ready,
            terminating: counts.running - counts.active,
            ..before.clone()
        };
        if job::is_indexed(self.spec) {
            job::trim_indexes(self.spec, &mut status);
        }
        let mut events = self.update_suspension(&mut status);
        match self.decide_outcome(result, &status, &counts) {
            JobOutcome::Undecided => self.sync_pods(result, &mut status, &counts),
            JobOutcome::Success { reason, message } => {
                let reached = (reason.as_str(), message.as_str());
                self.set_condition(&mut status, "SuccessCriteriaMet", reached);
                self.delete(result, counts.active);
                if counts.running == 0 {
                    self.set_condition(&mut status, "Complete", reached);
                    status.completion_time = Some(timestamp(self.view.now));
                    events.push(self.subject().normal("Completed", "Job completed".to_owned()));
                }
            }
            JobOutcome::Failure { reason, message } => {
                let why = (reason.as_str(), message.as_str());
                // Deleting a pod changes the Job's counts and would fail the precondition, so the decision is recorded first.
                if conditions::is_true(&before.conditions, "FailureTarget") {
                    self.terminate_all_pods(result, why);
                }
                self.set_condition(&mut status, "FailureTarget", why);
                if counts.running == 0 {
                    self.set_condition(&mut status, "Failed", why);
                    events.push(self.subject().warning(&reason, message));
                }
            }
        }
        if status != before {
            self.update_status(result, &before, status, events);
        }
    }

    fn counts(&self) -> PodCounts {
        let mut counts = PodCounts::default();
        for (_, class) in self.view.classes(&self.meta.uid) {
            counts.active += class.active;
            counts.ready += class.ready;
            counts.running += class.running;
            counts.blocking += class.blocking;
        }
        if replaces_only_terminated_pods(self.spec) {
            counts.blocking = counts.running - counts.active;
        }
        counts
    }

    /// Adopts orphans that match the selector and releases pods that no longer match (Kubernetes, pkg/controller/job/job_controller.go,
    /// getPodsForJob). Returns whether the set of pods changes.
    fn adopt(&self, result: &mut ReconcileResult) -> bool {
        let generated = LabelSelector {
            match_labels: [(CONTROLLER_UID.to_owned(), self.meta.uid.clone())].into(),
            ..LabelSelector::default()
        };
        let template = job::pod_template(self.job);
        let adopter = PodAdopter {
            view: self.view,
            key: self.key,
            meta: self.meta,
            selector: match self.spec.manual_selector {
                true => self.spec.selector.as_ref(),
                false => Some(&generated),
            },
            template: Some(&template),
        };
        // An Indexed Job counts by index, and two pods must not work on the same one.
        let is_usable = |pod: &PodRecord| {
            let is_free =
                |index| active_pods(self.view.state, &self.meta.uid).all(|(_, own)| own.index != Some(index));
            !job::is_indexed(self.spec) || pod.index.is_some_and(is_free)
        };
        let adopted = adopter.adopt_if(result, is_usable);
        adopter.release(result) || adopted
    }

    /// Records the start, suspension and resumption.
    fn update_suspension(&self, status: &mut JobStatus) -> Vec<PendingEvent> {
        let now = timestamp(self.view.now);
        let was_suspended = conditions::is_true(&status.conditions, "Suspended");
        match (was_suspended, self.spec.suspend) {
            (false, true) => {
                self.set_condition(status, "Suspended", ("JobSuspended", "Job suspended"));
                status.start_time = None;
                vec![self.subject().normal("Suspended", "Job suspended".to_owned())]
            }
            (true, false) => {
                let resumed = Condition {
                    status: "False".to_owned(),
                    ..condition("Suspended", ("JobResumed", "Job resumed"))
                };
                status.conditions = conditions::merge(&status.conditions, &[resumed], &now);
                status.start_time = Some(now);
                vec![self.subject().normal("Resumed", "Job resumed".to_owned())]
            }
            (true, true) => Vec::new(),
            (false, false) => {
                status.start_time.get_or_insert(now);
                Vec::new()
            }
        }
    }

    fn decide_outcome(
        &self,
        result: &mut ReconcileResult,
        status: &JobStatus,
        counts: &PodCounts,
    ) -> JobOutcome {
        let decided = |name| conditions::get(&status.conditions, name).filter(|it| it.status == "True");
        if let Some(target) = decided("FailureTarget") {
            return failure(&target.reason, &target.message);
        }
        if let Some(met) = decided("SuccessCriteriaMet") {
            return success(&met.reason, &met.message);
        }
        if status.failed > job::backoff_limit(self.spec) || self.is_restarted_too_often() {
            return failure(
                "BackoffLimitExceeded",
                "Job has reached the specified backoff limit",
            );
        }
        if let Some(seconds) = self.spec.active_deadline_seconds.filter(|_| !self.spec.suspend) {
            let began = millis(status.start_time.as_ref());
            let deadline = began.saturating_add(i64::from(seconds) * 1000);
            if self.view.now >= deadline {
                return failure(
                    "DeadlineExceeded",
                    "Job was active longer than specified deadline",
                );
            }
            result.requeue(Some(deadline));
        }
        if job::is_indexed(self.spec)
            && let Some(verdict) = self.outcome_of_indexes(status)
        {
            return verdict;
        }
        let is_enough = match self.spec.completions {
            Some(completions) => status.succeeded >= completions,
            None => status.succeeded > 0 && counts.active == 0,
        };
        match is_enough {
            true => success("CompletionsReached", "Reached expected number of succeeded pods"),
            false => JobOutcome::Undecided,
        }
    }

    /// Returns the outcome that individual indexes decide, with Kubernetes' reasons (pkg/controller/job/job_controller.go).
    fn outcome_of_indexes(&self, status: &JobStatus) -> Option<JobOutcome> {
        let given_up = Indexes::parse_or_empty(&status.failed_indexes).count();
        if self.spec.max_failed_indexes.is_some_and(|most| given_up > most) {
            let message = "Job has exceeded the specified maximal number of failed indexes";
            return Some(failure("MaxFailedIndexesExceeded", message));
        }
        if let Some(message) = job::succeeded_by_policy(self.spec, status) {
            return Some(success("SuccessPolicy", &message));
        }
        let is_over = given_up + status.succeeded >= self.spec.completions.unwrap_or(0);
        (given_up > 0 && is_over).then(|| failure("FailedIndexes", "Job has failed indexes"))
    }

    /// With `restartPolicy: OnFailure` pods do not fail, so container restarts count towards the backoff limit.
    fn is_restarted_too_often(&self) -> bool {
        let template = self.spec.template.as_ref();
        let spec = template.and_then(|template| template.spec.as_ref());
        if spec.is_none_or(|spec| spec.restart_policy != "OnFailure") {
            return false;
        }
        let active = active_pods(self.view.state, &self.meta.uid);
        let restarts = active.map(|(_, pod)| i64::from(pod.status.restarts));
        restarts.sum::<i64>() >= i64::from(job::backoff_limit(self.spec).max(1))
    }

    /// Creates or deletes pods to reach the wanted number.
    fn sync_pods(&self, result: &mut ReconcileResult, status: &mut JobStatus, counts: &PodCounts) {
        let wanted = job::desired_active_pods(self.job, counts.active);
        self.delete(
            result,
            (counts.active - wanted).max(self.pods_beyond_completions()),
        );
        let mut missing = usize::try_from(wanted - counts.active - counts.blocking).unwrap_or(0);
        let mut failure_message = self.missing_account().filter(|_| missing > 0);
        if failure_message.is_none() {
            let template = self.spec.template.as_ref();
            (missing, failure_message) = admitted_pod_count(self.view, self.key, template, result, missing);
        }
        let is_blocked = failure_message.is_some() && missing == 0;
        if missing > 0 && !is_blocked && job::is_indexed(self.spec) {
            self.create_indexed(result, status, missing);
        } else if missing > 0 && !is_blocked {
            match job::backoff_until(status, self.view.now) {
                Some(time) => result.requeue(Some(time)),
                None => self.create(result, missing),
            }
        }
        status.conditions = with_replica_failure(&status.conditions, failure_message, self.view.now);
    }

    /// Counts the pods whose indexes were removed by scaling an Indexed Job down.
    fn pods_beyond_completions(&self) -> i32 {
        // Only a Job with equal completions and parallelism can be scaled down.
        if !job::is_indexed(self.spec) || self.spec.completions != self.spec.parallelism {
            return 0;
        }
        let end = self.spec.completions.unwrap_or(0);
        let active = active_pods(self.view.state, &self.meta.uid);
        let beyond = active.filter(|(_, pod)| pod.index.is_some_and(|index| index >= end));
        i32::try_from(beyond.count()).unwrap_or(i32::MAX)
    }

    /// Returns a precondition on only the Job's uid. Its resourceVersion changes whenever a pod finishes, and the state machine checks the
    /// number of pods again.
    fn expect_uid(&self) -> Precondition {
        Precondition {
            key: Some(self.key.to_proto()),
            expect: Some(Expect::Uid(self.meta.uid.clone())),
        }
    }

    fn create(&self, result: &mut ReconcileResult, missing: usize) {
        create(self.view, self.subject(), self.expect_uid(), result, missing);
    }

    /// Creates pods for the lowest free indexes. Names and uids derive from the Job, the index and the revision, so a late command of
    /// an old leader creates no duplicate.
    fn create_indexed(&self, result: &mut ReconcileResult, status: &JobStatus, missing: usize) {
        let state = self.view.state;
        let there = unfinished_pods(state, &self.meta.uid)
            .filter(|(_, pod)| job::blocks_replacement(Some(self.spec), pod));
        let taken: BTreeSet<i32> = there.filter_map(|(_, pod)| pod.index).collect();
        let most = missing.min(OPERATIONS_MAX);
        let (due, again) = job::next_indexes(self.spec, status, &taken, most, self.view.now);
        result.requeue(again);
        let revision = state.revision().to_string();
        let new = due.into_iter().map(|index| {
            let number = index.to_string();
            // Only a CronJob creates Jobs whose names are too long for the suffix.
            let max_len = GENERATED_PREFIX_MAX.saturating_sub(number.len() + 2);
            let job = self.key.name();
            let prefix = format!("{}-{number}-", job.get(..max_len).unwrap_or(job));
            let mut names = (0_u64..).map(|counter| {
                let counter = counter.to_string();
                let parts = [&*self.meta.uid, &*revision, &*number, &*counter];
                identity::name_and_uid(&prefix, &parts)
            });
            let free = names.find(|(name, _)| !state.has_record(Kind::Pod, self.key.namespace(), name));
            let (name, uid) = free.unwrap_or_default();
            NewPod {
                name,
                uid,
                index: Some(index),
                ..NewPod::default()
            }
        });
        // The pods of one step share a template, which has the failure count of their indexes.
        let failures: BTreeMap<_, _> = status
            .index_failures
            .iter()
            .map(|it| (Some(it.index), it.count))
            .collect();
        let mut groups: BTreeMap<_, Vec<NewPod>> = BTreeMap::new();
        for pod in new {
            groups.entry(failures.get(&pod.index)).or_default().push(pod);
        }
        for pods in groups.into_values() {
            add_create_steps(self.subject(), &self.expect_uid(), result, pods, "");
        }
    }

    fn missing_account(&self) -> Option<String> {
        let spec = self.spec.template.as_ref()?.spec.as_ref()?;
        let (namespace, name) = (self.key.namespace(), &spec.service_account_name);
        (!self.view.state.has_service_account(namespace, name))
            .then(|| rbac::missing_account_error(namespace, name))
    }

    /// Terminates all pods of a failed Job but keeps them, with their logs. Kubernetes deletes them, which hides the cause of the
    /// failure (kubernetes/kubernetes#74848).
    fn terminate_all_pods(&self, result: &mut ReconcileResult, (reason, message): (&str, &str)) {
        let state = self.view.state;
        let active = active_pods(state, &self.meta.uid).filter(|(_, pod)| !pod.status.terminate_and_keep);
        let active: Vec<_> = active.take(OPERATIONS_MAX).collect();
        for pods in active.chunks(BATCH_MAX) {
            let (kept, gone): (Vec<_>, Vec<_>) = pods
                .iter()
                .partition(|(_, pod)| state.can_terminate_and_keep(pod));
            let names = gone.iter().map(|(key, _)| key.name());
            let events = match gone.is_empty() {
                true => Vec::new(),
                false => self.subject().pod_events("SuccessfulDelete", "Deleted", names),
            };
            let kept = kept.iter().map(|(key, pod)| {
                Op::GiveUp(Box::new(GiveUp {
                    pod: Some(key.to_proto()),
                    uid: pod.uid.as_ref().to_owned(),
                    reason: reason.to_owned(),
                    message: message.to_owned(),
                }))
            });
            let gone = gone.iter().map(|(key, pod)| delete(key, &pod.uid, "Background"));
            result.add_step(Vec::new(), kept.chain(gone).collect(), events);
            result.changed.extend(pods.iter().map(|(key, _)| (*key).clone()));
        }
    }

    /// Deletes `count` surplus pods without counting them as failed.
    fn delete(&self, result: &mut ReconcileResult, count: i32) {
        let count = usize::try_from(count).unwrap_or(0).min(OPERATIONS_MAX);
        let victims = self.victims(count);
        for pods in victims.chunks(BATCH_MAX) {
            let names = pods.iter().map(|(key, _)| key.name());
            let events = self.subject().pod_events("SuccessfulDelete", "Deleted", names);
            let deletes = pods.iter().map(|(key, pod)| {
                Op::Discard(Remove {
                    key: Some(key.to_proto()),
                    uid: pod.uid.as_ref().to_owned(),
                })
            });
            let expected = vec![expect_version(self.key, &self.meta.resource_version)];
            result.add_step(expected, deletes.collect(), events);
            result.changed.extend(pods.iter().map(|(key, _)| (*key).clone()));
        }
    }

    fn victims(&self, count: usize) -> Vec<(&ObjectKey, &PodRecord)> {
        if count == 0 || !job::is_indexed(self.spec) {
            return scale_down::pods_to_delete(self.view, self.meta, count);
        }
        let active = active_pods(self.view.state, &self.meta.uid);
        let mut active: Vec<_> = active.collect();
        active.sort_by_key(|(key, pod)| (Reverse(pod.index), *key));
        active.truncate(count);
        active
    }

    /// Deletes a finished Job and its pods when its TTL expires.
    fn delete_after_ttl(&self, result: &mut ReconcileResult, ended: &Condition) {
        let Some(seconds) = self.spec.ttl_seconds_after_finished else {
            return;
        };
        // A client may have written the condition without a time. As in Kubernetes, such a Job never expires.
        let Some(ended) = &ended.last_transition_time else {
            return;
        };
        let ended = millis(Some(ended));
        let time = ended.saturating_add(i64::from(seconds) * 1000);
        if self.view.now < time {
            return result.requeue(Some(time));
        }
        let expected = vec![expect_version(self.key, &self.meta.resource_version)];
        result.add_step(
            expected,
            vec![delete(self.key, &self.meta.uid, "Background")],
            Vec::new(),
        );
    }

    fn set_condition(&self, status: &mut JobStatus, name: &str, why: (&str, &str)) {
        let now = timestamp(self.view.now);
        status.conditions = conditions::merge(&status.conditions, &[condition(name, why)], &now);
    }

    fn update_status(
        &self,
        result: &mut ReconcileResult,
        before: &JobStatus,
        status: JobStatus,
        events: Vec<PendingEvent>,
    ) {
        // The next reconcile repairs stale counts, but a new condition requires an unchanged Job.
        let is_decided = status.conditions != before.conditions;
        // The state machine maintains the index fields and ignores the values in a status update, so they are sent empty.
        let status = JobStatus {
            completed_indexes: String::new(),
            failed_indexes: String::new(),
            index_failures: Vec::new(),
            ..status
        };
        let expected = is_decided.then(|| expect_version(self.key, &self.meta.resource_version));
        let object = Job {
            metadata: Some(status_metadata(self.meta)),
            status: Some(status),
            ..Job::default()
        };
        let set = set_status(model::object::from(object), Vec::new());
        result.add_step(expected.into_iter().collect(), vec![set], events);
    }

    fn subject(&self) -> EventSubject<'_> {
        debug_assert_eq!(self.key.kind, Kind::Job);
        EventSubject {
            key: self.key,
            uid: &self.meta.uid,
            version: &self.meta.resource_version,
            now: self.view.now,
        }
    }
}

fn condition(name: &str, (reason, message): (&str, &str)) -> Condition {
    Condition {
        r#type: name.to_owned(),
        status: "True".to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        ..Condition::default()
    }
}

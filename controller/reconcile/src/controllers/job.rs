//! The Job controller: it runs pods until enough have succeeded or too many have failed.
//!
//! Raft's apply counts each pod when it finishes. The outcome is decided once and recorded in a condition. A second
//! condition marks the Job as finished when none of its pods runs any more.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use model::Kind;
use model::indexes::Indexes;
use model::kinds::job::{CONTROLLER_UID, replaces_ended};
use model::name::GENERATED_PREFIX_MAX;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{GiveUp, NewPod, Precondition, Remove};
use proto::v1::{Condition, Job, JobSpec, JobStatus, LabelSelector, ObjectMeta};
use state::event::{Notice, Subject};
use state::key::ObjectKey;
use state::record::{PodRecord, controller, millis, timestamp};
use state::{conditions, identity, job, rbac};

use super::replica_set::{Taker, active_pods, allowed, create, failing, order, unfinished_pods};
use super::{BATCH_MAX, Look, OPERATIONS_MAX, View, delete, set_status, unchanged, victims};

pub(super) fn look(view: &View, key: &ObjectKey) -> Look {
    let mut look = Look::default();
    let Some(record) = view.state.records().get(key) else {
        return look;
    };
    let Some(job) = record.job() else { return look };
    let owner = controller(record.owners());
    let is_abandoned = owner.is_some_and(|owner| !view.state.has_uid(owner.uid.as_str()));
    if record.deleting() || is_abandoned || view.is_leaving(key.namespace()) {
        return look;
    }
    if let (Some(meta), Some(spec)) = (&job.metadata, &job.spec) {
        let turn = Turn {
            view,
            key,
            job,
            meta,
            spec,
        };
        turn.run(&mut look);
    }
    look
}

/// One reconcile of a Job.
struct Turn<'a> {
    view: &'a View<'a>,
    key: &'a ObjectKey,
    job: &'a Job,
    meta: &'a ObjectMeta,
    spec: &'a JobSpec,
}

/// Counts of the Job's pods.
#[derive(Default)]
struct Counts {
    active: i32,
    ready: i32,
    /// Including terminating pods.
    running: i32,
    /// Terminating pods that must exit before they are replaced.
    leaving: i32,
}

/// The outcome of a Job.
enum Verdict {
    Open,
    Success { reason: String, message: String },
    Failure { reason: String, message: String },
}

fn success(reason: &str, message: &str) -> Verdict {
    Verdict::Success {
        reason: reason.to_owned(),
        message: message.to_owned(),
    }
}

fn failure(reason: &str, message: &str) -> Verdict {
    Verdict::Failure {
        reason: reason.to_owned(),
        message: message.to_owned(),
    }
}

impl Turn<'_> {
    fn run(&self, look: &mut Look) {
        let before = self.job.status.clone().unwrap_or_default();
        let ended = ["Complete", "Failed"].into_iter().find_map(|name| {
            let condition = conditions::get(&before.conditions, name)?;
            (condition.status == "True").then_some(condition)
        });
        if let Some(ended) = ended {
            return self.expire(look, ended);
        }
        if self.adopt(look) {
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
            job::trim(self.spec, &mut status);
        }
        let mut events = self.begin(&mut status);
        match self.verdict(look, &status, &counts) {
            Verdict::Open => self.balance(look, &mut status, &counts),
            Verdict::Success { reason, message } => {
                let reached = (reason.as_str(), message.as_str());
                self.set(&mut status, "SuccessCriteriaMet", reached);
                self.delete(look, counts.active);
                if counts.running == 0 {
                    self.set(&mut status, "Complete", reached);
                    status.completion_time = Some(timestamp(self.view.now));
                    events.push(self.subject().normal("Completed", "Job completed".to_owned()));
                }
            }
            Verdict::Failure { reason, message } => {
                let why = (reason.as_str(), message.as_str());
                // Deleting a pod changes the Job's counts and would fail the precondition, so the decision is recorded first.
                if conditions::holds(&before.conditions, "FailureTarget") {
                    self.give_up(look, why);
                }
                self.set(&mut status, "FailureTarget", why);
                if counts.running == 0 {
                    self.set(&mut status, "Failed", why);
                    events.push(self.subject().warning(&reason, message));
                }
            }
        }
        if status != before {
            self.tell(look, &before, status, events);
        }
    }

    fn counts(&self) -> Counts {
        let mut counts = Counts::default();
        for (_, class) in self.view.classes(&self.meta.uid) {
            counts.active += class.active;
            counts.ready += class.ready;
            counts.running += class.running;
            counts.leaving += class.leaving;
        }
        if replaces_ended(self.spec) {
            counts.leaving = counts.running - counts.active;
        }
        counts
    }

    /// Adopts orphans that match the selector and releases pods that no longer match (Kubernetes, pkg/controller/job/job_controller.go,
    /// getPodsForJob). Returns whether the set of pods changes.
    fn adopt(&self, look: &mut Look) -> bool {
        let generated = LabelSelector {
            match_labels: [(CONTROLLER_UID.to_owned(), self.meta.uid.clone())].into(),
            ..LabelSelector::default()
        };
        let template = job::template(self.job);
        let taker = Taker {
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
        let adopted = taker.adopt_if(look, is_usable);
        taker.release(look) || adopted
    }

    /// Records the start, suspension and resumption.
    fn begin(&self, status: &mut JobStatus) -> Vec<Notice> {
        let now = timestamp(self.view.now);
        let was_suspended = conditions::holds(&status.conditions, "Suspended");
        match (was_suspended, self.spec.suspend) {
            (false, true) => {
                self.set(status, "Suspended", ("JobSuspended", "Job suspended"));
                vec![self.subject().normal("Suspended", "Job suspended".to_owned())]
            }
            (true, false) => {
                let resumed = Condition {
                    status: "False".to_owned(),
                    ..condition("Suspended", ("JobResumed", "Job resumed"))
                };
                status.conditions = conditions::with(&status.conditions, &[resumed], &now);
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

    fn verdict(&self, look: &mut Look, status: &JobStatus, counts: &Counts) -> Verdict {
        if let Some(target) = conditions::get(&status.conditions, "FailureTarget") {
            return failure(&target.reason, &target.message);
        }
        if let Some(met) = conditions::get(&status.conditions, "SuccessCriteriaMet") {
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
            look.again(Some(deadline));
        }
        if job::is_indexed(self.spec)
            && let Some(verdict) = self.verdict_of_indexes(status)
        {
            return verdict;
        }
        let is_enough = match self.spec.completions {
            Some(completions) => status.succeeded >= completions,
            None => status.succeeded > 0 && counts.active == 0,
        };
        match is_enough {
            true => success("CompletionsReached", "Reached expected number of succeeded pods"),
            false => Verdict::Open,
        }
    }

    /// Returns the outcome that individual indexes decide, with Kubernetes' reasons (pkg/controller/job/job_controller.go).
    fn verdict_of_indexes(&self, status: &JobStatus) -> Option<Verdict> {
        let given_up = Indexes::of(&status.failed_indexes).count();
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
    fn balance(&self, look: &mut Look, status: &mut JobStatus, counts: &Counts) {
        let wanted = job::wanted(self.job, counts.active);
        self.delete(look, (counts.active - wanted).max(self.beyond()));
        let mut missing = usize::try_from(wanted - counts.active - counts.leaving).unwrap_or(0);
        let mut hindrance = self.missing_account().filter(|_| missing > 0);
        if hindrance.is_none() {
            let template = self.spec.template.as_ref();
            (missing, hindrance) = allowed(self.view, self.key, template, look, missing);
        }
        let is_kept = hindrance.is_some() && missing == 0;
        if missing > 0 && !is_kept && job::is_indexed(self.spec) {
            self.create_indexed(look, status, missing);
        } else if missing > 0 && !is_kept {
            match job::next_try(status, self.view.now) {
                Some(time) => look.again(Some(time)),
                None => self.create(look, missing),
            }
        }
        status.conditions = failing(&status.conditions, hindrance, self.view.now);
    }

    /// Counts the pods whose indexes were removed by scaling an Indexed Job down.
    fn beyond(&self) -> i32 {
        // Only a Job with equal completions and parallelism can be scaled down.
        if !job::is_indexed(self.spec) || self.spec.completions != self.spec.parallelism {
            return 0;
        }
        let end = self.spec.completions.unwrap_or(0);
        let active = active_pods(self.view.state, &self.meta.uid);
        let beyond = active.filter(|(_, pod)| pod.index.is_some_and(|index| index >= end));
        i32::try_from(beyond.count()).unwrap_or(i32::MAX)
    }

    /// Checks only the uid: more pods may finish meanwhile, and apply checks the number of pods again.
    fn this(&self) -> Precondition {
        Precondition {
            key: Some(self.key.to_proto()),
            expect: Some(Expect::Uid(self.meta.uid.clone())),
        }
    }

    fn create(&self, look: &mut Look, missing: usize) {
        create(self.view, self.subject(), self.this(), look, missing);
    }

    /// Creates pods for the lowest free indexes. Names and uids derive from the Job, the index and the revision, so a late command of
    /// an old leader creates no duplicate.
    fn create_indexed(&self, look: &mut Look, status: &JobStatus, missing: usize) {
        let state = self.view.state;
        let there = unfinished_pods(state, &self.meta.uid)
            .filter(|(_, pod)| job::has_its_place(Some(self.spec), pod));
        let taken: BTreeSet<i32> = there.filter_map(|(_, pod)| pod.index).collect();
        let most = missing.min(OPERATIONS_MAX);
        let (due, again) = job::due(self.spec, status, &taken, most, self.view.now);
        look.again(again);
        let revision = state.revision().to_string();
        let new = due.into_iter().map(|index| {
            let number = index.to_string();
            // Only a CronJob creates Jobs whose names are too long for the suffix.
            let room = GENERATED_PREFIX_MAX.saturating_sub(number.len() + 2);
            let job = self.key.name();
            let prefix = format!("{}-{number}-", job.get(..room).unwrap_or(job));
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
        order(self.subject(), &self.this(), look, new.collect());
    }

    fn missing_account(&self) -> Option<String> {
        let spec = self.spec.template.as_ref()?.spec.as_ref()?;
        let (namespace, name) = (self.key.namespace(), &spec.service_account_name);
        (!self.view.state.has_account(namespace, name)).then(|| rbac::no_account(namespace, name))
    }

    /// Terminates all pods of a failed Job but keeps them, with their logs. Kubernetes deletes them, which hides the cause of the
    /// failure (kubernetes/kubernetes#74848).
    fn give_up(&self, look: &mut Look, (reason, message): (&str, &str)) {
        let state = self.view.state;
        let active = active_pods(state, &self.meta.uid).filter(|(_, pod)| !pod.status.given_up);
        let active: Vec<_> = active.take(OPERATIONS_MAX).collect();
        for pods in active.chunks(BATCH_MAX) {
            let (kept, gone): (Vec<_>, Vec<_>) = pods.iter().partition(|(_, pod)| state.keeps_given_up(pod));
            let names = gone.iter().map(|(key, _)| key.name());
            let events = match gone.is_empty() {
                true => Vec::new(),
                false => self.subject().pods("SuccessfulDelete", "Deleted", names),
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
            look.step(Vec::new(), kept.chain(gone).collect(), events);
            look.changed.extend(pods.iter().map(|(key, _)| (*key).clone()));
        }
    }

    /// Deletes `count` surplus pods without counting them as failed.
    fn delete(&self, look: &mut Look, count: i32) {
        let count = usize::try_from(count).unwrap_or(0).min(OPERATIONS_MAX);
        let victims = self.victims(count);
        for pods in victims.chunks(BATCH_MAX) {
            let names = pods.iter().map(|(key, _)| key.name());
            let events = self.subject().pods("SuccessfulDelete", "Deleted", names);
            let deletes = pods.iter().map(|(key, pod)| {
                Op::Discard(Remove {
                    key: Some(key.to_proto()),
                    uid: pod.uid.as_ref().to_owned(),
                })
            });
            let expected = vec![unchanged(self.key, &self.meta.resource_version)];
            look.step(expected, deletes.collect(), events);
            look.changed.extend(pods.iter().map(|(key, _)| (*key).clone()));
        }
    }

    fn victims(&self, count: usize) -> Vec<(&ObjectKey, &PodRecord)> {
        if count == 0 || !job::is_indexed(self.spec) {
            return victims::of(self.view, self.meta, count);
        }
        let active = active_pods(self.view.state, &self.meta.uid);
        let mut active: Vec<_> = active.collect();
        active.sort_by_key(|(key, pod)| (Reverse(pod.index), *key));
        active.truncate(count);
        active
    }

    /// Deletes a finished Job and its pods when its TTL expires.
    fn expire(&self, look: &mut Look, ended: &Condition) {
        let Some(seconds) = self.spec.ttl_seconds_after_finished else {
            return;
        };
        let ended = millis(ended.last_transition_time.as_ref());
        let time = ended.saturating_add(i64::from(seconds) * 1000);
        if self.view.now < time {
            return look.again(Some(time));
        }
        let expected = vec![unchanged(self.key, &self.meta.resource_version)];
        look.step(
            expected,
            vec![delete(self.key, &self.meta.uid, "Background")],
            Vec::new(),
        );
    }

    fn set(&self, status: &mut JobStatus, name: &str, why: (&str, &str)) {
        let now = timestamp(self.view.now);
        status.conditions = conditions::with(&status.conditions, &[condition(name, why)], &now);
    }

    fn tell(&self, look: &mut Look, before: &JobStatus, status: JobStatus, events: Vec<Notice>) {
        // The next reconcile repairs stale counts, but a new condition requires an unchanged Job.
        let is_decided = status.conditions != before.conditions;
        // Apply keeps its own values of these fields.
        let status = JobStatus {
            completed_indexes: String::new(),
            failed_indexes: String::new(),
            index_failures: Vec::new(),
            ..status
        };
        let expected = is_decided.then(|| unchanged(self.key, &self.meta.resource_version));
        let object = Job {
            metadata: Some(ObjectMeta {
                uid: self.meta.uid.clone(),
                name: self.meta.name.clone(),
                namespace: self.meta.namespace.clone(),
                ..ObjectMeta::default()
            }),
            status: Some(status),
            ..Job::default()
        };
        let set = set_status(model::object::from(object), Vec::new());
        look.step(expected.into_iter().collect(), vec![set], events);
    }

    fn subject(&self) -> Subject<'_> {
        debug_assert_eq!(self.key.kind, Kind::Job);
        Subject {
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

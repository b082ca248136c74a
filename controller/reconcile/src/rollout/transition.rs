//! The transitions between the phases of a managed rollout.

mod canary;
mod rotation;

use model::display::age::format_duration;
use model::rollout::{Action, Phase, trust_revision};
use proto::Feature;
use proto::Timestamp;
use proto::v1::{PodTemplateSpec, RolloutFailure, RolloutStatus};
use state::event::PendingEvent;
use state::fields::conditions;
use state::key::ObjectKey;
use state::record::{PodRecord, millis, timestamp};

use super::pods::{self, Finding, is_on_lost_node, revision_pods};
use super::{Decision, Observation, RevisionCounts, Target, can_roll_back};

/// The interval at which a watched rollout is checked. A container's restart triggers no reconcile.
const CHECK_INTERVAL_MS: i64 = 1_000;
/// How long all pods must stay available. A container without a readiness probe is ready even if it exits a moment later.
const VERIFY_MS: i64 = 5_000;
/// How long after its completion a crash loop still fails a rollout.
const WATCH_MS: i64 = 120_000;
/// The longest time for which the failed pods are kept so that their logs can be read.
const EVIDENCE_WAIT_MS: i64 = 5_000;
/// A timer that starts further in the future shows that the clock was set back, and is restarted.
const CLOCK_SKEW_MS_MAX: i64 = 60_000;
/// The number of failures in a status. The oldest one is dropped, and its revision is no longer rejected.
const FAILURES_MAX: usize = 5;

/// Returns the next status of a rollout, and the pods that the workload should run.
pub(crate) fn advance(before: Option<&RolloutStatus>, seen: &Observation) -> Decision {
    let mut rollout = Rollout {
        seen,
        status: before.cloned().unwrap_or_default(),
        events: Vec::new(),
        is_watched: false,
        missing_revision: None,
    };
    rollout.step();
    let status = &rollout.status;
    let is_stored = before.is_some_and(|it| {
        it.phase == status.phase
            && it.revision == status.revision
            && it.fallback_revision == status.fallback_revision
    });
    let target = match rollout.phase() {
        // Pods change only in a phase that is replicated, so that no later leader can decide differently.
        _ if !is_stored => Target::Hold,
        Phase::Failed => Target::Hold,
        Phase::Canary => Target::Canary(status.canary.as_ref().map_or(0, |canary| canary.replicas)),
        Phase::Progressing | Phase::Verifying | Phase::Complete => Target::Template,
        Phase::RollingBack | Phase::RolledBack => Target::Stable,
    };
    Decision {
        target,
        missing_revision: rollout.missing_revision.filter(|_| is_stored),
        requeue_at: rollout
            .is_watched
            .then(|| seen.subject.now.saturating_add(CHECK_INTERVAL_MS)),
        status: Box::new(rollout.status),
        events: rollout.events,
    }
}

/// One call of [`advance`].
struct Rollout<'a> {
    seen: &'a Observation<'a>,
    status: RolloutStatus,
    events: Vec<PendingEvent>,
    /// A timer runs, or the pods must be checked for crash loops.
    is_watched: bool,
    missing_revision: Option<PodTemplateSpec>,
}

impl<'a> Rollout<'a> {
    fn step(&mut self) {
        if self.status.revision != self.seen.revision {
            // The user has been informed of the abort, so the revision must not become the stable one.
            if self.status.request == Action::Abort.as_str() {
                self.execute_request();
            }
            self.switch_revision();
        }
        if self.find(&self.status.stable_revision).is_none() {
            self.forget_stable_revision();
        }
        self.number_revisions();
        self.trust_stable_revision();
        self.execute_request();
        self.rotate_secrets();
        match self.phase() {
            Phase::Canary => self.run_canary(),
            Phase::Progressing | Phase::Verifying => self.run_update(),
            Phase::Complete => self.watch_completed(),
            Phase::Failed => self.await_evidence(),
            Phase::RollingBack => self.run_rollback(),
            Phase::RolledBack => {}
        }
        self.status.message = self.describe();
    }

    /// Starts the rollout of a changed template.
    fn switch_revision(&mut self) {
        let has_completed = matches!(self.phase(), Phase::Verifying | Phase::Complete);
        let previous = std::mem::replace(&mut self.status.revision, self.seen.revision.to_owned());
        let stable = self.find(&self.status.stable_revision).unwrap_or_default();
        if stable.name != self.seen.revision {
            let completed = self.find(&previous).filter(|it| {
                has_completed
                    && self
                        .unready_pods(it.name)
                        .all(|(_, pod)| pod.status.restarts == 0)
            });
            let better = completed.or_else(|| self.healthiest_revision().filter(|_| stable.active == 0));
            better
                .unwrap_or(stable)
                .name
                .clone_into(&mut self.status.stable_revision);
        }
        self.status.request.clear();
        self.number_revisions();
        self.trust_stable_revision();
        self.inherit_rejection(&previous);
        self.start();
    }

    /// Records the stable revision, so that a later return to it needs no canary. Without any record, the older revisions date from
    /// before the annotation or the upgrade, and count as stable unless they have failed.
    fn trust_stable_revision(&mut self) {
        let Some(stable) = self.find(&self.status.stable_revision) else {
            return;
        };
        if !self.seen.state.supports(Feature::RolloutsInStatus) {
            return;
        }
        if self.status.trusted_revisions.is_empty() {
            for older in self.seen.revisions.iter().filter(|it| it.number < stable.number) {
                if self.rejection(older.name).is_none() {
                    trust_revision(&mut self.status, older.name);
                }
            }
        }
        trust_revision(&mut self.status, stable.name);
    }

    /// Returns the earlier revision with the most available pods, if all its running pods are ready. It serves as the stable revision when
    /// none is recorded, for example because the annotation and the new template arrived together.
    fn healthiest_revision(&self) -> Option<RevisionCounts<'a>> {
        let earlier = self
            .seen
            .revisions
            .iter()
            .filter(|it| it.name != self.seen.revision);
        let healthy = earlier.filter(|it| {
            it.available > 0
                && self.rejection(it.name).is_none()
                && self.unready_pods(it.name).all(|(_, pod)| !pod.is_bound())
        });
        healthy.max_by_key(|it| (it.available, it.number)).copied()
    }

    /// Without its ReplicaSet or ControllerRevision a rollback is impossible, so the template is rolled out.
    fn forget_stable_revision(&mut self) {
        self.status.stable_revision.clear();
        if !matches!(self.phase(), Phase::Progressing | Phase::Complete) {
            self.enter(Phase::Progressing);
        }
    }

    fn number_revisions(&mut self) {
        self.status.revision_number = self.target().number;
        self.status.stable_revision_number =
            self.find(&self.status.stable_revision).map_or(0, |it| it.number);
    }

    /// Enters the first phase.
    fn start(&mut self) {
        self.status.start_time = Some(timestamp(self.now()));
        let number = self.status.revision_number;
        if !can_roll_back(&self.status) {
            self.enter(Phase::Progressing);
        } else if self.rejection(self.seen.revision).is_some() {
            self.enter(Phase::RollingBack);
            let message = format!(
                "Revision {number} has failed before; {} rolls it out again",
                self.suggest("retry")
            );
            self.events
                .push(self.seen.subject.warning("RevisionRejected", message));
        } else if self.seen.policy.canary.is_some()
            && !self.status.trusted_revisions.contains(&self.status.revision)
        {
            self.enter(Phase::Canary);
            self.record("CanaryStarted", format!("Started a canary of revision {number}"));
        } else {
            self.enter(Phase::Progressing);
        }
    }

    fn execute_request(&mut self) {
        let request = std::mem::take(&mut self.status.request);
        let user = std::mem::take(&mut self.status.requested_by);
        match Action::parse(&request).filter(|action| action.obstacle(&self.status).is_none()) {
            None => {}
            Some(Action::Promote) => self.promote(&format!("at the request of {user}")),
            Some(Action::Abort) => {
                let finding = Finding {
                    message: format!("{user} aborted the rollout"),
                    ..Finding::default()
                };
                self.fail("Aborted", finding);
            }
            Some(Action::Retry) => {
                for failure in &mut self.status.failures {
                    failure.retried |= failure.revision == self.seen.revision;
                }
                let message = format!(
                    "Retrying revision {} at the request of {user}",
                    self.status.revision_number
                );
                self.record("RolloutRetried", message);
                self.start();
            }
        }
    }

    fn run_update(&mut self) {
        let (seen, target) = (self.seen, self.target());
        let is_guarded = self.is_guarded() && !seen.is_paused && seen.covered > 0;
        if is_guarded && self.check_crash_loops() {
            return;
        }
        // A workload without pods has not shown that its revision works.
        if seen.desired > 0 && self.is_only_revision(target) {
            match self.phase() {
                _ if !is_guarded => self.enter(Phase::Complete),
                Phase::Verifying if self.elapsed() >= VERIFY_MS => self.enter(Phase::Complete),
                Phase::Verifying => {}
                _ => self.enter(Phase::Verifying),
            }
            return;
        }
        if self.phase() == Phase::Verifying {
            self.enter(Phase::Progressing);
        }
        let is_at_partition = seen.covered < seen.desired && target.available >= seen.covered;
        match is_guarded && !is_at_partition {
            true => self.check_deadline(),
            false => self.status.timer_start = None,
        }
    }

    /// Makes the revision stable if it does not crash-loop soon after its rollout.
    fn watch_completed(&mut self) {
        if self.status.stable_revision == self.status.revision || self.elapsed() >= WATCH_MS {
            self.status.stable_revision.clone_from(&self.status.revision);
            self.status.stable_revision_number = self.status.revision_number;
            self.status.timer_start = None;
        } else if self.is_guarded() {
            self.check_crash_loops();
        } else if self.find_crash_loop().is_some() {
            self.enter(Phase::Progressing);
        }
    }

    fn await_evidence(&mut self) {
        let failure = self.status.failures.last();
        let is_complete = failure.is_none_or(|it| it.pod.is_empty() || !it.encrypted_log.is_empty());
        if is_complete || self.elapsed() >= EVIDENCE_WAIT_MS {
            self.enter(Phase::RollingBack);
        }
    }

    fn run_rollback(&mut self) {
        if self
            .find(&self.status.stable_revision)
            .is_some_and(|stable| self.is_only_revision(stable))
        {
            self.enter(Phase::RolledBack);
            let (from, to) = (self.status.revision_number, self.status.stable_revision_number);
            self.record(
                "RolledBack",
                format!("Rolled back from revision {from} to revision {to}"),
            );
        }
    }

    /// Fails the rollout if one of its pods is in a crash loop, and returns whether it did.
    fn check_crash_loops(&mut self) -> bool {
        self.is_watched = true;
        let Some(finding) = self.find_crash_loop() else {
            return false;
        };
        self.fail("CrashLoop", finding);
        true
    }

    /// Fails the rollout if it has made no progress within its deadline.
    fn check_deadline(&mut self) {
        let (seen, target) = (self.seen, self.target());
        let unready = self.unready_pods(seen.revision).next();
        let is_node_to_blame = unready.is_none() && self.has_pod_on_lost_node();
        let progress = target.active.saturating_add(target.available);
        // After a scale-down, the recorded progress may be out of reach.
        let is_outdated = self.status.progress > seen.desired.max(target.active).saturating_mul(2);
        if progress > self.status.progress || is_outdated || is_node_to_blame {
            (self.status.progress, self.status.timer_start) = (progress, None);
        }
        if is_node_to_blame || self.elapsed() < seen.deadline_seconds.saturating_mul(1000) {
            return;
        }
        let mut finding =
            unready.map_or_else(Finding::default, |(key, pod)| pods::describe_unready(key, pod));
        let cause = match conditions::get(seen.conditions, "ReplicaFailure") {
            _ if unready.is_some() => finding.message,
            Some(failure) => format!("pods cannot be created: {}", pods::quote(&failure.message)),
            None => format!("{} of {} new pods are available", target.available, seen.desired),
        };
        finding.message = format!(
            "no progress for {}: {cause}",
            format_duration(seen.deadline_seconds)
        );
        self.fail("ProgressDeadlineExceeded", finding);
    }

    fn fail(&mut self, reason: &str, finding: Finding) {
        if self.is_rotation() {
            self.status.rotated_versions.clear();
        }
        self.record_failure(
            self.status.revision.clone(),
            self.status.revision_number,
            reason,
            finding,
        );
        self.enter(Phase::Failed);
    }

    fn record_failure(&mut self, revision: String, number: i32, reason: &str, finding: Finding) {
        let message = format!("Revision {number} failed ({reason}): {}", finding.message);
        self.events
            .push(self.seen.subject.warning("RolloutFailed", message));
        self.reject(RolloutFailure {
            revision,
            revision_number: number,
            time: Some(timestamp(self.now())),
            reason: reason.to_owned(),
            message: finding.message,
            pod: finding.pod,
            container: finding.container,
            ..RolloutFailure::default()
        });
    }

    fn reject(&mut self, failure: RolloutFailure) {
        self.status.trusted_revisions.retain(|it| *it != failure.revision);
        let failures = &mut self.status.failures;
        failures.push(failure);
        failures.drain(..failures.len().saturating_sub(FAILURES_MAX));
    }

    fn describe(&self) -> String {
        let status = &self.status;
        let (number, stable) = (status.revision_number, status.stable_revision_number);
        let failure = |outcome: String| {
            let cause = self
                .rejection(&status.revision)
                .map(|it| format!(" ({}): {}", it.reason, it.message));
            format!("revision {number} failed{}; {outcome}", cause.unwrap_or_default())
        };
        match self.phase() {
            Phase::Canary => self.describe_canary(status.canary.unwrap_or_default()),
            Phase::Progressing if status.stable_revision.is_empty() => {
                format!("rolling out revision {number}; there is no earlier healthy revision to roll back to")
            }
            Phase::Progressing => format!("rolling out revision {number}"),
            Phase::Verifying => format!("verifying that the pods of revision {number} stay available"),
            Phase::Complete => format!("revision {number} is rolled out"),
            Phase::Failed => format!("revision {number} failed; collecting the evidence"),
            Phase::RollingBack => failure(format!("rolling back to revision {stable}")),
            Phase::RolledBack => failure(format!("rolled back to revision {stable}")),
        }
    }

    /// Changes the phase, and resets the fields that belong to one phase.
    fn enter(&mut self, phase: Phase) {
        phase.as_str().clone_into(&mut self.status.phase);
        (self.status.timer_start, self.status.progress, self.status.canary) = (None, 0, None);
    }

    /// Starts the phase's timer if necessary, and returns its milliseconds.
    fn elapsed(&mut self) -> i64 {
        self.is_watched = true;
        let now = self.now();
        now.saturating_sub(start_timer(&mut self.status.timer_start, now))
    }

    fn record(&mut self, reason: &str, message: String) {
        self.events.push(self.seen.subject.normal(reason, message));
    }

    /// Returns a `ctl rollout` command for this workload.
    fn suggest(&self, action: &str) -> String {
        let key = self.seen.subject.key;
        let subject = format!("{}/{}", key.kind.singular(), key.name());
        format!(
            "`ctl rollout {action} {}`",
            model::suggestion::target(&subject, key.namespace())
        )
    }

    fn phase(&self) -> Phase {
        Phase::from_status(&self.status)
    }

    fn now(&self) -> i64 {
        self.seen.subject.now
    }

    /// Whether a failure after the canary phase is rolled back.
    fn is_guarded(&self) -> bool {
        self.seen.policy.auto_rollback && can_roll_back(&self.status)
    }

    fn find(&self, revision: &str) -> Option<RevisionCounts<'a>> {
        self.seen.revisions.iter().find(|it| it.name == revision).copied()
    }

    /// Returns the template's revision.
    fn target(&self) -> RevisionCounts<'a> {
        self.find(self.seen.revision).unwrap_or_default()
    }

    /// Whether all desired pods are available and have this revision.
    fn is_only_revision(&self, revision: RevisionCounts) -> bool {
        let mut others = self.seen.revisions.iter().filter(|it| it.name != revision.name);
        revision.available >= self.seen.desired && others.all(|it| it.active == 0)
    }

    /// Returns the failure that keeps a revision from being rolled out.
    fn rejection(&self, revision: &str) -> Option<&RolloutFailure> {
        self.status
            .failures
            .iter()
            .rfind(|it| it.revision == revision && !it.retried)
    }

    /// Returns the pods of a revision that are not ready, except for terminating ones and those on lost nodes.
    fn unready_pods(
        &self,
        revision: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a PodRecord)> + use<'a> {
        let state = self.seen.state;
        let pods = revision_pods(state, self.seen.subject.key, revision);
        pods.filter(move |(_, pod)| pod.is_active() && !pod.status.ready && !is_on_lost_node(state, pod))
    }

    fn find_crash_loop(&self) -> Option<Finding> {
        self.unready_pods(self.seen.revision)
            .find_map(|(key, pod)| pods::crash_loop(key, pod))
    }

    fn has_pod_on_lost_node(&self) -> bool {
        let Observation {
            state,
            subject,
            revisions,
            ..
        } = self.seen;
        let mut pods = revisions
            .iter()
            .flat_map(|it| revision_pods(state, subject.key, it.name));
        pods.any(|(_, pod)| is_on_lost_node(state, pod))
    }
}

/// Starts a timer unless it runs, and returns its start.
fn start_timer(start: &mut Option<Timestamp>, now: i64) -> i64 {
    if start.is_none_or(|start| millis(Some(&start)) > now.saturating_add(CLOCK_SKEW_MS_MAX)) {
        *start = Some(timestamp(now));
    }
    millis(start.as_ref())
}

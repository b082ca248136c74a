//! The leader's loop: it proposes the steps of the controllers and the scheduler.
//!
//! It runs only while this member is the leader. The reconciler tracks the applied changes and computes the steps. The loop proposes them,
//! waits until they are applied, and sleeps while nothing is due. Each iteration sees the results of the previous one.

mod change_tracker;
mod pod_admitter;
mod previous_lease;

use std::time::Duration;

use extensions::webhooks::Dispatcher;
use futures_util::{FutureExt, StreamExt, stream};
use host::clock;
use nodes::events::Events;
use nodes::leases::Leases;
use nodes::process_metrics::ProcessMetrics;
use nodes::session::node_key;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::{CommandReply, RaiseLevel, StatusBatch, command};
use raft::{CommitError, ProposeError, Term};
use reconcile::{Batch, Lease, NodeLiveness};
use state::State;
use tokio::sync::watch;
use tokio::time::Instant;

use self::change_tracker::ChangeTracker;
use self::pod_admitter::PodAdmitter;
use self::previous_lease::PreviousLease;

/// Longest sleep while a step waits for a time, because the clock may be set meanwhile.
const INTERVAL: Duration = Duration::from_secs(1);
/// Shortest pause after an iteration without steps.
const PAUSE: Duration = Duration::from_millis(1);
/// Maximum number of commands in flight. They share disk syncs and enter the log in order.
const PROPOSALS_MAX: usize = 32;
/// Pause after a command with an unknown outcome.
const FAILED_PAUSE: Duration = Duration::from_millis(200);
/// How often the members' schema levels are queried while the cluster's level is below this member's, and a shortened lease is checked.
const LEVEL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum age of the lease snapshot while any lease is expired. The pods of lost nodes are replaced on the basis of that snapshot, so it
/// must be recent.
const LOST_AGE_MAX: Duration = Duration::from_millis(100);
/// Interval of the full reconcile that detects missed changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The same in tests, whose runs are shorter than that.
const STRICT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The simulation's hook that creates the observer of one term.
pub type NewObserver = fn() -> Box<dyn Observer>;

/// Receives the outcomes of the proposals of the leader's loop. `()` ignores them.
pub trait Observer: Send + Sync {
    /// The state machine has applied a batch.
    fn record_applied(&mut self, _: &Batch) {}
    /// The state machine has rejected a batch.
    fn record_rejected(&mut self, _: &Batch) {}
    /// All batches of an iteration have their outcomes.
    fn finish_iteration(&mut self) {}
}

impl Observer for () {}

/// The leader's loop and its dependencies.
pub(crate) struct LeaderLoop {
    pub(crate) term: Term,
    pub(crate) leases: Leases,
    /// The revision that all nodes have reached.
    pub(crate) settled: watch::Receiver<u64>,
    pub(crate) events: Events,
    pub(crate) metrics: ProcessMetrics,
    /// Sends the pods of workloads to admission webhooks and policies.
    pub(crate) dispatcher: Dispatcher,
    /// Finished pods to keep; 0: no limit.
    pub(crate) terminated_pod_gc_threshold: usize,
}

/// The state that the loop keeps between iterations.
struct LoopState {
    tracker: ChangeTracker,
    admitter: PodAdmitter,
    leases: Option<LeaseSnapshot>,
}

/// The outcome of one iteration.
enum IterationOutcome {
    /// Steps were proposed; more may follow.
    Proposed,
    /// The due objects needed no step.
    NoChange,
    /// Nothing was due.
    Idle,
    /// Raft has stopped.
    Stopped,
}

/// A snapshot of the node leases.
struct LeaseSnapshot {
    at: Instant,
    /// When the next lease expires, unless it is renewed.
    next_expiry: Option<Instant>,
    /// Lost nodes, excluding deleted ones.
    lost: usize,
    /// Some lease has expired, possibly of a deleted node.
    has_expired_lease: bool,
}

impl LeaseSnapshot {
    /// Whether the snapshot is still current.
    fn is_current(&self) -> bool {
        let is_ended = self.next_expiry.is_some_and(|end| end <= Instant::now());
        !is_ended && (!self.has_expired_lease || self.at.elapsed() < LOST_AGE_MAX)
    }
}

impl Drop for LeaderLoop {
    fn drop(&mut self) {
        self.leases.end_term();
        self.metrics.reset_leader_gauges();
    }
}

impl LeaderLoop {
    /// Starts the term's node leases at once, and returns the loop, which runs until Raft stops.
    pub(crate) fn start(self) -> impl Future<Output = ()> {
        self.leases.start_term();
        self.run()
    }

    async fn run(self) {
        let mut loop_state = LoopState {
            tracker: ChangeTracker::new(&self.term.node, self.terminated_pod_gc_threshold),
            admitter: PodAdmitter::new(self.term.node.clone(), self.dispatcher.clone()),
            leases: None,
        };
        let (mut levels_asked, mut checked) = (None, Instant::now());
        let mut settled = self.settled.clone();
        let mut previous_lease = PreviousLease::default();
        loop {
            if levels_asked.is_none_or(|queried_at: Instant| queried_at.elapsed() >= LEVEL_INTERVAL) {
                levels_asked = Some(Instant::now());
                self.raise_level().await;
                previous_lease.forget_if_expired(&self.term).await;
                if loop_state.tracker.reconciler.level() != Some(self.term.node.local_state().level()) {
                    loop_state.tracker.invalidate(); // the steps depend on the schema level
                }
            }
            let pause = match self.run_iteration(&mut loop_state).await {
                IterationOutcome::Proposed => continue,
                IterationOutcome::Stopped => return,
                IterationOutcome::NoChange => PAUSE,
                IterationOutcome::Idle => Duration::ZERO,
            };
            let check_interval = if host::simulation::is_strict() {
                STRICT_CHECK_INTERVAL
            } else {
                CHECK_INTERVAL
            };
            if checked.elapsed() >= check_interval && loop_state.tracker.is_quiet() {
                checked = Instant::now();
                if !loop_state.tracker.run_full_reconcile_check().await {
                    return;
                }
            }
            let (now, due) = (clock::now_ms(), loop_state.tracker.next_due_ms());
            let wait = due.map_or(i64::MAX, |due| due.saturating_sub(now));
            let wait = Duration::from_millis(u64::try_from(wait).unwrap_or(0));
            let longest = if due.is_some() { INTERVAL } else { LEVEL_INTERVAL };
            let next = Instant::now() + wait.clamp(pause, longest);
            let end = loop_state.leases.as_ref().and_then(|leases| leases.next_expiry);
            tokio::select! {
                biased;
                more = loop_state.tracker.apply_next_changes() => {
                    if !more {
                        return;
                    }
                }
                () = self.leases.changed() => loop_state.leases = None,
                outcome = loop_state.admitter.next_outcome() => outcome.record(&mut loop_state.tracker.reconciler),
                Ok(()) = settled.changed() => loop_state.tracker.reconciler.set_settled_revision(*settled.borrow_and_update()),
                () = tokio::time::sleep_until(end.map_or(next, |end| end.min(next))) => {}
            }
        }
    }

    /// Proposes the due steps and waits until they are applied.
    async fn run_iteration(&self, loop_state: &mut LoopState) -> IterationOutcome {
        // A busy loop never waits, so it collects the results here.
        while let Some(outcome) = loop_state.admitter.try_next_outcome() {
            outcome.record(&mut loop_state.tracker.reconciler);
        }
        let is_due = loop_state
            .tracker
            .next_due_ms()
            .is_some_and(|due| due <= clock::now_ms());
        let is_heard = self.leases.changed().now_or_never().is_none()
            && !loop_state.tracker.reconciler.needs_lease_update()
            && loop_state.leases.as_ref().is_some_and(LeaseSnapshot::is_current);
        if !is_due && is_heard {
            return IterationOutcome::Idle;
        }
        let Some(state) = loop_state.tracker.state().await else {
            return IterationOutcome::Stopped;
        };
        // The reconciler may have been rebuilt, and then has no leases yet.
        if !is_heard || loop_state.tracker.reconciler.needs_lease_update() {
            loop_state.leases = Some(self.refresh_leases(&mut loop_state.tracker, &state));
        }
        let Some(batches) = compute_batches(&mut loop_state.tracker, state).await else {
            tokio::time::sleep(FAILED_PAUSE).await;
            return IterationOutcome::NoChange;
        };
        let (requests, failures) = loop_state.tracker.reconciler.take_admission_work();
        let objects = loop_state.tracker.reconciler.take_object_admission_requests();
        loop_state.admitter.start(requests, objects);
        let deletions = loop_state.tracker.reconciler.take_deletion_requests();
        loop_state.admitter.start_deletions(deletions);
        if !failures.is_empty() {
            self.events.record(failures);
        }
        let (lost, misses) = loop_state
            .leases
            .as_ref()
            .map_or((0, false), |leases| (leases.lost, leases.has_expired_lease));
        self.metrics.record_iteration(
            lost,
            loop_state.tracker.reconciler.unschedulable_reasons().count(),
        );
        if batches.is_empty() {
            return IterationOutcome::NoChange;
        }
        // A deposed leader may already have its successor's entries, and must not act on its own stale leases.
        if misses && !self.term.is_current().await {
            for batch in &batches {
                loop_state
                    .tracker
                    .reconciler
                    .record_failure(batch, clock::now_ms());
            }
            return IterationOutcome::NoChange;
        }
        let is_known = self.propose(&mut loop_state.tracker, batches).await;
        match is_known || self.commit_barrier().await {
            true => IterationOutcome::Proposed,
            false => IterationOutcome::Stopped,
        }
    }

    fn refresh_leases(&self, tracker: &mut ChangeTracker, state: &State) -> LeaseSnapshot {
        let at = Instant::now();
        let world = NodeLiveness {
            settled: *self.settled.borrow(),
            ..self.leases.snapshot(state, clock::now_ms())
        };
        let lost = world.leases.iter().filter(|(_, lease)| **lease != Lease::Live);
        let leases = LeaseSnapshot {
            at,
            next_expiry: self.leases.next_expiry(),
            lost: lost
                .clone()
                .filter(|(name, _)| state.contains(&node_key(name)))
                .count(),
            has_expired_lease: lost.count() > 0,
        };
        tracker.reconciler.update_liveness(world);
        leases
    }

    /// Raises the cluster's schema level once every member supports a higher one, and no member holds it.
    async fn raise_level(&self) {
        let used = self.term.node.local_state().level();
        if used >= self.term.node.schema_level() {
            return;
        }
        let Some(level) = self.term.node.common_level().await.filter(|level| *level > used) else {
            return;
        };
        let raise = command::Kind::RaiseLevel(RaiseLevel { level });
        match self.term.execute(raise).await {
            Ok(()) => tracing::info!(
                level,
                "raised the schema level, which every controller now supports"
            ),
            Err(cause) => {
                tracing::warn!(%cause, level, "failed to raise the schema level; retrying")
            }
        }
    }

    /// Proposes the batches in order and waits until each is applied here. Returns false if an outcome is unknown.
    async fn propose(&self, tracker: &mut ChangeTracker, batches: Vec<Batch>) -> bool {
        let mut is_known = true;
        let proposals = batches.into_iter().map(|batch| async move {
            let answer = self.term.propose(batch.command.clone()).await;
            (batch, answer)
        });
        let mut answers = stream::iter(proposals).buffered(PROPOSALS_MAX);
        while let Some((batch, answer)) = answers.next().await {
            match answer.map(|CommandReply { reply }| reply) {
                Ok(Some(Reply::Applied(_))) => {
                    tracker.observer.record_applied(&batch);
                    self.events.record(batch.into_events().collect());
                    continue;
                }
                Ok(Some(Reply::Refused(refused))) => {
                    tracing::debug!(
                        reason = refused.reason,
                        message = refused.message,
                        "the state machine rejected a step"
                    );
                    tracker.observer.record_rejected(&batch);
                    tracker
                        .reconciler
                        .record_rejection(&batch, refused.index, clock::now_ms());
                    continue;
                }
                Ok(None) => {}
                Err(cause @ ProposeError::TooLarge { .. }) => {
                    tracing::error!(%cause, "a step of the leader's loop can't be proposed");
                }
                Err(cause) => {
                    tracing::info!(%cause, "a step of the leader's loop was not confirmed");
                    is_known = false;
                }
            }
            tracker.reconciler.record_failure(&batch, clock::now_ms());
        }
        tracker.observer.finish_iteration();
        is_known
    }

    /// Commits an empty command after a proposal with an unknown outcome, so that the proposal cannot be applied later.
    /// Returns false if Raft has stopped.
    async fn commit_barrier(&self) -> bool {
        loop {
            tokio::time::sleep(FAILED_PAUSE).await;
            let nothing = command::Kind::Status(StatusBatch::default());
            match self.term.execute(nothing).await {
                Ok(()) | Err(CommitError::Rejected(_)) => return true,
                Err(CommitError::Unconfirmed(ProposeError::Stopped { cause })) => {
                    tracing::info!(cause, "the leader's loop ends");
                    return false;
                }
                Err(cause) => tracing::info!(%cause, "the leader's loop waits"),
            }
        }
    }
}

/// Computes the next batches on a blocking thread, because the first iteration in a large cluster is slow. Returns `None` on failure.
async fn compute_batches(tracker: &mut ChangeTracker, state: State) -> Option<Vec<Batch>> {
    let mut reconciler = std::mem::take(&mut tracker.reconciler);
    let work = move || {
        let now = clock::now_ms();
        let batches = reconciler.next_batches(&state, now);
        (reconciler, now, batches)
    };
    match host::blocking(work).await {
        Ok((reconciler, now, batches)) => {
            (tracker.reconciler, tracker.decided_ms) = (reconciler, now);
            Some(batches)
        }
        Err(cause) => {
            tracing::error!(error = %cause, "the leader's loop failed to decide");
            tracker.invalidate();
            None
        }
    }
}

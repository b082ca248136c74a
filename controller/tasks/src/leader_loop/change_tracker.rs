//! Keeps the leader's reconciler up to date with the changes that this member applies.

use host::clock;
use raft::{AppliedState, Node, StateChange};
use reconcile::Reconciler;
use state::State;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};

use super::{NewObserver, Observer};

/// The full reconcile runs only if nothing is due within this many milliseconds, so that it cannot mistake a timer for a missed change.
const QUIET_MS: i64 = 15_000;

/// The reconciler and its subscriptions to state changes.
pub(super) struct ChangeTracker {
    pub(super) reconciler: Reconciler,
    /// Changes were missed or the state was replaced, so the reconciler must be rebuilt.
    is_outdated: bool,
    /// The time of the last iteration.
    pub(super) decided_ms: i64,
    terminated_pod_gc_threshold: usize,
    pub(super) observer: Box<dyn Observer>,
    applied: watch::Receiver<AppliedState>,
    changes: broadcast::Receiver<StateChange>,
}

impl ChangeTracker {
    /// The first call of [`ChangeTracker::state`] builds the reconciler.
    pub(super) fn new(node: &Node, terminated_pod_gc_threshold: usize) -> Self {
        Self {
            reconciler: Reconciler::default(),
            is_outdated: true,
            decided_ms: i64::MIN,
            terminated_pod_gc_threshold,
            observer: host::simulation::hook::<NewObserver>().map_or(Box::new(()), |create| create()),
            // Subscribe before reading the state, so that no change is missed.
            changes: node.changes(),
            applied: node.applied(),
        }
    }

    /// Rebuilds the reconciler at the next call of [`ChangeTracker::state`].
    pub(super) fn invalidate(&mut self) {
        self.is_outdated = true;
    }

    /// Like [`Reconciler::next_due`], but immediate after the clock was set back, because the reconciler's timers are then wrong.
    pub(super) fn next_due_ms(&self) -> Option<i64> {
        if self.is_outdated || clock::now_ms() < self.decided_ms {
            Some(i64::MIN)
        } else {
            self.reconciler.next_due()
        }
    }

    /// Waits for the next changes and passes them to the reconciler. Returns false if Raft has stopped.
    pub(super) async fn apply_next_changes(&mut self) -> bool {
        match self.changes.recv().await {
            Ok(StateChange::Transactions(set)) => {
                let seen = self.reconciler.revision();
                let new_changes = set.iter().flatten().filter(|change| change.revision > seen);
                new_changes.for_each(|change| self.reconciler.observe(change));
            }
            Ok(StateChange::Replaced) | Err(RecvError::Lagged(_)) => self.is_outdated = true,
            Err(RecvError::Closed) => return false,
        }
        true
    }

    /// Returns the newest state once the reconciler has caught up with it; `None` if Raft has stopped.
    pub(super) async fn state(&mut self) -> Option<State> {
        loop {
            let state = self.applied.borrow().state.clone();
            if self.is_outdated {
                let (whole, threshold) = (state.clone(), self.terminated_pod_gc_threshold);
                match host::blocking(move || new_reconciler(&whole, threshold)).await {
                    Ok(reconciler) => (self.reconciler, self.is_outdated) = (reconciler, false),
                    Err(cause) => {
                        tracing::error!(error = %cause, "the leader's loop failed to rebuild the reconciler");
                        return None;
                    }
                }
            }
            // A state is published before its changes.
            while !self.is_outdated && self.reconciler.revision() < state.revision() {
                if !self.apply_next_changes().await {
                    return None;
                }
            }
            if !self.is_outdated && self.reconciler.revision() == state.revision() {
                return Some(state);
            }
        }
    }

    /// Whether nothing is due for a while.
    pub(super) fn is_quiet(&self) -> bool {
        let until = clock::now_ms().saturating_add(QUIET_MS);
        self.next_due_ms().is_none_or(|due| due > until)
    }

    /// Runs a full reconcile, which should produce no step. A step means that a trigger is missing, and the reconciler is rebuilt. Returns
    /// false if Raft has stopped.
    pub(super) async fn run_full_reconcile_check(&mut self) -> bool {
        let Some(state) = self.state().await else {
            return false;
        };
        if !self.is_quiet() {
            return true; // a change has arrived meanwhile
        }
        let (world, now) = (self.reconciler.liveness(), clock::now_ms());
        let threshold = self.terminated_pod_gc_threshold;
        let full_reconcile = move || {
            let mut reconciler = new_reconciler(&state, threshold);
            reconciler.update_liveness(world);
            let mut batches = reconciler.reconcile_due(&state, now);
            batches.extend(reconciler.schedule(&state, now));
            batches
        };
        let found = match host::blocking(full_reconcile).await {
            Ok(found) => found,
            Err(cause) => {
                tracing::error!(error = %cause, "the leader's loop failed to run the full reconcile");
                return true;
            }
        };
        if let Some(first) = found.first() {
            let step = &first.command.kind;
            if host::simulation::is_strict() {
                panic!("the leader's loop missed a change: {step:?}");
            }
            tracing::error!(?step, "the leader's loop missed a change: please report this");
            self.is_outdated = true;
        }
        true
    }
}

fn new_reconciler(state: &State, terminated_pod_gc_threshold: usize) -> Reconciler {
    let mut reconciler = Reconciler::from_state(state);
    reconciler.set_terminated_pod_gc_threshold(terminated_pod_gc_threshold);
    reconciler
}

//! The leader's cache and work queue: pod counts by class, the capacity of each node, and when to reconcile each object. With it a
//! reconcile costs in proportion to the change. It is pure, derived only from the state, and not part of snapshots.
//!
//! ```text
//! from_state(state)            a new leader: every object is due
//! observe(change)              updates the counts and queues the affected objects
//! update_liveness(liveness)    the same for node leases
//! next_batches(state, now)     reconciles the due objects or schedules pods, alternately
//! record_failure(batch, now)   retries the batch's objects with backoff, each in commands of its own
//! next_due()                   the time of the next call
//! ```
//!
//! Invariant (`tests/reconcile/incremental.rs`): an incrementally updated cache equals a new one, and if nothing is due, a full reconcile
//! produces no step. A caller that has missed a change therefore rebuilds the cache.

pub(crate) mod admission_attempts;
pub(crate) mod affinity_index;
mod batch;
pub(crate) mod deletion_admission;
mod finished_pods;
pub(crate) mod object_admission;
pub(crate) mod pod_admission;
pub(crate) mod pod_classes;
mod preempt;
mod queue;
pub(crate) mod retries;
mod schedule_at_creation;
mod scheduling_queue;
mod settled;
mod triggers;

pub use batch::Batch;
pub use finished_pods::TERMINATED_POD_GC_THRESHOLD;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use model::Kind;
use smol_str::SmolStr;
use state::State;
use state::key::ObjectKey;
use state::kinds::gateways::GatewayCache;
use state::record::Record;

use self::batch::{BatchBuilder, Origin};
use self::deletion_admission::DeletionAdmission;
use self::finished_pods::FinishedPods;
use self::object_admission::ObjectAdmission;
use self::pod_admission::PodAdmission;
use self::pod_classes::{FixedHasher, PodClasses};
use self::queue::WorkQueue;
use self::retries::Retries;
use self::scheduling_queue::SchedulingQueue;
use self::triggers::Triggers;
use crate::controllers::{self, CONTROLLERS, Lease, ReconcileContext, ReconcileResult, ReplacementMode};
use crate::scheduler::NodeIndex;
use crate::scheduler::preempt::LoadsByPriority;

/// After a write for an object, changes that only affect its counts wait this long, so one status update covers hundreds of pods.
const DEBOUNCE_MS: i64 = 100;

/// The leader's knowledge outside the replicated state.
#[derive(Clone, Debug, Default)]
pub struct NodeLiveness {
    /// Leases by node. No decision is made about a node that is missing here.
    pub leases: BTreeMap<String, Lease>,
    /// The revision up to which every node with a lease has programmed its Services.
    pub settled: u64,
}

impl NodeLiveness {
    /// Returns the nodes that need a lease entry: existing nodes, and deleted nodes that still have pods.
    pub fn tracked_nodes(state: &State) -> impl Iterator<Item = &str> {
        let there = state.entries(Kind::Node, None, None).map(|(key, _)| key.name());
        let deleted = state.nodes_with_pods().map(SmolStr::as_str);
        there.chain(deleted.filter(|name| state.node(name).is_none()))
    }
}

/// The leader's incremental reconciler: a cache derived from the state, a work queue and the scheduler's queue.
///
/// Pass it every change with [`Reconciler::observe`] and the node leases with [`Reconciler::update_liveness`]. Call
/// [`Reconciler::next_batches`] at the time that [`Reconciler::next_due`] returns, and report rejected batches with
/// [`Reconciler::record_rejection`]. A caller that has missed a change must build a new one with [`Reconciler::from_state`].
#[derive(Clone, Debug, Default)]
pub struct Reconciler {
    /// The revision of the last observed change.
    revision: u64,
    /// The schema level, and whether the cluster had settings, at the last full reconcile.
    basis: Option<(u32, bool)>,
    now: i64,
    queue: WorkQueue,
    classes: PodClasses,
    nodes: NodeIndex,
    leases: BTreeMap<String, Lease>,
    is_any_lost: bool,
    settled: u64,
    /// Objects that wait for all nodes to reach a revision.
    unsettled: BTreeSet<(u64, ObjectKey)>,
    /// Workloads that lack pods because a quota is exhausted.
    quota_blocked: BTreeSet<ObjectKey>,
    pod_admission: PodAdmission,
    object_admission: ObjectAdmission,
    deletion_admission: DeletionAdmission,
    gateways: GatewayCache,
    replacement: ReplacementMode,
    triggers: Triggers,
    pending: SchedulingQueue,
    /// Pods that wait for their preemption victims to exit.
    nominated: BTreeSet<ObjectKey>,
    /// Requests per node and priority; cached only while preemption may be needed.
    loads: Option<LoadsByPriority>,
    /// Objects whose reconciler's steps were rejected.
    rejected: Retries,
    /// Pods whose scheduling steps were rejected. The oldest waiting pod represents its class, unless each pod has its own claims.
    unscheduled: Retries,
    finished: FinishedPods,
    /// When each object last had a step, within `DEBOUNCE_MS`.
    last_written: HashMap<ObjectKey, i64, FixedHasher>,
    /// The scheduler has the next turn.
    is_scheduler_next: bool,
}

impl Reconciler {
    /// Builds the reconciler for a state, with every object due.
    pub fn from_state(state: &State) -> Reconciler {
        let mut reconciler = Reconciler {
            revision: state.revision(),
            gateways: GatewayCache::from_state(state),
            ..Reconciler::default()
        };
        let classes = PodClasses::from_state(state);
        for (_, key) in classes.iter().flat_map(|(_, class)| &class.unscheduled) {
            let pod = state.records().get(key).and_then(Record::pod);
            reconciler.track_nomination(key, None, pod.map(AsRef::as_ref));
        }
        for key in classes.iter().flat_map(|(_, class)| &class.finished) {
            let pod = state.records().get(key).and_then(Record::pod);
            reconciler.triggers.is_pod_gc_due |=
                reconciler.finished.update(key, None, pod.map(AsRef::as_ref));
        }
        reconciler.classes = classes;
        reconciler.triggers.has_node_set_changed = true;
        reconciler
    }

    /// Sets how many finished pods the cluster keeps; 0 keeps all. The default is [`TERMINATED_POD_GC_THRESHOLD`].
    pub fn set_terminated_pod_gc_threshold(&mut self, threshold: usize) {
        self.finished.set_threshold(threshold);
        self.triggers.is_pod_gc_due = true;
    }

    /// Returns the revision of the last observed change.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the cluster's schema level as of the last turn; `None` before the first turn.
    pub fn level(&self) -> Option<u32> {
        self.basis.map(|(level, _)| level)
    }

    /// Whether nodes were added or deleted since the last call of [`Reconciler::update_liveness`].
    pub fn needs_lease_update(&self) -> bool {
        self.triggers.has_node_set_changed
    }

    /// Returns the leases that it last received.
    pub fn liveness(&self) -> NodeLiveness {
        NodeLiveness {
            leases: self.leases.clone(),
            settled: self.settled,
        }
    }

    /// Records that all nodes with a lease have reached this revision, and wakes the objects that waited for it.
    pub fn set_settled_revision(&mut self, revision: u64) {
        self.settled = revision;
        while self
            .unsettled
            .first()
            .is_some_and(|(until, _)| *until <= revision)
            && let Some((_, key)) = self.unsettled.pop_first()
        {
            self.triggers.keys.insert(key);
        }
    }

    /// Updates the node leases.
    pub fn update_liveness(&mut self, liveness: NodeLiveness) {
        self.set_settled_revision(liveness.settled);
        let is_live = |lease: Option<&Lease>| lease.map(|lease| *lease == Lease::Live);
        let (old, new) = (&self.leases, &liveness.leases);
        let gone = old.keys().filter(|name| !new.contains_key(*name));
        let other = new
            .iter()
            .filter(|(name, lease)| is_live(old.get(*name)) != is_live(Some(*lease)));
        for name in gone.chain(other.map(|(name, _)| name)) {
            self.triggers.keys.insert(ObjectKey::new(Kind::Node, "", name));
            if is_live(new.get(name)) == Some(false) {
                self.triggers.csi.record_node(name);
            }
        }
        self.leases = liveness.leases;
        self.is_any_lost = self.leases.values().any(|lease| *lease != Lease::Live);
        self.triggers.has_node_set_changed = false;
        self.triggers.is_mass_loss_check_due |=
            self.is_any_lost || self.replacement != ReplacementMode::Active;
    }

    /// Returns the time of the next work in milliseconds since 1970; a past time means now. `None`: idle until the next change.
    pub fn next_due(&self) -> Option<i64> {
        if self.basis.is_none() || !self.triggers.is_empty() || self.gateways.is_due() {
            return Some(i64::MIN);
        }
        let times = [
            self.queue.next_due(),
            self.pending.next_due(),
            self.unscheduled.next_retry(),
        ];
        times.into_iter().flatten().min()
    }

    /// Returns the batches to propose, in order. Reconcilers and the scheduler alternate, because each depends on the other's results.
    /// `state` must have the last observed revision. An empty result means that nothing is due.
    pub fn next_batches(&mut self, state: &State, now: i64) -> Vec<Batch> {
        for _ in 0..2 {
            let is_placing = self.is_scheduler_next;
            self.is_scheduler_next = !is_placing;
            let batches = match is_placing {
                true => self.schedule(state, now),
                false => self.reconcile_due(state, now),
            };
            if !batches.is_empty() {
                return batches;
            }
        }
        // Start with the reconcilers next time, so that a node is marked Ready before the scheduler reports it as unready.
        self.is_scheduler_next = false;
        Vec::new()
    }

    /// Reconciles the due objects. New pods may be scheduled in the same step.
    pub fn reconcile_due(&mut self, state: &State, now: i64) -> Vec<Batch> {
        self.process_changes(state, now);
        let due = self.take_due(now);
        let surplus_pods = self.finished.surplus().cloned().collect();
        let mut steps = Vec::new();
        let view = ReconcileContext {
            state,
            classes: &self.classes,
            nodes: &self.nodes,
            leases: &self.leases,
            rejected: &self.rejected,
            pod_admission: &self.pod_admission,
            object_admission: &self.object_admission,
            gateways: self.gateways.graph(),
            surplus_pods: &surplus_pods,
            settled: self.settled,
            replacement: &self.replacement,
            now,
        };
        // Objects that this turn's steps change. Other reconciles of these objects wait until the steps are applied.
        let mut changed: HashSet<ObjectKey, FixedHasher> = HashSet::default();
        let (mut again, mut unsettled, mut short) = (Vec::new(), Vec::new(), Vec::new());
        let (mut postponed, mut reviewed) = (BTreeSet::new(), BTreeSet::new());
        for one in CONTROLLERS {
            for key in due.iter().filter(|key| one.handles(key.kind)) {
                if changed.contains(key) {
                    postponed.insert(key);
                    continue;
                }
                let mut result: ReconcileResult = (one.reconcile)(&view, key);
                let had_steps = !result.steps.is_empty();
                self.deletion_admission.hold_back(state, key, &mut result, now);
                if had_steps && result.steps.is_empty() && self.deletion_admission.has_denial(key) {
                    controllers::add_idle_steps(&view, key, &mut result);
                }
                again.extend(result.requeue_at.map(|time| (key, time)));
                unsettled.extend(result.requeue_at_revision.map(|revision| (revision, key.clone())));
                short.extend(result.is_quota_blocked.then(|| key.clone()));
                reviewed.extend(result.needs_admission.then_some(key));
                if result.steps.is_empty() {
                    continue;
                }
                if result.changed.iter().any(|other| changed.contains(other)) {
                    postponed.insert(key);
                    continue;
                }
                changed.insert(key.clone());
                changed.extend(result.changed);
                steps.extend(result.steps.into_iter().map(|step| (key, step)));
            }
        }
        self.unsettled.extend(unsettled);
        self.quota_blocked.extend(short);
        let reconciled = due.iter().filter(|key| !postponed.contains(key));
        // The review wakes such a workload. If it stayed due, the loop would spin, and its ReplicaSets would be postponed forever.
        for waiting in self.hold_back_objects(state, &mut steps, reconciled) {
            postponed.remove(waiting);
        }
        for (key, time) in again.into_iter().chain(postponed.iter().map(|key| (*key, now))) {
            self.queue.add(key.clone(), time);
        }
        // A postponed object has not had its retry yet, so it is not marked as attempted.
        let reconciled = due.iter().filter(|key| !postponed.contains(key));
        self.hold_back_pods(state, &mut steps, &reviewed, reconciled.clone());
        for key in reconciled.chain(steps.iter().map(|(key, _)| *key)) {
            self.rejected.mark_attempted(key);
        }
        self.schedule_at_creation(state, &mut steps);
        let mut batches = BatchBuilder::new(now, Origin::Reconcilers, &self.rejected);
        steps.into_iter().for_each(|(key, step)| batches.add(key, step));
        let batches = batches.finish();
        let written = due.into_iter().filter(|key| changed.contains(key));
        self.last_written.extend(written.map(|key| (key, now)));
        batches
    }

    /// Records that a batch was not applied, for an unknown reason: all of its objects back off.
    pub fn record_failure(&mut self, batch: &Batch, now: i64) {
        self.retry(batch, None, now);
    }

    /// Records that the state machine rejected a batch at the operation with this index: only that operation's object backs off.
    pub fn record_rejection(&mut self, batch: &Batch, index: u32, now: i64) {
        let begun = batch.keys.partition_point(|(first, _)| *first <= index as usize);
        let cause = batch.keys[..begun].last().map(|(_, key)| key);
        self.retry(batch, cause, now);
    }

    fn retry(&mut self, batch: &Batch, cause: Option<&ObjectKey>, now: i64) {
        let retries = match batch.origin {
            Origin::Reconcilers => &mut self.rejected,
            Origin::Scheduler => &mut self.unscheduled,
        };
        for (_, key) in &batch.keys {
            let time = match cause.is_none_or(|cause| cause == key) {
                true => retries.back_off(key, now),
                false => retries.isolate(key, now),
            };
            if batch.origin == Origin::Reconcilers {
                self.queue.add(key.clone(), time);
            }
        }
        // The rejected bindings had reserved node capacity. Pods that found no node may fit now.
        if batch.origin == Origin::Scheduler {
            self.pending.wake_all();
        }
    }

    /// Takes the objects that are due out of the queue, except those in backoff.
    fn take_due(&mut self, now: i64) -> Vec<ObjectKey> {
        let mut due = self.queue.take_due(now);
        due.retain(|key| match self.rejected.paused_until(key, now) {
            Some(time) => {
                self.queue.add(key.clone(), time);
                false
            }
            None => true,
        });
        due
    }

    /// Compares this cache with one that is newly built from `state`. Returns the name of a part that differs, if any.
    pub fn mismatch_with_rebuild(&self, state: &State) -> Option<&'static str> {
        let [one, other] = [self.clone(), Reconciler::from_state(state)].map(|mut reconciler| {
            reconciler.process_changes(state, self.now);
            reconciler
        });
        let same = [
            ("revision", one.revision == other.revision),
            ("classes", one.classes == other.classes),
            ("nodes", one.nodes == other.nodes),
            ("finished", one.finished.has_same_pods(&other.finished)),
            ("nominated", one.nominated == other.nominated),
            (
                "loads",
                one.loads
                    .as_ref()
                    .is_none_or(|loads| *loads == LoadsByPriority::from_classes(&other.classes)),
            ),
        ];
        same.iter().find(|(_, same)| !same).map(|(part, _)| *part)
    }

    /// Turns the recorded changes into due objects.
    fn process_changes(&mut self, state: &State, now: i64) {
        if now < self.now {
            // The clock was set back, so the stored times may be far in the future.
            self.queue.reset_timers(now);
            self.pending.reset_timers(now);
            self.rejected.reset_timers(now);
            self.unscheduled.reset_timers(now);
            self.last_written.clear();
        }
        self.rejected.forget_succeeded();
        self.unscheduled.forget_succeeded();
        self.deletion_admission.sweep(now);
        self.now = now;
        self.last_written
            .retain(|_, written_at| *written_at > now.saturating_sub(DEBOUNCE_MS));
        let basis = Some((state.level(), state.settings().is_some()));
        if self.basis != basis {
            self.basis = basis;
            self.enqueue_all(state);
        }
        self.process_triggers(state);
    }

    /// Queues every object that a reconciler handles.
    fn enqueue_all(&mut self, state: &State) {
        let watched = Kind::ALL
            .into_iter()
            .filter(|kind| controllers::is_watched(*kind));
        let watched = watched.flat_map(|kind| state.entries(kind, None, None));
        let left = state.missing_owners().iter().flat_map(|uid| state.owned(uid));
        let keys = watched.chain(left).map(|(key, _)| key.clone());
        let keys = keys.chain(state.terminating_keys().iter().cloned());
        self.triggers
            .keys
            .extend(keys.chain(controllers::default_keys(state)));
        self.triggers.nodes.extend(state.nodes_with_pods().cloned());
        let nodes = state.entries(Kind::Node, None, None);
        self.triggers
            .nodes
            .extend(nodes.map(|(key, _)| key.name().into()));
        self.pending.add(self.classes.with_unscheduled_pods());
    }

    /// Queues an object. Unless `at_once` is set, a recently written object waits for further changes.
    fn enqueue(&mut self, key: ObjectKey, at_once: bool) {
        let written_at = self.last_written.get(&key).filter(|_| !at_once);
        let due = written_at.map_or(self.now, |written_at| written_at.saturating_add(DEBOUNCE_MS));
        self.queue.add(key, due);
    }
}

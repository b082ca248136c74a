//! The scheduler's queue of pod classes, and the turn that binds their pods. A class that fits no node is parked until the cluster changes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use proto::state::v1::Bind;
use proto::state::v1::operation::Operation as Op;
use proto::v1::PodSpec;
use smol_str::SmolStr;
use state::State;
use state::event::{self, PendingEvent};
use state::key::ObjectKey;
use state::kinds::storage::{self, ClaimPlacement};
use state::record::{PodRecord, Template};

use super::Reconciler;
use super::batch::{Batch, BatchBuilder, Origin};
use super::pod_classes::{ClassKey, ClassMap, ClassSet, PodClass};
use super::preempt::{Nomination, constraints_with_nominations, nominated_claim_reason};
use super::retries::Retries;
use crate::controllers::{BATCH_MAX, Step};
use crate::scheduler::{
    InterPodConstraints, NodeIndex, PlacementRequest, REASON_UPDATE_MS, ReasonUpdate, VolumeReservations,
    affects_constraints, explain_with_claims, has_exclusive_claim, host_port_rejection, reject_pod,
    select_node_for_claims, summary, update_reason,
};

/// Pods scheduled in one turn. The rest waits for the next turn, so that the reconcilers are not starved.
const SCHEDULED_MAX: usize = 10 * BATCH_MAX;

/// Events per turn for scheduled pods, and separately for unschedulable pods. A member keeps 10,000 events; more would displace
/// the important ones.
pub(super) const EVENTS_MAX: usize = BATCH_MAX;

/// The classes that have pending pods.
#[derive(Clone, Debug, Default)]
pub(super) struct SchedulingQueue {
    /// Classes to try in the next turn.
    due: ClassSet,
    /// Every class with waiting pods is due.
    is_all_due: bool,
    /// Classes that no node fits.
    parked: ClassMap<ParkedClass>,
    /// Nodes that may now fit pods that they rejected before.
    improved_nodes: BTreeSet<SmolStr>,
    /// Nodes have changed since the parked classes got their reasons.
    have_nodes_changed: bool,
    /// When the unschedulable reason of a parked class is next due for an update.
    next_reason_update: Option<i64>,
    /// A parked class has inter-pod constraints.
    has_inter_pod_constraints: bool,
    /// Classes with pods that were bound or left a node since the last turn.
    moved_classes: ClassSet,
    /// Labels of nodes or namespaces have changed since the last turn.
    has_topology_changed: bool,
}

#[derive(Clone, Debug)]
struct ParkedClass {
    /// The number of parked pods.
    pods: usize,
    message: String,
    /// The class has inter-pod constraints.
    depends_on_pods: bool,
    /// Nodes have changed, or some pods do not have the message yet.
    is_stale: bool,
    /// The earliest time to update the message.
    update_at: i64,
}

impl ParkedClass {
    /// Merges two groups of one class, keeping the first message.
    fn merge(self, other: ParkedClass) -> ParkedClass {
        ParkedClass {
            pods: self.pods + other.pods,
            message: self.message,
            depends_on_pods: self.depends_on_pods || other.depends_on_pods,
            is_stale: self.is_stale || other.is_stale,
            update_at: self.update_at.min(other.update_at),
        }
    }
}

impl SchedulingQueue {
    pub(super) fn add(&mut self, classes: impl IntoIterator<Item = ClassKey>) {
        self.due.extend(classes);
    }

    pub(super) fn wake_all(&mut self) {
        self.is_all_due = true;
    }

    /// Wakes the parked classes that use claims, after a change of a claim, volume or StorageClass.
    pub(super) fn claims_changed(&mut self) {
        let names_claims = |class: &&ClassKey| {
            let spec = class.shape.template.spec();
            spec.is_some_and(storage::has_claims)
        };
        self.due.extend(self.parked.keys().filter(names_claims).cloned());
    }

    /// Records a node's change. `better` names the node if it may fit more pods now.
    pub(super) fn node_changed(&mut self, better: Option<SmolStr>) {
        self.have_nodes_changed = true;
        self.improved_nodes.extend(better);
    }

    /// Records that a pod was bound to a node or left it.
    pub(super) fn pod_moved(&mut self, class: impl FnOnce() -> ClassKey) {
        if self.has_inter_pod_constraints {
            self.moved_classes.insert(class());
        }
    }

    /// Records that topology domains have changed.
    pub(super) fn topology_changed(&mut self) {
        self.has_topology_changed = true;
        self.have_nodes_changed = true;
    }

    pub(super) fn next_due(&self) -> Option<i64> {
        let is_changed =
            !self.parked.is_empty() && (self.have_nodes_changed || !self.improved_nodes.is_empty());
        match is_changed || self.is_all_due || !self.due.is_empty() {
            true => Some(i64::MIN),
            false => self.next_reason_update,
        }
    }

    fn park(&mut self, class: ClassKey, parked: ParkedClass) {
        if parked.is_stale {
            self.next_reason_update = self
                .next_reason_update
                .into_iter()
                .chain([parked.update_at])
                .min();
        }
        self.has_inter_pod_constraints |= parked.depends_on_pods;
        self.parked.insert(class, parked);
    }

    pub(super) fn reset_timers(&mut self, now: i64) {
        for parked in self.parked.values_mut() {
            parked.update_at = parked.update_at.min(now);
        }
        self.next_reason_update = self.next_reason_update.map(|tell| tell.min(now));
    }
}

impl Reconciler {
    /// Returns the reason for each unschedulable pod.
    pub fn unschedulable_reasons(&self) -> impl Iterator<Item = &str> {
        let parked = self.pending.parked.values();
        parked.flat_map(|parked| std::iter::repeat_n(parked.message.as_str(), parked.pods))
    }

    /// Binds each pending pod that fits a node, and records the reason in the status of the other pods.
    pub fn schedule(&mut self, state: &State, now: i64) -> Vec<Batch> {
        self.process_changes(state, now);
        self.wake_parked(state, now);
        let retried: Vec<ObjectKey> = self.unscheduled.expired(now).cloned().collect();
        // A retry is recorded for one pod of a class. That pod may have been deleted since, so all classes are checked.
        if std::mem::take(&mut self.pending.is_all_due) || !retried.is_empty() {
            self.pending.add(self.classes.with_unscheduled_pods());
        }
        // Order by priority, then by age.
        let due = self.pending.due.drain();
        let mut due: Vec<_> = due
            .filter_map(|class| {
                let first = self.classes.get(&class)?.unscheduled.first()?.clone();
                let priority = class.shape.template.priority();
                Some(((Reverse(priority), first), class))
            })
            .collect();
        due.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        let retries = std::mem::take(&mut self.unscheduled);
        let mut cycle = SchedulingCycle {
            state,
            now,
            batches: BatchBuilder::new(now, Origin::Scheduler, &retries),
            retries: &retries,
            reservations: VolumeReservations::default(),
            postponed: BTreeSet::new(),
            operations_left: SCHEDULED_MAX,
            unschedulable: 0,
            placed: Vec::new(),
            victims: BTreeSet::new(),
            reserved_nodes: BTreeMap::new(),
        };
        let nominations = self.nominations(state);
        let mut holds = nominations.clone();
        let had_loads = self.loads.is_some();
        for (_, class) in due {
            self.reserve_nominations(&holds, &class, true);
            self.schedule_class(&mut cycle, class.clone(), &nominations);
            self.reserve_nominations(&holds, &class, false);
            // `preempt` has reserved capacity for these pods until the end of the turn, so their nominations would count twice.
            holds.retain(|hold| !cycle.reserved_nodes.contains_key(&hold.pod));
        }
        let SchedulingCycle {
            batches,
            placed,
            reserved_nodes: held,
            postponed,
            ..
        } = cycle;
        // If `self.loads` was built during this turn, it already includes the turn's bindings. Drop it, or they would be counted again when
        // they are applied.
        let is_ahead = !had_loads && placed.iter().any(|(_, nodes)| !nodes.is_empty());
        if self.pending.parked.is_empty() || is_ahead {
            self.loads = None;
        }
        let batches = batches.finish();
        self.unscheduled = retries;
        for key in retried.iter().filter(|key| !postponed.contains(*key)) {
            self.unscheduled.mark_attempted(key);
        }
        for node in held.values() {
            self.nodes.set_load(node, state.load_of(node));
        }
        // Undo the tentative per-node counts. `observe` counts the bindings once they are applied, so a rejected command needs no rollback.
        for (class, nodes) in placed {
            self.classes.adjust_tentative(&class, &nodes, -1);
            self.triggers.reserved.extend(nodes);
        }
        batches
    }

    /// Whether pending pods may be schedulable now, or have a nominated node.
    pub(super) fn has_schedulable_pods(&mut self, state: &State) -> bool {
        self.wake_parked(state, self.now);
        self.pending.is_all_due || !self.pending.due.is_empty() || !self.nominated.is_empty()
    }

    /// Wakes the parked classes that a changed node may fit, or whose reason is due for an update.
    fn wake_parked(&mut self, state: &State, now: i64) {
        let (classes, nodes, places) = (&self.classes, &self.nodes, &mut self.pending);
        let (better, is_moved) = (
            std::mem::take(&mut places.improved_nodes),
            std::mem::take(&mut places.have_nodes_changed),
        );
        let movers = std::mem::take(&mut places.moved_classes);
        let is_regrouped = std::mem::take(&mut places.has_topology_changed);
        if !is_moved && places.next_reason_update.is_none_or(|tell| now < tell) {
            return;
        }
        let (mut tell, mut is_any_looking) = (None, false);
        places.parked.retain(|class, parked| {
            if classes
                .get(class)
                .is_none_or(|class| class.unscheduled.is_empty())
            {
                return false;
            }
            parked.is_stale |= is_moved;
            let mut better = better.iter().filter_map(|name| nodes.get(name));
            let shape = &class.shape;
            is_any_looking |= parked.depends_on_pods;
            let mut movers = movers.iter();
            if better.any(|node| node.fits(&shape.template, shape.pinned.as_deref()))
                || (parked.depends_on_pods
                    && (is_regrouped || movers.any(|mover| affects_constraints(state, &mover.shape, shape))))
                || (parked.is_stale && parked.update_at <= now)
            {
                places.due.insert(class.clone());
            } else if parked.is_stale {
                tell = tell.into_iter().chain([parked.update_at]).min();
            }
            true
        });
        places.next_reason_update = tell;
        places.has_inter_pod_constraints = is_any_looking;
    }

    fn schedule_class(&mut self, cycle: &mut SchedulingCycle, key: ClassKey, holds: &[Nomination]) {
        let Some(class) = self.classes.get(&key) else {
            return;
        };
        if cycle.operations_left == 0 {
            self.pending.due.insert(key);
            return;
        }
        let template = &key.shape.template;
        // Pods with their own claims have their volumes on different nodes, so each is scheduled separately.
        let is_each_alone = template.spec().is_some_and(storage::has_per_pod_claims);
        let waiting = class.unscheduled.len();
        let pods = cycle.pending_pods(
            class,
            if is_each_alone {
                waiting
            } else {
                cycle.operations_left
            },
        );
        let Some((first, _)) = pods.first().cloned() else {
            return;
        };
        if !is_each_alone && cycle.is_paused(&first) {
            return;
        }
        self.pending.parked.remove(&key);
        let (mut placed, mut paused) = (0, 0);
        let mut left: Option<ParkedClass> = None;
        for group in pods.chunks(if is_each_alone { 1 } else { pods.len() }) {
            if cycle.operations_left == 0 {
                self.pending.due.insert(key.clone());
                break;
            }
            // The first pod represents the group, because all of its pods have the same claims.
            let first = &group[0].0;
            if cycle.is_paused(first) {
                paused += 1;
                continue;
            }
            let Some(reach) = cycle.claim_placement(first, template) else {
                cycle.postponed.insert(first.clone());
                self.pending.due.insert(key.clone());
                continue;
            };
            let reach = nominated_claim_reason(cycle.state, first, &key.shape, holds).map_or(reach, Err);
            let count = cycle.bind_limit(first, template, group.len());
            let (chosen, refusal) = self.choose_nodes(cycle.state, &key, &reach, count, holds);
            for (node, (pod_key, pod)) in chosen.iter().zip(group) {
                if cycle.start_provisioning(first, pod_key, pod, node) {
                    self.pending.due.insert(key.clone()); // the next turn parks the pod until its volumes exist
                } else {
                    cycle.bind(first, pod_key, pod, node);
                }
            }
            self.classes.adjust_tentative(&key, &chosen, 1);
            placed += chosen.len();
            let unplaced = &group[chosen.len().min(group.len())..];
            cycle.placed.push((key.clone(), chosen));
            let Some(refusal) = refusal else { continue };
            if let Some(message) = host_port_rejection(cycle.state, &self.nodes, &key.shape) {
                for (pod_key, pod) in unplaced {
                    cycle.add_operation(first, reject_pod(pod_key, pod, &message), None);
                }
                placed += unplaced.len();
                continue;
            }
            let parked = match (is_each_alone, self.classes.get(&key)) {
                (false, Some(class)) => {
                    let all = cycle.pending_pods(class, waiting);
                    let left = &all[placed.min(all.len())..];
                    self.preempt(cycle, &key, first, &reach, left, holds);
                    cycle.report_unschedulable(first, waiting, left, refusal)
                }
                _ => {
                    self.preempt(cycle, &key, first, &reach, group, holds);
                    cycle.report_unschedulable(first, waiting, group, refusal)
                }
            };
            left = Some(match left {
                None => parked,
                Some(before) => before.merge(parked),
            });
        }
        if let Some(parked) = left {
            self.pending.park(key, parked);
        } else if placed + paused < waiting {
            self.pending.due.insert(key);
        }
    }

    /// Chooses nodes for up to `count` pods of a class. If it finds fewer, it also returns the reason.
    pub(super) fn choose_nodes(
        &mut self,
        state: &State,
        key: &ClassKey,
        reach: &Result<ClaimPlacement, String>,
        count: usize,
        holds: &[Nomination],
    ) -> (Vec<SmolStr>, Option<Unschedulable>) {
        let (classes, nodes, shape) = (&self.classes, &mut self.nodes, &key.shape);
        let mut bonds = constraints_with_nominations(state, classes, nodes, shape, holds);
        let chosen = match reach {
            Err(_) => Vec::new(),
            Ok(reach) => {
                let beside = match shape.pinned {
                    None => classes.counts_by_node(&key.owner).collect(),
                    Some(_) => Vec::new(), // there is only one candidate
                };
                let ask = PlacementRequest {
                    template: &shape.template,
                    pinned: shape.pinned.as_deref(),
                    allowed_nodes: reach.allowed_nodes(),
                    siblings: beside,
                };
                nodes.choose(&ask, &mut bonds, count)
            }
        };
        let refusal = (chosen.len() < count).then(|| Unschedulable {
            message: unschedulable_message(nodes, reach, &shape.template, &bonds, shape.pinned.as_deref()),
            depends_on_pods: !bonds.is_empty(),
        });
        (chosen, refusal)
    }
}

/// The reason why pods are unschedulable.
pub(super) struct Unschedulable {
    message: String,
    depends_on_pods: bool,
}

/// Explains why no node fits a template. `pinned`: the only node that its pods may use.
fn unschedulable_message(
    nodes: &NodeIndex,
    reach: &Result<ClaimPlacement, String>,
    template: &Template,
    bonds: &InterPodConstraints,
    pinned: Option<&str>,
) -> String {
    let only = pinned.and_then(|name| Some((name, nodes.get(name)?)));
    let all = pinned.is_none().then(|| nodes.iter()).into_iter().flatten();
    let nodes = all.map(|(name, slot)| (name.as_str(), slot)).chain(only);
    let reasons = explain_with_claims(reach, nodes, template, bonds, pinned);
    reasons.map_or_else(String::new, |reasons| summary(&reasons))
}

fn spec_with_claims(template: &Template) -> Option<&PodSpec> {
    template.spec().filter(|spec| storage::has_claims(spec))
}

/// One scheduling turn.
pub(super) struct SchedulingCycle<'a> {
    pub(super) state: &'a State,
    pub(super) now: i64,
    batches: BatchBuilder<'a>,
    retries: &'a Retries,
    pub(super) reservations: VolumeReservations,
    /// Pods that wait for the next turn, because a binding of this turn takes one of their claims or volumes.
    postponed: BTreeSet<ObjectKey>,
    /// Operations left in this turn.
    operations_left: usize,
    /// Pods that got a reason in this turn. It is a separate count, so that many bindings do not suppress these events.
    unschedulable: usize,
    /// The chosen nodes, by class.
    placed: Vec<(ClassKey, Vec<SmolStr>)>,
    /// Preemption victims.
    pub(super) victims: BTreeSet<ObjectKey>,
    /// The node on which this turn has reserved capacity for each preemptor.
    pub(super) reserved_nodes: BTreeMap<ObjectKey, SmolStr>,
}

impl<'a> SchedulingCycle<'a> {
    /// Returns the pending pods of a class, the oldest first.
    fn pending_pods(&self, class: &PodClass, count: usize) -> Vec<(ObjectKey, &'a PodRecord)> {
        let state = self.state;
        let waiting = class.unscheduled.iter().take(count).filter_map(|(_, key)| {
            let pod = state.records().get(key)?.pod()?;
            Some((key.clone(), pod.as_ref()))
        });
        waiting.collect()
    }

    fn is_paused(&self, pod: &ObjectKey) -> bool {
        self.retries.paused_until(pod, self.now).is_some()
    }

    /// Returns the nodes that a pod's PersistentVolumeClaims allow; `None` if the pod has to wait for the next turn.
    fn claim_placement(
        &self,
        pod: &ObjectKey,
        template: &Template,
    ) -> Option<Result<ClaimPlacement, String>> {
        match spec_with_claims(template) {
            Some(spec) => self.reservations.claim_placement(self.state, pod, spec),
            None => Some(Ok(ClaimPlacement::default())),
        }
    }

    /// Returns how many pods of a group to bind in this turn. After a rejection, one pod tests whether the cause persists.
    fn bind_limit(&self, first: &ObjectKey, template: &Template, pods: usize) -> usize {
        let is_exclusive =
            spec_with_claims(template).is_some_and(|spec| has_exclusive_claim(self.state, first, spec));
        match is_exclusive || self.retries.contains(first) {
            true => 1,
            false => pods,
        }
    }

    /// Passes the chosen node to the external provisioners of a pod's claims. Returns false if no claim needs that.
    fn start_provisioning(
        &mut self,
        first: &ObjectKey,
        key: &ObjectKey,
        pod: &PodRecord,
        node: &str,
    ) -> bool {
        let Some(spec) = spec_with_claims(&pod.template) else {
            return false;
        };
        let Some(step) = select_node_for_claims(self.state, key, spec, node) else {
            return false;
        };
        self.reservations.reserve(self.state, key, spec, node);
        self.add(first, step);
        true
    }

    fn bind(&mut self, first: &ObjectKey, key: &ObjectKey, pod: &PodRecord, node: &SmolStr) {
        if let Some(spec) = spec_with_claims(&pod.template) {
            self.reservations.reserve(self.state, key, spec, node);
        }
        let bind = Op::Bind(Bind {
            pod: Some(key.to_proto()),
            uid: pod.uid.as_ref().to_owned(),
            node: node.as_str().to_owned(),
        });
        let has_event = SCHEDULED_MAX - self.operations_left < EVENTS_MAX;
        self.add_operation(
            first,
            bind,
            has_event.then(|| event::pod_scheduled(key, pod, node, self.now)),
        );
    }

    /// Adds an operation to this turn. `first` is the pod that represents the group, and backs off if the step is rejected.
    fn add_operation(&mut self, first: &ObjectKey, operation: Op, event: Option<PendingEvent>) {
        let step = Step {
            operations: vec![operation],
            events: event.into_iter().collect(),
            ..Step::default()
        };
        self.add(first, step);
    }

    pub(super) fn add(&mut self, first: &ObjectKey, step: Step) {
        self.operations_left = self.operations_left.saturating_sub(step.operations.len());
        self.batches.add(first, step);
    }

    /// Records why these pods are unschedulable. `waiting`: the number of pending pods in their class.
    fn report_unschedulable(
        &mut self,
        first: &ObjectKey,
        waiting: usize,
        pods: &[(ObjectKey, &PodRecord)],
        refusal: Unschedulable,
    ) -> ParkedClass {
        let Unschedulable {
            message,
            depends_on_pods: looks_at_pods,
        } = refusal;
        let mut next = None;
        for (key, pod) in pods {
            let update = match self.operations_left {
                0 => ReasonUpdate::Later(self.now),
                _ => update_reason(key, pod, &message, waiting, self.now),
            };
            match update {
                ReasonUpdate::Same => {}
                ReasonUpdate::Later(time) => next = next.into_iter().chain([time]).min(),
                ReasonUpdate::Now(status) => {
                    let has_event = self.unschedulable < EVENTS_MAX;
                    self.unschedulable += 1;
                    let event = has_event.then(|| event::failed_scheduling(key, pod, &message, self.now));
                    self.add_operation(first, status, event);
                }
            }
        }
        ParkedClass {
            pods: pods.len(),
            message,
            depends_on_pods: looks_at_pods,
            is_stale: next.is_some(),
            update_at: next.unwrap_or(self.now.saturating_add(REASON_UPDATE_MS)),
        }
    }
}

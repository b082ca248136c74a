//! The scheduler's queue and turn.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use proto::state::v1::Bind;
use proto::state::v1::operation::Operation as Op;
use proto::v1::PodSpec;
use smol_str::SmolStr;
use state::State;
use state::event::{self, Notice};
use state::key::ObjectKey;
use state::record::{PodRecord, Template};
use state::storage::{self, Reach};

use super::Board;
use super::batch::{Batch, Batches, Origin};
use super::classes::{Class, ClassKey, ClassMap, ClassSet};
use super::retries::Retries;
use crate::controllers::{BATCH_MAX, Step};
use crate::scheduler::{
    Ask, Bonds, Fleet, REASON_MS, Reservations, Said, concerns, has_exclusive_claim, say, summary,
    told_of_claims,
};

/// Pods scheduled in one turn. The rest waits for the next turn, so that the reconcilers are not starved.
const PLACED_MAX: usize = 10 * BATCH_MAX;

/// Events per turn for scheduled pods, and separately for unschedulable pods. A member keeps 10,000 events; more would displace
/// the important ones.
pub(super) const TOLD_MAX: usize = BATCH_MAX;

/// The classes that have pending pods.
#[derive(Clone, Debug, Default)]
pub(super) struct Places {
    /// Classes to try in the next turn.
    due: ClassSet,
    /// Every class with waiting pods is due.
    is_all_due: bool,
    /// Classes that no node fits.
    parked: ClassMap<Parked>,
    /// Nodes that may now fit pods that they rejected before.
    better: BTreeSet<SmolStr>,
    /// Nodes have changed since the parked classes got their reasons.
    is_moved: bool,
    /// When the next reason is due for an update.
    tell: Option<i64>,
    /// A parked class has inter-pod constraints.
    is_any_looking: bool,
    /// Classes with pods that were bound or left a node since the last turn.
    movers: ClassSet,
    /// Labels of nodes or namespaces have changed since the last turn.
    is_regrouped: bool,
}

#[derive(Clone, Debug)]
struct Parked {
    /// The number of parked pods.
    pods: usize,
    message: String,
    /// The class has inter-pod constraints.
    looks_at_pods: bool,
    /// Nodes have changed, or some pods do not have the message yet.
    is_stale: bool,
    /// The earliest time to update the message.
    again: i64,
}

impl Parked {
    /// Merges two groups of one class, keeping the first message.
    fn with(self, other: Parked) -> Parked {
        Parked {
            pods: self.pods + other.pods,
            message: self.message,
            looks_at_pods: self.looks_at_pods || other.looks_at_pods,
            is_stale: self.is_stale || other.is_stale,
            again: self.again.min(other.again),
        }
    }
}

impl Places {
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
    pub(super) fn moved(&mut self, better: Option<SmolStr>) {
        self.is_moved = true;
        self.better.extend(better);
    }

    /// Records that a pod was bound to a node or left it.
    pub(super) fn pod_moved(&mut self, class: impl FnOnce() -> ClassKey) {
        if self.is_any_looking {
            self.movers.insert(class());
        }
    }

    /// Records that topology domains have changed.
    pub(super) fn regrouped(&mut self) {
        self.is_regrouped = true;
        self.is_moved = true;
    }

    pub(super) fn due(&self) -> Option<i64> {
        let is_changed = !self.parked.is_empty() && (self.is_moved || !self.better.is_empty());
        match is_changed || self.is_all_due || !self.due.is_empty() {
            true => Some(i64::MIN),
            false => self.tell,
        }
    }

    fn park(&mut self, class: ClassKey, parked: Parked) {
        if parked.is_stale {
            self.tell = self.tell.into_iter().chain([parked.again]).min();
        }
        self.is_any_looking |= parked.looks_at_pods;
        self.parked.insert(class, parked);
    }

    pub(super) fn hasten(&mut self, now: i64) {
        for parked in self.parked.values_mut() {
            parked.again = parked.again.min(now);
        }
        self.tell = self.tell.map(|tell| tell.min(now));
    }
}

impl Board {
    /// Returns the reason for each unschedulable pod.
    pub fn unplaced(&self) -> impl Iterator<Item = &str> {
        let parked = self.places.parked.values();
        parked.flat_map(|parked| std::iter::repeat_n(parked.message.as_str(), parked.pods))
    }

    /// Binds each pending pod that fits a node, and records the reason in the status of the other pods.
    pub fn place(&mut self, state: &State, now: i64) -> Vec<Batch> {
        self.take_in(state, now);
        self.wake_parked(state, now);
        let retried: Vec<ObjectKey> = self.unscheduled.expired(now).cloned().collect();
        // The pod that represented a class may have been deleted since, so all classes are checked.
        if std::mem::take(&mut self.places.is_all_due) || !retried.is_empty() {
            self.places.add(self.classes.waiting());
        }
        // Order by priority, then by age.
        let due = self.places.due.drain();
        let mut due: Vec<_> = due
            .filter_map(|class| {
                let first = self.classes.get(&class)?.waiting.first()?.clone();
                let priority = class.shape.template.priority();
                Some(((Reverse(priority), first), class))
            })
            .collect();
        due.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        let retries = std::mem::take(&mut self.unscheduled);
        let mut turn = Turn {
            state,
            now,
            batches: Batches::new(now, Origin::Scheduler, &retries),
            retries: &retries,
            reservations: Reservations::default(),
            postponed: BTreeSet::new(),
            room: PLACED_MAX,
            unplaced: 0,
            placed: Vec::new(),
            ending: BTreeSet::new(),
            held: Vec::new(),
        };
        let holds = self.holds(state);
        let had_loads = self.loads.is_some();
        for (_, class) in due {
            self.hold(&holds, &class, true);
            self.place_class(&mut turn, class.clone());
            self.hold(&holds, &class, false);
        }
        let Turn {
            batches,
            placed,
            held,
            postponed,
            ..
        } = turn;
        // Loads that were built in this turn include its bindings, which would be counted again when they are applied.
        let is_ahead = !had_loads && placed.iter().any(|(_, nodes)| !nodes.is_empty());
        if self.places.parked.is_empty() || is_ahead {
            self.loads = None;
        }
        let batches = batches.done();
        self.unscheduled = retries;
        for key in retried.iter().filter(|key| !postponed.contains(*key)) {
            self.unscheduled.mark_attempted(key);
        }
        for node in &held {
            self.nodes.set_load(node, state.load_of(node));
        }
        // Undo the tentative counts. Only applied changes count, so a rejection needs no repair.
        for (class, nodes) in placed {
            self.classes.count_placed(&class, &nodes, -1);
            self.news.taken.extend(nodes);
        }
        batches
    }

    /// Whether pending pods may be schedulable now, or have a nominated node.
    pub(super) fn is_anybody_first(&mut self, state: &State) -> bool {
        self.wake_parked(state, self.now);
        self.places.is_all_due || !self.places.due.is_empty() || !self.nominated.is_empty()
    }

    /// Wakes the parked classes that a changed node may fit, or whose reason is due for an update.
    fn wake_parked(&mut self, state: &State, now: i64) {
        let (classes, nodes, places) = (&self.classes, &self.nodes, &mut self.places);
        let (better, is_moved) = (
            std::mem::take(&mut places.better),
            std::mem::take(&mut places.is_moved),
        );
        let movers = std::mem::take(&mut places.movers);
        let is_regrouped = std::mem::take(&mut places.is_regrouped);
        if !is_moved && places.tell.is_none_or(|tell| now < tell) {
            return;
        }
        let (mut tell, mut is_any_looking) = (None, false);
        places.parked.retain(|class, parked| {
            if classes.get(class).is_none_or(|class| class.waiting.is_empty()) {
                return false;
            }
            parked.is_stale |= is_moved;
            let mut better = better.iter().filter_map(|name| nodes.get(name));
            let shape = &class.shape;
            is_any_looking |= parked.looks_at_pods;
            let mut movers = movers.iter();
            if better.any(|node| node.takes(&shape.template, shape.pinned.as_deref()))
                || (parked.looks_at_pods
                    && (is_regrouped || movers.any(|mover| concerns(state, &mover.shape, shape))))
                || (parked.is_stale && parked.again <= now)
            {
                places.due.insert(class.clone());
            } else if parked.is_stale {
                tell = tell.into_iter().chain([parked.again]).min();
            }
            true
        });
        places.tell = tell;
        places.is_any_looking = is_any_looking;
    }

    fn place_class(&mut self, turn: &mut Turn, key: ClassKey) {
        let Some(class) = self.classes.get(&key) else {
            return;
        };
        if turn.room == 0 {
            self.places.due.insert(key);
            return;
        }
        let template = &key.shape.template;
        // Pods with their own claims have their volumes on different nodes, so each is scheduled separately.
        let is_each_alone = template.spec().is_some_and(storage::has_own_claims);
        let waiting = class.waiting.len();
        let pods = turn.pods(class, if is_each_alone { waiting } else { turn.room });
        let Some((first, _)) = pods.first().cloned() else {
            return;
        };
        if !is_each_alone && turn.is_paused(&first) {
            return;
        }
        self.places.parked.remove(&key);
        let (mut placed, mut paused) = (0, 0);
        let mut left: Option<Parked> = None;
        for group in pods.chunks(if is_each_alone { 1 } else { pods.len() }) {
            if turn.room == 0 {
                self.places.due.insert(key.clone());
                break;
            }
            // It represents the group, whose pods have the same claims.
            let first = &group[0].0;
            if turn.is_paused(first) {
                paused += 1;
                continue;
            }
            let Some(reach) = turn.reach(first, template) else {
                turn.postponed.insert(first.clone());
                self.places.due.insert(key.clone());
                continue;
            };
            let count = turn.count(first, template, group.len());
            let (chosen, refusal) = self.choose(turn.state, &key, &reach, count);
            for (node, (pod_key, pod)) in chosen.iter().zip(group) {
                turn.bind(first, pod_key, pod, node);
            }
            self.classes.count_placed(&key, &chosen, 1);
            placed += chosen.len();
            turn.placed.push((key.clone(), chosen));
            let Some(refusal) = refusal else { continue };
            let parked = match (is_each_alone, self.classes.get(&key)) {
                (false, Some(class)) => {
                    let all = turn.pods(class, waiting);
                    let left = &all[placed.min(all.len())..];
                    self.preempt(turn, &key, first, &reach, left);
                    turn.tell(first, waiting, left, refusal)
                }
                _ => {
                    self.preempt(turn, &key, first, &reach, group);
                    turn.tell(first, waiting, group, refusal)
                }
            };
            left = Some(match left {
                None => parked,
                Some(before) => before.with(parked),
            });
        }
        if let Some(parked) = left {
            self.places.park(key, parked);
        } else if placed + paused < waiting {
            self.places.due.insert(key);
        }
    }

    /// Chooses nodes for up to `count` pods of a class. If it finds fewer, it also returns the reason.
    pub(super) fn choose(
        &mut self,
        state: &State,
        key: &ClassKey,
        reach: &Result<Reach, String>,
        count: usize,
    ) -> (Vec<SmolStr>, Option<Refusal>) {
        let (classes, nodes, shape) = (&self.classes, &mut self.nodes, &key.shape);
        let mut bonds = Bonds::of(state, classes, nodes, shape);
        let chosen = match reach {
            Err(_) => Vec::new(),
            Ok(reach) => {
                let beside = match shape.pinned {
                    None => classes.on_node(&key.manager).collect(),
                    Some(_) => Vec::new(), // there is only one candidate
                };
                let ask = Ask {
                    template: &shape.template,
                    pinned: shape.pinned.as_deref(),
                    only: reach.only.as_ref().map(|only| &only.nodes),
                    beside,
                };
                nodes.choose(&ask, &mut bonds, count)
            }
        };
        let refusal = (chosen.len() < count).then(|| Refusal {
            message: why(nodes, reach, &shape.template, &bonds, shape.pinned.as_deref()),
            looks_at_pods: !bonds.is_empty(),
        });
        (chosen, refusal)
    }
}

/// The reason why pods are unschedulable.
pub(super) struct Refusal {
    message: String,
    looks_at_pods: bool,
}

/// Explains why no node fits a template. `pinned`: the only node that its pods may use.
fn why(
    nodes: &Fleet,
    reach: &Result<Reach, String>,
    template: &Template,
    bonds: &Bonds,
    pinned: Option<&str>,
) -> String {
    let only = pinned.and_then(|name| Some((name, nodes.get(name)?)));
    let all = pinned.is_none().then(|| nodes.iter()).into_iter().flatten();
    let nodes = all.map(|(name, slot)| (name.as_str(), slot)).chain(only);
    let reasons = told_of_claims(reach, nodes, template, bonds, pinned);
    reasons.map_or_else(String::new, |reasons| summary(&reasons))
}

fn spec_with_claims(template: &Template) -> Option<&PodSpec> {
    template.spec().filter(|spec| storage::has_claims(spec))
}

/// One scheduling turn.
pub(super) struct Turn<'a> {
    pub(super) state: &'a State,
    pub(super) now: i64,
    batches: Batches<'a>,
    retries: &'a Retries,
    reservations: Reservations,
    /// Pods that wait for the next turn, because a binding of this turn takes one of their claims or volumes.
    postponed: BTreeSet<ObjectKey>,
    /// Operations left in this turn.
    room: usize,
    /// Pods that got a reason in this turn. It is a separate count, so that many bindings do not suppress these events.
    unplaced: usize,
    /// The chosen nodes, by class.
    placed: Vec<(ClassKey, Vec<SmolStr>)>,
    /// Preemption victims.
    pub(super) ending: BTreeSet<ObjectKey>,
    /// Nodes with capacity reserved for a preemptor.
    pub(super) held: Vec<SmolStr>,
}

impl<'a> Turn<'a> {
    /// Returns the pending pods of a class, the oldest first.
    fn pods(&self, class: &Class, count: usize) -> Vec<(ObjectKey, &'a PodRecord)> {
        let state = self.state;
        let waiting = class.waiting.iter().take(count).filter_map(|(_, key)| {
            let pod = state.records().get(key)?.pod()?;
            Some((key.clone(), pod.as_ref()))
        });
        waiting.collect()
    }

    fn is_paused(&self, pod: &ObjectKey) -> bool {
        self.retries.paused_until(pod, self.now).is_some()
    }

    /// Returns `None` if the pod has to wait for the next turn.
    fn reach(&self, pod: &ObjectKey, template: &Template) -> Option<Result<Reach, String>> {
        match spec_with_claims(template) {
            Some(spec) => self.reservations.reach(self.state, pod, spec),
            None => Some(Ok(Reach::default())),
        }
    }

    /// Returns how many pods of a group to bind in this turn. After a rejection, one pod tests whether the cause persists.
    fn count(&self, first: &ObjectKey, template: &Template, pods: usize) -> usize {
        let is_exclusive =
            spec_with_claims(template).is_some_and(|spec| has_exclusive_claim(self.state, first, spec));
        match is_exclusive || self.retries.contains(first) {
            true => 1,
            false => pods,
        }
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
        let is_told = PLACED_MAX - self.room < TOLD_MAX;
        self.step(
            first,
            bind,
            is_told.then(|| event::placed(key, pod, node, self.now)),
        );
    }

    /// `first`: the pod that represents the group, and backs off if the step is rejected.
    fn step(&mut self, first: &ObjectKey, operation: Op, event: Option<Notice>) {
        let step = Step {
            operations: vec![operation],
            events: event.into_iter().collect(),
            ..Step::default()
        };
        self.add(first, step);
    }

    pub(super) fn add(&mut self, first: &ObjectKey, step: Step) {
        self.room = self.room.saturating_sub(step.operations.len());
        self.batches.add(first, step);
    }

    /// Records why these pods are unschedulable. `waiting`: the number of pending pods in their class.
    fn tell(
        &mut self,
        first: &ObjectKey,
        waiting: usize,
        pods: &[(ObjectKey, &PodRecord)],
        refusal: Refusal,
    ) -> Parked {
        let Refusal {
            message,
            looks_at_pods,
        } = refusal;
        let mut next = None;
        for (key, pod) in pods {
            let said = match self.room {
                0 => Said::Later(self.now),
                _ => say(key, pod, &message, waiting, self.now),
            };
            match said {
                Said::Same => {}
                Said::Later(time) => next = next.into_iter().chain([time]).min(),
                Said::Now(status) => {
                    let is_told = self.unplaced < TOLD_MAX;
                    self.unplaced += 1;
                    let event = is_told.then(|| event::unplaced(key, pod, &message, self.now));
                    self.step(first, status, event);
                }
            }
        }
        Parked {
            pods: pods.len(),
            message,
            looks_at_pods,
            is_stale: next.is_some(),
            again: next.unwrap_or(self.now.saturating_add(REASON_MS)),
        }
    }
}

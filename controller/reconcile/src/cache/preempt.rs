//! Preemption: pods of lower priority are terminated for a pod that fits no node, and the freed capacity is reserved for it.
//!
//! The node is stored in the pod's `nominatedNodeName`, so a new leader keeps the reservation and picks no further victims. Victims always
//! have a lower priority and their replacements cannot take reserved capacity, so two pods never preempt each other in turn.

use std::cmp::Reverse;

use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Preempt, Victim};
use smol_str::SmolStr;
use state::State;
use state::event::{self, Notice};
use state::key::ObjectKey;
use state::level::PREEMPTION;
use state::record::PodRecord;
use state::storage::Reach;

use super::Board;
use super::classes::ClassKey;
use super::places::Turn;
use crate::controllers::Step;
use crate::scheduler::preempt::{Loads, Market, Offer, is_freed, may_preempt};
use crate::scheduler::{Ask, Bonds};

/// Pods of one class that may preempt in one turn. The rest waits for later turns.
const PODS_MAX: usize = 50;

/// Capacity that is reserved for a nominated pod.
pub(super) struct Hold {
    priority: i32,
    class: ClassKey,
    node: SmolStr,
}

impl Board {
    /// Tracks whether a pod has a nominated node.
    pub(super) fn note_nominated(
        &mut self,
        key: &ObjectKey,
        before: Option<&PodRecord>,
        after: Option<&PodRecord>,
    ) {
        let (was, is) = (
            before.and_then(PodRecord::nominated),
            after.and_then(PodRecord::nominated),
        );
        if was == is {
            return;
        }
        match is {
            Some(_) => self.nominated.insert(key.clone()),
            None => self.nominated.remove(key),
        };
        // Other pods may use the released capacity.
        self.places.moved(was);
    }

    /// Returns the reservations, highest priority first. A pod that no longer fits its nominated node has none.
    pub(super) fn holds(&self, state: &State) -> Vec<Hold> {
        let holds = self.nominated.iter().filter_map(|key| {
            let pod = state.records().get(key)?.pod()?;
            let node = pod.nominated()?;
            let slot = self.nodes.get(&node)?;
            let could_go = slot.could_take(&pod.template, pod.pinned.as_deref());
            could_go.then(|| Hold {
                priority: pod.template.priority(),
                class: ClassKey::of(key, pod),
                node,
            })
        });
        let mut holds: Vec<Hold> = holds.collect();
        holds.sort_by_key(|hold| Reverse(hold.priority));
        holds
    }

    /// Applies or releases the reservations of other classes whose priority is at least that of `class`.
    pub(super) fn hold(&mut self, holds: &[Hold], class: &ClassKey, is_held: bool) {
        let least = class.shape.template.priority();
        let others = holds.iter().take_while(|hold| hold.priority >= least);
        for hold in others.filter(|hold| hold.class != *class) {
            let requests = &hold.class.shape.template.requests;
            self.nodes.hold(&hold.node, requests, is_held);
        }
    }

    /// Preempts pods of lower priority for some unschedulable pods of a class.
    pub(super) fn preempt(
        &mut self,
        turn: &mut Turn,
        key: &ClassKey,
        first: &ObjectKey,
        reach: &Result<Reach, String>,
        pods: &[(ObjectKey, &PodRecord)],
    ) {
        let (state, shape) = (turn.state, &key.shape);
        let template = shape.template.as_ref();
        let is_hopeless = !may_preempt(template) || !self.classes.has_below(template.priority());
        if state.level() < PREEMPTION || (is_hopeless && self.nominated.is_empty()) {
            return;
        }
        let none = Reach::default();
        let reach = reach.as_ref().ok();
        let ask = Ask {
            template,
            pinned: shape.pinned.as_deref(),
            only: reach.unwrap_or(&none).only.as_ref().map(|only| &only.nodes),
            beside: Vec::new(),
        };
        let mut bonds = Bonds::of(state, &self.classes, &mut self.nodes, shape);
        let mut market = (!is_hopeless && reach.is_some()).then(|| {
            let loads = self.loads.get_or_insert_with(|| Loads::of(&self.classes));
            Market::open(state, &self.nodes, loads, &bonds, &ask)
        });
        // Pods with a nominated node come first, so that no other pod counts on their capacity.
        let has_room = |(_, pod): &&(ObjectKey, &PodRecord)| pod.nominated().is_some();
        let others = pods.iter().filter(|pod| !has_room(pod));
        for (pod_key, pod) in pods.iter().filter(has_room).chain(others).take(PODS_MAX) {
            let nominated = pod.nominated();
            let is_waiting = |node: &&SmolStr| market.is_some() && is_freed(state, node, template);
            let node = match nominated.as_ref().filter(is_waiting) {
                Some(node) => node.clone(),
                None => {
                    let next = market.as_mut();
                    let offer = next.and_then(|market| market.next(&self.nodes, &bonds, &turn.ending));
                    let Some(offer) = offer else {
                        market = None; // the remaining pods would get the same result
                        if nominated.is_some() {
                            turn.give_up(first, pod_key, pod);
                        }
                        continue;
                    };
                    let node = offer.node.clone();
                    if nominated.as_ref() != Some(&node) || !offer.victims.is_empty() {
                        turn.end_for(first, (pod_key, pod), offer);
                    }
                    node
                }
            };
            self.nodes.hold(&node, &template.requests, true);
            if let Some(slot) = self.nodes.get(&node) {
                bonds.placed(slot);
            }
            if let Some(market) = &mut market {
                market.look_at(&self.nodes, &bonds, &node, &turn.ending);
            }
            turn.held.push(node);
        }
    }
}

impl Turn<'_> {
    fn end_for(&mut self, first: &ObjectKey, (key, pod): (&ObjectKey, &PodRecord), offer: Offer) {
        let events = offer.victims.iter();
        let events = events.map(|victim| event::preempted(victim.key, victim.pod, key, self.now));
        let events = events.collect();
        let victims = offer.victims.iter().map(|victim| Victim {
            pod: Some(victim.key.to_proto()),
            uid: victim.pod.uid.as_ref().to_owned(),
            breaks_budget: victim.is_kept,
        });
        let preempt = Preempt {
            pod: Some(key.to_proto()),
            uid: pod.uid.as_ref().to_owned(),
            node: offer.node.as_str().to_owned(),
            victims: victims.collect(),
        };
        self.ending
            .extend(offer.victims.iter().map(|victim| victim.key.clone()));
        self.propose(first, preempt, events);
    }

    /// Clears a pod's nomination.
    fn give_up(&mut self, first: &ObjectKey, key: &ObjectKey, pod: &PodRecord) {
        let preempt = Preempt {
            pod: Some(key.to_proto()),
            uid: pod.uid.as_ref().to_owned(),
            ..Preempt::default()
        };
        self.propose(first, preempt, Vec::new());
    }

    fn propose(&mut self, first: &ObjectKey, preempt: Preempt, events: Vec<Notice>) {
        let step = Step {
            operations: vec![Op::Preempt(Box::new(preempt))],
            events,
            level: PREEMPTION,
            ..Step::default()
        };
        self.add(first, step);
    }
}

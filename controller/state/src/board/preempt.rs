//! Room for important pods that no node has: others end for them, and what becomes free is kept until they have it.
//!
//! Which node that is stands in the pod's status (`nominatedNodeName`): so a new leader keeps the room too, and ends nobody again. Pods end
//! for more important ones alone, and their successors can't take the room that is kept: so two never end each other in turn.

use std::cmp::Reverse;

use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Preempt, Victim};
use smol_str::SmolStr;

use super::Board;
use super::classes::ClassKey;
use super::places::Turn;
use crate::event::{self, Notice};
use crate::key::ObjectKey;
use crate::level::PREEMPTION;
use crate::loops::Step;
use crate::place::preempt::{Loads, Market, Offer, is_freed, may_preempt};
use crate::place::{Ask, Bonds};
use crate::record::PodRecord;
use crate::storage::Reach;
use crate::store::State;

/// Pods of one class for which others end in one turn: the rest has the next ones.
const PODS_MAX: usize = 50;

/// Room that is kept for a pod.
pub(super) struct Hold {
    priority: i32,
    class: ClassKey,
    node: SmolStr,
}

impl Board {
    /// Notes whether room is kept for a pod.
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
        // Others may have what was kept there.
        self.places.moved(was);
    }

    /// Room that is kept, for the most important pods first. Where a pod can't go any more nothing is.
    pub(super) fn holds(&self, state: &State) -> Vec<Hold> {
        let holds = self.nominated.iter().filter_map(|key| {
            let pod = state.records.get(key)?.pod()?;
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

    /// Takes room for pods that are at least as important as those that are placed now, but for these themselves; or gives it back.
    pub(super) fn hold(&mut self, holds: &[Hold], class: &ClassKey, is_held: bool) {
        let least = class.shape.template.priority();
        let others = holds.iter().take_while(|hold| hold.priority >= least);
        for hold in others.filter(|hold| hold.class != *class) {
            let requests = &hold.class.shape.template.requests;
            self.nodes.hold(&hold.node, requests, is_held);
        }
    }

    /// Has less important pods end for some of a class that no node takes.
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
        // Whose room is on its way comes first: nobody else is to count on it.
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
                        market = None; // the others are like it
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

    /// No room is kept any more.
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

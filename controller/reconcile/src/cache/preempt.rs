//! Preemption: pods of lower priority are terminated for a pod that fits no node, and the freed capacity is reserved for it.
//!
//! The node is stored in the pod's `nominatedNodeName`, so a new leader keeps the reservation and picks no further victims. Victims always
//! have a lower priority and their replacements cannot take reserved capacity, so two pods never preempt each other in turn.

use std::cmp::Reverse;

use proto::Feature;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Preempt, Victim};
use smol_str::SmolStr;
use state::State;
use state::event::{self, PendingEvent};
use state::key::ObjectKey;
use state::kinds::storage::{ClaimPlacement, claim_names};
use state::record::PodRecord;

use super::Reconciler;
use super::pod_classes::{ClassKey, PodClasses, PodShape};
use super::scheduling_queue::SchedulingCycle;
use crate::controllers::Step;
use crate::scheduler::preempt::{
    LoadsByPriority, PreemptionCandidate, PreemptionSearch, Preemptor, has_terminating_victims, may_preempt,
};
use crate::scheduler::{
    InterPodConstraints, NodeIndex, PlacementRequest, competing_users, single_pod_claims,
};

/// Pods of one class that may preempt in one turn. The rest waits for later turns.
const PODS_MAX: usize = 50;

/// Capacity that is reserved for a nominated pod.
#[derive(Clone)]
pub(super) struct Nomination {
    pub(super) pod: ObjectKey,
    priority: i32,
    class: ClassKey,
    node: SmolStr,
}

/// Builds the inter-pod constraints of a shape, including its conflicts with nominated pods.
pub(super) fn constraints_with_nominations<'a>(
    state: &'a State,
    classes: &'a PodClasses,
    nodes: &mut NodeIndex,
    shape: &'a PodShape,
    holds: &'a [Nomination],
) -> InterPodConstraints<'a> {
    let mut constraints = InterPodConstraints::build(state, classes, nodes, shape);
    if shape
        .template
        .spec()
        .is_some_and(|spec| spec.node_name.is_empty())
    {
        for hold in holds_above(holds, shape) {
            if let Some(node) = nodes.get(&hold.node) {
                constraints.avoid_nominated(state, shape, &hold.class.shape, node);
            }
        }
    }
    constraints
}

/// Returns why a pod must wait, if a nominated pod needs one of its ReadWriteOncePod claims.
pub(super) fn nominated_claim_reason(
    state: &State,
    pod: &ObjectKey,
    shape: &PodShape,
    holds: &[Nomination],
) -> Option<String> {
    let spec = shape.template.spec().filter(|_| shape.template.has_claims)?;
    holds_above(holds, shape)
        .filter(|hold| hold.pod.namespace() == pod.namespace())
        .find_map(|hold| {
            let reserved = single_pod_claims(state, &hold.pod, hold.class.shape.template.spec()?);
            let needed = claim_names(spec, pod.name());
            let claim = reserved.iter().find(|claim| needed.contains(claim.name()))?;
            Some(format!(
                "pvc/{}: it is reserved for pod/{}, which has a higher priority",
                claim.name(),
                hold.pod.name()
            ))
        })
}

/// Returns the nominations of a higher priority. Those of equal priority do not count, because two of them could block each other.
fn holds_above<'a>(holds: &'a [Nomination], shape: &PodShape) -> impl Iterator<Item = &'a Nomination> {
    let priority = shape.template.priority();
    holds.iter().take_while(move |hold| hold.priority > priority)
}

impl Reconciler {
    /// Tracks whether a pod has a nominated node.
    pub(super) fn track_nomination(
        &mut self,
        key: &ObjectKey,
        before: Option<&PodRecord>,
        after: Option<&PodRecord>,
    ) {
        let (was, is) = (
            before.and_then(PodRecord::nominated_node),
            after.and_then(PodRecord::nominated_node),
        );
        if was == is {
            return;
        }
        match is {
            Some(_) => self.nominated.insert(key.clone()),
            None => self.nominated.remove(key),
        };
        // Other pods may use the released capacity, topology domains and claims.
        if was.is_some() {
            self.pending.topology_changed();
            self.pending.claims_changed();
        }
        self.pending.node_changed(was);
    }

    /// Returns the reservations, highest priority first. A pod that no longer fits its nominated node has none.
    pub(super) fn nominations(&self, state: &State) -> Vec<Nomination> {
        let holds = self.nominated.iter().filter_map(|key| {
            let pod = state.records().get(key)?.pod()?;
            let node = pod.nominated_node()?;
            let slot = self.nodes.get(&node)?;
            let could_go = slot.fits_when_empty(&pod.template, pod.pinned_node.as_deref());
            could_go.then(|| Nomination {
                pod: key.clone(),
                priority: pod.template.priority(),
                class: ClassKey::for_pod(key, pod),
                node,
            })
        });
        let mut holds: Vec<Nomination> = holds.collect();
        holds.sort_by_key(|hold| Reverse(hold.priority));
        holds
    }

    /// Applies or releases the reservations of other classes whose priority is at least that of `class`.
    pub(super) fn reserve_nominations(&mut self, holds: &[Nomination], class: &ClassKey, is_held: bool) {
        let least = class.shape.template.priority();
        let others = holds.iter().take_while(|hold| hold.priority >= least);
        for hold in others.filter(|hold| hold.class != *class) {
            let requests = &hold.class.shape.template.requests;
            self.nodes.set_reserved(&hold.node, requests, is_held);
        }
    }

    /// Preempts pods of lower priority for some unschedulable pods of a class.
    pub(super) fn preempt(
        &mut self,
        cycle: &mut SchedulingCycle,
        key: &ClassKey,
        first: &ObjectKey,
        reach: &Result<ClaimPlacement, String>,
        pods: &[(ObjectKey, &PodRecord)],
        holds: &[Nomination],
    ) {
        let (state, shape) = (cycle.state, &key.shape);
        let template = shape.template.as_ref();
        let is_hopeless = !may_preempt(template) || !self.classes.has_lower_priority(template.priority());
        if !state.supports(Feature::Preemption) || (is_hopeless && self.nominated.is_empty()) {
            return;
        }
        let spec = template.spec().filter(|_| reach.is_err());
        let claim_users = spec
            .map(|spec| competing_users(state, first, spec))
            .unwrap_or_default();
        let freed = spec.filter(|_| !claim_users.is_empty()).and_then(|spec| {
            cycle
                .reservations
                .claim_placement_without(state, first, spec, &claim_users)
        });
        let reach = freed.as_ref().unwrap_or(reach).as_ref().ok();
        // The pods share their claims, so only one of them can get a ReadWriteOncePod claim.
        let limit = if claim_users.is_empty() { PODS_MAX } else { 1 };
        let request = PlacementRequest {
            template,
            pinned: shape.pinned.as_deref(),
            allowed_nodes: reach.and_then(ClaimPlacement::allowed_nodes),
            siblings: Vec::new(),
        };
        let preemptor = Preemptor {
            request,
            shape,
            claim_users: &claim_users,
        };
        let mut bonds = constraints_with_nominations(state, &self.classes, &mut self.nodes, shape, holds);
        let mut search = (!is_hopeless && reach.is_some()).then(|| {
            let loads = self
                .loads
                .get_or_insert_with(|| LoadsByPriority::from_classes(&self.classes));
            PreemptionSearch::new(state, &self.nodes, loads, &bonds, &preemptor)
        });
        // Pods with a nominated node come first, so that no other pod counts on their capacity.
        let is_nominated = |(_, pod): &&(ObjectKey, &PodRecord)| pod.nominated_node().is_some();
        let others = pods.iter().filter(|pod| !is_nominated(pod));
        for (pod_key, pod) in pods.iter().filter(is_nominated).chain(others).take(limit) {
            let nominated = pod.nominated_node();
            let is_waiting = |node: &&SmolStr| {
                let slot = self.nodes.get(node);
                search.is_some()
                    && slot.is_some_and(|slot| slot.fits_when_empty(template, shape.pinned.as_deref()))
                    && has_terminating_victims(state, node, template)
            };
            let node = match nominated.as_ref().filter(is_waiting) {
                Some(node) => node.clone(),
                None => {
                    let next = search.as_mut();
                    let offer =
                        next.and_then(|search| search.next_candidate(&self.nodes, &bonds, &cycle.victims));
                    let Some(offer) = offer else {
                        search = None; // the remaining pods would get the same result
                        if nominated.is_some() {
                            cycle.clear_nomination(first, pod_key, pod);
                        }
                        continue;
                    };
                    let node = offer.node.clone();
                    if nominated.as_ref() != Some(&node) || !offer.victims.is_empty() {
                        cycle.preempt_victims(first, (pod_key, pod), offer);
                    }
                    node
                }
            };
            self.nodes.set_reserved(&node, &template.requests, true);
            if let Some(slot) = self.nodes.get(&node) {
                bonds.record_placement(slot);
            }
            if let Some(search) = &mut search {
                search.evaluate_node(&self.nodes, &bonds, &node, &cycle.victims);
            }
            cycle.reserved_nodes.insert(pod_key.clone(), node);
        }
    }
}

impl SchedulingCycle<'_> {
    fn preempt_victims(
        &mut self,
        first: &ObjectKey,
        (key, pod): (&ObjectKey, &PodRecord),
        offer: PreemptionCandidate,
    ) {
        let events = offer.victims.iter();
        let events = events.map(|victim| event::preempted(victim.key, victim.pod, key, &pod.uid, self.now));
        let events = events.collect();
        let victims = offer.victims.iter().map(|victim| Victim {
            pod: Some(victim.key.to_proto()),
            uid: victim.pod.uid.as_ref().to_owned(),
            breaks_budget: victim.violates_budget,
        });
        let preempt = Preempt {
            pod: Some(key.to_proto()),
            uid: pod.uid.as_ref().to_owned(),
            node: offer.node.as_str().to_owned(),
            victims: victims.collect(),
        };
        self.victims
            .extend(offer.victims.iter().map(|victim| victim.key.clone()));
        self.propose(first, preempt, events);
    }

    /// Clears a pod's nomination.
    fn clear_nomination(&mut self, first: &ObjectKey, key: &ObjectKey, pod: &PodRecord) {
        let preempt = Preempt {
            pod: Some(key.to_proto()),
            uid: pod.uid.as_ref().to_owned(),
            ..Preempt::default()
        };
        self.propose(first, preempt, Vec::new());
    }

    fn propose(&mut self, first: &ObjectKey, preempt: Preempt, events: Vec<PendingEvent>) {
        let step = Step {
            operations: vec![Op::Preempt(Box::new(preempt))],
            events,
            level: Feature::Preemption.level(),
            ..Step::default()
        };
        self.add(first, step);
    }
}

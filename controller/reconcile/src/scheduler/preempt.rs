//! Chooses preemption victims for a pod that fits no node (Kubernetes, pkg/scheduler/framework/preemption).
//!
//! Victims have a lower priority, and the node must already satisfy the pod's labels, taints, affinity and spread. The chosen node
//! violates the fewest PodDisruptionBudgets, then has the lowest-priority victims, then the fewest.
//!
//! A pod is a victim if the preemptor needs its resources or its ReadWriteOncePod claim, or if either has an anti-affinity to the other.
//! As in Kubernetes, all victims are on one node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::kinds::priority_class::NEVER;
use smol_str::SmolStr;
use state::State;
use state::fit::NodeInfo;
use state::fit::node_load::NodeLoad;
use state::key::ObjectKey;
use state::record::{PodRecord, Template, millis};

use super::node_selection::PlacementRequest;
use super::{InterPodConstraints, NodeIndex};
use crate::cache::pod_classes::{PodClasses, PodShape};

/// Nodes that are evaluated pod by pod. The nodes that need the lowest-priority victims come first.
const NODES_MAX: usize = 100;

/// The total requests per priority and node. It is kept only while some pod may preempt, so ordinary scheduling does not pay for it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LoadsByPriority {
    by_priority: BTreeMap<i32, BTreeMap<SmolStr, NodeLoad>>,
}

impl LoadsByPriority {
    pub(crate) fn from_classes(classes: &PodClasses) -> LoadsByPriority {
        let mut loads = LoadsByPriority::default();
        for (shape, class) in classes.iter().filter(|(_, class)| !class.on_node.is_empty()) {
            let nodes = loads.by_priority.entry(shape.template.priority()).or_default();
            for (node, here) in class.on_node.iter().filter(|(_, here)| here.running > 0) {
                let load = nodes.entry(node.clone()).or_default();
                load.add_all(&shape.template.requests, here.running);
            }
        }
        loads.by_priority.retain(|_, nodes| !nodes.is_empty());
        loads
    }

    /// Adds a pod's requests.
    pub(crate) fn add_pod(&mut self, pod: &PodRecord) {
        if let Some(requests) = pod.requests().filter(|_| pod.is_bound()) {
            let nodes = self.by_priority.entry(pod.template.priority()).or_default();
            nodes.entry(pod.node.clone()).or_default().add(requests);
        }
    }

    /// Subtracts a pod's requests.
    pub(crate) fn remove_pod(&mut self, pod: &PodRecord) {
        let Some(requests) = pod.requests().filter(|_| pod.is_bound()) else {
            return;
        };
        let priority = pod.template.priority();
        let Some(nodes) = self.by_priority.get_mut(&priority) else {
            return;
        };
        if let Some(load) = nodes.get_mut(&pod.node) {
            load.subtract(requests);
            if load.pods() == 0 {
                nodes.remove(&pod.node);
            }
        }
        if nodes.is_empty() {
            self.by_priority.remove(&priority);
        }
    }
}

/// Whether a template's pods may preempt other pods.
pub(crate) fn may_preempt(template: &Template) -> bool {
    template
        .spec()
        .is_some_and(|spec| spec.preemption_policy != NEVER)
}

/// Whether pods of lower priority are already terminating on a node, so that no further victims are needed yet.
pub(crate) fn has_terminating_victims(state: &State, node: &str, template: &Template) -> bool {
    let mut pods = state.unfinished_pods_on(node);
    pods.any(|(_, pod)| {
        pod.deleted.is_some() && !pod.status.finished && pod.template.priority() < template.priority()
    })
}

/// A node and the victims that make a pod fit there.
pub(crate) struct PreemptionCandidate<'a> {
    pub(crate) node: SmolStr,
    /// Empty if terminating pods already free enough.
    pub(crate) victims: Vec<Victim<'a>>,
}

/// A pod that would be preempted.
pub(crate) struct Victim<'a> {
    pub(crate) key: &'a ObjectKey,
    pub(crate) pod: &'a PodRecord,
    /// Preempting it violates a PodDisruptionBudget.
    pub(crate) violates_budget: bool,
}

/// The cost of preempting on a node; the smallest wins. In order: the number of violated budgets, the highest victim priority, the sum of
/// priorities, the number of victims, and the victims' age (newer is cheaper).
type PreemptionCost = (usize, i64, i64, usize, Reverse<i64>, SmolStr);

/// The pods that need victims.
pub(crate) struct Preemptor<'a> {
    pub(crate) request: PlacementRequest<'a>,
    pub(crate) shape: &'a PodShape,
    /// The pods that use their ReadWriteOncePod claims.
    pub(crate) claim_users: &'a [&'a ObjectKey],
}

/// The preemption candidates for the pods of one template.
pub(crate) struct PreemptionSearch<'a, 'b> {
    state: &'a State,
    preemptor: &'b Preemptor<'b>,
    /// Nodes that have not been evaluated pod by pod, each with the priority levels that it must give up. The last entry is evaluated next.
    unevaluated: Vec<(usize, SmolStr)>,
    /// Evaluated nodes, by their cost at the time of evaluation.
    evaluated: BTreeMap<PreemptionCost, Vec<Victim<'a>>>,
}

impl<'a, 'b> PreemptionSearch<'a, 'b> {
    pub(crate) fn new(
        state: &'a State,
        node_index: &NodeIndex,
        loads: &LoadsByPriority,
        constraints: &InterPodConstraints,
        preemptor: &'b Preemptor<'b>,
    ) -> Self {
        let ask = &preemptor.request;
        let has_claim_users = |node: &SmolStr| {
            let mut users = preemptor
                .claim_users
                .iter()
                .filter_map(|key| state.records().get(*key)?.pod());
            users.all(|pod| pod.node == *node && pod.template.priority() < ask.template.priority())
        };
        let below: Vec<_> = loads
            .by_priority
            .range(..ask.template.priority())
            .map(|(_, nodes)| nodes)
            .collect();
        // Counts the priority levels that must be removed before the pod fits.
        let steps = |name: &SmolStr, slot: &NodeInfo| {
            let mut without = slot.clone();
            below.iter().position(|nodes| {
                nodes.get(name).is_some_and(|load| {
                    without.release_all(load);
                    without.fits(ask.template, ask.pinned)
                })
            })
        };
        let nodes = node_index.iter().filter(|(name, slot)| {
            ask.is_candidate(name) && has_claim_users(name) && constraints.allows_preemption(slot)
        });
        let mut far: Vec<(usize, SmolStr)> = nodes
            .filter_map(|(name, slot)| Some((steps(name, slot)?, name.clone())))
            .collect();
        far.sort_unstable_by(|one, other| other.cmp(one));
        PreemptionSearch {
            state,
            preemptor,
            unevaluated: far,
            evaluated: BTreeMap::new(),
        }
    }

    /// Returns the best candidate for one more pod. `chosen_victims`: the victims that were already chosen.
    pub(crate) fn next_candidate(
        &mut self,
        node_index: &NodeIndex,
        constraints: &InterPodConstraints,
        chosen_victims: &BTreeSet<ObjectKey>,
    ) -> Option<PreemptionCandidate<'a>> {
        while self.evaluated.len() < NODES_MAX
            && let Some((_, name)) = self.unevaluated.pop()
        {
            self.evaluate_node(node_index, constraints, &name, chosen_victims);
        }
        let (price, victims) = self.evaluated.pop_first()?;
        Some(PreemptionCandidate {
            node: price.5,
            victims,
        })
    }

    /// Selects the victims on a node and computes their cost, replacing any earlier result for that node.
    pub(crate) fn evaluate_node(
        &mut self,
        node_index: &NodeIndex,
        constraints: &InterPodConstraints,
        name: &SmolStr,
        chosen_victims: &BTreeSet<ObjectKey>,
    ) {
        self.evaluated.retain(|price, _| price.5 != *name);
        let slot = node_index
            .get(name)
            .filter(|slot| constraints.allows_preemption(slot));
        if let Some(slot) = slot
            && let Some(victims) = select_victims(
                self.state,
                name,
                slot,
                self.preemptor,
                constraints,
                chosen_victims,
            )
        {
            self.evaluated.insert(preemption_cost(&victims, name), victims);
        }
    }
}

fn preemption_cost(victims: &[Victim], node: &SmolStr) -> PreemptionCost {
    let priorities = || {
        victims
            .iter()
            .map(|victim| i64::from(victim.pod.template.priority()))
    };
    let youngest = victims
        .iter()
        .map(|victim| millis(victim.pod.created.as_ref()))
        .max();
    (
        victims.iter().filter(|victim| victim.violates_budget).count(),
        priorities().max().unwrap_or(i64::MIN),
        // As in Kubernetes, each victim adds a positive amount, even with a negative priority.
        priorities()
            .map(|priority| priority - i64::from(i32::MIN) + 1)
            .sum(),
        victims.len(),
        Reverse(youngest.unwrap_or(0)),
        node.clone(),
    )
}

/// Returns the lower-priority pods of a node that do not fit beside the preemptor. `None` if removing all of them is not enough.
fn select_victims<'a>(
    state: &'a State,
    name: &str,
    slot: &NodeInfo,
    preemptor: &Preemptor,
    constraints: &InterPodConstraints,
    chosen_victims: &BTreeSet<ObjectKey>,
) -> Option<Vec<Victim<'a>>> {
    let Preemptor {
        request,
        shape,
        claim_users,
    } = preemptor;
    let mut leaving = Vec::new();
    let mut slot = slot.clone();
    let mut staying: Vec<(&ObjectKey, &Arc<PodRecord>)> = Vec::new();
    for (key, pod) in state.unfinished_pods_on(name) {
        let is_below = pod.template.priority() < request.template.priority();
        let Some(requests) = pod.requests().filter(|_| is_below) else {
            continue;
        };
        slot.release(requests);
        if pod.is_active() && !chosen_victims.contains(key) {
            staying.push((key, pod));
        } else {
            leaving.push(PodShape::for_pod(key, pod));
        }
    }
    if !slot.fits(request.template, request.pinned) {
        return None;
    }
    // The budgets' allowed disruptions go to the lowest priorities first.
    staying.sort_by_key(|(key, pod)| {
        (
            pod.template.priority(),
            Reverse(millis(pod.created.as_ref())),
            *key,
        )
    });
    let kept = state.blocked_evictions(&staying);
    let mut staying: Vec<Victim> = staying
        .into_iter()
        .zip(kept)
        .map(|((key, pod), is_kept)| Victim {
            key,
            pod,
            violates_budget: is_kept,
        })
        .collect();
    // Try to keep pods that a budget protects first, then higher priorities, then older pods.
    staying.reverse();
    staying.sort_by_key(|victim| !victim.violates_budget);
    staying.retain(|victim| {
        if claim_users.contains(&victim.key)
            || constraints.conflicts_with(state, shape, &slot, &PodShape::for_pod(victim.key, victim.pod))
        {
            return true;
        }
        slot.reserve(&victim.pod.template.requests);
        let fits = slot.fits(request.template, request.pinned);
        if !fits {
            slot.release(&victim.pod.template.requests);
        }
        !fits
    });
    leaving.extend(
        staying
            .iter()
            .map(|victim| PodShape::for_pod(victim.key, victim.pod)),
    );
    constraints
        .allows_without(state, shape, &slot, &leaving)
        .then_some(staying)
}

//! Chooses preemption victims for a pod that fits no node (Kubernetes, pkg/scheduler/framework/preemption).
//!
//! Victims have a lower priority, and the node must already satisfy the pod's labels, taints, affinity and spread. The chosen node
//! violates the fewest PodDisruptionBudgets, then has the lowest-priority victims, then the fewest.
//!
//! Unlike Kubernetes, it does not preempt pods that conflict only by anti-affinity.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::kinds::priority_class::NEVER;
use smol_str::SmolStr;
use state::State;
use state::fit::Slot;
use state::key::ObjectKey;
use state::load::Load;
use state::record::{PodRecord, Template, millis};

use super::choose::Ask;
use super::{Bonds, Fleet};
use crate::cache::classes::Classes;

/// Nodes that are evaluated pod by pod. The nodes that need the lowest-priority victims come first.
const NODES_MAX: usize = 100;

/// The total requests per priority and node. It is kept only while some pod may preempt, so ordinary scheduling does not pay for it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Loads {
    of: BTreeMap<i32, BTreeMap<SmolStr, Load>>,
}

impl Loads {
    pub(crate) fn of(classes: &Classes) -> Loads {
        let mut loads = Loads::default();
        for (shape, class) in classes.iter().filter(|(_, class)| !class.on_node.is_empty()) {
            let nodes = loads.of.entry(shape.template.priority()).or_default();
            for (node, here) in class.on_node.iter().filter(|(_, here)| here.running > 0) {
                let load = nodes.entry(node.clone()).or_default();
                load.add_all(&shape.template.requests, here.running);
            }
        }
        loads.of.retain(|_, nodes| !nodes.is_empty());
        loads
    }

    /// Adds a pod's requests.
    pub(crate) fn enter(&mut self, pod: &PodRecord) {
        if let Some(requests) = pod.requests().filter(|_| pod.bound()) {
            let nodes = self.of.entry(pod.template.priority()).or_default();
            nodes.entry(pod.node.clone()).or_default().add(requests);
        }
    }

    /// Subtracts a pod's requests.
    pub(crate) fn leave(&mut self, pod: &PodRecord) {
        let Some(requests) = pod.requests().filter(|_| pod.bound()) else {
            return;
        };
        let priority = pod.template.priority();
        let Some(nodes) = self.of.get_mut(&priority) else {
            return;
        };
        if let Some(load) = nodes.get_mut(&pod.node) {
            load.take_off(requests);
            if load.pods() == 0 {
                nodes.remove(&pod.node);
            }
        }
        if nodes.is_empty() {
            self.of.remove(&priority);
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
pub(crate) fn is_freed(state: &State, node: &str, template: &Template) -> bool {
    let mut pods = state.unfinished_pods_on(node);
    pods.any(|(_, pod)| {
        pod.deleted.is_some() && !pod.status.finished && pod.template.priority() < template.priority()
    })
}

/// A node and the victims that make a pod fit there.
pub(crate) struct Offer<'a> {
    pub(crate) node: SmolStr,
    /// Empty if terminating pods already free enough.
    pub(crate) victims: Vec<Victim<'a>>,
}

/// A pod that would be preempted.
pub(crate) struct Victim<'a> {
    pub(crate) key: &'a ObjectKey,
    pub(crate) pod: &'a PodRecord,
    /// Preempting it violates a PodDisruptionBudget.
    pub(crate) is_kept: bool,
}

/// The smallest wins: violated budgets, highest priority, sum of priorities, number of victims, then the newest victim.
type Price = (usize, i64, i64, usize, Reverse<i64>, SmolStr);

/// The preemption candidates for the pods of one template.
pub(crate) struct Market<'a, 'b> {
    state: &'a State,
    ask: &'b Ask<'b>,
    /// Nodes that have not been evaluated pod by pod; the last is next.
    far: Vec<(usize, SmolStr)>,
    /// Evaluated nodes, by their price at the time of evaluation.
    near: BTreeMap<Price, Vec<Victim<'a>>>,
}

impl<'a, 'b> Market<'a, 'b> {
    pub(crate) fn open(
        state: &'a State,
        fleet: &Fleet,
        loads: &Loads,
        bonds: &Bonds,
        ask: &'b Ask<'b>,
    ) -> Self {
        let below: Vec<_> = loads
            .of
            .range(..ask.template.priority())
            .map(|(_, nodes)| nodes)
            .collect();
        // Counts the priority levels that must be removed before the pod fits.
        let steps = |name: &SmolStr, slot: &Slot| {
            let mut without = slot.clone();
            below.iter().position(|nodes| {
                nodes.get(name).is_some_and(|load| {
                    without.relieve(load);
                    without.takes(ask.template, ask.pinned)
                })
            })
        };
        let nodes = fleet
            .iter()
            .filter(|(name, slot)| ask.comes_into_question(name) && bonds.misfit(slot).is_none());
        let mut far: Vec<(usize, SmolStr)> = nodes
            .filter_map(|(name, slot)| Some((steps(name, slot)?, name.clone())))
            .collect();
        far.sort_unstable_by(|one, other| other.cmp(one));
        Market {
            state,
            ask,
            far,
            near: BTreeMap::new(),
        }
    }

    /// Returns the best candidate for one more pod. `ending`: the victims that were already chosen.
    pub(crate) fn next(
        &mut self,
        fleet: &Fleet,
        bonds: &Bonds,
        ending: &BTreeSet<ObjectKey>,
    ) -> Option<Offer<'a>> {
        while self.near.len() < NODES_MAX
            && let Some((_, name)) = self.far.pop()
        {
            self.look_at(fleet, bonds, &name, ending);
        }
        let (price, victims) = self.near.pop_first()?;
        Some(Offer {
            node: price.5,
            victims,
        })
    }

    /// Evaluates a node again.
    pub(crate) fn look_at(
        &mut self,
        fleet: &Fleet,
        bonds: &Bonds,
        name: &SmolStr,
        ending: &BTreeSet<ObjectKey>,
    ) {
        self.near.retain(|price, _| price.5 != *name);
        let slot = fleet.get(name).filter(|slot| bonds.misfit(slot).is_none());
        if let Some(slot) = slot
            && let Some(victims) = victims(self.state, name, slot, self.ask, ending)
        {
            self.near.insert(price(&victims, name), victims);
        }
    }
}

fn price(victims: &[Victim], node: &SmolStr) -> Price {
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
        victims.iter().filter(|victim| victim.is_kept).count(),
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
fn victims<'a>(
    state: &'a State,
    name: &str,
    slot: &Slot,
    ask: &Ask,
    ending: &BTreeSet<ObjectKey>,
) -> Option<Vec<Victim<'a>>> {
    let mut slot = slot.clone();
    let mut staying: Vec<(&ObjectKey, &Arc<PodRecord>)> = Vec::new();
    for (key, pod) in state.unfinished_pods_on(name) {
        let is_below = pod.template.priority() < ask.template.priority();
        let Some(requests) = pod.requests().filter(|_| is_below) else {
            continue;
        };
        slot.release(requests);
        if pod.active() && !ending.contains(key) {
            staying.push((key, pod));
        }
    }
    if !slot.takes(ask.template, ask.pinned) {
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
    let kept = state.kept_of(&staying);
    let mut staying: Vec<Victim> = staying
        .into_iter()
        .zip(kept)
        .map(|((key, pod), is_kept)| Victim { key, pod, is_kept })
        .collect();
    // Try to keep pods that a budget protects first, then higher priorities, then older pods.
    staying.reverse();
    staying.sort_by_key(|victim| !victim.is_kept);
    staying.retain(|victim| {
        slot.take(&victim.pod.template.requests);
        let fits = slot.takes(ask.template, ask.pinned);
        if !fits {
            slot.release(&victim.pod.template.requests);
        }
        !fits
    });
    Some(staying)
}

//! Preemption: which pods end so that a more important one gets their room, when no node has any (Kubernetes,
//! pkg/scheduler/framework/preemption).
//!
//! Only less important pods end, and only where that is enough: by labels, taints, affinity and spread a node has to fit as it is.
//! Of the nodes the one is taken where fewest budgets are broken, then where the least important pods are enough, then fewest.
//!
//! Deviation: Kubernetes also ends pods that are in the way by anti-affinity alone.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::kinds::priority_class::NEVER;
use smol_str::SmolStr;

use super::choose::Ask;
use super::{Bonds, Fleet, Slot};
use crate::board::classes::Classes;
use crate::key::ObjectKey;
use crate::load::Load;
use crate::record::{PodRecord, Template, millis};
use crate::store::State;

/// So many nodes are looked at pod by pod: those where the least important pods are enough.
const NODES_MAX: usize = 100;

/// What the pods of each importance ask of each node. Kept only as long as some pod may need others to end: who finds room pays for
/// none of it.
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

    /// A pod is there.
    pub(crate) fn enter(&mut self, pod: &PodRecord) {
        if let Some(requests) = pod.requests().filter(|_| pod.bound()) {
            let nodes = self.of.entry(pod.template.priority()).or_default();
            nodes.entry(pod.node.clone()).or_default().add(requests);
        }
    }

    /// A pod that was there as this is so no more.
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

/// Whether others may end for pods of a template.
pub(crate) fn may_preempt(template: &Template) -> bool {
    template
        .spec()
        .is_some_and(|spec| spec.preemption_policy != NEVER)
}

/// Whether less important pods are on their way out of a node: nobody else has to go for now.
pub(crate) fn is_freed(state: &State, node: &str, template: &Template) -> bool {
    let mut pods = state.unfinished_pods_on(node);
    pods.any(|(_, pod)| {
        pod.deleted.is_some() && !pod.status.finished && pod.template.priority() < template.priority()
    })
}

/// Room that a pod can have by the end of others.
pub(crate) struct Offer<'a> {
    pub(crate) node: SmolStr,
    /// None: those whose room it takes are on their way out already.
    pub(crate) victims: Vec<Victim<'a>>,
}

/// A pod that would end.
pub(crate) struct Victim<'a> {
    pub(crate) key: &'a ObjectKey,
    pub(crate) pod: &'a PodRecord,
    /// A budget keeps it.
    pub(crate) is_kept: bool,
}

/// The smallest is taken: how many budgets keep, the most important, the sum of importance, how many, and the youngest.
type Price = (usize, i64, i64, usize, Reverse<i64>, SmolStr);

/// What there is for pods of one template, one after the other.
pub(crate) struct Market<'a, 'b> {
    state: &'a State,
    ask: &'b Ask<'b>,
    /// Nodes that nobody has looked at pod by pod: the last is next.
    far: Vec<(usize, SmolStr)>,
    /// By their prices, as they were when they were looked at.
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
        // How many steps of importance have to go until there is room.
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

    /// The best room for one more pod. `ending`: who ends for others already.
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

    /// What a node costs now.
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
        // As in Kubernetes each counts for more than nothing, whatever its priority.
        priorities()
            .map(|priority| priority - i64::from(i32::MIN) + 1)
            .sum(),
        victims.len(),
        Reverse(youngest.unwrap_or(0)),
        node.clone(),
    )
}

/// Who has to go of a node: of all that are less important those for which there is no room beside the pod. None: that is not enough.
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
    // Budgets let the least important go first.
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
    // Those that budgets keep stay before others, then the more important, then the older.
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

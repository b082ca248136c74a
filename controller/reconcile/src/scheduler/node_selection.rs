//! Chooses the best node for each of several identical pods.
//!
//! The search visits nodes from the emptiest on, and stops when no later node can beat the best so far. Among thousands of nodes it visits
//! only slightly more than there are pods. Nodes with the pods' images move ahead by their bonus.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::iter::Peekable;

use smol_str::SmolStr;
use state::fit::{NodeInfo, Utilization, affinity, taint};
use state::record::Template;

use super::image_locality::ImageBonuses;
use super::inter_pod::{Cost, InterPodConstraints};
use super::node_index::{ByName, NodeIndex, reposition};
use crate::cache::pod_classes::CountsByNode;

/// The pods to find nodes for.
pub(crate) struct PlacementRequest<'a> {
    pub(crate) template: &'a Template,
    /// The only node that they may use.
    pub(crate) pinned: Option<&'a str>,
    /// The only nodes that have the volumes of their claims.
    pub(crate) allowed_nodes: Option<&'a BTreeSet<String>>,
    /// The nodes of the same controller's pods.
    pub(crate) siblings: Vec<&'a CountsByNode>,
}

impl PlacementRequest<'_> {
    /// Returns the candidate nodes; `None`: all nodes.
    fn candidate_names(&self) -> Option<Vec<&str>> {
        let named = self.template.spec().map_or("", |spec| spec.node_name.as_str());
        let named = self.pinned.or(Some(named).filter(|name| !name.is_empty()));
        match (named, self.allowed_nodes) {
            (Some(name), only) => {
                let has_data = only.is_none_or(|only| only.contains(name));
                Some([name].into_iter().filter(|_| has_data).collect())
            }
            (None, Some(only)) => Some(only.iter().map(String::as_str).collect()),
            (None, None) => None,
        }
    }

    /// Whether a node is a candidate.
    pub(super) fn is_candidate(&self, node: &str) -> bool {
        let named = self.template.spec().map_or("", |spec| spec.node_name.as_str());
        self.pinned.is_none_or(|pinned| pinned == node)
            && (named.is_empty() || named == node)
            && self.allowed_nodes.is_none_or(|only| only.contains(node))
    }

    fn siblings_on(&self, node: &str) -> u32 {
        let counts = self.siblings.iter().filter_map(|there| there.get(node));
        counts.map(|here| here.active).sum()
    }
}

/// The smallest rank wins. In order: the fewest pods of a per-node spread constraint, the fewest PreferNoSchedule taints, preferred
/// affinity, the fewest pods of the same controller, and usage less the image bonus.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    spread_count: i64,
    soft_taints: u32,
    cost: Cost,
    siblings: u32,
    utilization: Utilization,
    name: SmolStr,
}

/// Nodes in the same topology domains, which other pods affect equally.
struct DomainGroup {
    values: Vec<Option<SmolStr>>,
    nodes: BinaryHeap<Reverse<Rank>>,
}

/// A lower bound for the rank of any node that has not been visited.
struct RankBound {
    spread_count: i64,
    cost: Cost,
    siblings: u32,
}

impl RankBound {
    /// Whether a node at this position in the order may rank before `other`.
    fn may_precede(&self, (place, name): &NodePosition, other: &Rank) -> bool {
        let least = (self.spread_count, 0, self.cost, self.siblings, *place, name);
        let Rank {
            spread_count: crowd,
            soft_taints: shuns,
            cost,
            siblings: beside,
            utilization: place,
            name,
        } = other;
        least < (*crowd, *shuns, *cost, *beside, *place, name)
    }
}

struct Search<'a, 'b> {
    request: &'a PlacementRequest<'a>,
    min_siblings: u32,
    bonuses: &'a ImageBonuses,
    constraints: &'a mut InterPodConstraints<'b>,
    slots: &'a mut ByName,
    /// The visited feasible nodes.
    groups: Vec<DomainGroup>,
    /// The position of each group in `groups`.
    index: BTreeMap<Vec<Option<SmolStr>>, usize>,
}

impl NodeIndex {
    /// Returns a lower bound for the number of pods of the same controller that any node has.
    fn min_siblings(&self, request: &PlacementRequest) -> u32 {
        let [there] = request.siblings.as_slice() else {
            return 0;
        };
        if there.len() < self.by_name.len() {
            return 0;
        }
        let counts = self.join_by_name(there).map(|(_, here)| here.active);
        let (nodes, least) = counts.fold((0, u32::MAX), |(nodes, least), here| (nodes + 1, least.min(here)));
        if nodes == self.by_name.len() { least } else { 0 }
    }

    /// Chooses nodes for up to `count` pods and reserves their requests there.
    pub(crate) fn choose(
        &mut self,
        ask: &PlacementRequest,
        bonds: &mut InterPodConstraints,
        count: usize,
    ) -> Vec<SmolStr> {
        let least_beside = self.min_siblings(ask);
        let names = ask.candidate_names();
        let bonuses = match &names {
            Some(names) if names.len() < 2 => ImageBonuses::default(), // there is at most one candidate
            _ => self.images.bonuses_for(ask.template, self.by_name.len()),
        };
        let NodeIndex {
            by_name: slots,
            order,
            ..
        } = self;
        let (chosen, moved) = {
            let (mut all, mut mixed, mut some);
            let rest: &mut dyn Iterator<Item = NodePosition> = match names {
                None if bonuses.is_empty() => {
                    all = order.iter().cloned();
                    &mut all
                }
                None => {
                    let ahead = sort_by_utilization(bonuses.nodes().map(SmolStr::as_str), slots, &bonuses);
                    let others = order.iter().filter(|(_, name)| !bonuses.contains(name));
                    mixed = merge_sorted(ahead, others.cloned());
                    &mut mixed
                }
                Some(names) => {
                    some = sort_by_utilization(names.into_iter(), slots, &bonuses);
                    &mut some
                }
            };
            let search = Search {
                request: ask,
                min_siblings: least_beside,
                bonuses: &bonuses,
                constraints: bonds,
                slots: &mut *slots,
                groups: Vec::new(),
                index: BTreeMap::new(),
            };
            search.run(&mut rest.peekable(), count)
        };
        for (name, before) in moved {
            let place = slots.get(&name).and_then(NodeInfo::utilization);
            reposition(order, name, Some(before), place);
        }
        chosen
    }
}

/// A node's position in the order by utilization.
type NodePosition = (Utilization, SmolStr);

/// Returns the schedulable nodes among `names`, the emptiest first.
fn sort_by_utilization<'a>(
    names: impl Iterator<Item = &'a str>,
    slots: &ByName,
    bonuses: &ImageBonuses,
) -> std::vec::IntoIter<NodePosition> {
    let found = names.filter_map(|name| slots.get_key_value(name));
    let found =
        found.filter_map(|(name, slot)| Some((bonuses.apply_bonus(name, slot.utilization()?), name.clone())));
    let mut found: Vec<NodePosition> = found.collect();
    found.sort_unstable();
    found.into_iter()
}

/// Merges two sorted sequences.
fn merge_sorted(
    one: impl Iterator<Item = NodePosition>,
    other: impl Iterator<Item = NodePosition>,
) -> impl Iterator<Item = NodePosition> {
    let (mut one, mut other) = (one.peekable(), other.peekable());
    std::iter::from_fn(move || {
        let next = other.peek();
        let first = one.next_if(|first| next.is_none_or(|next| first < next));
        first.or_else(|| other.next())
    })
}

impl Search<'_, '_> {
    /// Returns the chosen nodes and their previous usage.
    fn run(
        mut self,
        rest: &mut Peekable<&mut dyn Iterator<Item = NodePosition>>,
        count: usize,
    ) -> (Vec<SmolStr>, BTreeMap<SmolStr, Utilization>) {
        let (mut chosen, mut moved) = (Vec::new(), BTreeMap::new());
        while chosen.len() < count {
            let least = self.lower_bound();
            let mut best = self.best();
            let is_open = |place: &NodePosition, best: &Option<(Rank, usize)>| {
                let best = best.as_ref().map(|(rank, _)| rank);
                best.is_none_or(|best| least.may_precede(place, best))
            };
            while let Some(place) = rest.next_if(|place| is_open(place, &best)) {
                if let Some(found) = self.visit(place)
                    && best.as_ref().is_none_or(|best| found < *best)
                {
                    best = Some(found);
                }
            }
            let Some((name, place)) = best.and_then(|(_, group)| self.assign(group)) else {
                break;
            };
            moved.entry(name.clone()).or_insert(place);
            chosen.push(name);
        }
        (chosen, moved)
    }

    /// Returns the best feasible node and its group.
    fn best(&self) -> Option<(Rank, usize)> {
        let groups = self.groups.iter().enumerate();
        let tops = groups.filter_map(|(index, group)| {
            let Reverse(top) = group.nodes.peek()?;
            Some((self.rank_in_group(top, &group.values)?, index))
        });
        tops.min()
    }

    /// Combines a node's rank with its group's cost; `None` if it is not feasible now.
    fn rank_in_group(&self, rank: &Rank, values: &[Option<SmolStr>]) -> Option<Rank> {
        let cost = self.constraints.domain_cost(values)?;
        self.constraints
            .allows_spread_count(rank.spread_count)
            .then(|| Rank {
                cost: rank.cost.plus(cost),
                ..rank.clone()
            })
    }

    /// Returns a lower bound for the ranks of unvisited nodes.
    fn lower_bound(&self) -> RankBound {
        let (crowd, mut cost) = self.constraints.lower_bounds();
        cost.affinity -= affinity::max_score(self.request.template);
        RankBound {
            spread_count: crowd,
            cost,
            siblings: self.min_siblings,
        }
    }

    /// Visits the next node, and returns its rank if it is feasible now.
    fn visit(&mut self, (place, name): NodePosition) -> Option<(Rank, usize)> {
        let slot = self.slots.get(&name)?;
        if !slot.fits(self.request.template, self.request.pinned) || !self.constraints.may_ever_allow(slot) {
            return None;
        }
        let values = self.constraints.domains_of(slot);
        let rank = self.rank(slot, self.request.siblings_on(&name), place, name);
        let found = self.rank_in_group(&rank, &values);
        let index = match self.index.get(&values) {
            Some(index) => *index,
            None => {
                self.index.insert(values.clone(), self.groups.len());
                self.groups.push(DomainGroup {
                    values,
                    nodes: BinaryHeap::new(),
                });
                self.groups.len() - 1
            }
        };
        self.groups[index].nodes.push(Reverse(rank));
        found.map(|found| (found, index))
    }

    fn rank(&self, slot: &NodeInfo, beside: u32, place: Utilization, name: SmolStr) -> Rank {
        let template = self.request.template;
        let liking = Cost {
            affinity: -affinity::score(slot, template),
            spread: 0,
        };
        Rank {
            spread_count: self.constraints.spread_count(slot),
            soft_taints: taint::count_prefer_no_schedule(slot, template),
            cost: self.constraints.cost(slot).plus(liking),
            siblings: beside,
            utilization: place,
            name,
        }
    }

    /// Assigns a pod to the best node of a group. Returns the node and its previous usage.
    fn assign(&mut self, group: usize) -> Option<(SmolStr, Utilization)> {
        let Reverse(taken) = self.groups[group].nodes.pop()?;
        let name = taken.name;
        let slot = self.slots.get_mut(&name)?;
        let before = slot.utilization()?;
        slot.reserve(&self.request.template.requests);
        let slot = self.slots.get(&name)?;
        self.constraints.record_placement(slot);
        if let Some(place) = slot.utilization()
            && slot.fits(self.request.template, self.request.pinned)
            && self.constraints.may_ever_allow(slot)
        {
            let place = self.bonuses.apply_bonus(&name, place);
            let rank = self.rank(slot, taken.siblings + 1, place, name.clone());
            self.groups[group].nodes.push(Reverse(rank));
        }
        Some((name, before))
    }
}

#[cfg(test)]
mod tests;

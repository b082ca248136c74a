//! Chooses the best node for each of several identical pods.
//!
//! The search visits nodes from the emptiest on, and stops when no later node can beat the best so far. Among thousands of nodes it visits
//! only slightly more than there are pods. Nodes with the pods' images move ahead by their bonus.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::iter::Peekable;

use smol_str::SmolStr;
use state::fit::{Slot, Use, affinity, taint};
use state::record::Template;

use super::bonds::{Bonds, Cost};
use super::fleet::{ByName, Fleet, move_to};
use super::images::Leads;
use crate::cache::classes::OnNode;

/// The pods to find nodes for.
pub(crate) struct Ask<'a> {
    pub(crate) template: &'a Template,
    /// The only node that they may use.
    pub(crate) pinned: Option<&'a str>,
    /// The only nodes that have the volumes of their claims.
    pub(crate) only: Option<&'a BTreeSet<String>>,
    /// The nodes of the same controller's pods.
    pub(crate) beside: Vec<&'a OnNode>,
}

impl Ask<'_> {
    /// Returns the candidate nodes; `None`: all nodes.
    fn names(&self) -> Option<Vec<&str>> {
        let named = self.template.spec().map_or("", |spec| spec.node_name.as_str());
        let named = self.pinned.or(Some(named).filter(|name| !name.is_empty()));
        match (named, self.only) {
            (Some(name), only) => {
                let has_data = only.is_none_or(|only| only.contains(name));
                Some([name].into_iter().filter(|_| has_data).collect())
            }
            (None, Some(only)) => Some(only.iter().map(String::as_str).collect()),
            (None, None) => None,
        }
    }

    /// Whether a node is a candidate.
    pub(super) fn comes_into_question(&self, node: &str) -> bool {
        let named = self.template.spec().map_or("", |spec| spec.node_name.as_str());
        self.pinned.is_none_or(|pinned| pinned == node)
            && (named.is_empty() || named == node)
            && self.only.is_none_or(|only| only.contains(node))
    }

    fn beside(&self, node: &str) -> u32 {
        let counts = self.beside.iter().filter_map(|there| there.get(node));
        counts.map(|here| here.active).sum()
    }
}

/// The smallest rank wins. In order: the fewest pods of a per-node spread constraint, the fewest PreferNoSchedule taints, preferred
/// affinity, the fewest pods of the same controller, and usage less the image bonus.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    crowd: i64,
    shuns: u32,
    cost: Cost,
    beside: u32,
    place: Use,
    name: SmolStr,
}

/// Nodes in the same topology domains, which other pods affect equally.
struct Group {
    values: Vec<Option<SmolStr>>,
    nodes: BinaryHeap<Reverse<Rank>>,
}

/// A lower bound of ranks.
struct Least {
    crowd: i64,
    cost: Cost,
    beside: u32,
}

impl Least {
    /// Whether a node at this position in the order may rank before `other`.
    fn may_precede(&self, (place, name): &Place, other: &Rank) -> bool {
        let least = (self.crowd, 0, self.cost, self.beside, *place, name);
        let Rank {
            crowd,
            shuns,
            cost,
            beside,
            place,
            name,
        } = other;
        least < (*crowd, *shuns, *cost, *beside, *place, name)
    }
}

struct Search<'a, 'b> {
    ask: &'a Ask<'a>,
    least_beside: u32,
    leads: &'a Leads,
    bonds: &'a mut Bonds<'b>,
    slots: &'a mut ByName,
    /// The visited feasible nodes.
    groups: Vec<Group>,
    /// The position of each group in `groups`.
    index: BTreeMap<Vec<Option<SmolStr>>, usize>,
}

impl Fleet {
    /// Returns a lower bound of the same controller's pods per node.
    fn least_beside(&self, ask: &Ask) -> u32 {
        let [there] = ask.beside.as_slice() else {
            return 0;
        };
        if there.len() < self.slots.len() {
            return 0;
        }
        let counts = self.with(there).map(|(_, here)| here.active);
        let (nodes, least) = counts.fold((0, u32::MAX), |(nodes, least), here| (nodes + 1, least.min(here)));
        if nodes == self.slots.len() { least } else { 0 }
    }

    /// Chooses nodes for up to `count` pods and reserves their requests there.
    pub(crate) fn choose(&mut self, ask: &Ask, bonds: &mut Bonds, count: usize) -> Vec<SmolStr> {
        let least_beside = self.least_beside(ask);
        let names = ask.names();
        let leads = match &names {
            Some(names) if names.len() < 2 => Leads::default(), // there is at most one candidate
            _ => self.holders.leads(ask.template, self.slots.len()),
        };
        let Fleet { slots, order, .. } = self;
        let (chosen, moved) = {
            let (mut all, mut mixed, mut some);
            let rest: &mut dyn Iterator<Item = Place> = match names {
                None if leads.is_empty() => {
                    all = order.iter().cloned();
                    &mut all
                }
                None => {
                    let ahead = in_order(leads.nodes().map(SmolStr::as_str), slots, &leads);
                    let others = order.iter().filter(|(_, name)| !leads.has(name));
                    mixed = merged(ahead, others.cloned());
                    &mut mixed
                }
                Some(names) => {
                    some = in_order(names.into_iter(), slots, &leads);
                    &mut some
                }
            };
            let search = Search {
                ask,
                least_beside,
                leads: &leads,
                bonds,
                slots: &mut *slots,
                groups: Vec::new(),
                index: BTreeMap::new(),
            };
            search.run(&mut rest.peekable(), count)
        };
        for (name, before) in moved {
            let place = slots.get(&name).and_then(Slot::place);
            move_to(order, name, Some(before), place);
        }
        chosen
    }
}

/// A node's position in the order by utilization.
type Place = (Use, SmolStr);

/// Returns the schedulable nodes among `names`, the emptiest first.
fn in_order<'a>(
    names: impl Iterator<Item = &'a str>,
    slots: &ByName,
    leads: &Leads,
) -> std::vec::IntoIter<Place> {
    let found = names.filter_map(|name| slots.get_key_value(name));
    let found = found.filter_map(|(name, slot)| Some((leads.place(name, slot.place()?), name.clone())));
    let mut found: Vec<Place> = found.collect();
    found.sort_unstable();
    found.into_iter()
}

/// Merges two sorted sequences.
fn merged(
    one: impl Iterator<Item = Place>,
    other: impl Iterator<Item = Place>,
) -> impl Iterator<Item = Place> {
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
        rest: &mut Peekable<&mut dyn Iterator<Item = Place>>,
        count: usize,
    ) -> (Vec<SmolStr>, BTreeMap<SmolStr, Use>) {
        let (mut chosen, mut moved) = (Vec::new(), BTreeMap::new());
        while chosen.len() < count {
            let least = self.least();
            let mut best = self.best();
            let is_open = |place: &Place, best: &Option<(Rank, usize)>| {
                let best = best.as_ref().map(|(rank, _)| rank);
                best.is_none_or(|best| least.may_precede(place, best))
            };
            while let Some(place) = rest.next_if(|place| is_open(place, &best)) {
                if let Some(found) = self.look_at(place)
                    && best.as_ref().is_none_or(|best| found < *best)
                {
                    best = Some(found);
                }
            }
            let Some((name, place)) = best.and_then(|(_, group)| self.take(group)) else {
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
            Some((self.judge(top, &group.values)?, index))
        });
        tops.min()
    }

    /// Combines a node's rank with its group's cost; `None` if it is not feasible now.
    fn judge(&self, rank: &Rank, values: &[Option<SmolStr>]) -> Option<Rank> {
        let cost = self.bonds.judge_group(values)?;
        self.bonds.allows_crowd(rank.crowd).then(|| Rank {
            cost: rank.cost.and(cost),
            ..rank.clone()
        })
    }

    /// Returns a lower bound for the ranks of unvisited nodes.
    fn least(&self) -> Least {
        let (crowd, mut cost) = self.bonds.least();
        cost.dislike -= affinity::most_liking(self.ask.template);
        Least {
            crowd,
            cost,
            beside: self.least_beside,
        }
    }

    /// Visits the next node, and returns its rank if it is feasible now.
    fn look_at(&mut self, (place, name): Place) -> Option<(Rank, usize)> {
        let slot = self.slots.get(&name)?;
        if !slot.takes(self.ask.template, self.ask.pinned) || !self.bonds.may_ever_allow(slot) {
            return None;
        }
        let values = self.bonds.group(slot);
        let rank = self.rank(slot, self.ask.beside(&name), place, name);
        let found = self.judge(&rank, &values);
        let index = match self.index.get(&values) {
            Some(index) => *index,
            None => {
                self.index.insert(values.clone(), self.groups.len());
                self.groups.push(Group {
                    values,
                    nodes: BinaryHeap::new(),
                });
                self.groups.len() - 1
            }
        };
        self.groups[index].nodes.push(Reverse(rank));
        found.map(|found| (found, index))
    }

    fn rank(&self, slot: &Slot, beside: u32, place: Use, name: SmolStr) -> Rank {
        let template = self.ask.template;
        let liking = Cost {
            dislike: -affinity::liking(slot, template),
            uneven: 0,
        };
        Rank {
            crowd: self.bonds.crowd(slot),
            shuns: taint::shuns(slot, template),
            cost: self.bonds.cost(slot).and(liking),
            beside,
            place,
            name,
        }
    }

    /// Assigns a pod to the best node of a group. Returns the node and its previous usage.
    fn take(&mut self, group: usize) -> Option<(SmolStr, Use)> {
        let Reverse(taken) = self.groups[group].nodes.pop()?;
        let name = taken.name;
        let slot = self.slots.get_mut(&name)?;
        let before = slot.place()?;
        slot.take(&self.ask.template.requests);
        let slot = self.slots.get(&name)?;
        self.bonds.placed(slot);
        if let Some(place) = slot.place()
            && slot.takes(self.ask.template, self.ask.pinned)
            && self.bonds.may_ever_allow(slot)
        {
            let place = self.leads.place(&name, place);
            let rank = self.rank(slot, taken.beside + 1, place, name.clone());
            self.groups[group].nodes.push(Reverse(rank));
        }
        Some((name, before))
    }
}

#[cfg(test)]
#[path = "choose_test.rs"]
mod tests;

//! The best nodes for pods that are alike, one after the other.
//!
//! Nodes are looked at in the order of the fleet, the emptiest first, and only as long as one that comes later may be better than the
//! best so far: of thousands that is a few more than there are pods. Those that have the pods' images stand where their lead puts them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::iter::Peekable;

use smol_str::SmolStr;

use super::bonds::{Bonds, Cost};
use super::fleet::{ByName, Fleet, move_to};
use super::images::Leads;
use super::slot::Use;
use super::{Slot, affinity, taint};
use crate::board::classes::OnNode;
use crate::record::Template;

/// For which pods nodes are looked for.
pub(crate) struct Ask<'a> {
    pub(crate) template: &'a Template,
    /// The only node that they may go to.
    pub(crate) pinned: Option<&'a str>,
    /// The only ones that have the data of their claims.
    pub(crate) only: Option<&'a BTreeSet<String>>,
    /// Where pods of the same manager are.
    pub(crate) beside: Vec<&'a OnNode>,
}

impl Ask<'_> {
    /// The nodes that come into question, if not all do.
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

    /// Whether a node is one of them.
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

/// The smallest goes first: where fewest are that are to be spread over nodes, then those without taints that would rather have no such
/// pods, then the most liked, then those with fewest pods of the same manager, then the emptiest, with its lead.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    crowd: i64,
    shuns: u32,
    cost: Cost,
    beside: u32,
    place: Use,
    name: SmolStr,
}

/// Nodes for which it is the same what becomes of others.
struct Group {
    values: Vec<Option<SmolStr>>,
    nodes: BinaryHeap<Reverse<Rank>>,
}

/// What a rank has at least.
struct Least {
    crowd: i64,
    cost: Cost,
    beside: u32,
}

impl Least {
    /// Whether a node that stands there in the order may go before another one.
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
    /// Of the nodes that were looked at and may take one.
    groups: Vec<Group>,
    /// Where each group is.
    index: BTreeMap<Vec<Option<SmolStr>>, usize>,
}

impl Fleet {
    /// No node has fewer pods of the same manager.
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

    /// Nodes for up to `count` pods, which then have their room there.
    pub(crate) fn choose(&mut self, ask: &Ask, bonds: &mut Bonds, count: usize) -> Vec<SmolStr> {
        let least_beside = self.least_beside(ask);
        let names = ask.names();
        let leads = match &names {
            Some(names) if names.len() < 2 => Leads::default(), // nothing is to be chosen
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

/// Where a node stands in the order of the fleet.
type Place = (Use, SmolStr);

/// Those of some nodes that take pods at all, the emptiest first.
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

/// Two orders as one.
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
    /// The chosen nodes, and where they stood before.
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

    /// The best node that may take one now, with its group.
    fn best(&self) -> Option<(Rank, usize)> {
        let groups = self.groups.iter().enumerate();
        let tops = groups.filter_map(|(index, group)| {
            let Reverse(top) = group.nodes.peek()?;
            Some((self.judge(top, &group.values)?, index))
        });
        tops.min()
    }

    /// What a node's rank is with what is true of its group; none: it may take none now.
    fn judge(&self, rank: &Rank, values: &[Option<SmolStr>]) -> Option<Rank> {
        let cost = self.bonds.judge_group(values)?;
        self.bonds.allows_crowd(rank.crowd).then(|| Rank {
            cost: rank.cost.and(cost),
            ..rank.clone()
        })
    }

    /// What every node that was not looked at yet has at least.
    fn least(&self) -> Least {
        let (crowd, mut cost) = self.bonds.least();
        cost.dislike -= affinity::most_liking(self.ask.template);
        Least {
            crowd,
            cost,
            beside: self.least_beside,
        }
    }

    /// The next one in the order, if it may take one now.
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

    /// Places a pod on the first node of a group; where that node stood.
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

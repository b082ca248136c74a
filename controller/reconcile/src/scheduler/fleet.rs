//! The cluster's nodes, ordered by usage, so that the scheduler can stop at the first nodes that fit.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use model::Kind;
use smol_str::SmolStr;
use state::State;
use state::fit::{Slot, Use};
use state::load::Load;
use state::quantity::Requests;

use super::images::Holders;
use crate::cache::classes::Fixed;

pub(super) type ByName = HashMap<SmolStr, Slot, Fixed>;

/// The nodes and their indices.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fleet {
    pub(super) slots: ByName,
    /// The names of all nodes.
    names: BTreeSet<SmolStr>,
    /// The schedulable nodes, the emptiest first.
    pub(super) order: BTreeSet<(Use, SmolStr)>,
    /// The nodes that have each image.
    pub(super) holders: Holders,
    /// Cached topology domains by label keys; cleared when the nodes or their labels change.
    groupings: BTreeMap<Vec<String>, Vec<Grouping>>,
}

/// The topology domains of one label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Grouping {
    /// The number of domains.
    pub(super) groups: usize,
    /// Each domain has one node.
    pub(super) is_by_node: bool,
    /// Every node is in a domain.
    pub(super) has_all: bool,
}

impl PartialEq for Fleet {
    fn eq(&self, other: &Fleet) -> bool {
        self.slots == other.slots
            && self.names == other.names
            && self.order == other.order
            && self.holders == other.holders
    }
}

impl Fleet {
    /// Builds an index for filtering nodes only. It has no image index, so it cannot rank them.
    pub(crate) fn of(state: &State) -> Fleet {
        let mut fleet = Fleet::default();
        for (key, _) in state.entries(Kind::Node, None, None) {
            if let Some(slot) = Slot::of(state, key.name()) {
                fleet.put(key.name().into(), slot);
            }
        }
        fleet
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Slot> {
        self.slots.get(name)
    }

    /// Returns the nodes, ordered by name.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&SmolStr, &Slot)> {
        self.names
            .iter()
            .filter_map(|name| self.slots.get_key_value(name))
    }

    /// Adds or updates a node.
    pub(crate) fn insert(&mut self, name: SmolStr, slot: Slot) {
        let before = self.slots.get(&name).map_or(&[][..], Slot::images);
        if before != slot.images() {
            self.holders.exchange(&name, before, slot.images());
        }
        self.put(name, slot);
    }

    fn put(&mut self, name: SmolStr, slot: Slot) {
        let place = slot.place();
        let Some(there) = self.slots.get_mut(&name) else {
            self.groupings.clear();
            self.names.insert(name.clone());
            self.slots.insert(name.clone(), slot);
            return move_to(&mut self.order, name, None, place);
        };
        // Usually the Node is the same object and only its pods have changed.
        if !std::ptr::eq(there.labels(), slot.labels()) && there.labels() != slot.labels() {
            self.groupings.clear();
        }
        let before = std::mem::replace(there, slot).place();
        move_to(&mut self.order, name, before, place);
    }

    pub(crate) fn remove(&mut self, name: &SmolStr) {
        if let Some(before) = self.slots.remove(name) {
            self.names.remove(name);
            self.holders.exchange(name, before.images(), &[]);
            self.groupings.clear();
            move_to(&mut self.order, name.clone(), before.place(), None);
        }
    }

    /// Sets the total requests of a node's pods. Returns whether more is free now; `None` if the node does not exist.
    pub(crate) fn set_load(&mut self, name: &SmolStr, load: &Load) -> Option<bool> {
        let slot = self.slots.get_mut(name)?;
        if slot.load == *load {
            return Some(false);
        }
        let (before, is_better) = (slot.place(), slot.has_more_room_with(load));
        slot.set_load(load.clone());
        move_to(&mut self.order, name.clone(), before, slot.place());
        Some(is_better)
    }

    /// Reserves or releases capacity for a pod that waits for preemption.
    pub(crate) fn hold(&mut self, name: &SmolStr, requests: &Requests, is_held: bool) {
        if let Some(slot) = self.slots.get_mut(name) {
            let before = slot.place();
            match is_held {
                true => slot.take(requests),
                false => slot.release(requests),
            }
            move_to(&mut self.order, name.clone(), before, slot.place());
        }
    }

    /// Returns the domains of each label among the nodes that have all of these labels.
    pub(super) fn groupings(&mut self, keys: &[&str]) -> Vec<Grouping> {
        let wanted: Vec<String> = keys.iter().map(|key| (*key).to_owned()).collect();
        let slots = &self.slots;
        let found = self.groupings.entry(wanted).or_insert_with(|| {
            let nodes = || slots.values().filter(|slot| slot.has_labels(keys));
            let count = nodes().count();
            let grouping = |key: &&str| {
                let values: BTreeSet<_> = nodes().filter_map(|slot| slot.label(key)).collect();
                Grouping {
                    groups: values.len(),
                    is_by_node: values.len() == count,
                    has_all: count == slots.len(),
                }
            };
            keys.iter().map(grouping).collect()
        });
        found.clone()
    }

    /// Returns the nodes that a map names, each with its value.
    pub(super) fn with<'a, T>(
        &'a self,
        map: &'a BTreeMap<SmolStr, T>,
    ) -> impl Iterator<Item = (&'a Slot, &'a T)> {
        map.iter()
            .filter_map(|(name, of)| Some((self.slots.get(name)?, of)))
    }
}

/// Moves a node within the order; `None`: it is not schedulable.
pub(super) fn move_to(
    order: &mut BTreeSet<(Use, SmolStr)>,
    name: SmolStr,
    before: Option<Use>,
    now: Option<Use>,
) {
    if before == now {
        return;
    }
    if let Some(before) = before {
        order.remove(&(before, name.clone()));
    }
    if let Some(now) = now {
        order.insert((now, name));
    }
}

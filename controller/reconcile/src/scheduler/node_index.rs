//! The cluster's nodes, ordered by usage, so that the scheduler can stop at the first nodes that fit.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use model::Kind;
use smol_str::SmolStr;
use state::State;
use state::fields::quantity::Requests;
use state::fit::node_load::NodeLoad;
use state::fit::{NodeInfo, Utilization};

use super::image_locality::ImageIndex;
use crate::cache::pod_classes::FixedHasher;

pub(super) type ByName = HashMap<SmolStr, NodeInfo, FixedHasher>;

/// The nodes and their indices.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeIndex {
    pub(super) by_name: ByName,
    /// The names of all nodes.
    names: BTreeSet<SmolStr>,
    /// The schedulable nodes, the emptiest first.
    pub(super) order: BTreeSet<(Utilization, SmolStr)>,
    /// The nodes that have each image.
    pub(super) images: ImageIndex,
    /// Cached topology domains by label keys; cleared when the nodes or their labels change.
    topology_cache: BTreeMap<Vec<String>, Vec<TopologyInfo>>,
}

/// The topology domains of one label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TopologyInfo {
    /// The number of domains.
    pub(super) domains: usize,
    /// Each domain has one node.
    pub(super) is_by_node: bool,
    /// Every node is in a domain.
    pub(super) has_all: bool,
}

impl PartialEq for NodeIndex {
    fn eq(&self, other: &NodeIndex) -> bool {
        self.by_name == other.by_name
            && self.names == other.names
            && self.order == other.order
            && self.images == other.images
    }
}

impl NodeIndex {
    /// Builds an index for filtering nodes only. It has no image index, so it cannot rank them.
    pub(crate) fn for_filtering(state: &State) -> NodeIndex {
        let mut index = NodeIndex::default();
        for (key, _) in state.entries(Kind::Node, None, None) {
            if let Some(slot) = NodeInfo::from_state(state, key.name()) {
                index.put(key.name().into(), slot);
            }
        }
        index
    }

    pub(crate) fn get(&self, name: &str) -> Option<&NodeInfo> {
        self.by_name.get(name)
    }

    /// Returns the nodes, ordered by name.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&SmolStr, &NodeInfo)> {
        self.names
            .iter()
            .filter_map(|name| self.by_name.get_key_value(name))
    }

    /// Adds or updates a node.
    pub(crate) fn insert(&mut self, name: SmolStr, slot: NodeInfo) {
        let before = self.by_name.get(&name).map_or(&[][..], NodeInfo::images);
        if before != slot.images() {
            self.images.update(&name, before, slot.images());
        }
        self.put(name, slot);
    }

    fn put(&mut self, name: SmolStr, slot: NodeInfo) {
        let place = slot.utilization();
        let Some(there) = self.by_name.get_mut(&name) else {
            self.topology_cache.clear();
            self.names.insert(name.clone());
            self.by_name.insert(name.clone(), slot);
            return reposition(&mut self.order, name, None, place);
        };
        // Usually the Node is the same object and only its pods have changed.
        if !std::ptr::eq(there.labels(), slot.labels()) && there.labels() != slot.labels() {
            self.topology_cache.clear();
        }
        let before = std::mem::replace(there, slot).utilization();
        reposition(&mut self.order, name, before, place);
    }

    pub(crate) fn remove(&mut self, name: &SmolStr) {
        if let Some(before) = self.by_name.remove(name) {
            self.names.remove(name);
            self.images.update(name, before.images(), &[]);
            self.topology_cache.clear();
            reposition(&mut self.order, name.clone(), before.utilization(), None);
        }
    }

    /// Sets the total requests of a node's pods. Returns whether more is free now; `None` if the node does not exist.
    pub(crate) fn set_load(&mut self, name: &SmolStr, load: &NodeLoad) -> Option<bool> {
        let slot = self.by_name.get_mut(name)?;
        if slot.load == *load {
            return Some(false);
        }
        let (before, is_better) = (slot.utilization(), slot.has_more_capacity_with(load));
        slot.set_load(load.clone());
        reposition(&mut self.order, name.clone(), before, slot.utilization());
        Some(is_better)
    }

    /// Reserves or releases capacity for a pod that waits for preemption.
    pub(crate) fn set_reserved(&mut self, name: &SmolStr, requests: &Requests, is_held: bool) {
        if let Some(slot) = self.by_name.get_mut(name) {
            let before = slot.utilization();
            match is_held {
                true => slot.reserve(requests),
                false => slot.release(requests),
            }
            reposition(&mut self.order, name.clone(), before, slot.utilization());
        }
    }

    /// Returns the domains of each label among the nodes that have all of these labels.
    pub(super) fn topologies(&mut self, keys: &[&str]) -> Vec<TopologyInfo> {
        let wanted: Vec<String> = keys.iter().map(|key| (*key).to_owned()).collect();
        let slots = &self.by_name;
        let found = self.topology_cache.entry(wanted).or_insert_with(|| {
            let nodes = || slots.values().filter(|slot| slot.has_labels(keys));
            let count = nodes().count();
            let grouping = |key: &&str| {
                let values: BTreeSet<_> = nodes().filter_map(|slot| slot.label(key)).collect();
                TopologyInfo {
                    domains: values.len(),
                    is_by_node: values.len() == count,
                    has_all: count == slots.len(),
                }
            };
            keys.iter().map(grouping).collect()
        });
        found.clone()
    }

    /// Returns the nodes that a map names, each with its value.
    pub(super) fn join_by_name<'a, T>(
        &'a self,
        map: &'a BTreeMap<SmolStr, T>,
    ) -> impl Iterator<Item = (&'a NodeInfo, &'a T)> {
        map.iter()
            .filter_map(|(name, of)| Some((self.by_name.get(name)?, of)))
    }
}

/// Moves a node within the order by utilization. A utilization of `None` means that the node is not schedulable, and so not in the order.
pub(super) fn reposition(
    order: &mut BTreeSet<(Utilization, SmolStr)>,
    name: SmolStr,
    before: Option<Utilization>,
    now: Option<Utilization>,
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

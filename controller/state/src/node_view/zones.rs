//! The items for nodes' zones, used by Services that prefer endpoints in the client's zone.

use std::collections::BTreeSet;

use model::Kind;
use proto::node::v1::{Item, NodeZone, item};
use proto::v1::Node;

use super::versioned_item;
use crate::change::Change;
use crate::key::ObjectKey;
use crate::store::State;

/// The label with a node's zone.
pub(super) const ZONE: &str = "topology.kubernetes.io/zone";

/// Tracks the zone label of nodes.
#[derive(Debug, Default)]
pub(super) struct ZoneTracker {
    /// Nodes whose items must be recomputed.
    due: BTreeSet<ObjectKey>,
}

pub(super) fn zone(node: &Node) -> Option<&String> {
    node.metadata.as_ref()?.labels.get(ZONE)
}

impl ZoneTracker {
    pub(super) fn from_state(state: &State) -> Self {
        let nodes = state.entries(Kind::Node, None, None);
        Self {
            due: nodes.map(|(key, _)| key.clone()).collect(),
        }
    }

    pub(super) fn is_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub(super) fn observe(&mut self, change: &Change) {
        if change.kind() != Some(Kind::Node) {
            return;
        }
        let label = |object| model::object::meta(object).labels.get(ZONE);
        // Most changes of a Node are status reports.
        if change.before().map(label) != Some(label(change.object())) {
            self.due.extend(ObjectKey::from_object(change.object()));
        }
    }

    /// Returns the items that may have changed.
    pub(super) fn refresh(&mut self, state: &State) -> Vec<(String, Option<Item>)> {
        let due = std::mem::take(&mut self.due).into_iter();
        let items = due.map(|key| {
            let name = format!("Zone/{}", key.name());
            let zone = state.node(key.name()).and_then(zone).cloned();
            let item = zone.map(|zone| {
                let node = key.name().to_owned();
                versioned_item(name.clone(), item::Item::Zone(NodeZone { node, zone }))
            });
            (name, item)
        });
        items.collect()
    }
}

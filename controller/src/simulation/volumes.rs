//! The volumes on a node's disk: made for the first pod that has one, removed by an order.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::volume::Source;
use proto::v1::{BoundVolume, NodeVolume, Pod};
use rpc::v1::{Desired, item};

/// What a node's disk keeps of them.
#[derive(Default)]
pub(super) struct Volumes {
    there: BTreeSet<String>,
    removed: BTreeSet<String>,
    /// Uids of those that are to be removed, by the keys of their items.
    orders: BTreeMap<String, String>,
}

/// Those of a pod.
pub(super) fn of(pod: &Pod) -> Vec<BoundVolume> {
    let volumes = pod.spec.iter().flat_map(|spec| &spec.volumes);
    let bound = volumes.filter_map(|volume| match &volume.source {
        Some(Source::PersistentVolumeClaim(claim)) => claim.volume.clone(),
        _ => None,
    });
    bound.collect()
}

impl Volumes {
    /// Has one for a pod; else why a real node would not.
    pub(super) fn publish(&mut self, volume: &BoundVolume) -> Result<(), String> {
        let uid = &volume.uid;
        if !self.there.contains(uid) && (volume.made || self.removed.contains(uid)) {
            return Err(format!("the volume {uid}, which is not there"));
        }
        self.there.insert(uid.clone());
        Ok(())
    }

    pub(super) fn take_orders(&mut self, node: &str, desired: &Desired) {
        for item in &desired.items {
            if let Some(item::Item::Removal(removal)) = &item.item
                && removal.node == node
            {
                self.orders.insert(item.key.clone(), removal.uid.clone());
            }
        }
        let stands = |key: &String| match desired.items_complete {
            true => desired.item_keys.contains(key),
            false => !desired.removed_items.contains(key),
        };
        self.orders.retain(|key, _| stands(key));
    }

    /// Carries out the orders for those that no pod has, and tells what there is then.
    pub(super) fn tell(&mut self, is_held: impl Fn(&str) -> bool) -> Vec<NodeVolume> {
        for uid in self.orders.values().filter(|uid| !is_held(uid)) {
            self.there.remove(uid);
            self.removed.insert(uid.clone());
        }
        let removed = self.orders.values().filter(|uid| self.removed.contains(*uid));
        let all = removed
            .map(|uid| (uid, true))
            .chain(self.there.iter().map(|uid| (uid, false)));
        let told = all.map(|(uid, removed)| NodeVolume {
            uid: uid.clone(),
            removed,
            ..NodeVolume::default()
        });
        told.collect()
    }
}

//! The volumes on a simulated node. A volume is created for its first pod, and removed when the controllers request that in an item.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::volume::Source;
use proto::v1::{BoundVolume, NodeVolume, Pod};
use rpc::v1::{Desired, item};

/// The volume state on a node's disk.
#[derive(Default)]
pub(super) struct Volumes {
    present: BTreeSet<String>,
    removed: BTreeSet<String>,
    /// The uids of the volumes to remove, by item key.
    orders: BTreeMap<String, String>,
}

/// Returns the bound volumes of a pod.
pub(super) fn bound_volumes(pod: &Pod) -> Vec<BoundVolume> {
    let volumes = pod.spec.iter().flat_map(|spec| &spec.volumes);
    let bound = volumes.filter_map(|volume| match &volume.source {
        Some(Source::PersistentVolumeClaim(claim)) => claim.volume.clone(),
        _ => None,
    });
    bound.collect()
}

impl Volumes {
    /// Provides a volume for a pod. Fails where a real node would find the volume missing.
    pub(super) fn publish(&mut self, volume: &BoundVolume) -> Result<(), String> {
        let uid = &volume.uid;
        if !self.present.contains(uid) && (volume.made || self.removed.contains(uid)) {
            return Err(format!("the volume {uid}, which is not there"));
        }
        self.present.insert(uid.clone());
        Ok(())
    }

    pub(super) fn record_removals(&mut self, node: &str, desired: &Desired) {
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

    /// Removes the ordered volumes that no pod uses, and returns the status of all volumes.
    pub(super) fn report(&mut self, is_held: impl Fn(&str) -> bool) -> Vec<NodeVolume> {
        for uid in self.orders.values().filter(|uid| !is_held(uid)) {
            self.present.remove(uid);
            self.removed.insert(uid.clone());
        }
        let removed = self.orders.values().filter(|uid| self.removed.contains(*uid));
        let all = removed
            .map(|uid| (uid, true))
            .chain(self.present.iter().map(|uid| (uid, false)));
        let told = all.map(|(uid, removed)| NodeVolume {
            uid: uid.clone(),
            removed,
            ..NodeVolume::default()
        });
        told.collect()
    }
}

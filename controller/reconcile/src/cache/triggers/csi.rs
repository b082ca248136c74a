//! Finds the CSI volumes whose attachments a change may affect.

use std::collections::BTreeSet;

use model::{Kind, object};
use proto::v1::{Node, Object};
use state::State;
use state::key::ObjectKey;
use state::kinds::nodes::{is_lost, is_reset, out_of_service_taint};
use state::kinds::storage::attachments::{unique_name, volume_name, volumes_in_use};
use state::kinds::storage::claim_keys;
use state::record::PodRecord;

#[derive(Clone, Debug, Default)]
pub(in crate::cache) struct CsiTriggers {
    /// Claims, PersistentVolumes, Nodes and CSIDrivers, each standing for all of its volumes.
    objects: BTreeSet<ObjectKey>,
    /// Volumes by their name in `volumesInUse`.
    unique_names: BTreeSet<String>,
}

impl CsiTriggers {
    pub(super) fn is_empty(&self) -> bool {
        self.objects.is_empty() && self.unique_names.is_empty()
    }

    pub(super) fn record_pod(&mut self, key: &ObjectKey, pod: &PodRecord) {
        self.objects.extend(claim_keys(key, pod));
    }

    pub(in crate::cache) fn record_node(&mut self, name: &str) {
        self.objects.insert(ObjectKey::new(Kind::Node, "", name));
    }

    /// Records an object before and after its change. Returns whether a pod that waits for its volumes may fit a node now.
    pub(super) fn record(&mut self, key: &ObjectKey, sides: [Option<&Object>; 2]) -> bool {
        let versions = sides.into_iter().flatten();
        match key.kind {
            Kind::Node => self.record_node_change(key, sides.map(|side| object::of(side?))),
            Kind::PersistentVolume => {
                self.unique_names
                    .extend(versions.filter_map(|it| unique_name(object::of(it)?)));
                true
            }
            Kind::VolumeAttachment => {
                let volumes = versions.filter_map(|it| volume_name(object::of(it)?));
                self.objects
                    .extend(volumes.map(|name| ObjectKey::new(Kind::PersistentVolume, "", name)));
                sides[1].is_none()
            }
            Kind::CsiDriver => {
                self.objects.insert(key.clone());
                true
            }
            Kind::CsiNode => {
                self.record_node(key.name());
                true
            }
            Kind::CsiStorageCapacity => true,
            _ => false,
        }
    }

    fn record_node_change(&mut self, key: &ObjectKey, sides: [Option<&Node>; 2]) -> bool {
        let [was, is] = sides.map(|side| {
            let node = side?;
            let has_reported = node.status.as_ref().is_some_and(|status| status.csi_reports > 0);
            let proofs = (out_of_service_taint(node).is_some(), is_reset(node));
            Some((is_lost(node), proofs, has_reported))
        });
        if was != is {
            self.record_node(key.name());
        }
        let [old, new] = sides.map(|side| BTreeSet::from_iter(side.into_iter().flat_map(volumes_in_use)));
        self.unique_names
            .extend(old.symmetric_difference(&new).copied().cloned());
        !old.is_subset(&new)
    }

    /// Adds the affected PersistentVolumes, and the lost nodes whose pods wait because of them.
    pub(super) fn resolve(mut self, state: &State, due: &mut BTreeSet<ObjectKey>) {
        let names = &mut self.unique_names;
        for key in &self.objects {
            match key.kind {
                Kind::PersistentVolumeClaim => {
                    names.extend(state.csi_volume_of_claim(key).map(|it| it.unique_name))
                }
                Kind::Node => {
                    names.extend(state.csi_volumes_on(key.name()).map(|it| it.unique_name));
                    names.extend(
                        state
                            .node(key.name())
                            .into_iter()
                            .flat_map(volumes_in_use)
                            .cloned(),
                    );
                }
                Kind::CsiDriver => {
                    let volumes = state.entries(Kind::PersistentVolume, None, None);
                    let volumes = volumes.filter_map(|(_, record)| state.csi_volume(record.typed()?));
                    names.extend(
                        volumes
                            .filter(|it| it.driver == key.name())
                            .map(|it| it.unique_name),
                    );
                }
                _ => names.extend(state.volume(key.name()).and_then(unique_name)),
            }
        }
        for key in names.iter().flat_map(|name| state.volumes_with_unique_name(name)) {
            due.insert(key.clone());
            let volume = state.volume(key.name()).and_then(|it| state.csi_volume(it));
            let pods = volume.into_iter().flat_map(|it| it.pods());
            let lost = pods.filter(|(_, pod)| !state.is_node_alive(&pod.node));
            due.extend(lost.map(|(_, pod)| ObjectKey::new(Kind::Node, "", &pod.node)));
        }
    }
}

//! The relations between pods, claims, CSI volumes and nodes. With them, attaching a volume needs no scan of the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdSet;
use model::Kind;
use model::kinds::persistent_volume_claim::SELECTED_NODE_ANNOTATION;
use proto::v1::{PersistentVolume, PersistentVolumeClaim, VolumeAttachment};
use smol_str::SmolStr;

use super::attachments::{unique_name, volume_name, volumes_in_use};
use super::claim_keys;
use super::external::awaits_external_scheduler;
use super::protection::attributes_classes;
use crate::key::ObjectKey;
use crate::record::{PodRecord, Record};

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct StorageIndex {
    /// The bound, unfinished pods of each claim.
    pub(super) pods_by_claim: Relation<ObjectKey, ObjectKey>,
    /// The claim and the pod of the same pairs, by node.
    pub(super) claims_by_node: Relation<SmolStr, (ObjectKey, ObjectKey)>,
    /// The pods of each claim that another scheduler has yet to bind.
    pub(super) external_pods_by_claim: Relation<ObjectKey, ObjectKey>,
    /// Unbound claims, by the node that a scheduler has selected for them.
    pub(super) pending_claims_by_node: Relation<SmolStr, ObjectKey>,
    /// PersistentVolumes by their name in `volumesInUse`. Two PersistentVolumes can describe one CSI volume.
    pub(super) volumes_by_unique_name: Relation<SmolStr, ObjectKey>,
    /// Nodes by the entries of their `volumesInUse`.
    pub(super) nodes_by_unique_name: Relation<SmolStr, ObjectKey>,
    pub(super) attachments_by_volume: Relation<SmolStr, ObjectKey>,
    pub(super) attachments_by_node: Relation<SmolStr, ObjectKey>,
    /// The PersistentVolumes in the phase `Available`.
    pub(super) available_volumes: Relation<VolumePool, ObjectKey>,
    /// The claims and volumes that name each VolumeAttributesClass.
    pub(super) users_by_attributes_class: Relation<SmolStr, ObjectKey>,
}

/// The claims that an available volume can match.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum VolumePool {
    /// The claims of a StorageClass.
    Class(SmolStr),
    /// The claim with the namespace and the name in the volume's `claimRef`.
    Reserved(SmolStr, SmolStr),
}

fn pool_of(volume: &PersistentVolume) -> Option<VolumePool> {
    let spec = volume.spec.as_ref()?;
    (volume.status.as_ref()?.phase == "Available").then(|| match &spec.claim_ref {
        Some(claim) => VolumePool::Reserved(claim.namespace.as_str().into(), claim.name.as_str().into()),
        None => VolumePool::Class(spec.storage_class_name.as_str().into()),
    })
}

impl StorageIndex {
    pub(crate) fn update(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        let sides = [old, new];
        let entry = |name: &str| (SmolStr::from(name), key.clone());
        if matches!(key.kind, Kind::PersistentVolumeClaim | Kind::PersistentVolume) {
            self.users_by_attributes_class
                .update(sides, |record| match record {
                    Record::Whole(object) => attributes_classes(object).map(entry).collect(),
                    Record::Pod(_) => Vec::new(),
                });
            self.available_volumes
                .update(sides, |record| Some((pool_of(record.typed()?)?, key.clone())));
        }
        match key.kind {
            Kind::Pod => self.update_pod(key, sides.map(|side| side?.pod().map(Arc::as_ref))),
            Kind::PersistentVolumeClaim => self.pending_claims_by_node.update(sides, |record| {
                let claim = record.typed::<PersistentVolumeClaim>()?;
                let node = claim
                    .metadata
                    .as_ref()?
                    .annotations
                    .get(SELECTED_NODE_ANNOTATION)?;
                claim.spec.as_ref()?.volume_name.is_empty().then(|| entry(node))
            }),
            Kind::PersistentVolume => self
                .volumes_by_unique_name
                .update(sides, |record| Some(entry(&unique_name(record.typed()?)?))),
            Kind::Node => self.nodes_by_unique_name.update(sides, |record| {
                record
                    .node()
                    .into_iter()
                    .flat_map(volumes_in_use)
                    .map(|name| entry(name))
            }),
            Kind::VolumeAttachment => {
                self.attachments_by_volume
                    .update(sides, |record| Some(entry(volume_name(record.typed()?)?)));
                self.attachments_by_node.update(sides, |record| {
                    Some(entry(
                        &record.typed::<VolumeAttachment>()?.spec.as_ref()?.node_name,
                    ))
                });
            }
            _ => {}
        }
    }

    fn update_pod(&mut self, key: &ObjectKey, sides: [Option<&PodRecord>; 2]) {
        let pairs = |pod: &PodRecord| claim_keys(key, pod).into_iter().map(|claim| (claim, key.clone()));
        let external = sides.map(|side| side.filter(|pod| awaits_external_scheduler(pod)));
        if external.iter().any(Option::is_some) {
            self.external_pods_by_claim.update(external, pairs);
        }
        let sides = sides
            .map(|side| side.filter(|pod| pod.template.has_claims && pod.is_bound() && !pod.status.finished));
        match sides {
            [None, None] => return,
            [Some(old), Some(new)] if old.node == new.node && Arc::ptr_eq(&old.template, &new.template) => {
                return;
            }
            _ => {}
        }
        self.pods_by_claim.update(sides, pairs);
        self.claims_by_node
            .update(sides, |pod| pairs(pod).map(move |pair| (pod.node.clone(), pair)));
    }
}

/// A multimap. One ordered set of pairs needs far less memory than a set for each key. `None` is only the lower bound of a lookup.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Relation<K: Ord, V: Ord>(OrdSet<(K, Option<V>)>);

impl<K: Ord, V: Ord> Default for Relation<K, V> {
    fn default() -> Self {
        Self(OrdSet::new())
    }
}

impl<K: Ord + Clone, V: Ord + Clone> Relation<K, V> {
    pub(super) fn get(&self, key: K) -> impl Iterator<Item = &V> {
        let pairs = self.0.range::<_, (K, Option<V>)>((key.clone(), None)..);
        pairs.map_while(move |(other, value)| value.as_ref().filter(|_| *other == key))
    }

    /// Replaces the pairs of an object's old version with those of its new version.
    fn update<T, I: IntoIterator<Item = (K, V)>>(&mut self, sides: [Option<T>; 2], pairs: impl Fn(T) -> I) {
        let [old, new] = sides.map(|side| {
            BTreeSet::from_iter(
                side.into_iter()
                    .flat_map(&pairs)
                    .map(|(key, value)| (key, Some(value))),
            )
        });
        for pair in old.difference(&new) {
            self.0.remove(pair);
        }
        self.0.extend(new.difference(&old).cloned());
    }
}

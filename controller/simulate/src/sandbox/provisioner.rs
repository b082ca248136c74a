//! A simulated external-provisioner. A new volume has the topology of one node with the driver, and consumes the published capacity there.

use model::kinds::persistent_volume_claim::{SELECTED_NODE_ANNOTATION, STORAGE, requested_bytes};
use model::kinds::storage_class::allows_node;
use model::{Kind, object, quantity};
use proto::state::v1::Put;
use proto::state::v1::operation::Operation as Op;
use proto::v1::persistent_volume_spec::Source;
use proto::v1::{
    CsiNodeDriver, CsiPersistentVolumeSource, CsiStorageCapacity, NodeSelector, NodeSelectorRequirement,
    NodeSelectorTerm, Object, ObjectMeta, ObjectReference, PersistentVolume, PersistentVolumeClaim,
    PersistentVolumeSpec, Quantity, StorageClass, VolumeNodeAffinity,
};
use reconcile::scheduler::{registered_driver, sufficient_capacities};
use state::key::ObjectKey;
use state::kinds::storage::external::Provisioning;
use state::{BeforeAfter, Change};

use super::Sandbox;
use crate::SimulationError;

impl Sandbox<'_> {
    /// Only changed claims are provisioned. A claim that already waits for the real provisioner keeps waiting.
    pub(super) fn record_claim_change(&mut self, change: &Change) {
        if let BeforeAfter::Whole {
            after: Some(claim), ..
        } = change.before_after()
            && object::kind(claim) == Kind::PersistentVolumeClaim
        {
            self.changed_claims.extend(ObjectKey::from_object(claim));
        }
    }

    pub(super) fn provision_volumes(&mut self) -> Result<(), SimulationError> {
        for key in std::mem::take(&mut self.changed_claims) {
            for object in self.provisioner_writes(&key).into_iter().flatten() {
                self.apply_operation(Op::Put(Box::new(Put { object: Some(object) })))?;
            }
        }
        Ok(())
    }

    fn provisioner_writes(&self, key: &ObjectKey) -> Option<Vec<Object>> {
        let state = &self.state;
        let claim: &PersistentVolumeClaim = state
            .records()
            .get(key)
            .filter(|it| !it.is_terminating())?
            .typed()?;
        let Provisioning::NeedsVolume(class) = state.external_provisioning(claim)? else {
            return None;
        };
        let (selected, bytes) = (state.selected_node(claim), requested_bytes(claim.spec.as_ref()?)?);
        let pools = sufficient_capacities(state, class, claim);
        let mut lacks_capacity = false;
        let nodes = selected
            .into_iter()
            .chain(self.live_nodes().take_while(|_| selected.is_none()));
        for node in nodes.filter_map(|name| state.node(name)?.metadata.as_ref()) {
            let driver = state
                .find_typed("", &node.name)
                .and_then(|it| registered_driver(it, &class.provisioner));
            let Some(driver) = driver.filter(|_| allows_node(class, &node.labels)) else {
                continue;
            };
            let pool = pools
                .iter()
                .flatten()
                .find(|(topology, _)| topology.matches(&node.labels));
            lacks_capacity = pools.is_some() && pool.is_none();
            if !lacks_capacity {
                let mut writes = vec![object::from(new_volume(
                    claim,
                    class,
                    node_affinity(driver, node),
                )?)];
                writes.extend(pool.map(|(_, pool)| object::from(reduced_capacity(pool, bytes))));
                return Some(writes);
            }
        }
        // Like the real provisioner, return the claim to the scheduler.
        let mut claim = lacks_capacity.then(|| claim.clone())?;
        claim
            .metadata
            .as_mut()?
            .annotations
            .remove(SELECTED_NODE_ANNOTATION)?;
        Some(vec![object::from(claim)])
    }
}

fn new_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node_affinity: Option<VolumeNodeAffinity>,
) -> Option<PersistentVolume> {
    let (meta, spec) = (claim.metadata.clone()?, claim.spec.clone()?);
    let name = format!("simulated-{}", meta.uid);
    Some(PersistentVolume {
        metadata: Some(ObjectMeta {
            name: name.clone(),
            uid: name.clone(),
            ..ObjectMeta::default()
        }),
        spec: Some(PersistentVolumeSpec {
            capacity: [spec.resources?.requests.remove_entry(STORAGE)?].into(),
            access_modes: spec.access_modes,
            volume_mode: spec.volume_mode,
            volume_attributes_class_name: spec.volume_attributes_class_name,
            storage_class_name: class.metadata.as_ref()?.name.clone(),
            claim_ref: Some(ObjectReference {
                namespace: meta.namespace,
                name: meta.name,
                uid: meta.uid,
                ..ObjectReference::default()
            }),
            source: Some(Source::Csi(CsiPersistentVolumeSource {
                driver: class.provisioner.clone(),
                volume_handle: name,
                ..Default::default()
            })),
            node_affinity,
            ..PersistentVolumeSpec::default()
        }),
        ..PersistentVolume::default()
    })
}

/// Selects the nodes that have the same values as `node` for all topology keys of the driver.
fn node_affinity(driver: &CsiNodeDriver, node: &ObjectMeta) -> Option<VolumeNodeAffinity> {
    let requirements = driver.topology_keys.iter().filter_map(|key| {
        Some(NodeSelectorRequirement {
            key: key.clone(),
            operator: "In".to_owned(),
            values: vec![node.labels.get(key)?.clone()],
        })
    });
    let term = NodeSelectorTerm {
        match_expressions: requirements.collect(),
        ..NodeSelectorTerm::default()
    };
    (!term.match_expressions.is_empty()).then(|| VolumeNodeAffinity {
        required: Some(NodeSelector {
            node_selector_terms: vec![term],
        }),
    })
}

fn reduced_capacity(pool: &CsiStorageCapacity, used: i64) -> CsiStorageCapacity {
    let bytes = |size: Option<&Quantity>| Some(quantity::from_proto(size?).ok()?.bytes());
    let size = |bytes: i64| Quantity {
        text: bytes.to_string(),
    };
    let left = bytes(pool.capacity.as_ref()).map(|free| free.saturating_sub(used).max(0));
    let largest =
        bytes(pool.maximum_volume_size.as_ref()).map(|largest| largest.min(left.unwrap_or(largest)));
    CsiStorageCapacity {
        capacity: left.map(size),
        maximum_volume_size: largest.map(size),
        ..pool.clone()
    }
}

//! Claims whose StorageClass has an external provisioner.
//!
//! The protocol is Kubernetes' (design proposal "Volume Provisioning", and pkg/controller/volume/persistentvolume): the scheduler annotates a
//! claim with the node of its first pod, and the storage reconciler then annotates it with the provisioner's name. The provisioner creates a
//! PersistentVolume whose `claimRef` names the claim, and deletes that volume after it is released.

use std::collections::BTreeSet;

use model::kinds::persistent_volume_claim::SELECTED_NODE_ANNOTATION;
use model::kinds::storage_class::{allows_node, is_immediate};
use model::pod_spec::scheduler::external_scheduler;
use proto::v1::{PersistentVolumeClaim, StorageClass};

use crate::key::ObjectKey;
use crate::record::PodRecord;
use crate::store::State;

/// The progress of a claim that needs a volume from an external provisioner.
#[derive(Clone, Copy, Debug)]
pub enum Provisioning<'a> {
    /// The scheduler must select a node first.
    NeedsNode(&'a StorageClass),
    /// The provisioner must create the volume.
    NeedsVolume(&'a StorageClass),
}

/// Whether a pod has claims and waits for another scheduler to bind it.
pub fn awaits_external_scheduler(pod: &PodRecord) -> bool {
    pod.template.has_claims && !pod.is_bound() && pod.template.spec().and_then(external_scheduler).is_some()
}

impl State {
    /// Whether a pod that waits for another scheduler uses this claim.
    pub fn has_external_consumer(&self, claim: &ObjectKey) -> bool {
        let mut pods = self.indices.storage.external_pods_by_claim.get(claim.clone());
        pods.next().is_some()
    }

    /// Returns the existing node that a scheduler has selected for a claim.
    pub fn selected_node<'a>(&self, claim: &'a PersistentVolumeClaim) -> Option<&'a str> {
        let name = claim
            .metadata
            .as_ref()?
            .annotations
            .get(SELECTED_NODE_ANNOTATION)?;
        self.node(name).map(|_| name.as_str())
    }

    pub(super) fn provisioning_step<'a>(
        &self,
        claim: &PersistentVolumeClaim,
        class: &'a StorageClass,
    ) -> Provisioning<'a> {
        match is_immediate(class) || self.selected_node(claim).is_some() {
            true => Provisioning::NeedsVolume(class),
            false => Provisioning::NeedsNode(class),
        }
    }

    /// Returns the nodes that a class's `allowedTopologies` select; `None` if it allows all nodes.
    pub fn allowed_nodes(&self, class: &StorageClass) -> Option<BTreeSet<String>> {
        if class.allowed_topologies.is_empty() {
            return None;
        }
        let nodes = self.nodes().filter_map(|node| node.metadata.as_ref());
        let allowed = nodes.filter(|node| allows_node(class, &node.labels));
        Some(allowed.map(|node| node.name.clone()).collect())
    }
}

/// Explains why a claim waits for its provisioner.
pub(super) fn waiting_reason(class: &StorageClass) -> String {
    format!(
        "the external provisioner {} has not created its volume yet: check that the provisioner is running, and the claim's events",
        class.provisioner
    )
}

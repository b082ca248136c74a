//! The single-writer rule of CSI volumes: the conditions for attaching a volume to a node, and for detaching it.
//!
//! The reconciler, `ctl why` and Raft's apply evaluate the same functions, so a late command is rejected if its decision is no longer true.
//! Kubernetes decides in pkg/controller/volume/attachdetach/reconciler, which also detaches a mounted volume after a timeout. Bulkhead has
//! no such timeout: see docs/internals/volume-attachments.md.

use std::collections::BTreeSet;

use model::{Kind, csi};
use proto::v1::{CsiDriver, Node, PersistentVolume, PodSpec, VolumeAttachment};

use super::claim_names;
use crate::key::ObjectKey;
use crate::kinds::nodes::{is_reset, out_of_service_taint, watchdog_volumes};
use crate::record::PodRecord;
use crate::store::State;

/// A PersistentVolume of a CSI driver, in one state of the cluster.
#[derive(Clone)]
pub struct CsiVolume<'a> {
    state: &'a State,
    object: &'a PersistentVolume,
    /// The name of the PersistentVolume.
    pub name: &'a str,
    /// The name of the driver.
    pub driver: &'a str,
    handle: &'a str,
    /// The volume's name in `volumesInUse`.
    pub unique_name: String,
}

/// The evidence that a node cannot write to a volume after a detach, although it has not reported an unmount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceProof {
    /// An operator has declared that the node is powered off.
    OutOfService,
    /// The node's watchdog has reset the machine.
    Watchdog,
    /// The node is lost or deleted, and the detach itself revokes its access.
    RevokingDriver,
}

/// The reason why a volume must not be attached to a node now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttachBlocker<'a> {
    /// Another node has a VolumeAttachment, which may be terminating.
    #[error("the volume allows only one node, and is attached to {0}")]
    AttachedTo(&'a str),
    /// A node may have a mount from an attachment that no longer exists.
    #[error("node {0} has not reported that it has unmounted the volume")]
    MountedOn(&'a str),
}

/// The reason why a volume must not be detached from a node now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DetachBlocker<'a> {
    /// A pod on the node needs the volume.
    #[error("{0} uses the volume")]
    Pod(&'a ObjectKey),
    /// The node may still write.
    #[error("the node has not reported that it has unmounted the volume")]
    Mounted,
}

/// The effect of a pod's CSI volumes on its replacement after the loss of its node.
#[derive(Clone)]
pub enum Failover<'a> {
    /// The pod has no single-node CSI volume that its node may have mounted.
    Unaffected,
    /// The drivers can revoke the node's access to all such volumes.
    Revocable {
        /// The pod has no other claim, so a replacement cannot write beside it.
        covers_all_claims: bool,
    },
    /// The node's watchdog covers all such volumes that are not revocable, but may not have reset the machine yet.
    AwaitsReset,
    /// The watchdog has reset the machine. The pod does not run there, because it cannot start without its volumes.
    Reset,
    /// The node may keep writing to this volume.
    Unproven(CsiVolume<'a>),
}

impl<'a> CsiVolume<'a> {
    /// Whether the driver's volumes need a VolumeAttachment.
    pub fn is_attachable(&self) -> bool {
        csi::requires_attachment(self.state.csi_driver(self.driver))
    }

    /// Whether only one node may use the volume.
    pub fn is_single_node(&self) -> bool {
        csi::is_single_node(self.object)
    }

    /// Returns the key of the volume's VolumeAttachment for a node, which may not exist.
    pub fn attachment_key(&self, node: &str) -> ObjectKey {
        ObjectKey::new(
            Kind::VolumeAttachment,
            "",
            &csi::attachment_name(self.handle, self.driver, node),
        )
    }

    /// Returns the volume's VolumeAttachment for a node.
    pub fn attachment(&self, node: &str) -> Option<&'a VolumeAttachment> {
        self.state.records.get(&self.attachment_key(node))?.typed()
    }

    /// Returns the nodes that have a VolumeAttachment of the volume, through any PersistentVolume.
    pub fn attached_nodes(&self) -> BTreeSet<&'a str> {
        let state = self.state;
        let volumes = state.volumes_with_unique_name(&self.unique_name);
        let attachments = volumes.flat_map(|key| state.attachments_of(key.name()));
        attachments
            .filter_map(|it| Some(it.spec.as_ref()?.node_name.as_str()))
            .collect()
    }

    /// Returns the bound, unfinished pods that use the volume, through any PersistentVolume.
    pub fn pods(&self) -> Vec<(&'a ObjectKey, &'a PodRecord)> {
        let state = self.state;
        let claims = state
            .volumes_with_unique_name(&self.unique_name)
            .filter_map(|key| {
                let owner = state.volume(key.name())?.spec.as_ref()?.claim_ref.as_ref()?;
                let claim = ObjectKey::new(Kind::PersistentVolumeClaim, &owner.namespace, &owner.name);
                (state.csi_volume_of_claim(&claim)?.name == key.name()).then_some(claim)
            });
        let pods = claims.flat_map(|claim| state.indices.storage.pods_by_claim.get(claim));
        pods.filter_map(|key| Some((key, state.records.get(key)?.pod()?.as_ref())))
            .collect()
    }

    /// Whether a node may have mounted the volume. A Node that was deleted, or that has not reported since it joined again, is no evidence
    /// about its machine.
    pub fn may_be_mounted(&self, node: &str) -> bool {
        let status = self.state.node(node).and_then(|node| node.status.as_ref());
        status
            .is_none_or(|status| status.csi_reports == 0 || status.volumes_in_use.contains(&self.unique_name))
    }

    /// Whether a node has promised that its watchdog resets it if it keeps the volume without a lease.
    pub fn has_watchdog(&self, node: &str) -> bool {
        let mut covered = self.state.node(node).into_iter().flat_map(watchdog_volumes);
        self.is_attachable() && covered.any(|name| *name == self.unique_name)
    }

    /// Returns the proof that permits a detach while the volume may be mounted.
    pub fn fence_proof(&self, node: &str) -> Option<FenceProof> {
        if self.state.node(node).and_then(out_of_service_taint).is_some() {
            return Some(FenceProof::OutOfService);
        }
        if self.has_watchdog(node) && self.state.node(node).is_some_and(is_reset) {
            return Some(FenceProof::Watchdog);
        }
        (self.can_revoke(node) && !self.state.is_node_alive(node)).then_some(FenceProof::RevokingDriver)
    }

    /// Whether the driver would not be called for a detach, because the attacher has completed the attachment without a finalizer.
    /// kubernetes-csi/external-attacher does that for a driver without ControllerPublishVolume (its "trivial handler").
    pub fn detach_bypasses_driver(&self, node: &str) -> bool {
        self.attachment(node).is_some_and(|it| {
            it.status.as_ref().is_some_and(|status| status.attached)
                && it
                    .metadata
                    .as_ref()
                    .is_some_and(|meta| meta.finalizers.is_empty())
        })
    }

    /// Returns the nodes that still report the volume after its detach has begun. A new attachment would let the stale file system of such
    /// a node overwrite newer data, so no pod of the volume is bound there.
    pub fn nodes_with_stale_mount(&self) -> BTreeSet<&'a str> {
        if !self.is_attachable() {
            return BTreeSet::new();
        }
        let is_detached = |node: &&str| self.attachment(node).is_none_or(is_detaching);
        let mut nodes = BTreeSet::from_iter(self.reporting_nodes().filter(is_detached));
        // An agent also reports the volume while a pod waits for its attachment.
        if !nodes.is_empty() {
            for (_, pod) in self.pods() {
                nodes.remove(pod.node.as_str());
            }
        }
        nodes
    }

    /// Returns why no VolumeAttachment may be created for a node.
    pub fn attach_blocker(&self, node: &str) -> Option<AttachBlocker<'a>> {
        let stale = self.nodes_with_stale_mount();
        if let Some(own) = stale.get(node).copied() {
            return Some(AttachBlocker::MountedOn(own));
        }
        if !self.is_single_node() {
            return None;
        }
        if let Some(other) = self.attached_nodes().into_iter().find(|other| *other != node) {
            return Some(AttachBlocker::AttachedTo(other));
        }
        // A user has deleted the VolumeAttachment of such a node, or a cluster restore has lost it.
        let has_started_pod = |other: &str| {
            self.pods()
                .iter()
                .any(|(_, pod)| pod.node == other && has_started(pod))
        };
        self.reporting_nodes()
            .filter(|other| *other != node)
            .find(|other| match self.fence_proof(other) {
                None => stale.contains(other) || has_started_pod(other),
                // The pod would get a new attachment when its node returns, and its old mount would then overwrite newer data.
                Some(FenceProof::RevokingDriver) => has_started_pod(other),
                Some(FenceProof::OutOfService | FenceProof::Watchdog) => false,
            })
            .map(AttachBlocker::MountedOn)
    }

    /// Whether a node's VolumeAttachment is incomplete, and the CSIDriver no longer requires one. Such a driver usually has no attacher.
    /// Kubernetes also detaches a complete one (findAndRemoveDeletedPods), but a mounted file system may depend on that.
    pub fn has_obsolete_attachment(&self, node: &str) -> bool {
        let is_incomplete = |it: &VolumeAttachment| it.status.as_ref().is_none_or(|status| !status.attached);
        !self.is_attachable() && self.attachment(node).is_some_and(is_incomplete)
    }

    /// Returns why the VolumeAttachment of a node must stay.
    pub fn detach_blocker(&self, node: &str) -> Option<DetachBlocker<'a>> {
        if self.has_obsolete_attachment(node) {
            return None;
        }
        if let Some((key, _)) = self.pods().into_iter().find(|(_, pod)| pod.node == node) {
            return Some(DetachBlocker::Pod(key));
        }
        (self.may_be_mounted(node) && self.fence_proof(node).is_none()).then_some(DetachBlocker::Mounted)
    }

    /// Returns a pod that may have mounted a single-node volume without having reported its start. Only the VolumeAttachment then
    /// distinguishes its node from one that waits for the volume.
    pub fn starting_pod(&self, node: &str) -> Option<&'a ObjectKey> {
        let status = self.attachment(node)?.status.as_ref()?;
        let may_write = self.is_single_node()
            && status.attached
            && self.reporting_nodes().any(|other| other == node)
            && self.fence_proof(node) != Some(FenceProof::OutOfService);
        let mut pods = self.pods();
        pods.retain(|(_, pod)| pod.node == node);
        let (key, _) = pods.first()?;
        (may_write && !pods.iter().any(|(_, pod)| has_started(pod))).then_some(*key)
    }

    fn can_revoke(&self, node: &str) -> bool {
        self.is_revocable() && !self.detach_bypasses_driver(node)
    }

    /// A volume for many nodes is attached elsewhere without a detach, so a revocation would come too late to be a proof.
    fn is_revocable(&self) -> bool {
        self.is_single_node() && csi::detach_revokes_access(self.state.csi_driver(self.driver))
    }

    fn reporting_nodes(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let nodes = &self.state.indices.storage.nodes_by_unique_name;
        nodes.get(self.unique_name.as_str().into()).map(ObjectKey::name)
    }
}

impl State {
    /// Returns a CSIDriver.
    pub fn csi_driver(&self, name: &str) -> Option<&CsiDriver> {
        self.find_typed("", name)
    }

    /// Returns `None` if the volume has no CSI driver.
    pub fn csi_volume<'a>(&'a self, object: &'a PersistentVolume) -> Option<CsiVolume<'a>> {
        let source = csi::source(object)?;
        Some(CsiVolume {
            state: self,
            object,
            name: &object.metadata.as_ref()?.name,
            driver: &source.driver,
            handle: &source.volume_handle,
            unique_name: unique_name(object)?,
        })
    }

    /// Returns the CSI volume to which a claim is bound.
    pub fn csi_volume_of_claim(&self, claim: &ObjectKey) -> Option<CsiVolume<'_>> {
        self.csi_volume(self.bound_volume(self.records.get(claim)?.typed()?)?)
    }

    /// Returns the CSI volume that a VolumeAttachment names.
    pub fn csi_volume_of_attachment(&self, attachment: &VolumeAttachment) -> Option<CsiVolume<'_>> {
        self.csi_volume(self.volume(volume_name(attachment)?)?)
    }

    /// Returns the CSI volumes of a pod's bound claims.
    pub fn csi_volumes_of(&self, pod: &ObjectKey, spec: &PodSpec) -> Vec<CsiVolume<'_>> {
        let claims = claim_names(spec, pod.name()).into_iter();
        claims
            .filter_map(|name| self.csi_volume(self.bound_volume(self.claim(pod.namespace(), &name)?)?))
            .collect()
    }

    /// Returns the CSI volumes that a node's pods use or that are attached to it, with duplicates.
    pub fn csi_volumes_on<'a>(&'a self, node: &str) -> impl Iterator<Item = CsiVolume<'a>> + use<'a> {
        let index = &self.indices.storage;
        let used = index
            .claims_by_node
            .get(node.into())
            .filter_map(|(claim, _)| self.csi_volume_of_claim(claim));
        let attached = index.attachments_by_node.get(node.into());
        used.chain(attached.filter_map(|key| self.csi_volume_of_attachment(self.records.get(key)?.typed()?)))
    }

    /// Returns the unbound claims for which a scheduler has selected a node.
    pub fn pending_claims_on<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a ObjectKey> + use<'a> {
        self.indices.storage.pending_claims_by_node.get(node.into())
    }

    /// Returns an upper bound on the number of [`State::csi_volumes_on`] and [`State::pending_claims_on`], without reading an object.
    pub fn volume_count_bound(&self, node: &str) -> usize {
        let index = &self.indices.storage;
        index.claims_by_node.get(node.into()).count()
            + index.attachments_by_node.get(node.into()).count()
            + self.pending_claims_on(node).count()
    }

    /// Returns the PersistentVolumes for an entry of `volumesInUse`.
    pub fn volumes_with_unique_name<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = &'a ObjectKey> + use<'a> {
        self.indices.storage.volumes_by_unique_name.get(name.into())
    }

    /// Returns the VolumeAttachments that name a PersistentVolume.
    pub fn attachments_of<'a>(
        &'a self,
        volume: &str,
    ) -> impl Iterator<Item = &'a VolumeAttachment> + use<'a> {
        let keys = self.indices.storage.attachments_by_volume.get(volume.into());
        keys.filter_map(|key| self.records.get(key)?.typed())
    }

    /// Whether a VolumeAttachment blocks the removal of a PersistentVolume. The attacher needs the volume's handle for the detach.
    pub fn is_attached(&self, volume: &PersistentVolume) -> bool {
        self.csi_volume(volume)
            .is_some_and(|volume| self.attachments_of(volume.name).next().is_some())
    }

    /// Classifies a bound pod by its CSI volumes. Ephemeral volumes do not count, because a replacement gets new ones.
    pub fn failover(&self, key: &ObjectKey, pod: &PodRecord) -> Failover<'_> {
        let Some(spec) = pod
            .template
            .spec()
            .filter(|_| pod.template.has_claims && !pod.status.finished)
        else {
            return Failover::Unaffected;
        };
        let (mut has_revocable, mut covers_all_claims) = (false, true);
        let (mut mounts_covered_volume, mut needs_watchdog) = (false, false);
        for name in super::lasting_claim_names(spec, key.name()) {
            let claim = ObjectKey::new(Kind::PersistentVolumeClaim, key.namespace(), &name);
            match self.csi_volume_of_claim(&claim).filter(CsiVolume::is_single_node) {
                Some(volume) if volume.can_revoke(&pod.node) => {
                    has_revocable = true;
                    mounts_covered_volume |= volume.has_watchdog(&pod.node) && mounts_claim(spec, key, &name);
                }
                Some(volume) if volume.has_watchdog(&pod.node) => {
                    needs_watchdog = true;
                    mounts_covered_volume |= mounts_claim(spec, key, &name);
                }
                // Without an attachment, nothing would stop a node that returns and mounts the volume before the pod's removal.
                Some(volume) if !volume.is_attachable() || volume.may_be_mounted(&pod.node) => {
                    return Failover::Unproven(volume);
                }
                Some(_) | None => covers_all_claims = false,
            }
        }
        let has_reset = self.node(&pod.node).is_some_and(is_reset);
        // A pod that only lists a covered volume restarts from the ledger after the reset.
        if mounts_covered_volume && has_reset {
            return Failover::Reset;
        }
        if needs_watchdog && !has_reset {
            return Failover::AwaitsReset;
        }
        match has_revocable {
            true => Failover::Revocable { covers_all_claims },
            false => Failover::Unaffected,
        }
    }
}

/// Returns the name of a CSI volume in `volumesInUse`.
pub fn unique_name(volume: &PersistentVolume) -> Option<String> {
    csi::source(volume).map(|source| csi::unique_volume_name(&source.driver, &source.volume_handle))
}

/// Returns the name of a VolumeAttachment's PersistentVolume.
pub fn volume_name(attachment: &VolumeAttachment) -> Option<&str> {
    attachment
        .spec
        .as_ref()?
        .source
        .as_ref()?
        .persistent_volume_name
        .as_deref()
}

/// Whether the deletion of a VolumeAttachment has begun.
pub fn is_detaching(attachment: &VolumeAttachment) -> bool {
    attachment
        .metadata
        .as_ref()
        .is_some_and(|meta| meta.deletion_timestamp.is_some())
}

/// Returns a node's `status.volumesInUse`.
pub fn volumes_in_use(node: &Node) -> &[String] {
    node.status.as_ref().map_or(&[], |status| &status.volumes_in_use)
}

/// Whether a pod has a sandbox or a container, both of which follow its mounts. The phase is still Pending while init containers write.
fn has_started(pod: &PodRecord) -> bool {
    let status = pod.status.decoded();
    let has_own_address = !status.pod_ip.is_empty() && status.pod_ip != status.host_ip;
    // The agent adds this condition when it has inspected the first container.
    let is_inspected = status.conditions.iter().any(|it| it.r#type == "Isolated");
    status.phase == "Running" || has_own_address || is_inspected
}

/// Whether a pod cannot start without a claim. Ephemeral containers do not count, because a lost node may not have received them.
fn mounts_claim(spec: &PodSpec, pod: &ObjectKey, claim: &str) -> bool {
    let is_used = |volume: &str| {
        let mut containers = spec.init_containers.iter().chain(&spec.containers);
        containers.any(|container| {
            container.volume_mounts.iter().any(|it| it.name == volume)
                || container.volume_devices.iter().any(|it| it.name == volume)
        })
    };
    let mut volumes = spec.volumes.iter();
    volumes
        .any(|it| super::claim_name_of(it, pod.name()).is_some_and(|name| name == claim) && is_used(&it.name))
}

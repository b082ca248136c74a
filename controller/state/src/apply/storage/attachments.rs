//! Rejects commands that would give a CSI volume a second writer. Their proposer may have seen an older state.

use model::object;
use proto::v1::{Object, PodSpec, VolumeAttachment};

use crate::apply::{ApplyContext, Rejection, RejectionReason, reject};
use crate::key::ObjectKey;
use crate::kinds::storage::attachments::AttachBlocker;
use crate::record::Record;

impl ApplyContext {
    /// Checks a new object, if it is a VolumeAttachment.
    pub(in crate::apply) fn check_attach(&self, key: &ObjectKey, new: &Object) -> Result<(), Rejection> {
        let blocker = object::of::<VolumeAttachment>(new).and_then(|attachment| {
            self.state
                .csi_volume_of_attachment(attachment)?
                .attach_blocker(&attachment.spec.as_ref()?.node_name)
        });
        blocker.map_or(Ok(()), |why| {
            reject(
                RejectionReason::Conflict,
                format!("{key} cannot be created: {why}"),
            )
        })
    }

    /// Checks a client's deletion of an object, if it is a VolumeAttachment. As in Kubernetes, the volume may be in use.
    pub(in crate::apply) fn check_forced_detach(
        &self,
        key: &ObjectKey,
        record: &Record,
    ) -> Result<(), Rejection> {
        let pod = record.typed::<VolumeAttachment>().and_then(|attachment| {
            self.state
                .csi_volume_of_attachment(attachment)?
                .starting_pod(&attachment.spec.as_ref()?.node_name)
        });
        pod.map_or(Ok(()), |pod| {
            reject(
                RejectionReason::Forbidden,
                format!("{key} cannot be deleted while {pod} is mounting the volume; delete the pod instead"),
            )
        })
    }

    /// Checks a reconciler's removal of an object, if it is a VolumeAttachment.
    pub(in crate::apply) fn check_detach(&self, key: &ObjectKey, record: &Record) -> Result<(), Rejection> {
        let attachment = record
            .typed::<VolumeAttachment>()
            .filter(|_| !record.is_terminating());
        let blocker = attachment.and_then(|attachment| {
            self.state
                .csi_volume_of_attachment(attachment)?
                .detach_blocker(&attachment.spec.as_ref()?.node_name)
        });
        blocker.map_or(Ok(()), |why| {
            reject(
                RejectionReason::Conflict,
                format!("{key} cannot be removed: {why}"),
            )
        })
    }

    /// Checks that the node of a new binding has no stale mount of the pod's volumes, and that no machine from before a restore can have one.
    pub(super) fn check_stale_mounts(
        &self,
        pod: &ObjectKey,
        spec: &PodSpec,
        node: &str,
    ) -> Result<(), Rejection> {
        let volumes = self.state.csi_volumes_of(pod, spec);
        if let Some(why) = volumes.iter().find_map(|it| self.state.restore_hold_reason(it)) {
            return reject(RejectionReason::Conflict, format!("{pod} cannot be bound: {why}"));
        }
        let Some(volume) = volumes
            .iter()
            .find(|volume| volume.nodes_with_stale_mount().contains(node))
        else {
            return Ok(());
        };
        let message = format!(
            "{pod} cannot be bound: pv/{}: {}",
            volume.name,
            AttachBlocker::MountedOn(node)
        );
        reject(RejectionReason::Conflict, message)
    }
}

//! Keeps pods away from single-node CSI volumes after a cluster restore, or the recovery of a lost quorum.
//!
//! In the lost history, any volume may have moved, even to a machine that the state does not list, and the old cluster may still run. No report
//! of a known node can disprove that, so an operator must release the hold. Until then, no pod is bound, and no bound pod gets
//! the permission to mount. Existing mounts stay.

use model::csi::{RESTORE_HOLD_ANNOTATION, RESTORE_HOLD_NAMESPACE};
use model::{Kind, csi, object};
use proto::v1::{CsiNode, Object, ObjectMeta};

use super::attachments::CsiVolume;
use crate::key::ObjectKey;
use crate::store::State;

impl State {
    /// Returns the objects that get the annotation. A state without CSI objects has none.
    pub(crate) fn objects_with_restore_hold(&self) -> Vec<(ObjectKey, Object)> {
        let all = |kind| self.entries(kind, None, None);
        let mut nodes = all(Kind::CsiNode).filter_map(|(_, it)| it.typed::<CsiNode>()?.spec.as_ref());
        let has_driver = all(Kind::CsiDriver).next().is_some() || nodes.any(|it| !it.drivers.is_empty());
        if !has_driver
            && !all(Kind::PersistentVolume).any(|(_, it)| it.typed().and_then(csi::source).is_some())
        {
            return Vec::new();
        }
        let namespace = all(Kind::Namespace).filter(|(key, _)| key.name() == RESTORE_HOLD_NAMESPACE);
        let held = namespace.chain(all(Kind::VolumeAttachment)).map(|(key, record)| {
            let mut object = record.object(key);
            let annotations = &mut object::meta_mut(&mut object).annotations;
            annotations.insert(RESTORE_HOLD_ANNOTATION.to_owned(), "true".to_owned());
            (key.clone(), object)
        });
        held.collect()
    }

    /// Whether an operator has yet to release the hold.
    pub fn holds_csi_volumes(&self) -> bool {
        self.namespace(RESTORE_HOLD_NAMESPACE)
            .and_then(|it| it.metadata.as_ref())
            .is_some_and(has_restore_hold)
    }

    /// Returns why no pod of this volume may be bound or mount it.
    pub fn restore_hold_reason(&self, volume: &CsiVolume) -> Option<String> {
        if !volume.is_single_node() {
            return None;
        }
        if self.holds_csi_volumes() {
            return Some(format!(
                "the cluster was restored or recovered, and an old machine may still write to the volume: {}",
                csi::restore_hold_instructions()
            ));
        }
        // The status of such an attachment is outdated: its device may belong to another volume by now.
        let node = volume.attached_nodes().into_iter().find(|node| {
            volume
                .attachment(node)
                .and_then(|it| it.metadata.as_ref())
                .is_some_and(has_restore_hold)
        })?;
        Some(format!(
            "its VolumeAttachment from before the restore or recovery is not detached yet: delete the volume's pods on node {node}; \
             if that node cannot rejoin, power it off and delete the VolumeAttachment"
        ))
    }
}

/// Whether an object has the annotation of a cluster restore.
pub fn has_restore_hold(meta: &ObjectMeta) -> bool {
    meta.annotations.contains_key(RESTORE_HOLD_ANNOTATION)
}

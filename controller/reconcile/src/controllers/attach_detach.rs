//! Creates and deletes the VolumeAttachments of a CSI volume. The driver's attacher executes them, and its finalizer keeps a
//! VolumeAttachment until the detach is complete. The rules are in [`state::kinds::storage::attachments`].

use std::collections::BTreeSet;

use model::object;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{Precondition, Put, Remove};
use proto::v1::{ObjectMeta, VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec};
use state::event::EventSubject;
use state::identity;
use state::key::ObjectKey;
use state::kinds::storage::attachments::{CsiVolume, FenceProof, is_detaching};

use super::fencing::KILL_MARGIN_MS;
use super::{Lease, ReconcileContext, ReconcileResult, ReplacementMode, expect_absent};
use crate::scheduler::has_csi_driver;

/// Reconciles a PersistentVolume.
pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let object = view.state.volume(key.name());
    let Some((volume, meta)) = object.and_then(|it| view.state.csi_volume(it).zip(it.metadata.as_ref()))
    else {
        return result;
    };
    let subject = EventSubject {
        key,
        uid: &meta.uid,
        version: &meta.resource_version,
        now: view.now,
    };
    let pods = volume.pods();
    let needed = BTreeSet::from_iter(pods.iter().map(|(_, pod)| pod.node.as_str()));
    let mut attached = volume.attached_nodes();
    for node in &attached {
        if !needed.contains(node) || volume.has_obsolete_attachment(node) {
            detach(&mut result, view, subject, &volume, node);
        }
    }
    if !volume.is_attachable() {
        return result;
    }
    for (pod_key, pod) in pods {
        let node = pod.node.as_str();
        if attached.contains(node) || !pod.is_active() || !view.state.is_node_alive(node) {
            continue;
        }
        // Another scheduler may have chosen a node without the driver. Such a node sends no report that would permit the detach.
        if !has_csi_driver(view.state, node, volume.driver) {
            continue;
        }
        // The pod may use the volume through another PersistentVolume, whose attributes and Secrets the attacher then needs.
        let mut own = pod
            .template
            .spec()
            .into_iter()
            .flat_map(|spec| view.state.csi_volumes_of(pod_key, spec));
        if !own.any(|it| it.name == volume.name)
            || volume.attachment(node).is_some()
            || volume.attach_blocker(node).is_some()
        {
            continue;
        }
        let new = volume.attachment_key(node);
        let pod_exists = Precondition {
            key: Some(pod_key.to_proto()),
            expect: Some(Expect::Uid(pod.uid.as_ref().to_owned())),
        };
        let object = Some(object::from(new_attachment(
            &new,
            &volume,
            node,
            view.state.revision(),
        )));
        result.add_step(
            vec![expect_absent(new.to_proto()), pod_exists],
            vec![Op::Put(Box::new(Put { object }))],
            Vec::new(),
        );
        result.changed.push(new);
        attached.insert(node);
        if volume.is_single_node() {
            break;
        }
    }
    result
}

/// Deletes the VolumeAttachment of a node whose pods do not need it, once that is safe.
fn detach(
    result: &mut ReconcileResult,
    view: &ReconcileContext,
    subject: EventSubject,
    volume: &CsiVolume,
    node: &str,
) {
    let attachment = volume.attachment(node).filter(|it| !is_detaching(it));
    let Some(meta) = attachment.and_then(|it| it.metadata.as_ref()) else {
        return;
    };
    let mut events = Vec::new();
    if volume.may_be_mounted(node) && !volume.has_obsolete_attachment(node) {
        let why = match volume.fence_proof(node) {
            Some(FenceProof::OutOfService) => "the node is out of service",
            Some(FenceProof::Watchdog) => "the node's watchdog has reset it",
            Some(FenceProof::RevokingDriver) if is_fenced(result, view, node) => {
                "the node is lost, and the driver revokes its access"
            }
            Some(FenceProof::RevokingDriver) | None => return,
        };
        let message = format!("Detaching the volume from {node} without an unmount: {why}");
        events.push(subject.warning("ForcedDetach", message));
    }
    let key = volume.attachment_key(node);
    result.add_operation(
        Op::Remove(Remove {
            key: Some(key.to_proto()),
            uid: meta.uid.clone(),
        }),
        events,
    );
    result.changed.push(key);
}

/// Whether a node's lease has expired by its own clock too. The node controller has already waited for the grace periods of the pods.
fn is_fenced(result: &mut ReconcileResult, view: &ReconcileContext, node: &str) -> bool {
    if view.state.node(node).is_none() {
        return true;
    }
    let (
        Some(Lease::Lost {
            past_ms, drift_ms, ..
        }),
        ReplacementMode::Active,
    ) = (view.leases.get(node), view.replacement)
    else {
        return false;
    };
    let left = KILL_MARGIN_MS + drift_ms - past_ms;
    result.requeue((left > 0).then(|| view.now.saturating_add(left)));
    left <= 0
}

fn new_attachment(key: &ObjectKey, volume: &CsiVolume, node: &str, revision: u64) -> VolumeAttachment {
    VolumeAttachment {
        metadata: Some(ObjectMeta {
            name: key.name().to_owned(),
            uid: identity::uid(&["attachment", key.name(), &revision.to_string()]),
            ..ObjectMeta::default()
        }),
        spec: Some(VolumeAttachmentSpec {
            attacher: volume.driver.to_owned(),
            source: Some(VolumeAttachmentSource {
                persistent_volume_name: Some(volume.name.to_owned()),
                inline_volume_spec: None,
            }),
            node_name: node.to_owned(),
        }),
        ..VolumeAttachment::default()
    }
}

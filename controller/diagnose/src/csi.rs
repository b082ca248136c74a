//! Diagnoses CSI volumes: attachments, failover, expansion and reclaiming.

use model::csi::{DETACH_REVOKES_ACCESS_ANNOTATION, OUT_OF_SERVICE_TAINT};
use model::kinds::persistent_volume::RETAIN;
use model::kinds::persistent_volume_claim::{STORAGE, requested_bytes};
use model::{Kind, quantity};
use proto::v1::{PersistentVolume, PersistentVolumeClaim, Pod, VolumeAttachment};
use state::key::ObjectKey;
use state::kinds::nodes::out_of_service_taint;
use state::kinds::storage::attachments::{AttachBlocker, CsiVolume, DetachBlocker, Failover, is_detaching};
use state::record::{PodRecord, controller_ref};

use crate::{Cause, Diagnoser, Severity, cause, condition, format_names};

impl Diagnoser<'_> {
    /// Explains why the volumes of a bound pod are not attached to its node.
    pub(crate) fn pending_attachments(&self, subject: &str, pod: &Pod) -> Vec<Cause> {
        let Some(((key, record), spec)) = self.stored_pod(pod).zip(pod.spec.as_ref()) else {
            return Vec::new();
        };
        if !record.is_active() || !self.state.is_node_alive(&record.node) {
            return Vec::new();
        }
        let volumes = self
            .state
            .csi_volumes_of(&key, spec)
            .into_iter()
            .filter(CsiVolume::is_attachable);
        volumes
            .flat_map(|volume| self.pending_attachment(subject, &volume, &record.node))
            .collect()
    }

    /// Explains why a pod with CSI volumes is still bound to its lost node.
    pub(crate) fn diagnose_failover(&self, subject: &str, pod: &Pod) -> Option<Cause> {
        let (key, record) = self.stored_pod(pod)?;
        let node = record.node.as_str();
        if self.state.is_node_alive(node) {
            return None;
        }
        let is_tainted = out_of_service_taint(self.state.node(node)?).is_some();
        let owner = controller_ref(record.template.owners()).and_then(|owner| Kind::from_name(&owner.kind));
        let is_managed = owner.is_some_and(|kind| kind.creates_pods()) && record.pinned_node.is_none();
        let waiting = |reason, message: String| cause(Severity::Waiting, subject, reason, message);
        Some(match self.state.failover(&key, record) {
            Failover::Unaffected => return None,
            _ if self.state.has_node_local_data(&key, record) => waiting(
                "NodeLost",
                format!("it cannot move: only {node} matches the nodeAffinity of its volume"),
            ),
            _ if is_tainted => waiting(
                "NodeLost",
                format!("{node} is out of service; the pod is removed unless it tolerates that taint"),
            ),
            Failover::Unproven(volume) => self.missing_proof(subject, &volume, node),
            Failover::AwaitsReset => awaits_reset(subject, node),
            Failover::Reset if !is_managed => waiting(
                "NodeLost",
                format!("the watchdog has reset {node}, but no built-in controller replaces the pod"),
            )
            .hint(format!("after `ctl delete {subject}`, its volumes are detached")),
            Failover::Reset => waiting(
                "AwaitsFence",
                format!(
                    "the watchdog has reset {node}; the pod is replaced after its tolerations and any at-most-once fence expire, \
                     but not while most nodes are lost"
                ),
            ),
            Failover::Revocable { .. } if !is_managed => waiting(
                "NodeLost",
                format!("no built-in controller replaces it, so its volumes stay on {node}"),
            )
            .hint(format!(
                "after `ctl delete {subject}`, the driver revokes that node's access"
            )),
            Failover::Revocable {
                covers_all_claims: false,
            } if record.ordinal.is_some() && !record.template.fenced => {
                let message =
                    format!("{node} may still write to a claim whose driver cannot revoke its access");
                cause(Severity::Error, subject, "NoProofOfFence", message).hint(taint_hint(node))
            }
            Failover::Revocable { .. } => waiting(
                "AwaitsFence",
                format!(
                    "it is replaced after the fence of {node} and its own tolerations expire; the driver then revokes that node's access"
                ),
            ),
        })
    }

    pub(crate) fn diagnose_attachment(&self, subject: &str, attachment: &VolumeAttachment) -> Vec<Cause> {
        let unneeded = || {
            let volume = self.state.csi_volume_of_attachment(attachment)?;
            let node = &attachment.spec.as_ref()?.node_name;
            let is_needed = matches!(volume.detach_blocker(node), Some(DetachBlocker::Pod(_)));
            (!is_needed).then(|| self.pending_release(subject, &volume, node))
        };
        attacher_progress(subject, attachment)
            .or_else(unneeded)
            .into_iter()
            .collect()
    }

    /// Diagnoses a bound or released CSI volume, for itself or for its claim. Returns `None` for any other volume.
    pub(crate) fn diagnose_csi_volume(&self, subject: &str, object: &PersistentVolume) -> Option<Vec<Cause>> {
        let volume = self.state.csi_volume(object)?;
        let driver = volume.driver;
        let attachments = self.state.attachments_of(volume.name);
        let mut causes = Vec::from_iter(attachments.flat_map(|it| self.diagnose_attachment(subject, it)));
        let is_terminating = object.metadata.as_ref()?.deletion_timestamp.is_some();
        match object.status.as_ref()?.phase.as_str() {
            "Bound" if is_terminating => {
                let message = format!(
                    "pv/{} is deleted once its claim is deleted, and cannot be attached again",
                    volume.name
                );
                causes.push(cause(Severity::Waiting, subject, "InUse", message));
            }
            "Bound" if causes.is_empty() => {
                let nodes = Vec::from_iter(volume.attached_nodes().into_iter().map(str::to_owned));
                let attached = match nodes.as_slice() {
                    [] => String::new(),
                    nodes => format!("; it is attached to {}", format_names(nodes)),
                };
                causes.push(cause(
                    Severity::Info,
                    subject,
                    "Fine",
                    format!("the CSI driver {driver} manages its data{attached}"),
                ));
            }
            "Released" if object.spec.as_ref()?.persistent_volume_reclaim_policy != RETAIN => {
                let message = format!(
                    "its claim was deleted, and the provisioner of {driver} has not deleted the volume yet"
                );
                causes.push(
                    cause(Severity::Waiting, subject, "Removing", message).hint(sidecar_hint("provisioner")),
                );
            }
            _ if causes.is_empty() && !is_terminating => return None,
            _ => {}
        }
        Some(causes)
    }

    /// Diagnoses a claim that is bound to a CSI volume.
    pub(crate) fn diagnose_csi_claim(
        &self,
        subject: &str,
        claim: &PersistentVolumeClaim,
    ) -> Option<Vec<Cause>> {
        let mut causes = self.diagnose_csi_volume(subject, self.state.bound_volume(claim)?)?;
        for pending in pending_expansion(subject, claim)
            .into_iter()
            .chain(pending_modification(subject, claim))
        {
            causes.retain(|cause| cause.severity != Severity::Info);
            causes.push(pending);
        }
        Some(causes)
    }

    fn stored_pod(&self, pod: &Pod) -> Option<(ObjectKey, &PodRecord)> {
        let meta = pod.metadata.as_ref()?;
        let key = ObjectKey::new(Kind::Pod, &meta.namespace, &meta.name);
        let record = self.state.records().get(&key)?.pod()?;
        Some((key, record.as_ref()))
    }

    fn pending_attachment(&self, subject: &str, volume: &CsiVolume, node: &str) -> Vec<Cause> {
        if let Some(attachment) = volume.attachment(node) {
            return attacher_progress(subject, attachment).into_iter().collect();
        }
        if !reconcile::scheduler::has_csi_driver(self.state, node, volume.driver) {
            let message = format!(
                "pv/{} is attached once {} has registered on {node}",
                volume.name, volume.driver
            );
            return vec![cause(Severity::Waiting, subject, "Attaching", message)];
        }
        let Some(blocker) = volume.attach_blocker(node) else {
            let message = format!("pv/{} is about to be attached to {node}", volume.name);
            return vec![cause(Severity::Waiting, subject, "Attaching", message)];
        };
        let (AttachBlocker::AttachedTo(other) | AttachBlocker::MountedOn(other)) = blocker;
        let detach = volume.attachment(other).filter(|it| is_detaching(it));
        vec![
            cause(
                Severity::Waiting,
                subject,
                "MultiAttach",
                format!("pv/{}: {blocker}", volume.name),
            ),
            detach
                .and_then(|it| attacher_progress(subject, it))
                .unwrap_or_else(|| self.pending_release(subject, volume, other)),
        ]
    }

    /// Explains why the detach of a volume from a node has not begun.
    fn pending_release(&self, subject: &str, volume: &CsiVolume, node: &str) -> Cause {
        let name = volume.name;
        let waiting = |reason, message: String| cause(Severity::Waiting, subject, reason, message);
        match volume.detach_blocker(node) {
            Some(_) if !self.state.is_node_alive(node) && volume.fence_proof(node).is_none() => match volume.has_watchdog(node) {
                true => awaits_reset(subject, node),
                false => self.missing_proof(subject, volume, node),
            },
            // The pod is not named, because another PersistentVolume may give the same volume to another namespace.
            Some(DetachBlocker::Pod(_)) => waiting("VolumeInUse", format!("a pod on {node} uses pv/{name}"))
                .hint("delete that pod; a Deployment with such a volume needs one replica and `strategy: {type: Recreate}`"),
            Some(DetachBlocker::Mounted) => waiting("VolumeInUse", format!("{node} has not unmounted pv/{name} yet"))
                .hint(format!("check that the driver {} is running on {node}", volume.driver)),
            None if volume.may_be_mounted(node) => {
                waiting("AwaitsFence", format!("pv/{name} is detached once {node} is fenced, but not while most nodes are lost"))
            }
            None => waiting("Detaching", format!("pv/{name} is about to be detached from {node}")),
        }
    }

    fn missing_proof(&self, subject: &str, volume: &CsiVolume, node: &str) -> Cause {
        let mut hint = match self.state.node(node) {
            Some(_) => taint_hint(node),
            None => format!(
                "power off the machine, then run `ctl delete volumeattachment/{}`",
                volume.attachment_key(node).name()
            ),
        };
        if volume.detach_bypasses_driver(node) && volume.is_single_node() {
            hint.push_str(&format!(
                ". Automatic failover needs the agents' --watchdog. {DETACH_REVOKES_ACCESS_ANNOTATION} has no effect: the \
                 VolumeAttachment has no finalizer, so a detach would not call the driver"
            ));
        } else if volume.is_attachable() && volume.is_single_node() {
            hint.push_str(&format!(
                ". If a detach reliably revokes a node's access, annotate csidriver/{} with {DETACH_REVOKES_ACCESS_ANNOTATION}=true for \
                 automatic failover; otherwise run the agents with --watchdog",
                volume.driver
            ));
        }
        let message = format!(
            "{node} is unreachable and may still write to pv/{}, so the volume stays there",
            volume.name
        );
        cause(Severity::Error, subject, "NoProofOfFence", message).hint(hint)
    }
}

/// Reports an attach or a detach that the driver's attacher has not completed.
fn attacher_progress(subject: &str, attachment: &VolumeAttachment) -> Option<Cause> {
    let (spec, status) = (
        attachment.spec.as_ref()?,
        attachment.status.clone().unwrap_or_default(),
    );
    let name = spec.source.as_ref()?.persistent_volume_name.as_ref();
    let volume = name.map_or_else(|| "the volume".to_owned(), |name| format!("pv/{name}"));
    let (driver, node) = (&spec.attacher, &spec.node_name);
    let (operation, error, pending, failed) = match (is_detaching(attachment), status.attached) {
        (true, _) => (
            format!("detach {volume} from {node}"),
            status.detach_error,
            "Detaching",
            "DetachFailed",
        ),
        (false, false) => (
            format!("attach {volume} to {node}"),
            status.attach_error,
            "Attaching",
            "AttachFailed",
        ),
        (false, true) => return None,
    };
    let found = match error {
        Some(error) => cause(
            Severity::Error,
            subject,
            failed,
            format!("{driver} cannot {operation}: {}", error.message),
        ),
        None => cause(
            Severity::Waiting,
            subject,
            pending,
            format!("waiting for {driver} to {operation}"),
        ),
    };
    Some(found.hint(sidecar_hint("attacher")))
}

fn pending_expansion(subject: &str, claim: &PersistentVolumeClaim) -> Option<Cause> {
    let status = claim.status.as_ref()?;
    let capacity = status.capacity.get(STORAGE)?;
    if requested_bytes(claim.spec.as_ref()?)? <= quantity::from_proto(capacity).ok()?.bytes() {
        return None;
    }
    let find = |name| condition(&status.conditions, name);
    if let Some(error) = find("ControllerResizeError").or(find("NodeResizeError")) {
        return Some(cause(
            Severity::Error,
            subject,
            &error.r#type,
            error.message.clone(),
        ));
    }
    let waiting = |next| {
        cause(
            Severity::Waiting,
            subject,
            "Resizing",
            format!("it has {} until {next}", capacity.text),
        )
    };
    Some(match find("FileSystemResizePending") {
        Some(_) => waiting("a node expands its file system").hint("a pod must mount the claim for this step"),
        None => waiting("the driver expands its volume").hint(sidecar_hint("resizer")),
    })
}

fn pending_modification(subject: &str, claim: &PersistentVolumeClaim) -> Option<Cause> {
    let (class, status) = (
        claim.spec.as_ref()?.volume_attributes_class_name(),
        claim.status.as_ref()?,
    );
    if class.is_empty() || class == status.current_volume_attributes_class_name() {
        return None;
    }
    if let Some(error) = condition(&status.conditions, "ModifyVolumeError") {
        return Some(cause(
            Severity::Error,
            subject,
            &error.r#type,
            error.message.clone(),
        ));
    }
    let message = format!("the driver has not applied the VolumeAttributesClass {class} yet");
    Some(cause(Severity::Waiting, subject, "Modifying", message).hint(sidecar_hint("resizer")))
}

fn taint_hint(node: &str) -> String {
    format!(
        "power off the machine, then run `ctl taint node/{node} {OUT_OF_SERVICE_TAINT}=nodeshutdown:NoExecute`"
    )
}

fn sidecar_hint(sidecar: &str) -> String {
    format!("check that the driver's csi-{sidecar} container is running, and read its log")
}

fn awaits_reset(subject: &str, node: &str) -> Cause {
    let message = format!("{node} is lost, and keeps its volumes until its watchdog has certainly reset it");
    cause(Severity::Waiting, subject, "AwaitsFence", message)
        .hint("by default, the wait ends 47 s after the node's last heartbeat or the last leader election")
}

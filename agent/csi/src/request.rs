//! A pod's request for a volume, and the call parameters that follow from it. Pure.
//!
//! The rules are the kubelet's (Kubernetes, pkg/volume/csi/csi_mounter.go, SetUpAt).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::cluster::{FsGroupPolicy, VolumeView};
use crate::protocol::{
    AccessMode, BlockVolume, Capability, Mode, MountVolume, NodePublishVolumeRequest, VolumeCapability,
};

/// The prefix of the keys that only the node may put into an inline volume's context.
const RESERVED_PREFIX: &str = "csi.storage.k8s.io/";

/// Identifies a volume in its storage system.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VolumeId {
    /// The driver's name.
    pub driver: String,
    /// The driver's identifier of the volume.
    pub handle: String,
}

/// The way in which a pod uses a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeKind {
    /// A PersistentVolume with a file system.
    Filesystem,
    /// A PersistentVolume that is a raw block device.
    Block,
    /// A volume in the pod's spec. It is neither attached nor staged.
    Inline,
}

/// The identity of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct PodInfo {
    pub uid: String,
    pub namespace: String,
    pub name: String,
    pub service_account: String,
}

/// A pod's request for one volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeRequest {
    /// The requesting pod.
    pub pod: PodInfo,
    /// The volume's name in the pod's spec.
    pub pod_volume: String,
    /// The name of the PersistentVolume or the inline volume. It is part of the target path.
    pub name: String,
    /// The volume.
    pub id: VolumeId,
    /// The volume's kind.
    pub kind: VolumeKind,
    /// The pod's spec makes the volume read-only.
    pub read_only: bool,
    /// The PersistentVolume's capacity. A change triggers a check for a pending expansion.
    pub size: i64,
    /// The pod's `fsGroup`.
    pub fs_group: Option<u32>,
    /// The label for the volume's files, if SELinux is enabled.
    pub selinux_label: Option<String>,
    /// An inline volume's `fsType`.
    pub inline_fs_type: String,
    /// An inline volume's `volumeAttributes`.
    pub inline_attributes: BTreeMap<String, String>,
}

/// The properties of a published volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publication {
    /// The caller must assign the files to the pod's `fsGroup`.
    pub needs_fs_group: bool,
    /// The caller must give the files the SELinux label.
    pub needs_relabeling: bool,
    /// The driver mounted something, instead of writing files to the target path.
    pub(crate) is_mount: bool,
}

impl VolumeId {
    /// Returns the identifier that the kubelet gives an inline volume (makeVolumeHandle).
    pub fn inline(driver: &str, pod_uid: &str, volume: &str) -> Self {
        Self {
            driver: driver.to_owned(),
            handle: format!("csi-{}", sha256_hex(&format!("{pod_uid}{volume}"))),
        }
    }
}

/// The inputs of the calls for one target.
pub(crate) struct Parameters<'a> {
    pub(crate) request: &'a VolumeRequest,
    pub(crate) view: &'a VolumeView,
    pub(crate) capabilities: &'a [Capability],
}

impl Parameters<'_> {
    pub(crate) fn supports(&self, capability: Capability) -> bool {
        self.capabilities.contains(&capability)
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.request.read_only || self.view.read_only
    }

    /// Returns the label for the mount option `context`, if the node adds that option.
    pub(crate) fn mount_label(&self) -> Option<&String> {
        let mut options = self
            .view
            .mount_options
            .iter()
            .flat_map(|options| options.split(','));
        let applies = self.view.policy.accepts_selinux_context
            && self.request.kind != VolumeKind::Block
            && !options.any(|option| option.starts_with("context="));
        self.request.selinux_label.as_ref().filter(|_| applies)
    }

    pub(crate) fn volume_capability(&self) -> VolumeCapability {
        let context = self.mount_label().map(|label| format!("context=\"{label}\""));
        let group = self
            .request
            .fs_group
            .filter(|_| self.supports(Capability::VolumeMountGroup));
        let is_block = self.request.kind == VolumeKind::Block;
        VolumeCapability {
            block: is_block.then_some(BlockVolume {}),
            mount: (!is_block).then(|| MountVolume {
                fs_type: self.fs_type().to_owned(),
                mount_flags: self.view.mount_options.iter().cloned().chain(context).collect(),
                volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
            }),
            access_mode: Some(AccessMode {
                mode: self.access_mode().into(),
            }),
        }
    }

    pub(crate) fn publish_request(
        &self,
        staging_target_path: String,
        target_path: String,
    ) -> NodePublishVolumeRequest {
        let (view, pod) = (self.view, &self.request.pod);
        let is_inline = self.request.kind == VolumeKind::Inline;
        let (mut volume_context, mut secrets) = (view.attributes.clone(), view.publish_secrets.clone());
        // Drivers authorize by the reserved keys, so the author of a pod must not choose them.
        let inline = self.request.inline_attributes.clone().into_iter();
        volume_context.extend(inline.filter(|(key, _)| !key.starts_with(RESERVED_PREFIX)));
        if view.policy.wants_pod_info {
            let info = [
                ("pod.name", pod.name.clone()),
                ("pod.namespace", pod.namespace.clone()),
                ("pod.uid", pod.uid.clone()),
                ("serviceAccount.name", pod.service_account.clone()),
                ("ephemeral", is_inline.to_string()),
            ];
            volume_context.extend(info.map(|(key, value)| (format!("{RESERVED_PREFIX}{key}"), value)));
        }
        if !view.tokens.is_empty() {
            let destination = match view.policy.wants_tokens_in_secrets {
                true => &mut secrets,
                false => &mut volume_context,
            };
            destination.insert(
                format!("{RESERVED_PREFIX}serviceAccount.tokens"),
                view.tokens.clone(),
            );
        }
        NodePublishVolumeRequest {
            volume_id: self.request.id.handle.clone(),
            publish_context: view.publish_context.clone(),
            staging_target_path,
            target_path,
            volume_capability: Some(self.volume_capability()),
            readonly: self.is_read_only(),
            secrets,
            volume_context,
        }
    }

    pub(crate) fn has_writable_files(&self) -> bool {
        self.request.kind != VolumeKind::Block && !self.is_read_only()
    }

    /// Whether the node applies the pod's `fsGroup` (supportsFSGroup).
    pub(crate) fn needs_fs_group(&self) -> bool {
        let has_single_writer = self.request.kind == VolumeKind::Inline
            || self
                .view
                .access_modes
                .iter()
                .any(|mode| matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod"));
        let is_allowed = match self.view.policy.fs_group {
            FsGroupPolicy::ReadWriteOnceWithFsType => has_single_writer && !self.fs_type().is_empty(),
            FsGroupPolicy::File => true,
            FsGroupPolicy::None => false,
        };
        is_allowed && self.has_writable_files() && !self.supports(Capability::VolumeMountGroup)
    }

    fn fs_type(&self) -> &str {
        match self.request.kind {
            VolumeKind::Inline => &self.request.inline_fs_type,
            VolumeKind::Filesystem | VolumeKind::Block => &self.view.fs_type,
        }
    }

    /// Only the first access mode counts, and two modes need a capability (csi_client.go, asCSIAccessModeV1).
    fn access_mode(&self) -> Mode {
        match self.view.access_modes.first().map(String::as_str) {
            Some("ReadOnlyMany") => Mode::MultiNodeReaderOnly,
            Some("ReadWriteMany") => Mode::MultiNodeMultiWriter,
            _ if !self.supports(Capability::SingleNodeMultiWriter) => Mode::SingleNodeWriter,
            Some("ReadWriteOncePod") => Mode::SingleNodeSingleWriter,
            _ => Mode::SingleNodeMultiWriter,
        }
    }
}

pub(crate) fn sha256_hex(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

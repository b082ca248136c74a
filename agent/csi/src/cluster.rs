//! The interface to the controllers.

use std::collections::BTreeMap;

use crate::request::{PodInfo, VolumeId, VolumeRequest};

/// The node's connection to the controllers. Every method is cancel-safe, and every call to a controller has a timeout.
#[tonic::async_trait]
pub trait Cluster: Send + Sync {
    /// Reports all registered drivers.
    fn set_drivers(&self, drivers: Vec<DriverInfo>);

    /// Fails if the cluster has rejected a reported driver. It succeeds while no controller is reachable.
    async fn confirm_driver(&self, name: &str) -> Result<(), ClusterError>;

    /// Waits until the driver's volume limit must be queried again. For most drivers, this never returns.
    async fn wait_for_update_period(&self, driver: &str);

    /// Reports all PersistentVolumes that must stay attached to this node.
    fn set_volumes_in_use(&self, volumes: Vec<VolumeId>);

    /// Returns a current view if the node may mount the volume: the last report is committed, and any required attachment is complete.
    async fn acquire(&self, request: &VolumeRequest) -> Result<VolumeView, ClusterError>;

    /// Reports the result of an expansion to `bytes`.
    async fn report_expansion(
        &self,
        request: &VolumeRequest,
        bytes: i64,
        failure: Option<String>,
    ) -> Result<(), ClusterError>;

    /// Records a warning event for a pod.
    fn record_warning(&self, pod: &PodInfo, reason: &'static str, message: String);
}

/// The reason why a controller did not grant a request.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ClusterError(pub String);

/// A registered driver's description of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriverInfo {
    /// The driver's name.
    pub name: String,
    /// The node's identifier in the storage system.
    pub node_id: String,
    /// The attach limit, or 0 for none.
    pub max_volumes: i64,
    /// The node's topology labels.
    pub topology: BTreeMap<String, String>,
}

/// The parameters of the calls for one volume. They include Secrets, so they are neither stored nor logged.
#[derive(Clone, Default)]
pub struct VolumeView {
    /// The driver's settings.
    pub policy: DriverPolicy,
    /// The PersistentVolume's access modes. Empty for an inline volume.
    pub access_modes: Vec<String>,
    /// The PersistentVolume's mount options.
    pub mount_options: Vec<String>,
    /// The PersistentVolume is read-only for all pods.
    pub read_only: bool,
    /// The file system type, if specified.
    pub fs_type: String,
    /// The `volumeAttributes`.
    pub attributes: BTreeMap<String, String>,
    /// The VolumeAttachment's UID. Empty if the driver needs no attachment.
    pub attachment_uid: String,
    /// The VolumeAttachment's `attachmentMetadata`.
    pub publish_context: BTreeMap<String, String>,
    /// The data of `nodeStageSecretRef`.
    pub stage_secrets: BTreeMap<String, String>,
    /// The data of `nodePublishSecretRef`.
    pub publish_secrets: BTreeMap<String, String>,
    /// The data of `nodeExpandSecretRef`.
    pub expand_secrets: BTreeMap<String, String>,
    /// The tokens for the driver's `tokenRequests` as JSON, or an empty string.
    pub tokens: String,
    /// The size to which the node must expand the volume, or 0.
    pub expand_to_bytes: i64,
    /// The size of a volume that each node must expand for itself, while no expansion is in progress. Otherwise 0.
    pub shared_bytes: i64,
    /// The resizer is still working, so a later view may request an expansion.
    pub is_resizing: bool,
}

/// The fields of a CSIDriver that affect a node.
#[derive(Clone, Copy, Debug, Default)]
pub struct DriverPolicy {
    /// `podInfoOnMount`.
    pub wants_pod_info: bool,
    /// `requiresRepublish`.
    pub requires_republish: bool,
    /// `seLinuxMount`.
    pub accepts_selinux_context: bool,
    /// `serviceAccountTokenInSecrets`.
    pub wants_tokens_in_secrets: bool,
    /// `fsGroupPolicy`.
    pub fs_group: FsGroupPolicy,
}

/// The volumes to whose files the node applies a pod's `fsGroup`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FsGroupPolicy {
    /// Volumes with an `fsType` and a single writer.
    #[default]
    ReadWriteOnceWithFsType,
    /// All volumes.
    File,
    /// No volume.
    None,
}

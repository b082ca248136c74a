//! The driver of PersistentVolumeClaims on the node's own disks. `VolumeStore` holds their data.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use proto::v1::{BoundVolume, Pod};
use tokio::task::spawn_blocking;

use super::{MountSource, NodeContext, Paths, Readiness, VolumeDriver, VolumeError};
use crate::desired;
use crate::host::files::file_error;
use crate::volumes::data_dir;

pub(crate) struct LocalVolume<'a> {
    pub(crate) claim: &'a str,
    /// `None` if the claim has no volume. `mount_source` reports that.
    pub(crate) bound: Option<&'a BoundVolume>,
    pub(crate) read_only: bool,
}

#[tonic::async_trait]
impl VolumeDriver for LocalVolume<'_> {
    async fn stage(&self, node: &Arc<NodeContext>, pod: &Arc<Pod>) -> Result<Readiness, VolumeError> {
        let Some(volume) = self.bound.cloned() else {
            return Ok(Readiness::Ready);
        };
        let (node, pod, name) = (Arc::clone(node), Arc::clone(pod), self.claim.to_owned());
        spawn_blocking(move || {
            let namespace = pod.metadata.as_ref().map_or("", |meta| &meta.namespace);
            let (uid, claim) = (desired::uid(&pod), format!("{namespace}/{name}"));
            node.volumes.check_fence(&node.ledger, &volume.uid, &pod)?;
            node.volumes.publish(&node.ledger, uid, &claim, &volume)?;
            if volume.made || !volume.path.is_empty() {
                return Ok(Readiness::Ready);
            }
            warn_if_unlimited(&node, &pod, &name, &volume);
            Ok(Readiness::Unrecorded)
        })
        .await?
    }

    async fn expand(&self, node: &Arc<NodeContext>) -> Result<(), VolumeError> {
        if let Some(volume) = self.bound.cloned() {
            let store = Arc::clone(&node.volumes);
            spawn_blocking(move || store.enforce_size(&volume)).await??;
        }
        Ok(())
    }

    fn mount_source(&self, paths: &Paths, _is_idmapped: bool) -> Result<MountSource, VolumeError> {
        let (claim, read_only) = (self.claim.to_owned(), self.read_only);
        let volume = self.bound.ok_or(VolumeError::NoVolume { claim })?;
        let mut path = data_dir(&paths.claims, volume);
        // The path of a static PersistentVolume may be a symbolic link. An administrator chose it, unlike the links inside a volume.
        if !volume.path.is_empty() {
            path = fs::canonicalize(&path).map_err(file_error("resolve", &path))?;
        }
        Ok(MountSource { path, read_only })
    }

    fn managed_claim(&self) -> Option<&str> {
        Some(self.claim)
    }

    fn measured_directory(&self, paths: &Paths) -> Option<(PathBuf, i64)> {
        Some((data_dir(&paths.claims, self.bound?), self.bound?.size))
    }
}

/// Records a warning for the first pod of a claim whose size the node cannot enforce.
fn warn_if_unlimited(node: &NodeContext, pod: &Pod, name: &str, volume: &BoundVolume) {
    if !volume.image && !node.volumes.has_quotas() {
        let message = format!(
            "pvc/{name} can exceed its size and fill the disk of node {}, which has no quotas. Enable quotas for {}, or use a StorageClass \
             with `backing: image`",
            node.name,
            node.settings.volumes_dir().display()
        );
        node.events
            .record(pod, "Warning", "VolumeSizeNotEnforced", message);
    }
}

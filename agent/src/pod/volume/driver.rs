//! The interface between a pod and the volumes whose data outlives it. The calls are named after those of CSI's node service.
//!
//! Every call is idempotent: the actor repeats it after a failure, and the next agent repeats it after a crash. A slow call delays only
//! its own pod, so it must not block the async runtime.
//!
//! There is no call for teardown. A driver mounts below the pod's directory, where `files::remove_all` unmounts everything before it
//! deletes a file. That also works for a pod whose spec is lost.
//!
//! CSI volumes use only `mount_source` and `raw_device`. `lifecycle::csi` publishes and releases them.

pub(in crate::pod) mod csi;
pub(super) mod local;
pub(super) mod nfs;

use std::path::PathBuf;
use std::sync::Arc;

use proto::v1::Pod;

use super::VolumeError;
use crate::pod::context::NodeContext;
use crate::pod::files::Paths;

/// Provides one volume of a pod. `VolumeType::new` selects the implementation.
#[tonic::async_trait]
pub(in crate::pod) trait VolumeDriver: Send + Sync {
    /// Makes the volume available on the node. Runs for each sandbox, before the pod's other files are created.
    async fn stage(&self, _node: &Arc<NodeContext>, _pod: &Arc<Pod>) -> Result<Readiness, VolumeError> {
        Ok(Readiness::Ready)
    }

    /// Makes a staged volume accessible to the pod. Runs before each start of a container.
    async fn publish(&self, _paths: &Paths) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Applies the requested size to a staged volume. The volume stays usable after a failure.
    async fn expand(&self, _node: &Arc<NodeContext>) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Returns the source of the containers' bind mounts. Fails if they must be idmapped and cannot be.
    fn mount_source(&self, paths: &Paths, is_idmapped: bool) -> Result<MountSource, VolumeError>;

    /// Returns the device of a raw block volume.
    fn raw_device(&self, _paths: &Paths) -> Option<MountSource> {
        None
    }

    /// Returns the name of the volume's claim if the agent applies the pod's `fsGroup` and SELinux label to its files.
    fn managed_claim(&self) -> Option<&str> {
        None
    }

    /// Returns the directory and the size in bytes of a managed claim, if the agent can measure it without waiting for a server.
    fn measured_directory(&self, _paths: &Paths) -> Option<(PathBuf, i64)> {
        None
    }
}

/// The state of a staged volume.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::pod) enum Readiness {
    Ready,
    /// No pod writes to a new volume before the cluster has recorded it, because a lost volume would otherwise be replaced by an empty one.
    Unrecorded,
}

/// The directory that containers mount, or the device that they open.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::pod) struct MountSource {
    pub(super) path: PathBuf,
    pub(super) read_only: bool,
}

#[cfg(test)]
mod tests;

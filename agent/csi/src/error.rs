//! The failures of a volume or a registration.

use std::io;
use std::path::{Path, PathBuf};

use tonic::Code;

use crate::cluster::ClusterError;

/// A failure of a volume or a registration. The messages describe the variants.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum CsiError {
    #[error("failed to {action} {}", .path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error("the CSI driver {driver} is not registered on this node; check that its node plugin runs here")]
    NotRegistered { driver: String },
    #[error("{method} failed with {code:?}: {message}")]
    Call {
        method: &'static str,
        code: Code,
        message: String,
    },
    #[error("the CSI driver reported success, but {} is still mounted", .path.display())]
    StillMounted { path: PathBuf },
    #[error(
        "the volume was detached from this node while pod {pod_uid} had it mounted; delete that pod, so that the volume is mounted again"
    )]
    Detached { pod_uid: String },
    #[error("volume uses the ReadWriteOncePod access mode and is already in use by another pod")]
    Exclusive,
    #[error("another pod on this node uses the volume with a different {property}")]
    Conflict { property: &'static str },
    #[error(
        "the pod has an inline volume and a PersistentVolume that are both named {name}; rename the inline volume"
    )]
    DuplicateName { name: String },
    #[error("{name:?} is not a valid name")]
    InvalidName { name: String },
    #[error("this node already has {limit} {subject}, which is the limit")]
    Limit { subject: &'static str, limit: usize },
    #[error("the plugin is not supported: {reason}")]
    Unsupported { reason: &'static str },
    #[error("the file system at {} does not respond; check its server", .path.display())]
    Unresponsive { path: PathBuf },
    #[error("an earlier access to a volume has not returned; check the volume's server")]
    Blocked,
    #[error("the thread that accesses a volume failed")]
    Thread(#[source] io::Error),
    #[error("the device plugin is refused: {}", .0.message())]
    DevicePlugin(tonic::Status),
    #[error("the volume is not published: {reason}")]
    NotPublished { reason: String },
    #[error("a worker of the agent died")]
    Worker(#[from] tokio::task::JoinError),
}

impl CsiError {
    /// Whether the driver has finished a failed call. Otherwise the call may have succeeded or may still be running (Kubernetes,
    /// pkg/volume/csi/csi_client.go, isFinalError).
    pub(crate) fn is_final(&self) -> bool {
        use Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable};
        let uncertain = [
            Aborted,
            Cancelled,
            DeadlineExceeded,
            ResourceExhausted,
            Unavailable,
        ];
        matches!(self, Self::Call { code, .. } if !uncertain.contains(code))
    }
}

pub(crate) fn file_error<E: Into<io::Error>>(
    action: &'static str,
    path: &Path,
) -> impl FnOnce(E) -> CsiError {
    move |source| CsiError::File {
        action,
        path: path.to_owned(),
        source: source.into(),
    }
}

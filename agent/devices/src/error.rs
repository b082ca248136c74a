//! The errors of this crate. Their messages appear in a pod's status.

use std::io;
use std::path::{Path, PathBuf};

/// The reason why a container cannot have its devices yet.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum DeviceError {
    #[error("the device plugin of {resource} is not connected; check its pod on this node")]
    NoPlugin { resource: String },
    #[error("waiting for a response from the device plugin of {resources}")]
    Pending { resources: String },
    #[error("the device plugin of {resource} failed in {method}: {message}")]
    Plugin {
        resource: String,
        method: &'static str,
        message: String,
    },
    #[error("the container needs {needed} of {resource}, and this node has {free} free and healthy")]
    Insufficient {
        resource: String,
        needed: usize,
        free: usize,
    },
    #[error(
        "device {id} of {resource} is unhealthy or missing; repair it, or recreate the pod to get another device"
    )]
    Unhealthy { resource: String, id: String },
    #[error("cannot determine the devices of the pod with uid {uid}; delete that pod if this error persists")]
    UnknownDevices { uid: String, source: io::Error },
    #[error("CDI device {name}: {problem}")]
    Cdi { name: String, problem: String },
    #[error("failed to {action} {}", .path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("a worker of the agent died")]
    Worker(#[from] tokio::task::JoinError),
}

pub(crate) fn file_error(action: &'static str, path: &Path) -> impl Fn(io::Error) -> DeviceError {
    move |source| DeviceError::File {
        action,
        path: path.to_owned(),
        source,
    }
}

//! The kubelet's side of the Container Storage Interface (CSI): registers drivers, and stages and publishes their volumes.
//!
//! The entry point is [`VolumeManager`]. A pod requests and releases its volumes there. One task for each pod and volume, a target, then
//! calls the driver until the request is fulfilled. The crate knows no API objects, and reaches the controllers through [`Cluster`].
//! docs/internals/csi-node.md explains the guarantees.

mod access;
mod cluster;
mod driver;
mod error;
mod layout;
mod manager;
mod mounts;
pub mod protocol;
mod record;
mod registration;
mod request;
mod target;
mod volume;

pub use self::access::AccessThread;
pub use self::cluster::{Cluster, ClusterError, DriverInfo, DriverPolicy, FsGroupPolicy, VolumeView};
pub use self::driver::Usage;
pub use self::error::CsiError;
pub use self::layout::target_path;
pub use self::manager::{Timing, VolumeManager};
pub use self::mounts::make_shared;
pub use self::registration::DevicePluginHandler;
pub use self::request::{PodInfo, Publication, VolumeId, VolumeKind, VolumeRequest};
pub use self::target::Progress;

#[cfg(test)]
mod tests;

//! The driver of PersistentVolumeClaims on the node's own disks. `VolumeStore` holds their data.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use proto::v1::{BoundVolume, Pod};
use tokio::task::spawn_blocking;

use super::{MountSource, NodeContext, Paths, Readiness, VolumeDriver, VolumeError};
use crate::desired;
use crate::host::files::file_error;
use crate::host::mounts::is_mounted;
use crate::volumes::data_dir;
use crate::volumes::device::{self, IfBlank, is_block_device};

pub(crate) struct LocalVolume<'a> {
    /// The volume's name in the pod.
    pub(crate) name: &'a str,
    pub(crate) claim: &'a str,
    /// `None` if the claim has no volume. `mount_source` reports that.
    pub(crate) bound: Option<&'a BoundVolume>,
    pub(crate) read_only: bool,
}

impl LocalVolume<'_> {
    /// Fails if a container uses the volume contrary to its `volumeMode`.
    fn check_volume_mode(&self, pod: &Pod, volume: &BoundVolume) -> Result<(), VolumeError> {
        let name = self.name.to_owned();
        for container in pod
            .spec
            .iter()
            .flat_map(|spec| spec.init_containers.iter().chain(&spec.containers))
        {
            if volume.block && container.volume_mounts.iter().any(|mount| mount.name == name) {
                return Err(VolumeError::NotFilesystem { name });
            }
            if !volume.block && container.volume_devices.iter().any(|device| device.name == name) {
                return Err(VolumeError::NotBlock { name });
            }
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl VolumeDriver for LocalVolume<'_> {
    async fn stage(&self, node: &Arc<NodeContext>, pod: &Arc<Pod>) -> Result<Readiness, VolumeError> {
        let Some(volume) = self.bound.cloned() else {
            return Ok(Readiness::Ready);
        };
        self.check_volume_mode(pod, &volume)?;
        let if_blank = if self.read_only {
            IfBlank::Fail
        } else {
            IfBlank::Format
        };
        let (node, pod, name) = (Arc::clone(node), Arc::clone(pod), self.claim.to_owned());
        spawn_blocking(move || {
            let namespace = pod.metadata.as_ref().map_or("", |meta| &meta.namespace);
            let (uid, claim) = (desired::uid(&pod), format!("{namespace}/{name}"));
            node.volumes.check_fence(&node.ledger, &volume.uid, &pod)?;
            node.volumes.publish(&node.ledger, uid, &claim, &volume)?;
            let path = Path::new(&volume.path);
            match (is_block_device(path), volume.block) {
                (true, false) => {
                    let target = device_mount(&Paths::new(&node.settings, uid), &volume);
                    device::mount(path, &volume.fs_type, if_blank, &target)?;
                }
                (false, true) => {
                    return Err(VolumeError::NoDevice {
                        path: path.to_owned(),
                    });
                }
                (true, true) | (false, false) => {}
            }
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
        if volume.block {
            return Err(VolumeError::NotFilesystem {
                name: self.name.to_owned(),
            });
        }
        let mut path = directory(paths, volume);
        // The empty mount point must not stand in for the volume.
        if path.starts_with(&paths.monitor) && !is_mounted(&path).map_err(file_error("inspect", &path))? {
            return Err(VolumeError::DeviceNotMounted {
                device: PathBuf::from(&volume.path),
            });
        }
        // The path of a static PersistentVolume may be a symbolic link. An administrator chose it, unlike the links inside a volume.
        if !volume.path.is_empty() {
            path = fs::canonicalize(&path).map_err(file_error("resolve", &path))?;
        }
        Ok(MountSource { path, read_only })
    }

    fn raw_device(&self, _paths: &Paths) -> Option<MountSource> {
        self.bound
            .filter(|volume| volume.block)
            .map(|volume| MountSource {
                path: PathBuf::from(&volume.path),
                read_only: self.read_only,
            })
    }

    fn managed_claim(&self) -> Option<&str> {
        self.bound
            .is_none_or(|volume| !volume.block)
            .then_some(self.claim)
    }

    fn measured_directory(&self, paths: &Paths) -> Option<(PathBuf, i64)> {
        Some((directory(paths, self.bound?), self.bound?.size))
    }
}

/// Returns the directory with a volume's files.
fn directory(paths: &Paths, volume: &BoundVolume) -> PathBuf {
    match is_block_device(Path::new(&volume.path)) {
        true => device_mount(paths, volume),
        false => data_dir(&paths.claims, volume),
    }
}

/// Returns the pod's mount point for a volume on a block device. `paths.data` must stay empty until it has its quota.
fn device_mount(paths: &Paths, volume: &BoundVolume) -> PathBuf {
    paths.monitor.join(format!("device-{}", volume.uid))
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

//! The kubelet's staging and target paths, relative to the kubelet directory (Kubernetes, pkg/volume/csi, csi_mounter.go and csi_block.go).
//!
//! Nothing here deletes recursively, so a forgotten mount never loses data.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::{CsiError, file_error};
use crate::mounts::{MountTable, make_shared};
use crate::request::{VolumeId, VolumeKind, sha256_hex};

const PLUGIN_DIR: &str = "plugins/kubernetes.io/csi";
/// The kubelet's description of a mount. Some drivers read it to repair their mounts after a restart.
const VOLUME_DATA: &str = "vol_data.json";

/// Returns the path at which a volume is published for a pod, relative to the kubelet directory.
pub fn target_path(pod_uid: &str, name: &str, kind: VolumeKind) -> PathBuf {
    PathBuf::from(match kind {
        VolumeKind::Block => format!("{PLUGIN_DIR}/volumeDevices/publish/{name}/{pod_uid}"),
        VolumeKind::Filesystem | VolumeKind::Inline => {
            format!("pods/{pod_uid}/volumes/kubernetes.io~csi/{name}/mount")
        }
    })
}

/// Identifies one pod's use of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TargetKey {
    pub(crate) pod_uid: String,
    pub(crate) name: String,
    pub(crate) kind: VolumeKind,
}

/// A path on which a driver mounts.
pub(crate) struct MountPoint {
    pub(crate) path: PathBuf,
    kind: VolumeKind,
    /// The node creates a staging path, and the driver creates a target path.
    is_staging: bool,
    /// The number of ancestors that are removed with the path once they are empty.
    own_ancestors: usize,
}

impl TargetKey {
    pub(crate) fn target(&self) -> MountPoint {
        MountPoint {
            path: target_path(&self.pod_uid, &self.name, self.kind),
            kind: self.kind,
            is_staging: false,
            own_ancestors: if self.kind == VolumeKind::Block { 1 } else { 4 },
        }
    }

    pub(crate) fn staging(&self, id: &VolumeId) -> MountPoint {
        let (path, own_ancestors) = match self.kind {
            VolumeKind::Block => (format!("volumeDevices/staging/{}", self.name), 0),
            VolumeKind::Filesystem | VolumeKind::Inline => {
                (format!("{}/{}/globalmount", id.driver, sha256_hex(&id.handle)), 1)
            }
        };
        MountPoint {
            path: Path::new(PLUGIN_DIR).join(path),
            kind: self.kind,
            is_staging: true,
            own_ancestors,
        }
    }
}

impl MountPoint {
    /// Creates the directories and the description. It does not access an existing mount.
    pub(crate) fn create(&self, root: &Path, volume_data: &str) -> Result<(), CsiError> {
        let path = root.join(&self.path);
        // A driver outside a pod needs no propagation, but sharing the directory later would duplicate its mounts.
        make_shared(root)?;
        create_directories(path.parent().unwrap_or(root))?;
        if self.is_staging && !MountTable::read(root)?.has_mount_within(&self.path) {
            create_directories(&path)?;
        }
        if self.kind != VolumeKind::Block {
            let file = path.with_file_name(VOLUME_DATA);
            fs::write(&file, volume_data).map_err(file_error("write", &file))?;
        }
        Ok(())
    }

    /// Removes the path after the driver has unmounted it. That also detaches copies of the mount in other mount namespaces
    /// (mount_namespaces(7)), which would keep the file system active.
    pub(crate) fn remove(&self, root: &Path) -> Result<(), CsiError> {
        let path = root.join(&self.path);
        if MountTable::read(root)?.has_mount_within(&self.path) {
            return Err(CsiError::StillMounted { path });
        }
        if !remove_entry(&path)? {
            tracing::warn!("keeping the files that a CSI driver left in {}", path.display());
        }
        if self.kind != VolumeKind::Block {
            remove_entry(&path.with_file_name(VOLUME_DATA))?;
        }
        for ancestor in path.ancestors().skip(1).take(self.own_ancestors) {
            remove_entry(ancestor)?;
        }
        Ok(())
    }
}

/// Fails unless a name is a single path component.
pub(crate) fn check_name(name: &str) -> Result<(), CsiError> {
    match matches!(name, "" | "." | "..") || name.contains(['/', '\0']) {
        true => Err(CsiError::InvalidName {
            name: name.to_owned(),
        }),
        false => Ok(()),
    }
}

pub(crate) fn create_directories(path: &Path) -> Result<(), CsiError> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o750).create(path);
    created.map_err(file_error("create", path))
}

/// Removes a file or an empty directory if it exists. Returns false for a directory with entries.
pub(crate) fn remove_entry(path: &Path) -> Result<bool, CsiError> {
    let removed = match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::IsADirectory => fs::remove_dir(path),
        removed => removed,
    };
    match removed {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(false),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(file_error("remove", path)(error)),
        _ => Ok(true),
    }
}

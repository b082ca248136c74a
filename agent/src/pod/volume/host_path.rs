//! hostPath volumes.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::PathBuf;

use agent_plugin::KubeletDir;
use proto::v1::{HostPathVolumeSource, PodSpec};

use super::{VolumeError, VolumeType};
use crate::host::files::{create_missing_dirs, file_error};

/// Returns the kubelet directory to which a pod's hostPath volumes refer.
pub(super) fn kubelet_dir(node: &KubeletDir, spec: &PodSpec) -> KubeletDir {
    node.for_pod(
        spec.volumes
            .iter()
            .filter_map(|volume| match VolumeType::new(volume) {
                VolumeType::HostPath(source) => Some(source.path.as_str()),
                _ => None,
            }),
    )
}

/// Checks that the path matches its type, and creates it if the type requests that (Kubernetes, "hostPath volume types"). Without a type
/// nothing is checked, and a missing path is created as a directory, as container engines do.
pub(super) fn prepare(kubelet: &KubeletDir, source: &HostPathVolumeSource) -> Result<(), VolumeError> {
    let path = &kubelet.to_host(&source.path);
    let failed = |action, error| VolumeError::HostPath(file_error(action, path)(error));
    match source.r#type.as_str() {
        "DirectoryOrCreate" | "" if !path.exists() => {
            create_missing_dirs(path, 0o755).map_err(VolumeError::HostPath)?;
        }
        "FileOrCreate" if !path.exists() => {
            let made: io::Result<File> = OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(0o644)
                .open(path);
            match made {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                    return Err(failed("create", error));
                }
                _ => {}
            }
        }
        _ => {}
    }
    let (kind, holds): (&'static str, fn(&fs::FileType) -> bool) = match source.r#type.as_str() {
        "DirectoryOrCreate" | "Directory" => ("directory", fs::FileType::is_dir),
        "FileOrCreate" | "File" => ("file", fs::FileType::is_file),
        "Socket" => ("socket file", |kind| kind.is_socket()),
        "CharDevice" => ("character device", |kind| kind.is_char_device()),
        "BlockDevice" => ("block device", |kind| kind.is_block_device()),
        _ => return Ok(()),
    };
    let found = match fs::metadata(path) {
        Ok(found) => holds(&found.file_type()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(failed("inspect", error)),
    };
    match found {
        true => Ok(()),
        false => Err(VolumeError::HostPathType {
            path: PathBuf::from(path),
            kind,
        }),
    }
}

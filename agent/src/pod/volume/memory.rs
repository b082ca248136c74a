//! Volumes in memory: tmpfs, hugetlbfs and the pod's /dev/shm.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use model::pod_spec::huge_pages::PageSize;
use proto::v1::volume::Source;
use proto::v1::{EmptyDirVolumeSource, Volume};

use super::{PodVolumes, VolumeError};
use crate::node_status::ResourceAmounts;
use crate::pod::files;
use crate::pod::oci::resources;

/// The size of a pod's /dev/shm; containerd's default.
const SHM_BYTES: i64 = 64 << 20;

impl PodVolumes<'_> {
    /// Mounts an emptyDir that has a `medium`.
    pub(super) fn mount_memory_volume(
        &self,
        path: &Path,
        source: &EmptyDirVolumeSource,
    ) -> Result<(), VolumeError> {
        match PageSize::from_medium(&source.medium, self.spec).map_err(VolumeError::Pages)? {
            Some(size) => self.mount_hugetlbfs(path, size, size_limit(source)?),
            // The kubelet sets no mode, so the volume has the sticky bit that is the default of tmpfs.
            None => self.mount_tmpfs(path, self.tmpfs_bytes(source)?, 0o1777, self.fs_group()),
        }
    }

    /// Lets an emptyDir in memory follow a raised memory limit of the pod.
    pub(super) fn grow_memory_volume(&self, volume: &Volume) -> Result<(), VolumeError> {
        if let Some(Source::EmptyDir(source)) = &volume.source
            && source.medium == "Memory"
            && let Some(bytes) = self.tmpfs_bytes(source)?
        {
            files::grow_tmpfs(&self.paths.volume(&volume.name), bytes.unsigned_abs())?;
        }
        Ok(())
    }

    /// The smallest of the `sizeLimit`, the pod's memory limit and the node's allocatable memory (Kubernetes,
    /// pkg/volume/emptydir, calculateEmptyDirMemorySize).
    fn tmpfs_bytes(&self, source: &EmptyDirVolumeSource) -> Result<Option<i64>, VolumeError> {
        let cgroup = resources::pod_resources(self.spec)?;
        let limits = [
            size_limit(source)?,
            cgroup.memory().as_ref().and_then(|memory| memory.limit()),
            Some(ResourceAmounts::node_allocatable().memory_bytes),
        ];
        Ok(limits.into_iter().flatten().filter(|bytes| *bytes > 0).min())
    }

    pub(super) fn mount_tmpfs(
        &self,
        path: &Path,
        bytes: Option<i64>,
        mode: u32,
        group: Option<u32>,
    ) -> Result<(), VolumeError> {
        Ok(files::mount_memory(
            "tmpfs",
            path,
            &self.memory_mount_options(bytes, mode, group),
            self.owner,
        )?)
    }

    fn mount_hugetlbfs(&self, path: &Path, size: PageSize, bytes: Option<i64>) -> Result<(), VolumeError> {
        // Round up, because the kernel rounds down, even to zero.
        let bytes = bytes.map(|bytes| bytes.saturating_add(size.bytes - 1));
        let options = format!(
            "pagesize={},{}",
            size.bytes,
            self.memory_mount_options(bytes, 0o777, self.fs_group())
        );
        files::mount_memory("hugetlbfs", path, &options, self.owner)?;
        // The `mode` option ignores set-id bits (Linux, fs/hugetlbfs/inode.c, hugetlbfs_parse_param).
        match self.fs_group() {
            Some(_) => Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o2777))
                .map_err(files::file_error("set the mode of", path))?),
            None => Ok(()),
        }
    }

    /// The mount options that tmpfs and hugetlbfs have in common.
    fn memory_mount_options(&self, bytes: Option<i64>, mode: u32, group: Option<u32>) -> String {
        let root = self.owner.root;
        let mode = if group.is_some() { mode | 0o2000 } else { mode };
        let gid = root.saturating_add(group.unwrap_or(0));
        let size = bytes.map(|bytes| format!(",size={bytes}")).unwrap_or_default();
        format!("mode={mode:o},uid={root},gid={gid}{size}")
    }

    /// Mounts the pod's /dev/shm. POSIX shared memory accompanies the IPC namespace, so all containers and their restarts share it
    /// (containerd, internal/cri/server/container_create.go, linuxContainerMounts).
    pub(super) fn mount_shm(&self) -> Result<(), VolumeError> {
        self.mount_tmpfs(&self.paths.shm(), Some(SHM_BYTES), 0o1777, None)
    }
}

/// The `sizeLimit` in bytes. Zero means no limit.
fn size_limit(source: &EmptyDirVolumeSource) -> Result<Option<i64>, VolumeError> {
    let limit = source.size_limit.as_ref().map(model::quantity::from_proto);
    let limit = limit.transpose().map_err(VolumeError::SizeLimit)?;
    Ok(limit.filter(|limit| !limit.is_zero()).map(|limit| limit.bytes()))
}

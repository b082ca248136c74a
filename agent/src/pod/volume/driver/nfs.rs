//! The driver of NFS exports. Each pod has its own mount, which a separate process creates.

use proto::v1::NfsVolumeSource;

use super::{MountSource, Paths, VolumeDriver, VolumeError};

pub(crate) struct NfsVolume<'a> {
    /// The volume's name in the pod.
    pub(crate) name: &'a str,
    pub(crate) export: &'a NfsVolumeSource,
}

#[tonic::async_trait]
impl VolumeDriver for NfsVolume<'_> {
    /// Also checks that the server of an existing mount responds, because any later access would block.
    async fn publish(&self, paths: &Paths) -> Result<(), VolumeError> {
        Ok(crate::nfs::mount(self.export, &paths.volume(self.name)).await?)
    }

    fn mount_source(&self, paths: &Paths, is_idmapped: bool) -> Result<MountSource, VolumeError> {
        // The kernel cannot idmap NFS, so the files would belong to ids that the next pod does not have.
        if is_idmapped {
            return Err(VolumeError::NfsNeedsHostUsers);
        }
        Ok(MountSource {
            path: paths.volume(self.name),
            read_only: self.export.read_only,
        })
    }
}

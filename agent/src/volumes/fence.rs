//! Keeps pods away from a volume during and after the final pass of its move.
//!
//! The controller has evicted the volume's pods by then, but the node may not know that yet: it could still start one, whose writes the
//! move would lose. The fence is the revision of the eviction, and pods up to that resourceVersion cannot mount the volume. A pod writes
//! its file in the monitors' directory before it checks the fence, and the move sets the fence before it reads these files. So at least
//! one of the two sees the other.
//!
//! The fence is the content of the symbolic link `.fence-UID`, which can be created on a disk without free blocks.

use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use proto::v1::Pod;

use super::{VolumeError, VolumeStore, check_uid, file_error, lock_ignoring_poison, sync_dir};
use crate::host::files::remove_file;
use crate::ledger::{Ledger, VolumeState};
use crate::settings::LAST_POD_FILE;

/// The interval at which the final pass checks whether a pod is removed. It adds to the downtime.
const POD_CHECK_INTERVAL: Duration = Duration::from_millis(5);

impl VolumeStore {
    /// Fences a volume, and waits until no pod uses it or `is_cancelled` returns true.
    pub(crate) fn fence(
        &self,
        uid: &str,
        revision: u64,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<(), VolumeError> {
        check_uid(uid)?;
        self.raise_fence(uid, revision)?;
        while let Some((pod, name)) = self.pods_using_volume(uid)?.pop() {
            while self.monitors.join(&pod).join(LAST_POD_FILE).exists() {
                if is_cancelled() {
                    return Err(VolumeError::InUse { pod: name });
                }
                std::thread::sleep(POD_CHECK_INTERVAL);
            }
        }
        Ok(())
    }

    /// Fails if the pod was evicted for a move of the volume.
    pub(crate) fn check_fence(&self, ledger: &Ledger, uid: &str, pod: &Pod) -> Result<(), VolumeError> {
        check_uid(uid)?;
        let Some(fence) = self.read_fence(uid)? else {
            return Ok(());
        };
        if ledger.volume_state(uid)? == Some(VolumeState::Inherited) {
            return self.remove_fence(uid); // its revision is that of another cluster
        }
        let version = pod
            .metadata
            .as_ref()
            .and_then(|meta| meta.resource_version.parse().ok());
        (version > Some(fence)).then_some(()).ok_or(VolumeError::Fenced)
    }

    pub(super) fn remove_fence(&self, uid: &str) -> Result<(), VolumeError> {
        remove_file(&self.fence_path(uid))?;
        Ok(remove_file(&self.fence_path(uid).with_extension("new"))?)
    }

    fn raise_fence(&self, uid: &str, revision: u64) -> Result<(), VolumeError> {
        let _turn = lock_ignoring_poison(&self.operation_lock);
        if self.read_fence(uid)? < Some(revision) {
            let path = self.fence_path(uid);
            let new = path.with_extension("new");
            remove_file(&new)?;
            let written = symlink(revision.to_string(), &new).and_then(|()| fs::rename(&new, &path));
            written.map_err(file_error("write", &path))?;
        }
        Ok(sync_dir(&self.directory)?)
    }

    fn read_fence(&self, uid: &str) -> Result<Option<u64>, VolumeError> {
        let path = self.fence_path(uid);
        let parse = |text: PathBuf| text.to_string_lossy().parse().map_err(io::Error::other);
        match fs::read_link(&path).and_then(parse) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            revision => revision.map(Some).map_err(file_error("read", &path)),
        }
    }

    fn fence_path(&self, uid: &str) -> PathBuf {
        self.directory.join(format!(".fence-{uid}"))
    }
}

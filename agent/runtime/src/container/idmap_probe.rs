//! Detects idmapped mounts by trying them. A kernel's version proves nothing, because distributions backport or disable the feature.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use nix::libc;
use sys::mount;

use super::{StartError, host_error, rootfs};
use crate::sandbox::{self, IdMaps};
use crate::spec::IdRange;

/// The mapping of the trial mounts: root to `nobody`. No process runs under it.
const TRIAL_IDS: IdRange = IdRange {
    start: 65_534,
    count: 1,
};

/// A user namespace for trial mounts. The mounts are never attached.
#[derive(Debug)]
pub struct IdmapProbe {
    users: OwnedFd,
}

impl IdmapProbe {
    /// Creates the user namespace. Two threads must not call this concurrently: each child would keep the other's socket open.
    pub fn new() -> Result<Self, StartError> {
        let map = vec![(0, TRIAL_IDS.start, TRIAL_IDS.count)];
        let maps = IdMaps {
            uids: map.clone(),
            gids: map,
        };
        let users = sandbox::create_user_namespace(&maps).map_err(StartError::UserNamespace)?;
        Ok(Self { users })
    }

    /// Whether a bind mount of `source` can be idmapped. `recursive` includes submounts. An error leaves the answer open.
    pub fn maps_mount(&self, source: BorrowedFd<'_>, recursive: bool) -> io::Result<bool> {
        let tree = mount::clone_tree(source, c"", recursive)?;
        match mount::idmap(tree.as_fd(), self.users.as_fd(), recursive) {
            Ok(()) => Ok(true),
            Err(error) if is_refusal(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether overlayfs accepts an idmapped layer on the file system of `scratch`. The caller removes that directory afterwards.
    pub fn maps_layers(&self, scratch: &Path) -> Result<bool, StartError> {
        let [lower, upper, work] = ["lower", "upper", "work"].map(|name| scratch.join(name));
        for directory in [&lower, &upper, &work] {
            fs::create_dir_all(directory).map_err(host_error("create a trial layer"))?;
        }
        let users = Some((self.users.as_fd(), Some(TRIAL_IDS)));
        match rootfs::create_overlay(&[lower], &upper, &work, users, None) {
            Ok(_) => Ok(true),
            Err(StartError::IdmapLayer { source, .. }) if is_refusal(&source) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// Whether the kernel will never idmap this mount. It returns EINVAL for a file system without support, and EPERM for a mount that is
/// already idmapped (fs/namespace.c, `can_idmap_mount`). Early RHEL 9 kernels always return EPERM (opencontainers/runc#3717).
fn is_refusal(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EPERM))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lack_of_resources_is_not_a_refusal() {
        let is_refusal = |errno| is_refusal(&io::Error::from_raw_os_error(errno));
        assert!([libc::EINVAL, libc::EPERM].into_iter().all(is_refusal));
        let others = [libc::ENOMEM, libc::EMFILE, libc::ENOSPC, libc::EBUSY, libc::EIO];
        assert!(!others.into_iter().any(is_refusal));
    }

    #[test]
    fn failed_clone_is_an_error_even_with_the_errno_of_a_refusal() {
        let (pipe, _writer) = io::pipe().unwrap();
        let result = IdmapProbe::new().unwrap().maps_mount(pipe.as_fd(), false);
        assert_eq!(result.unwrap_err().raw_os_error(), Some(libc::EINVAL));
    }
}

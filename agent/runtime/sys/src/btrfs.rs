//! Btrfs subvolumes and their quotas (linux/btrfs.h; btrfs-qgroup(8)).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::cvt_int;

const CREATE: libc::c_ulong = 0x5000_940e;
const DESTROY: libc::c_ulong = 0x5000_940f;
const LIMIT: libc::c_ulong = 0x8030_942b;
const QUOTA_CONTROL: libc::c_ulong = 0xc010_9428;
/// `BTRFS_QUOTA_CTL_ENABLE`.
const ENABLE: u64 = 1;
/// Limits all referenced data, whether shared or not (`BTRFS_QGROUP_LIMIT_MAX_RFER`).
const REFERENCED: u64 = 1;

/// `struct btrfs_ioctl_vol_args`.
#[repr(C)]
struct VolumeArgs {
    unused: i64,
    name: [u8; 4088],
}

const _: () = assert!(
    size_of::<VolumeArgs>() == 0x1000,
    "the size must match the one encoded in the ioctl numbers"
);

fn subvolume_ioctl(parent: BorrowedFd<'_>, request: libc::c_ulong, name: &[u8]) -> io::Result<()> {
    let mut named = VolumeArgs {
        unused: 0,
        name: [0; 4088],
    };
    if name.len() >= named.name.len() {
        return Err(io::Error::from_raw_os_error(libc::ENAMETOOLONG));
    }
    named.name[..name.len()].copy_from_slice(name);
    // SAFETY: both requests read a `struct btrfs_ioctl_vol_args`. `named` has that layout and outlives the call.
    cvt_int(unsafe { libc::ioctl(parent.as_raw_fd(), request as _, &raw const named) }).map(drop)
}

/// Creates an empty subvolume in a directory.
pub fn create(parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
    subvolume_ioctl(parent, CREATE, name)
}

/// Removes a subvolume and its files. Fails with ENOTEMPTY if it contains other subvolumes.
pub fn destroy(parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
    subvolume_ioctl(parent, DESTROY, name)
}

/// Sets the size limit of a directory's subvolume. Fails with ENOTCONN if quotas are disabled.
pub fn set_limit(subvolume: BorrowedFd<'_>, bytes: u64) -> io::Result<()> {
    // `struct btrfs_ioctl_qgroup_limit_args`: the qgroup (0 for the subvolume's), flags that select the limits, and four limits.
    let mut limits: [u64; 6] = [0, REFERENCED, bytes, 0, 0, 0];
    // SAFETY: the ioctl reads these six integers, which outlive the call.
    cvt_int(unsafe { libc::ioctl(subvolume.as_raw_fd(), LIMIT as _, &raw mut limits) }).map(drop)
}

/// Enables quotas on a directory's file system, permanently. It has no effect if they are enabled.
pub fn enable_quotas(directory: BorrowedFd<'_>) -> io::Result<()> {
    // `struct btrfs_ioctl_quota_ctl_args`: the command and a status.
    let mut control: [u64; 2] = [ENABLE, 0];
    // SAFETY: the ioctl accesses only these two integers, which outlive the call.
    cvt_int(unsafe { libc::ioctl(directory.as_raw_fd(), QUOTA_CONTROL as _, &raw mut control) }).map(drop)
}

//! Subvolumes of btrfs, and how much each may hold (linux/btrfs.h; btrfs-qgroup(8)).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::cvt_int;

const CREATE: libc::c_ulong = 0x5000_940e;
const DESTROY: libc::c_ulong = 0x5000_940f;
const LIMIT: libc::c_ulong = 0x8030_942b;
/// The limit is of all that its files refer to, shared or not (`BTRFS_QGROUP_LIMIT_MAX_RFER`).
const REFERENCED: u64 = 1;

/// `struct btrfs_ioctl_vol_args`.
#[repr(C)]
struct Named {
    unused: i64,
    name: [u8; 4088],
}

const _: () = assert!(
    size_of::<Named>() == 0x1000,
    "the ioctls' numbers say how large it is"
);

fn call(parent: BorrowedFd<'_>, request: libc::c_ulong, name: &[u8]) -> io::Result<()> {
    let mut named = Named {
        unused: 0,
        name: [0; 4088],
    };
    if name.len() >= named.name.len() {
        return Err(io::Error::from_raw_os_error(libc::ENAMETOOLONG));
    }
    named.name[..name.len()].copy_from_slice(name);
    // SAFETY: both requests read a `struct btrfs_ioctl_vol_args`, which this is, and it lives through the call.
    cvt_int(unsafe { libc::ioctl(parent.as_raw_fd(), request as _, &raw const named) }).map(drop)
}

/// Makes an empty subvolume in a directory.
pub fn create(parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
    call(parent, CREATE, name)
}

/// Removes one with all its files. ENOTEMPTY: there are other subvolumes in it.
pub fn destroy(parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
    call(parent, DESTROY, name)
}

/// Sets how much the subvolume of a directory may hold. ENOTCONN: quotas are not switched on.
pub fn limit(subvolume: BorrowedFd<'_>, bytes: u64) -> io::Result<()> {
    // `struct btrfs_ioctl_qgroup_limit_args`: the group, 0 for that of the subvolume; which limits are meant; the four of them.
    let mut limits: [u64; 6] = [0, REFERENCED, bytes, 0, 0, 0];
    // SAFETY: the call reads those six numbers, which live through it.
    cvt_int(unsafe { libc::ioctl(subvolume.as_raw_fd(), LIMIT as _, &raw mut limits) }).map(drop)
}

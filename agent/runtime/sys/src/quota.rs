//! Project quotas, which limit the size of a directory tree on ext4 and XFS (quotactl(2), ioctl_fs(2)).
//!
//! A successful call does not prove that a limit is enforced. ext4 accepts limits even when it does not enforce them, and XFS
//! mounted without quotas accepts a `remount` that requests them. Only a rejected write proves enforcement.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::{cvt, cvt_int};

/// The block size in which limits are expressed (linux/quota.h, `QIF_DQBLKSIZE`).
pub const BLOCK_BYTES: u64 = 1024;

const PROJECTS: libc::c_int = 2;
const ON: libc::c_int = 0x80_0002;
const GET: libc::c_int = 0x80_0007;
const SET: libc::c_int = 0x80_0008;
/// Marks the byte and inode limits of a `Dqblk` as valid (`QIF_LIMITS`).
const LIMITS: u32 = 1 | 4;

const GET_ATTRIBUTES: libc::c_ulong = 0x801c_581f;
const SET_ATTRIBUTES: libc::c_ulong = 0x401c_5820;
/// New files in the directory inherit its project (`FS_XFLAG_PROJINHERIT`).
const INHERIT: u32 = 0x200;

/// `struct fsxattr` of linux/fs.h.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Attributes {
    flags: u32,
    extent_size: u32,
    extents: u32,
    project: u32,
    copy_extent_size: u32,
    padding: [u8; 8],
}

const _: () = assert!(
    size_of::<Attributes>() == 0x1c,
    "the size must match the one encoded in the ioctl numbers"
);

/// `struct if_dqblk` of linux/quota.h.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Dqblk {
    blocks_hard: u64,
    blocks_soft: u64,
    bytes: u64,
    files_hard: u64,
    files_soft: u64,
    files: u64,
    blocks_until: u64,
    files_until: u64,
    valid: u32,
}

/// A project's limits and usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quota {
    /// The byte limit, or 0 for unlimited. Rounded up to whole blocks when it is set.
    pub bytes_max: u64,
    /// The limit of files and directories, or 0 for unlimited.
    pub files_max: u64,
    /// Disk usage, in bytes.
    pub bytes: u64,
    /// Number of files and directories.
    pub files: u64,
}

fn attributes(file: BorrowedFd<'_>) -> io::Result<Attributes> {
    let mut attributes = Attributes::default();
    // SAFETY: the ioctl writes a `struct fsxattr`. `attributes` has that layout and outlives the call.
    cvt_int(unsafe { libc::ioctl(file.as_raw_fd(), GET_ATTRIBUTES as _, &raw mut attributes) })?;
    Ok(attributes)
}

/// Returns the project ID of a file or directory, or 0 if it has none. Fails with ENOTTY if the file system lacks projects.
pub fn project(file: BorrowedFd<'_>) -> io::Result<u32> {
    Ok(attributes(file)?.project)
}

/// Assigns a directory, and all files created in it afterwards, to a project. Existing files keep their project.
pub fn set_project(directory: BorrowedFd<'_>, project: u32) -> io::Result<()> {
    let mut attributes = attributes(directory)?;
    attributes.project = project;
    attributes.flags |= INHERIT;
    // SAFETY: the ioctl reads a `struct fsxattr`. `attributes` has that layout and outlives the call.
    cvt_int(unsafe { libc::ioctl(directory.as_raw_fd(), SET_ATTRIBUTES as _, &raw const attributes) })
        .map(drop)
}

fn quotactl(file: BorrowedFd<'_>, command: libc::c_int, project: u32, quota: &mut Dqblk) -> io::Result<()> {
    let command = command << 8 | PROJECTS;
    // SAFETY: this module's commands access at most a `struct if_dqblk`. `quota` has that layout and outlives the call.
    let ret = unsafe {
        libc::syscall(
            libc::SYS_quotactl_fd,
            file.as_raw_fd(),
            command,
            project,
            &raw mut *quota,
        )
    };
    cvt(ret).map(drop)
}

/// Enables quota enforcement on the file's file system, which must already do accounting. Fails with EBUSY if it is already
/// enabled.
pub fn enforce(file: BorrowedFd<'_>) -> io::Result<()> {
    quotactl(file, ON, 0, &mut Dqblk::default())
}

/// Returns the limits and usage of a project on the file system that contains `file`.
pub fn get(file: BorrowedFd<'_>, project: u32) -> io::Result<Quota> {
    let mut found = Dqblk::default();
    quotactl(file, GET, project, &mut found)?;
    Ok(Quota {
        bytes_max: found.blocks_hard.saturating_mul(BLOCK_BYTES),
        files_max: found.files_hard,
        bytes: found.bytes,
        files: found.files,
    })
}

/// Sets a project's limits. The usage fields of `quota` are ignored.
pub fn set(file: BorrowedFd<'_>, project: u32, quota: Quota) -> io::Result<()> {
    let mut wanted = Dqblk {
        blocks_hard: quota.bytes_max.div_ceil(BLOCK_BYTES),
        files_hard: quota.files_max,
        valid: LIMITS,
        ..Dqblk::default()
    };
    quotactl(file, SET, project, &mut wanted)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn file_system_without_project_quotas_returns_errors() {
        let file = File::open("/proc/self").unwrap();
        for refused in [
            project(file.as_fd()).map(drop),
            set_project(file.as_fd(), 7),
            get(file.as_fd(), 7).map(drop),
        ] {
            assert!(refused.is_err());
        }
    }
}

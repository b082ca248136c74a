//! Volumes on btrfs, which has no project quotas. Each volume is a subvolume whose qgroup has the limit.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use sys::btrfs;

/// statfs(2), `BTRFS_SUPER_MAGIC`.
const MAGIC: rustix::fs::FsWord = 0x9123_683e;
/// The inode number of every subvolume's root (btrfs-subvolume(8), "Inode numbers").
const ROOT_INODE: u64 = 256;

/// Whether a directory is on btrfs.
pub(super) fn is_btrfs(directory: &Path) -> bool {
    rustix::fs::statfs(directory).is_ok_and(|found| found.f_type == MAGIC)
}

pub(super) fn is_subvolume(path: &Path) -> bool {
    is_btrfs(path) && fs::symlink_metadata(path).is_ok_and(|found| found.ino() == ROOT_INODE)
}

/// Enables quotas if a whole btrfs file system is mounted at the directory. A file system with other uses is left to its administrator,
/// because quotas slow down the deletion of snapshots.
pub(super) fn enable_quotas_if_dedicated(directory: &Path) -> io::Result<()> {
    if !is_btrfs(directory) {
        return Ok(());
    }
    let (directory, mounts) = (
        fs::canonicalize(directory)?,
        fs::read_to_string("/proc/thread-self/mountinfo")?,
    );
    // proc_pid_mountinfo(5): the fourth field is the mounted part of the file system, and the fifth is the mount point.
    let root = mounts.lines().rev().find_map(|line| {
        let mut fields = line.split(' ').skip(3);
        let (root, point) = (fields.next()?, fields.next()?);
        (Path::new(&runtime::inspect::unescape(point)) == directory).then_some(root)
    });
    match root {
        Some("/") => btrfs::enable_quotas(File::open(&directory)?.as_fd()),
        _ => Ok(()),
    }
}

fn open_parent_and_name(path: &Path) -> io::Result<(File, &[u8])> {
    let name = path.file_name().unwrap_or_default();
    Ok((File::open(path.parent().unwrap_or(path))?, name.as_bytes()))
}

pub(super) fn create(path: &Path) -> io::Result<()> {
    let (parent, name) = open_parent_and_name(path)?;
    btrfs::create(parent.as_fd(), name)
}

pub(super) fn set_limit(path: &Path, bytes: u64) -> io::Result<()> {
    btrfs::set_limit(File::open(path)?.as_fd(), bytes)
}

/// Deletes the path if it is a subvolume. In a full subvolume even unlinking a file fails, but it can be deleted as a whole.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    if !is_subvolume(path) {
        return Ok(());
    }
    let (parent, name) = open_parent_and_name(path)?;
    match btrfs::destroy(parent.as_fd(), name) {
        // A container has created nested subvolumes. They can be removed like directories once they are empty.
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
            set_limit(path, u64::MAX)?;
            fs::remove_dir_all(path)
        }
        removed => removed,
    }
}

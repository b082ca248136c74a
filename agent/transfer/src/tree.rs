//! Reads and writes a file tree as root, although its content is hostile.
//!
//! Every access is relative to a directory descriptor, follows no symbolic link and crosses no mount point. Only directories and regular
//! files are opened. Owners, modes, modification times, extended attributes, ACLs, hard links, holes and special files are preserved.

mod reader;
#[cfg(test)]
mod tests;
mod writer;
mod xattr;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags, SeekFrom};
use rustix::io::Errno;

pub use reader::{Entry, Reader, Stat};
pub use writer::{Origin, Writer};

/// The maximum number of components in a path. The reader holds one descriptor per level.
pub const DEPTH_MAX: usize = 200;
/// The maximum length of a path below the root: the kernel's `PATH_MAX` without the final NUL.
pub const PATH_BYTES_MAX: usize = 4095;

/// The type of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A directory.
    Directory,
    /// A regular file.
    File,
    /// A symbolic link, with its content.
    Symlink(PathBuf),
    /// A named pipe.
    Fifo,
    /// The name of a Unix socket.
    Socket,
    /// A character device, with its number.
    CharDevice(u64),
    /// A block device, with its number.
    BlockDevice(u64),
}

/// A file's timestamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time {
    /// Seconds since 1970.
    pub seconds: i64,
    /// Nanoseconds after `seconds`.
    pub nanos: u32,
}

/// The metadata that a copy preserves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes {
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// The permissions, with the set-id and sticky bits.
    pub mode: u32,
    /// The modification time.
    pub mtime: Time,
    /// Names and values of the extended attributes, which include ACLs. The reader sorts them by name.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// A failure to read or write a tree. Paths are relative to its root.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // the messages describe the variants
pub enum TreeError {
    #[error("failed to {action} {path:?} in the volume")]
    File {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("the path {path:?} leads out of the volume or through a symbolic link or file")]
    Escape { path: PathBuf },
    #[error("{path:?} in the volume is a mount point; unmount it and try again")]
    MountPoint { path: PathBuf },
    #[error("{path:?} in the volume exceeds the limit of {limit} {unit}")]
    Limit {
        path: PathBuf,
        limit: usize,
        unit: &'static str,
    },
}

impl TreeError {
    /// Whether the disk is full or the volume has reached its size.
    pub fn is_out_of_space(&self) -> bool {
        matches!(self, Self::File { source, .. } if is_out_of_space(source))
    }
}

/// Whether the error is ENOSPC or EDQUOT.
pub fn is_out_of_space(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

/// Returns the first range at or after `offset` that is not a hole. Moves the file's position.
pub fn next_data(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
    let find = || {
        let start = rustix::fs::seek(file, SeekFrom::Data(offset))?;
        Ok(start..rustix::fs::seek(file, SeekFrom::Hole(start))?)
    };
    match find() {
        Err(Errno::NXIO) => Ok(None),
        found => Ok(Some(found?)),
    }
}

/// Whether all bytes are zero.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|part| *part == ZEROS[..part.len()])
}

pub(crate) fn file_error<E: Into<io::Error>>(
    action: &'static str,
    path: &Path,
) -> impl FnOnce(E) -> TreeError {
    move |source| TreeError::File {
        action,
        path: Path::new(".").join(path),
        source: source.into(),
    }
}

pub(crate) fn check_limit(
    path: &Path,
    amount: usize,
    limit: usize,
    unit: &'static str,
) -> Result<(), TreeError> {
    if amount <= limit {
        return Ok(());
    }
    // The rest of a long path would only hide the message.
    let shown: String = path.to_string_lossy().chars().take(200).collect();
    let path = Path::new(".").join(shown);
    Err(TreeError::Limit { path, limit, unit })
}

fn check_path(path: &Path) -> Result<(), TreeError> {
    check_limit(path, path.as_os_str().len(), PATH_BYTES_MAX, "bytes in a path")?;
    check_limit(path, path.components().count(), DEPTH_MAX, "directory levels")?;
    match path.components().all(|part| matches!(part, Component::Normal(_))) {
        true => Ok(()),
        false => Err(TreeError::Escape { path: path.into() }),
    }
}

/// Opens a path below a directory. The empty path is the directory itself.
fn open_beneath(directory: impl AsFd, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::openat2(directory, or_dot(path), flags, Mode::empty(), resolve)
}

fn or_dot(path: &Path) -> &Path {
    match path.as_os_str().is_empty() {
        true => Path::new("."),
        false => path,
    }
}

/// A path that resolves to the descriptor's inode, even if that is a symbolic link. It serves the system calls that reject `O_PATH`.
fn proc_path(fd: impl AsFd) -> PathBuf {
    format!("/proc/self/fd/{}", fd.as_fd().as_raw_fd()).into()
}

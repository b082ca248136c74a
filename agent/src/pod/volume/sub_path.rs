//! Opens a volume's `subPath` safely. A container controls the volume's contents, including symbolic links, so the path is resolved with
//! the volume as its root (CVE-2017-1002101, CVE-2021-25741). The mount source is the opened descriptor, not the path.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, chmod, chownat, fstat, mkdirat, openat, openat2};
use rustix::io::Errno;
use rustix::process::{Gid, Uid};

use crate::pod::files::Owner;

fn open_in(root: BorrowedFd<'_>, path: &Path) -> Result<OwnedFd, Errno> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let within = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    openat2(root, path, flags, Mode::empty(), within)
}

/// Opens a path inside a volume. If `writable`, missing directories are created with the mode of the volume's root, so that they have the
/// same writers. If `give` is set, they belong to the container's root user and to the group of the volume's root.
pub(super) fn open(
    volume: &Path,
    sub_path: &str,
    writable: bool,
    give: Option<&Owner>,
) -> io::Result<OwnedFd> {
    // Use O_PATH, because a hostPath may have become a FIFO, on which open(2) blocks.
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let root = rustix::fs::open(volume, flags, Mode::empty())?;
    let mut path = PathBuf::new();
    let mut here = root.try_clone()?;
    for part in Path::new(sub_path).components() {
        let Component::Normal(name) = part else { continue };
        path.push(name);
        here = match open_in(root.as_fd(), &path) {
            Ok(found) => found,
            Err(Errno::NOENT) if writable => {
                match mkdirat(&here, name, Mode::from_raw_mode(0o755)) {
                    Ok(()) => {
                        // Do not follow links, because a container may have replaced the new directory with one.
                        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                        let made = openat(&here, name, flags, Mode::empty())?;
                        inherit_from_root(root.as_fd(), made.as_fd(), give)?;
                    }
                    // It was created meanwhile, or is a dangling link. The open below decides.
                    Err(Errno::EXIST) => {}
                    Err(error) => return Err(error.into()),
                }
                open_in(root.as_fd(), &path)?
            }
            Err(error) => return Err(error.into()),
        };
    }
    Ok(here)
}

/// Fails if a symbolic link in the path leads out of the volume, as the kubelet does. `open` would resolve it inside the volume.
pub(super) fn reject_escape(volume: &Path, sub_path: &str) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = rustix::fs::open(volume, flags, Mode::empty())?;
    match openat2(root, sub_path, flags, Mode::empty(), ResolveFlags::BENEATH) {
        Err(Errno::XDEV) => Err(io::Error::other("a symbolic link leads out of the volume")),
        _ => Ok(()),
    }
}

/// Gives a new directory the mode and group of the volume's root.
fn inherit_from_root(root: BorrowedFd<'_>, made: BorrowedFd<'_>, give: Option<&Owner>) -> io::Result<()> {
    let top = fstat(root)?;
    if let Some(owner) = give {
        let (uid, gid) = (Uid::from_raw(owner.root), Gid::from_raw(top.st_gid));
        chownat(made, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)?;
        // A new file inherits its directory's SELinux type but its creator's level, which lacks the pod's categories.
        owner.set_label_on_fd(made)?;
    }
    // Set the mode after the owner, because chown(2) clears set-id bits. Use a path, because fchmod(2) rejects O_PATH descriptors.
    let name = format!("/proc/self/fd/{}", made.as_raw_fd());
    Ok(chmod(name, Mode::from_raw_mode(top.st_mode))?)
}

/// Returns a path through which another root process can open this descriptor.
pub(super) fn proc_fd_path(fd: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/{}/fd/{}", std::process::id(), fd.as_raw_fd()))
}

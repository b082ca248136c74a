//! `tmpcopyup`: a tmpfs that is initialized with the image's files at its mount point. Owners are copied as host IDs, so they are
//! unchanged inside a user namespace.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use nix::dir::Dir;
use nix::libc;
use oci_spec::runtime::LinuxIdMapping;
use sys::path::{self, Resolve};

use super::StartError;
use super::mount_options::MountOptions;
use super::mounts::MountContext;
use super::process_plan::invalid;
use crate::cgroup::host_id;

/// Maximum number of copied files. The image is untrusted, and every copied file uses memory.
const ENTRIES_MAX: usize = 100_000;
/// Maximum directory depth.
const DEPTH_MAX: usize = 64;

/// Owner and mode of the top directory from the mount options. Unspecified values come from the image.
pub(super) struct RootAttributes {
    /// A host ID, or `UNCHANGED_ID`.
    uid: u32,
    gid: u32,
    mode: Option<u32>,
}

/// fchownat(2): -1 leaves the owner as it is.
const UNCHANGED_ID: u32 = u32::MAX;

impl RootAttributes {
    pub(super) fn from_options(
        field: &str,
        options: &MountOptions,
        context: &MountContext<'_>,
    ) -> Result<RootAttributes, StartError> {
        let option = |name: &str| {
            let mut all = options.data.iter().rev();
            all.find_map(|(key, value)| value.as_deref().filter(|_| key == name))
        };
        let owner = |name: &str, maps: &[LinuxIdMapping]| -> Result<u32, StartError> {
            let Some(text) = option(name) else {
                return Ok(UNCHANGED_ID);
            };
            let id: Option<u32> = text.parse().ok();
            // The ID maps of a joined user namespace are unknown.
            let mapped = !maps.is_empty() || context.user_namespace.is_some();
            let id = id.and_then(|id| if mapped { host_id(maps, id) } else { Some(id) });
            let unknown = format!("{name}={text} is not mapped by linux.{name}Mappings");
            id.ok_or_else(|| invalid(field, unknown))
        };
        Ok(RootAttributes {
            uid: owner("uid", context.uid_mappings)?,
            gid: owner("gid", context.gid_mappings)?,
            // The file system rejects a non-numeric mode before this value is used.
            mode: option("mode").and_then(|mode| u32::from_str_radix(mode, 8).ok()),
        })
    }

    pub(super) fn apply(&self, tree: BorrowedFd<'_>) -> io::Result<()> {
        // The tree is an O_PATH descriptor, which does not support fchmod.
        let flags = libc::O_RDONLY | libc::O_DIRECTORY;
        let top = path::open(tree, c".", flags, 0, Resolve::NoLinks)?;
        path::chown(top.as_fd(), c"", self.uid, self.gid)?;
        match self.mode {
            Some(mode) => path::chmod(top.as_fd(), mode),
            None => Ok(()),
        }
    }
}

/// Copies the directory `place` below `root` into the new file system. Does nothing if the directory does not exist.
pub(super) fn copy(root: BorrowedFd<'_>, place: &CStr, into: BorrowedFd<'_>) -> io::Result<()> {
    let flags = libc::O_RDONLY | libc::O_DIRECTORY;
    let from = match path::open(root, place, flags, 0, Resolve::InRoot) {
        Ok(from) => from,
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => return Ok(()),
        Err(error) => return Err(error),
    };
    let into = path::open(into, c".", flags, 0, Resolve::NoLinks)?;
    let mut left = ENTRIES_MAX;
    copy_tree(from.as_fd(), into.as_fd(), DEPTH_MAX, &mut left)
}

/// Copies a directory's owner, mode and entries.
fn copy_tree(from: BorrowedFd<'_>, into: BorrowedFd<'_>, depth: usize, left: &mut usize) -> io::Result<()> {
    let refused = |what: &str, most: usize| {
        let message = format!(
            "more than {most} {what} to copy into a tmpfs; mount it with a size and without tmpcopyup"
        );
        io::Error::other(message)
    };
    let depth = depth.checked_sub(1);
    let depth = depth.ok_or_else(|| refused("nested directories", DEPTH_MAX))?;
    let flags = libc::O_RDONLY | libc::O_DIRECTORY;
    let mut entries = Dir::from_fd(path::open(from, c".", flags, 0, Resolve::NoLinks)?)?;
    for entry in entries.iter() {
        let entry = entry?;
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        *left = left.checked_sub(1).ok_or_else(|| refused("files", ENTRIES_MAX))?;
        let found = path::open(
            from,
            name,
            libc::O_PATH | libc::O_NOFOLLOW,
            0,
            Resolve::Unrestricted,
        )?;
        let stat = path::stat(found.as_fd())?;
        if stat.is_dir() {
            path::mkdir(into, name, 0o700)?;
            let (inner, target) = (
                path::open(from, name, flags, 0, Resolve::NoLinks)?,
                path::open(into, name, flags, 0, Resolve::NoLinks)?,
            );
            copy_tree(inner.as_fd(), target.as_fd(), depth, left)?;
        } else if stat.is_file() {
            let source = path::open(from, name, libc::O_RDONLY, 0, Resolve::NoLinks)?;
            let create = libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL;
            let target = path::open(into, name, create, 0o600, Resolve::NoLinks)?;
            let mut target = File::from(target);
            io::copy(&mut File::from(source), &mut target)?;
            copy_owner_and_mode(target.as_fd(), &stat)?;
        } else if stat.mode & libc::S_IFMT == libc::S_IFLNK {
            let target = nix::fcntl::readlinkat(from, name)?;
            let target = std::ffi::CString::new(target.as_encoded_bytes())?;
            path::symlink(&target, into, name)?;
            path::chown(into, name, stat.uid, stat.gid)?;
        } else {
            return Err(io::Error::other(
                "a device, pipe or socket of the image cannot be copied into a tmpfs",
            ));
        }
    }
    copy_owner_and_mode(into, &path::stat(from)?)
}

/// Sets the owner before the mode, because chown clears the setuid and setgid bits.
fn copy_owner_and_mode(file: BorrowedFd<'_>, stat: &path::Stat) -> io::Result<()> {
    path::chown(file, c"", stat.uid, stat.gid)?;
    path::chmod(file, stat.mode & 0o7777)
}

//! Opens mount targets in the container's root, and creates them if the image lacks them. This code must not allocate.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::libc::{EEXIST, EINVAL, ELOOP, ENAMETOOLONG, ENOENT, EXDEV, O_DIRECTORY, O_PATH, PATH_MAX, S_IFREG};
use sys::path::{self, Resolve};

use super::super::devices::ignore_already_exists;
use crate::container::plan_types::Target;

/// Opens an existing target.
pub(super) fn open_target(root: BorrowedFd<'_>, target: &Target) -> io::Result<OwnedFd> {
    let whole = target.prefixes.last().map_or(c".", |path| path.as_c_str());
    let found = path::open(root, whole, O_PATH, 0, target.resolve)?;
    if let Some(magic) = target.magic
        && path::fs_magic(found.as_fd())? != magic
    {
        return Err(io::Error::from_raw_os_error(EXDEV));
    }
    Ok(found)
}

/// Opens a target and creates its missing components. The last component is a directory or an empty file.
pub(super) fn create_target(root: BorrowedFd<'_>, target: &Target, directory: bool) -> io::Result<OwnedFd> {
    match open_target(root, target) {
        Err(error) if error.raw_os_error() == Some(ENOENT) => {}
        result => return result,
    }
    let last = target.names.len().saturating_sub(1);
    // Fast path: usually only the last component is missing.
    let directory_at = |path| path::open(root, path, O_PATH | O_DIRECTORY, 0, target.resolve);
    let (mut parent, there) = match last
        .checked_sub(1)
        .map(|above| directory_at(&target.prefixes[above]))
    {
        Some(Ok(parent)) => (parent, last),
        Some(Err(_)) | None => (directory_at(c".")?, 0),
    };
    for (index, (prefix, name)) in target.prefixes.iter().zip(&target.names).enumerate().skip(there) {
        let file = index == last && !directory;
        parent = match open_or_create(root, prefix, target.resolve, parent.as_fd(), name, file)? {
            Some(found) => found,
            None if target.resolve == Resolve::InRoot => {
                create_symlink_target(root, prefix, file)?;
                path::open(root, prefix, O_PATH, 0, target.resolve)?
            }
            None => return Err(io::Error::from_raw_os_error(ENOENT)),
        };
    }
    Ok(parent)
}

/// Creates the target's last component as a directory in `above`, changes into `above`, and returns the component's name.
pub(super) fn create_nested_target<'a>(above: Option<&OwnedFd>, target: &'a Target) -> io::Result<&'a CStr> {
    let (above, name) = above
        .zip(target.names.last())
        .ok_or_else(|| io::Error::from_raw_os_error(EINVAL))?;
    ignore_already_exists(path::mkdir(above.as_fd(), name, 0o755))?;
    path::fchdir(above.as_fd())?;
    Ok(name)
}

/// Opens `whole`, which is `name` in `parent`, and creates it if it is missing. Returns `None` for a dangling symlink.
fn open_or_create(
    root: BorrowedFd<'_>,
    whole: &CStr,
    resolve: Resolve,
    parent: BorrowedFd<'_>,
    name: &CStr,
    file: bool,
) -> io::Result<Option<OwnedFd>> {
    // Always resolve from the root, so that symlinks resolve as they do in the container. Create relative to a descriptor, so
    // that no process can swap the path between the check and the creation (CVE-2024-45310).
    match path::open(root, whole, O_PATH, 0, resolve) {
        Err(error) if error.raw_os_error() == Some(ENOENT) => {}
        found => return found.map(Some),
    }
    let made = match file {
        true => path::mknod(parent, name, S_IFREG | 0o644, 0),
        false => path::mkdir(parent, name, 0o755),
    };
    match made {
        Err(error) if error.raw_os_error() != Some(EEXIST) => return Err(error),
        _ => {}
    }
    match path::open(root, whole, O_PATH, 0, resolve) {
        Err(error) if error.raw_os_error() == Some(ENOENT) => Ok(None),
        found => found.map(Some),
    }
}

/// Creates the target of a dangling symlink. Images link to files that exist only at run time, such as /etc/resolv.conf with
/// systemd-resolved.
fn create_symlink_target(root: BorrowedFd<'_>, link: &CStr, file: bool) -> io::Result<()> {
    let mut way = PathBuffer {
        bytes: [0; PATH_BYTES],
        length: 0,
    };
    way.substitute_symlink(0, 0, link.to_bytes())?;
    for _ in 0..LINKS_MAX {
        if way.create_components(root, file)? {
            return Ok(());
        }
    }
    Err(io::Error::from_raw_os_error(ELOOP))
}

/// The kernel's limit on followed symlinks (path_resolution(7)).
const LINKS_MAX: u32 = 40;
const PATH_BYTES: usize = PATH_MAX as usize;

/// A path from the container's root.
struct PathBuffer {
    /// NUL-terminated.
    bytes: [u8; PATH_BYTES],
    length: usize,
}

impl PathBuffer {
    /// Creates the missing components. At a dangling symlink, substitutes the link's target into the path and returns false.
    fn create_components(&mut self, root: BorrowedFd<'_>, file: bool) -> io::Result<bool> {
        let mut parent = path::open(root, c".", O_PATH | O_DIRECTORY, 0, Resolve::InRoot)?;
        let mut begin = 0;
        loop {
            while self.bytes[begin] == b'/' {
                begin += 1;
            }
            if begin == self.length {
                return Ok(true);
            }
            let rest = &self.bytes[begin..self.length];
            let end = begin + rest.iter().position(|byte| *byte == b'/').unwrap_or(rest.len());
            let last = self.bytes[end..self.length].iter().all(|byte| *byte == b'/');
            // Temporarily terminate the path after this component.
            let after = std::mem::replace(&mut self.bytes[end], 0);
            let (whole, name) = (c_str(&self.bytes)?, c_str(&self.bytes[begin..])?);
            let found = open_or_create(root, whole, Resolve::InRoot, parent.as_fd(), name, file && last)?;
            let Some(found) = found else {
                let mut target = [0; PATH_BYTES];
                let length = path::readlink(parent.as_fd(), name, &mut target)?;
                self.bytes[end] = after;
                self.substitute_symlink(begin, end, &target[..length])?;
                return Ok(false);
            };
            self.bytes[end] = after;
            parent = found;
            begin = end;
        }
    }

    /// Replaces a symlink component with its target. Resolution stays in the container's root: an absolute target starts there,
    /// and `..` cannot escape.
    fn substitute_symlink(&mut self, begin: usize, end: usize, target: &[u8]) -> io::Result<()> {
        let begin = if target.starts_with(b"/") { 0 } else { begin };
        let behind = begin + target.len();
        let length = behind + self.length - end;
        if length >= PATH_BYTES {
            return Err(io::Error::from_raw_os_error(ENAMETOOLONG));
        }
        self.bytes.copy_within(end..=self.length, behind);
        self.bytes[begin..behind].copy_from_slice(target);
        self.length = length;
        Ok(())
    }
}

fn c_str(bytes: &[u8]) -> io::Result<&CStr> {
    CStr::from_bytes_until_nul(bytes).map_err(|_| io::Error::from_raw_os_error(EINVAL))
}

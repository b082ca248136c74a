//! Places in the container's root: found, or made where the image has none. Nothing here allocates.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::libc::{EEXIST, EINVAL, ELOOP, ENAMETOOLONG, ENOENT, EXDEV, O_DIRECTORY, O_PATH, PATH_MAX, S_IFREG};
use sys::path::{self, Resolve};

use super::super::devices::there;
use super::super::recipe::Target;

/// Finds a place; the directory, file or link must be there.
pub(super) fn find(root: BorrowedFd<'_>, target: &Target) -> io::Result<OwnedFd> {
    let whole = target.prefixes.last().map_or(c".", |path| path.as_c_str());
    let found = path::open(root, whole, O_PATH, 0, target.resolve)?;
    if let Some(magic) = target.magic
        && path::fs_magic(found.as_fd())? != magic
    {
        return Err(io::Error::from_raw_os_error(EXDEV));
    }
    Ok(found)
}

/// Finds a place, making what is missing of it: directories, at the end a directory or an empty file.
pub(super) fn make_target(root: BorrowedFd<'_>, target: &Target, directory: bool) -> io::Result<OwnedFd> {
    match find(root, target) {
        Err(error) if error.raw_os_error() == Some(ENOENT) => {}
        result => return result,
    }
    let last = target.names.len().saturating_sub(1);
    // Mostly the last step alone is missing.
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
        parent = match open_or_make(root, prefix, target.resolve, parent.as_fd(), name, file)? {
            Some(found) => found,
            None if target.resolve == Resolve::InRoot => {
                make_behind(root, prefix, file)?;
                path::open(root, prefix, O_PATH, 0, target.resolve)?
            }
            None => return Err(io::Error::from_raw_os_error(ENOENT)),
        };
    }
    Ok(parent)
}

/// Makes the last step of a place, a directory, in the one above it, which becomes the working directory; its name there.
pub(super) fn make_within<'a>(above: Option<&OwnedFd>, target: &'a Target) -> io::Result<&'a CStr> {
    let (above, name) = above
        .zip(target.names.last())
        .ok_or_else(|| io::Error::from_raw_os_error(EINVAL))?;
    there(path::mkdir(above.as_fd(), name, 0o755))?;
    path::fchdir(above.as_fd())?;
    Ok(name)
}

/// Opens `whole`, which is `name` in `parent`, and makes it if it is missing; none for a link that leads nowhere.
fn open_or_make(
    root: BorrowedFd<'_>,
    whole: &CStr,
    resolve: Resolve,
    parent: BorrowedFd<'_>,
    name: &CStr,
    file: bool,
) -> io::Result<Option<OwnedFd>> {
    // Always from the root: a link on the way is taken as the container would take it, and made by descriptor, so that
    // nobody can move the place away between the look and the making (CVE-2024-45310).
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

/// Makes what a link leads to, as an image has them to what only its running system makes: /etc/resolv.conf where
/// systemd-resolved is.
fn make_behind(root: BorrowedFd<'_>, link: &CStr, file: bool) -> io::Result<()> {
    let mut way = Way {
        bytes: [0; PATH_BYTES],
        length: 0,
    };
    way.replace(0, 0, link.to_bytes())?;
    for _ in 0..LINKS_MAX {
        if way.make(root, file)? {
            return Ok(());
        }
    }
    Err(io::Error::from_raw_os_error(ELOOP))
}

/// As many as the kernel follows (path_resolution(7)).
const LINKS_MAX: u32 = 40;
const PATH_BYTES: usize = PATH_MAX as usize;

/// A path from the container's root.
struct Way {
    /// With a NUL at the end.
    bytes: [u8; PATH_BYTES],
    length: usize,
}

impl Way {
    /// Makes what is missing of it. False at a link that leads nowhere: its target then stands in its place.
    fn make(&mut self, root: BorrowedFd<'_>, file: bool) -> io::Result<bool> {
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
            // The path ends here for a moment.
            let after = std::mem::replace(&mut self.bytes[end], 0);
            let (whole, name) = (c_str(&self.bytes)?, c_str(&self.bytes[begin..])?);
            let found = open_or_make(root, whole, Resolve::InRoot, parent.as_fd(), name, file && last)?;
            let Some(found) = found else {
                let mut target = [0; PATH_BYTES];
                let length = path::readlink(parent.as_fd(), name, &mut target)?;
                self.bytes[end] = after;
                self.replace(begin, end, &target[..length])?;
                return Ok(false);
            };
            self.bytes[end] = after;
            parent = found;
            begin = end;
        }
    }

    /// Puts a link's target in the link's place. It is followed in the root: an absolute one begins there, and no `..`
    /// leads out.
    fn replace(&mut self, begin: usize, end: usize, target: &[u8]) -> io::Result<()> {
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

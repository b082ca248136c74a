//! Creates file systems that must be created inside the container's namespaces. This code runs between clone and exec and must
//! not allocate.

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::libc;
use sys::mount::{self, AttributeChange, FsContext};
use sys::path::{self, Resolve};

/// Creates a detached mount. `label` is the SELinux label of its root directory.
pub(super) fn create(
    fstype: &CStr,
    options: &[(CString, Option<CString>)],
    attributes: u64,
    label: Option<&CStr>,
) -> io::Result<OwnedFd> {
    let context = FsContext::open(fstype)?;
    for (key, value) in options {
        match value {
            Some(value) => context.string(key, value)?,
            None => context.flag(key)?,
        }
    }
    let tree = context.mount(attributes)?;
    if let Some(label) = label {
        // The tree is an O_PATH descriptor, which does not support setting xattrs.
        let flags = libc::O_RDONLY | libc::O_DIRECTORY;
        let root = path::open(tree.as_fd(), c".", flags, 0, Resolve::NoLinks)?;
        match path::set_xattr(root.as_fd(), c"security.selinux", label.to_bytes()) {
            // If the IPC namespace was created in the same clone(2) as its user namespace, the root directory's owner is
            // unmapped, and no process in the container can label it.
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => {}
            result => result?,
        }
    }
    Ok(tree)
}

/// Creates a detached overlay mount. Uses mount(2), because fsconfig(2) limits a value to 255 bytes and the layer lists of
/// engines are longer. mount(2) needs a mount point, so this temporarily covers `target` with an empty tmpfs that no other
/// process can reach.
pub(super) fn create_overlay(
    source: Option<&CStr>,
    options: &CStr,
    attributes: u64,
    target: BorrowedFd<'_>,
    proc: BorrowedFd<'_>,
) -> io::Result<OwnedFd> {
    let cover = FsContext::open(c"tmpfs")?.mount(0)?;
    path::mkdir(cover.as_fd(), c"overlay", 0o700)?;
    mount::attach(cover.as_fd(), target)?;
    path::fchdir(cover.as_fd())?;
    mount::mount(source, c"overlay", Some(c"overlay"), 0, Some(options))?;
    let tree = mount::clone_tree(cover.as_fd(), c"overlay", false)?;
    mount::detach_fd(proc, cover.as_fd())?;
    let change = AttributeChange {
        set: attributes,
        clear: mount::MOUNT_ATTR_ATIME_BITS,
        propagation: 0,
    };
    mount::set_attributes(tree.as_fd(), change, false)?;
    Ok(tree)
}

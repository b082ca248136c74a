//! The descriptor-based mount API (Linux 5.2 and 5.12). A tree is created detached, modified, and attached last, so that no path
//! is resolved twice.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use crate::{cvt, cvt_int, into_owned_fd};

pub use libc::{
    MOUNT_ATTR_IDMAP, MOUNT_ATTR_NOATIME, MOUNT_ATTR_NODEV, MOUNT_ATTR_NODIRATIME, MOUNT_ATTR_NOEXEC,
    MOUNT_ATTR_NOSUID, MOUNT_ATTR_NOSYMFOLLOW, MOUNT_ATTR_RDONLY, MOUNT_ATTR_RELATIME,
    MOUNT_ATTR_STRICTATIME,
};
/// The mask of the access time modes. Clear all of it before setting a mode.
pub const MOUNT_ATTR_ATIME_BITS: u64 = 0x70;

const OPEN_TREE_CLONE: u32 = 1;
const FSOPEN_CLOEXEC: u32 = 1;
const FSMOUNT_CLOEXEC: u32 = 1;
const FSCONFIG_SET_FLAG: u32 = 0;
const FSCONFIG_SET_STRING: u32 = 1;
const FSCONFIG_SET_FD: u32 = 5;
const FSCONFIG_CMD_CREATE: u32 = 6;
const MOVE_MOUNT_F_EMPTY_PATH: u32 = 4;
const MOVE_MOUNT_T_SYMLINKS: u32 = 0x10;
const MOVE_MOUNT_T_EMPTY_PATH: u32 = 0x40;

/// Returns a detached clone of the mount at `path`, or at `dir` if `path` is empty. `recursive` includes submounts.
pub fn clone_tree(dir: BorrowedFd<'_>, path: &CStr, recursive: bool) -> io::Result<OwnedFd> {
    let mut flags = OPEN_TREE_CLONE | libc::O_CLOEXEC as u32 | libc::AT_EMPTY_PATH as u32;
    if recursive {
        flags |= libc::AT_RECURSIVE as u32;
    }
    // SAFETY: the path is NUL-terminated.
    into_owned_fd(unsafe { libc::syscall(libc::SYS_open_tree, dir.as_raw_fd(), path.as_ptr(), flags) })
}

/// Attaches a detached tree at `target`.
pub fn attach(tree: BorrowedFd<'_>, target: BorrowedFd<'_>) -> io::Result<()> {
    move_mount(
        tree,
        target,
        c"",
        MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH,
    )
}

/// Attaches a detached tree at a path, following a final symlink.
pub fn attach_at(tree: BorrowedFd<'_>, path: &CStr) -> io::Result<()> {
    let flags = MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_SYMLINKS;
    move_mount(tree, crate::path::cwd(), path, flags)
}

fn move_mount(tree: BorrowedFd<'_>, target: BorrowedFd<'_>, path: &CStr, flags: u32) -> io::Result<()> {
    // SAFETY: both paths are NUL-terminated.
    let ret = unsafe {
        libc::syscall(
            libc::SYS_move_mount,
            tree.as_raw_fd(),
            c"".as_ptr(),
            target.as_raw_fd(),
            path.as_ptr(),
            flags,
        )
    };
    cvt(ret).map(drop)
}

/// A file system context from fsopen(2).
#[derive(Debug)]
pub struct FsContext(OwnedFd);

impl FsContext {
    /// Opens a context for a file system type.
    pub fn open(fstype: &CStr) -> io::Result<Self> {
        // SAFETY: the type is NUL-terminated.
        into_owned_fd(unsafe { libc::syscall(libc::SYS_fsopen, fstype.as_ptr(), FSOPEN_CLOEXEC) })
            .map(FsContext)
    }

    fn config(
        &self,
        command: u32,
        key: *const libc::c_char,
        value: *const libc::c_char,
        aux: i32,
    ) -> io::Result<()> {
        // SAFETY: the callers below pass NUL-terminated strings or null, as the command requires.
        cvt(unsafe { libc::syscall(libc::SYS_fsconfig, self.0.as_raw_fd(), command, key, value, aux) })
            .map(drop)
    }

    /// Sets an option without a value.
    pub fn flag(&self, key: &CStr) -> io::Result<()> {
        self.config(FSCONFIG_SET_FLAG, key.as_ptr(), std::ptr::null(), 0)
    }

    /// Sets an option with a string value of at most 255 bytes.
    pub fn string(&self, key: &CStr, value: &CStr) -> io::Result<()> {
        self.config(FSCONFIG_SET_STRING, key.as_ptr(), value.as_ptr(), 0)
    }

    /// Sets an option whose value is an open file.
    pub fn fd(&self, key: &CStr, value: BorrowedFd<'_>) -> io::Result<()> {
        self.config(FSCONFIG_SET_FD, key.as_ptr(), std::ptr::null(), value.as_raw_fd())
    }

    /// Creates the file system and returns a detached mount with the given `MOUNT_ATTR_*` flags.
    pub fn mount(self, attributes: u64) -> io::Result<OwnedFd> {
        self.config(FSCONFIG_CMD_CREATE, std::ptr::null(), std::ptr::null(), 0)?;
        // SAFETY: the arguments are integers.
        into_owned_fd(unsafe {
            libc::syscall(
                libc::SYS_fsmount,
                self.0.as_raw_fd(),
                FSMOUNT_CLOEXEC,
                attributes as u32,
            )
        })
    }

    /// Reads a message from the context's kernel log, for error reports. Allocates.
    pub fn read_kernel_message(&self) -> Option<String> {
        let mut buffer = [0u8; 512];
        let count = crate::fd::read(std::os::fd::AsFd::as_fd(&self.0), &mut buffer).ok()?;
        Some(String::from_utf8_lossy(&buffer[..count]).trim().to_owned())
    }
}

/// A change to a mount's attributes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AttributeChange {
    /// `MOUNT_ATTR_*` to set.
    pub set: u64,
    /// `MOUNT_ATTR_*` to clear.
    pub clear: u64,
    /// A propagation type such as `MS_PRIVATE`, or 0 to leave it unchanged.
    pub propagation: u64,
}

/// Changes the mount whose root is `fd`. `recursive` includes submounts.
pub fn set_attributes(fd: BorrowedFd<'_>, change: AttributeChange, recursive: bool) -> io::Result<()> {
    setattr(fd, change, recursive, 0)
}

/// Idmaps a detached mount with the maps of a user namespace. `recursive` includes submounts.
pub fn idmap(fd: BorrowedFd<'_>, users: BorrowedFd<'_>, recursive: bool) -> io::Result<()> {
    let change = AttributeChange {
        set: MOUNT_ATTR_IDMAP,
        ..AttributeChange::default()
    };
    setattr(fd, change, recursive, users.as_raw_fd() as u64)
}

fn setattr(fd: BorrowedFd<'_>, change: AttributeChange, recursive: bool, users: u64) -> io::Result<()> {
    let attr = libc::mount_attr {
        attr_set: change.set,
        attr_clr: change.clear,
        propagation: change.propagation,
        userns_fd: users,
    };
    let flags = libc::AT_EMPTY_PATH | if recursive { libc::AT_RECURSIVE } else { 0 };
    // SAFETY: the empty path is NUL-terminated; `attr` outlives the call and has the given size.
    let ret = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            fd.as_raw_fd(),
            c"".as_ptr(),
            flags,
            &raw const attr,
            size_of::<libc::mount_attr>(),
        )
    };
    cvt(ret).map(drop)
}

/// Converts `MOUNT_ATTR_*` flags (mount_setattr(2)) to the `MS_*` flags of mount(2). Both default to `relatime`.
pub fn attributes_to_flags(attributes: u64) -> u64 {
    let pairs = [
        (MOUNT_ATTR_RDONLY, libc::MS_RDONLY),
        (MOUNT_ATTR_NOSUID, libc::MS_NOSUID),
        (MOUNT_ATTR_NODEV, libc::MS_NODEV),
        (MOUNT_ATTR_NOEXEC, libc::MS_NOEXEC),
        (MOUNT_ATTR_NOATIME, libc::MS_NOATIME),
        (MOUNT_ATTR_STRICTATIME, libc::MS_STRICTATIME),
        (MOUNT_ATTR_NODIRATIME, libc::MS_NODIRATIME),
        (MOUNT_ATTR_NOSYMFOLLOW, libc::MS_NOSYMFOLLOW),
    ];
    let set = pairs.iter().filter(|(attribute, _)| attributes & attribute != 0);
    set.map(|(_, flag)| flag).sum()
}

/// Calls mount(2), for cases that the new API does not cover.
pub fn mount(
    source: Option<&CStr>,
    target: &CStr,
    fstype: Option<&CStr>,
    flags: u64,
    data: Option<&CStr>,
) -> io::Result<()> {
    let pointer = |string: Option<&CStr>| string.map_or(std::ptr::null(), CStr::as_ptr);
    // SAFETY: each string is NUL-terminated or null, and mount(2) accepts null for unused arguments.
    let ret = unsafe {
        libc::mount(
            pointer(source),
            target.as_ptr(),
            pointer(fstype),
            flags as libc::c_ulong,
            pointer(data).cast(),
        )
    };
    cvt_int(ret).map(drop)
}

/// Lazily unmounts `path`. The mount is freed when it is no longer in use.
pub fn detach(path: &CStr) -> io::Result<()> {
    // SAFETY: the path is NUL-terminated.
    cvt_int(unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH | libc::UMOUNT_NOFOLLOW) }).map(drop)
}

/// Lazily unmounts the mount whose root is `fd`. `proc` must be a procfs and becomes the working directory, because umount2
/// accepts only a path and `fd` itself may not be a directory.
pub fn detach_fd(proc: BorrowedFd<'_>, fd: BorrowedFd<'_>) -> io::Result<()> {
    let path = crate::path::proc_fd_path(fd);
    crate::path::fchdir(proc)?;
    let path = CStr::from_bytes_until_nul(&path).map_err(|_| io::ErrorKind::InvalidData)?;
    // SAFETY: the path is NUL-terminated. Its last component is procfs's link to the mount, which must be followed.
    cvt_int(unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH) }).map(drop)
}

/// Makes the current directory the root of the mount namespace. The directory must be the root of a mount. Afterwards, the old root is
/// mounted on top of the new one.
pub fn pivot_root_to_cwd() -> io::Result<()> {
    // SAFETY: both paths are NUL-terminated.
    cvt(unsafe { libc::syscall(libc::SYS_pivot_root, c".".as_ptr(), c".".as_ptr()) }).map(drop)
}

//! Opens paths confined to a root directory, and creates files relative to descriptors.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use crate::{cvt, cvt_int, into_owned_fd};

/// How a path may be resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolve {
    /// Normal resolution: symlinks and `..` can lead anywhere.
    Unrestricted,
    /// The directory acts as the root: symlinks and `..` cannot escape it, and procfs magic links are rejected.
    InRoot,
    /// Like `InRoot`, but rejects all symlinks.
    NoLinks,
}

/// The magic number of procfs (`PROC_SUPER_MAGIC`).
pub const PROC_MAGIC: i64 = libc::PROC_SUPER_MAGIC;
/// The magic number of sysfs.
pub const SYSFS_MAGIC: i64 = 0x6265_6572;
/// The magic number of devpts.
pub const DEVPTS_MAGIC: i64 = 0x1cd1;
/// The magic number of cgroup v2.
pub const CGROUP2_MAGIC: i64 = libc::CGROUP2_SUPER_MAGIC;

/// Opens a path relative to `dir`, with close-on-exec.
pub fn open(
    dir: BorrowedFd<'_>,
    path: &CStr,
    flags: i32,
    mode: u32,
    resolve: Resolve,
) -> io::Result<OwnedFd> {
    // SAFETY: open_how is plain integers, for which zero is valid.
    let mut how: libc::open_how = unsafe { std::mem::zeroed() };
    how.flags = (flags | libc::O_CLOEXEC) as u64;
    how.mode = u64::from(mode);
    how.resolve = match resolve {
        Resolve::Unrestricted => 0,
        Resolve::InRoot => libc::RESOLVE_IN_ROOT | libc::RESOLVE_NO_MAGICLINKS,
        Resolve::NoLinks => libc::RESOLVE_IN_ROOT | libc::RESOLVE_NO_MAGICLINKS | libc::RESOLVE_NO_SYMLINKS,
    };
    for _ in 0..ATTEMPTS_MAX {
        // SAFETY: the path is NUL-terminated; `how` outlives the call and has the given size.
        let ret = unsafe {
            libc::syscall(
                libc::SYS_openat2,
                dir.as_raw_fd(),
                path.as_ptr(),
                &raw const how,
                size_of::<libc::open_how>(),
            )
        };
        match into_owned_fd(ret) {
            Err(error) if error.raw_os_error() == Some(libc::EAGAIN) && resolve != Resolve::Unrestricted => {}
            Err(error) if error.raw_os_error() == Some(libc::EINTR) => {}
            result => return result,
        }
    }
    Err(io::Error::from_raw_os_error(libc::EAGAIN))
}

/// Maximum openat2(2) attempts. A scoped resolution fails with EAGAIN if it races with a rename. The bound stops a process that
/// keeps renaming from blocking the runtime.
const ATTEMPTS_MAX: u32 = 64;

/// Returns the current directory (AT_FDCWD) as a base for `open` and similar functions.
pub fn cwd() -> BorrowedFd<'static> {
    // SAFETY: AT_FDCWD is not a descriptor that could be closed, and the kernel accepts it wherever it accepts a directory.
    unsafe { BorrowedFd::borrow_raw(libc::AT_FDCWD) }
}

/// Creates a directory. Fails if it exists.
pub fn mkdir(dir: BorrowedFd<'_>, name: &CStr, mode: u32) -> io::Result<()> {
    // SAFETY: the name is NUL-terminated.
    cvt_int(unsafe { libc::mkdirat(dir.as_raw_fd(), name.as_ptr(), mode) }).map(drop)
}

/// Creates a device node, FIFO or empty file.
pub fn mknod(dir: BorrowedFd<'_>, name: &CStr, mode: u32, device: u64) -> io::Result<()> {
    // SAFETY: the name is NUL-terminated.
    cvt_int(unsafe { libc::mknodat(dir.as_raw_fd(), name.as_ptr(), mode, device) }).map(drop)
}

/// Combines a major and a minor number into a device number.
pub fn makedev(major: u32, minor: u32) -> u64 {
    libc::makedev(major, minor)
}

/// Creates a symbolic link.
pub fn symlink(target: &CStr, dir: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
    // SAFETY: both strings are NUL-terminated.
    cvt_int(unsafe { libc::symlinkat(target.as_ptr(), dir.as_raw_fd(), name.as_ptr()) }).map(drop)
}

/// Reads a symlink's target into `into` and returns its length. Truncates a target that does not fit.
pub fn readlink(dir: BorrowedFd<'_>, name: &CStr, into: &mut [u8]) -> io::Result<usize> {
    // SAFETY: the name is NUL-terminated, and the buffer is valid for writes of the given length.
    let ret = unsafe {
        libc::readlinkat(
            dir.as_raw_fd(),
            name.as_ptr(),
            into.as_mut_ptr().cast(),
            into.len(),
        )
    };
    cvt(ret as libc::c_long).map(|length| length as usize)
}

/// Returns the NUL-terminated path of a descriptor relative to procfs, such as `self/fd/3`. Does not allocate, so it is usable
/// before exec.
pub(crate) fn proc_fd_path(fd: BorrowedFd<'_>) -> [u8; 19] {
    let mut path = *b"self/fd/0000000000\0";
    let mut number = fd.as_raw_fd().unsigned_abs();
    let last = path.len() - 1;
    for digit in path[8..last].iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
    // procfs rejects leading zeros.
    let zeros = path[8..last - 1]
        .iter()
        .take_while(|digit| **digit == b'0')
        .count();
    path.copy_within(8 + zeros.., 8);
    path
}

/// Reads the path of an open file through the procfs `proc`, and returns its length.
pub fn read_fd_path(proc: BorrowedFd<'_>, fd: BorrowedFd<'_>, into: &mut [u8]) -> io::Result<usize> {
    let name = proc_fd_path(fd);
    let name = CStr::from_bytes_until_nul(&name).map_err(|_| io::ErrorKind::InvalidData)?;
    readlink(proc, name, into)
}

/// Changes the owner and group of `name` in `dir` without following a symlink. An empty name means `dir` itself.
pub fn chown(dir: BorrowedFd<'_>, name: &CStr, uid: u32, gid: u32) -> io::Result<()> {
    let flags = libc::AT_SYMLINK_NOFOLLOW | libc::AT_EMPTY_PATH;
    // SAFETY: the name is NUL-terminated.
    cvt_int(unsafe { libc::fchownat(dir.as_raw_fd(), name.as_ptr(), uid, gid, flags) }).map(drop)
}

/// Changes the mode of an open file.
pub fn chmod(fd: BorrowedFd<'_>, mode: u32) -> io::Result<()> {
    // SAFETY: the arguments are integers.
    cvt_int(unsafe { libc::fchmod(fd.as_raw_fd(), mode) }).map(drop)
}

/// Metadata of an open file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stat {
    /// Type and permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Inode number.
    pub inode: u64,
    /// The device that contains the file.
    pub device: u64,
    /// The device number, if the file is a device node.
    pub rdev: u64,
}

impl Stat {
    /// Whether the file is a directory.
    pub fn is_dir(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFDIR
    }

    /// Whether the file is a regular file.
    pub fn is_file(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFREG
    }

    /// Whether the file is a character device.
    pub fn is_char_device(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFCHR
    }

    /// Whether the file is a pipe or a socket.
    pub fn is_pipe_or_socket(&self) -> bool {
        matches!(self.mode & libc::S_IFMT, libc::S_IFIFO | libc::S_IFSOCK)
    }
}

/// Returns the metadata of an open file.
pub fn stat(fd: BorrowedFd<'_>) -> io::Result<Stat> {
    // SAFETY: struct stat is plain integers, for which zero is valid.
    let mut raw: libc::stat = unsafe { std::mem::zeroed() };
    // SAFETY: `raw` is valid for writes and outlives the call.
    cvt_int(unsafe { libc::fstat(fd.as_raw_fd(), &raw mut raw) })?;
    Ok(Stat {
        mode: raw.st_mode,
        uid: raw.st_uid,
        gid: raw.st_gid,
        inode: raw.st_ino,
        device: raw.st_dev,
        rdev: raw.st_rdev,
    })
}

/// Returns the magic number of the file system that contains an open file.
pub fn fs_magic(fd: BorrowedFd<'_>) -> io::Result<i64> {
    // SAFETY: struct statfs is plain integers, for which zero is valid.
    let mut raw: libc::statfs = unsafe { std::mem::zeroed() };
    // SAFETY: `raw` is valid for writes and outlives the call.
    cvt_int(unsafe { libc::fstatfs(fd.as_raw_fd(), &raw mut raw) })?;
    Ok(raw.f_type)
}

/// Whether the mount (or its file system) through which a file was opened is read-only.
pub fn is_readonly(fd: BorrowedFd<'_>) -> io::Result<bool> {
    // SAFETY: struct statvfs is plain integers, for which zero is valid.
    let mut raw: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: `raw` is valid for writes and outlives the call.
    cvt_int(unsafe { libc::fstatvfs(fd.as_raw_fd(), &raw mut raw) })?;
    Ok(raw.f_flag & libc::ST_RDONLY != 0)
}

/// Whether the effective user may execute `path`.
pub fn check_executable(path: &CStr) -> io::Result<()> {
    // SAFETY: the path is NUL-terminated.
    cvt_int(unsafe { libc::faccessat(libc::AT_FDCWD, path.as_ptr(), libc::X_OK, libc::AT_EACCESS) }).map(drop)
}

/// Changes the current directory.
pub fn chdir(path: &CStr) -> io::Result<()> {
    // SAFETY: the path is NUL-terminated.
    cvt_int(unsafe { libc::chdir(path.as_ptr()) }).map(drop)
}

/// Changes the current directory to an open one.
pub fn fchdir(dir: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: the argument is an integer.
    cvt_int(unsafe { libc::fchdir(dir.as_raw_fd()) }).map(drop)
}

/// Calls chroot on the current directory. The caller must ensure that the process has no other way to leave it.
pub fn chroot_to_cwd() -> io::Result<()> {
    // SAFETY: the path is NUL-terminated.
    cvt_int(unsafe { libc::chroot(c".".as_ptr()) }).map(drop)
}

/// Whether the current directory is reachable from the root. The kernel prefixes other paths with `(unreachable)`.
pub fn is_cwd_inside_root() -> io::Result<bool> {
    let mut buffer = [0u8; libc::PATH_MAX as usize];
    // SAFETY: the buffer is valid for writes of the given length. This is the raw syscall, because libc turns "unreachable" into
    // ENOENT.
    let ret = unsafe { libc::syscall(libc::SYS_getcwd, buffer.as_mut_ptr(), buffer.len()) };
    cvt(ret)?;
    Ok(buffer[0] == b'/')
}

/// Sets an extended attribute of an open file.
pub fn set_xattr(fd: BorrowedFd<'_>, name: &CStr, value: &[u8]) -> io::Result<()> {
    // SAFETY: the name is NUL-terminated; the value outlives the call and has the given length.
    cvt_int(unsafe {
        libc::fsetxattr(
            fd.as_raw_fd(),
            name.as_ptr(),
            value.as_ptr().cast(),
            value.len(),
            0,
        )
    })
    .map(drop)
}

/// Sets the umask and returns the previous one.
pub fn umask(mask: u32) -> u32 {
    // SAFETY: the argument is an integer; cannot fail.
    unsafe { libc::umask(mask) }
}

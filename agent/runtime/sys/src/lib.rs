//! All unsafe code of the runtime: safe wrappers around syscalls, with owned descriptors.
//!
//! Start with `process` (spawning and waiting), `mount` (file systems) and `cred` (credentials). Functions return owned values
//! and never retain borrowed ones. No function allocates unless its documentation states so, which makes them usable between
//! clone and exec. Errors are the kernel's errno as `io::Error`, which does not allocate either.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod allocation;
pub mod bpf;
pub mod btrfs;
pub mod cred;
pub mod fd;
pub mod loop_device;
pub mod memory;
pub mod mount;
pub mod path;
pub mod process;
pub mod quota;
pub mod schedule;
pub mod seccomp;
pub mod socket;
pub mod time;
pub mod tty;
pub mod watchdog;

use std::io;

/// Converts the result of a syscall that returns -1 and sets errno on failure.
fn cvt(ret: libc::c_long) -> io::Result<libc::c_long> {
    if ret < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(ret)
    }
}

/// As `cvt`, for the calls that return an `int`.
fn cvt_int(ret: libc::c_int) -> io::Result<libc::c_int> {
    if ret < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(ret)
    }
}

/// Takes ownership of the descriptor that a syscall has just returned.
fn into_owned_fd(ret: libc::c_long) -> io::Result<std::os::fd::OwnedFd> {
    use std::os::fd::FromRawFd;
    let fd = cvt(ret)?;
    let fd = i32::try_from(fd).map_err(|_| io::Error::from_raw_os_error(libc::EBADF))?;
    // SAFETY: the kernel has just returned this descriptor to the caller, so it has no other owner.
    Ok(unsafe { std::os::fd::OwnedFd::from_raw_fd(fd) })
}

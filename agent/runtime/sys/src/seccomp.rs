//! Seccomp filters in the kernel's format: arrays of classic BPF instructions.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use crate::{cvt, into_owned_fd};

/// One instruction, `struct sock_filter`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Instruction {
    /// Operation.
    pub code: u16,
    /// Jump if true.
    pub jt: u8,
    /// Jump if false.
    pub jf: u8,
    /// Operand.
    pub k: u32,
}

/// The kernel's `BPF_MAXINSNS`.
pub const INSTRUCTIONS_MAX: usize = 4096;

#[repr(C)]
struct Program {
    length: u16,
    filter: *const Instruction,
}

/// Irreversibly installs a filter on this thread. `flags` are `SECCOMP_FILTER_FLAG_*` without NEW_LISTENER. Requires
/// no_new_privs, or CAP_SYS_ADMIN in the user namespace.
pub fn load(program: &[Instruction], flags: u32) -> io::Result<()> {
    set_mode(program, flags).map(drop)
}

/// Like `load`, but returns the descriptor on which a supervisor handles the filter's notifications.
pub fn load_with_listener(program: &[Instruction], flags: u32) -> io::Result<OwnedFd> {
    const NEW_LISTENER: u32 = 8;
    into_owned_fd(set_mode(program, flags | NEW_LISTENER)?)
}

fn set_mode(program: &[Instruction], flags: u32) -> io::Result<libc::c_long> {
    if program.is_empty() || program.len() > INSTRUCTIONS_MAX {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    }
    let program = Program {
        length: program.len() as u16,
        filter: program.as_ptr(),
    };
    const SET_MODE_FILTER: libc::c_long = 1;
    // SAFETY: `program` has the layout of struct sock_fprog and points to `length` instructions. The kernel copies and checks
    // them.
    cvt(unsafe { libc::syscall(libc::SYS_seccomp, SET_MODE_FILTER, flags, &raw const program) })
}

/// Returns filter number `index` (0 is the oldest) of a stopped tracee. Fails with ENOENT past the last filter. Allocates.
pub fn get_filter(pid: i32, index: u64) -> io::Result<Vec<Instruction>> {
    const PTRACE_SECCOMP_GET_FILTER: libc::c_long = 0x420c;
    // SAFETY: with a null buffer, the call only returns the number of instructions.
    let count = cvt(unsafe {
        libc::syscall(
            libc::SYS_ptrace,
            PTRACE_SECCOMP_GET_FILTER,
            pid,
            index,
            std::ptr::null_mut::<Instruction>(),
        )
    })?;
    let mut program = vec![
        Instruction {
            code: 0,
            jt: 0,
            jf: 0,
            k: 0
        };
        count as usize
    ];
    // SAFETY: the buffer holds the count just returned, and a filter never changes.
    cvt(unsafe {
        libc::syscall(
            libc::SYS_ptrace,
            PTRACE_SECCOMP_GET_FILTER,
            pid,
            index,
            program.as_mut_ptr(),
        )
    })?;
    Ok(program)
}

/// Attaches to a process without stopping it.
pub fn ptrace_seize(pid: i32) -> io::Result<()> {
    // SAFETY: the arguments are integers; PTRACE_SEIZE takes no address and no options here.
    cvt(unsafe { libc::syscall(libc::SYS_ptrace, libc::PTRACE_SEIZE as libc::c_long, pid, 0, 0) }).map(drop)
}

/// Stops a tracee and waits until it has stopped.
pub fn ptrace_interrupt(pid: i32) -> io::Result<()> {
    // SAFETY: the arguments are integers.
    cvt(unsafe {
        libc::syscall(
            libc::SYS_ptrace,
            libc::PTRACE_INTERRUPT as libc::c_long,
            pid,
            0,
            0,
        )
    })?;
    let mut status = 0;
    // SAFETY: `status` is valid for writes.
    crate::cvt_int(unsafe { libc::waitpid(pid, &raw mut status, libc::__WALL) }).map(drop)
}

/// Detaches from a tracee.
pub fn ptrace_detach(pid: i32) -> io::Result<()> {
    // SAFETY: the arguments are integers.
    cvt(unsafe { libc::syscall(libc::SYS_ptrace, libc::PTRACE_DETACH as libc::c_long, pid, 0, 0) }).map(drop)
}

/// A system call that waits for the response of a filter's supervisor (seccomp_unotify(2)).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Notification {
    /// Identifies the call in the response.
    pub id: u64,
    /// The `AUDIT_ARCH_*` value of the calling convention.
    pub arch: u32,
    /// The number of the system call.
    pub number: u32,
    /// The argument registers.
    pub arguments: [u64; 6],
}

/// A supervisor's response to a notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    /// The call fails with this error number.
    Fail(i32),
    /// The kernel executes the call.
    Execute,
}

/// Receives a notification. Blocks unless the listener has polled readable since the last call. Fails with ENOENT if a signal has
/// interrupted the caller meanwhile.
pub fn receive_notification(listener: BorrowedFd<'_>) -> io::Result<Notification> {
    const RECEIVE: libc::c_ulong = 0xc050_2100; // SECCOMP_IOCTL_NOTIF_RECV
    const _: () = assert!(size_of::<libc::seccomp_notif>() == 0x50);
    // SAFETY: seccomp_notif is plain data, for which zero is valid. The kernel requires a zeroed buffer.
    let mut raw: libc::seccomp_notif = unsafe { std::mem::zeroed() };
    // SAFETY: `raw` is valid for writes, and has the size that the request number encodes (asserted above).
    cvt(unsafe { libc::syscall(libc::SYS_ioctl, listener.as_raw_fd(), RECEIVE, &raw mut raw) })?;
    Ok(Notification {
        id: raw.id,
        arch: raw.data.arch,
        number: raw.data.nr.cast_unsigned(),
        arguments: raw.data.args,
    })
}

/// Responds to a notification. Fails with ENOENT if a signal has interrupted the caller meanwhile.
pub fn respond(listener: BorrowedFd<'_>, id: u64, response: Response) -> io::Result<()> {
    const SEND: libc::c_ulong = 0xc018_2101; // SECCOMP_IOCTL_NOTIF_SEND
    const CONTINUE: u32 = 1; // SECCOMP_USER_NOTIF_FLAG_CONTINUE
    const _: () = assert!(size_of::<libc::seccomp_notif_resp>() == 0x18);
    let (error, flags) = match response {
        Response::Fail(errno) => (-errno, 0),
        Response::Execute => (0, CONTINUE),
    };
    let raw = libc::seccomp_notif_resp {
        id,
        val: 0,
        error,
        flags,
    };
    // SAFETY: `raw` outlives the call, which only reads it, and has the size that the request number encodes (asserted above).
    cvt(unsafe { libc::syscall(libc::SYS_ioctl, listener.as_raw_fd(), SEND, &raw const raw) }).map(drop)
}

//! Processes: spawning, pidfds, waiting, namespaces, signals and exec.

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::{cvt, cvt_int, into_owned_fd};

/// The clone3 arguments for `spawn`.
#[derive(Clone, Copy, Debug, Default)]
pub struct CloneArgs<'a> {
    /// `CLONE_NEW*` and `CLONE_PARENT`. Sharing flags such as `CLONE_VM` are rejected.
    pub flags: u64,
    /// Signal to the parent at exit; 0 with `CLONE_PARENT`.
    pub exit_signal: i32,
    /// The cgroup v2 directory in which the child starts.
    pub cgroup: Option<BorrowedFd<'a>>,
}

/// Exits the process immediately on drop, so that a panic cannot unwind past it.
struct ExitOnDrop;

impl Drop for ExitOnDrop {
    fn drop(&mut self) {
        exit(125);
    }
}

/// libc defines this constant as an int, which cannot hold the bit.
const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;

/// Flags that would share memory, descriptors or the stack with the parent: none of them is safe behind a safe function.
const SHARING_FLAGS: u64 = (libc::CLONE_VM
    | libc::CLONE_FS
    | libc::CLONE_FILES
    | libc::CLONE_SIGHAND
    | libc::CLONE_THREAD
    | libc::CLONE_SETTLS
    | libc::CLONE_PIDFD
    | libc::CLONE_PARENT_SETTID
    | libc::CLONE_CHILD_SETTID
    | libc::CLONE_CHILD_CLEARTID
    | libc::CLONE_VFORK) as u64;

/// Spawns a child that runs `body` on a copy of this process's memory and exits with its return value. Returns the child's PID in
/// the caller's PID namespace.
///
/// `body` must not allocate or take locks: another thread may have held a lock at the time of the clone, and the child would
/// deadlock. A panic in `body` exits the child with code 125.
pub fn spawn(args: CloneArgs<'_>, body: impl FnOnce() -> i32) -> io::Result<i32> {
    if args.flags & SHARING_FLAGS != 0 {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    }
    // SAFETY: clone_args is plain integers, for which zero is valid.
    let mut raw: libc::clone_args = unsafe { std::mem::zeroed() };
    raw.flags = args.flags;
    raw.exit_signal = args.exit_signal as u64;
    if let Some(cgroup) = args.cgroup {
        raw.flags |= CLONE_INTO_CGROUP;
        raw.cgroup = cgroup.as_raw_fd() as u64;
    }
    // SAFETY: `raw` outlives the call and has the given size. No flag shares memory, descriptors or thread-local storage
    // (checked above), so the child owns a copy of everything and runs on its own copy of this stack.
    let ret = unsafe { libc::syscall(libc::SYS_clone3, &raw const raw, size_of::<libc::clone_args>()) };
    let pid = cvt(ret)?;
    if pid == 0 {
        SPAWNED.store(true, Ordering::Relaxed);
        let _bomb = ExitOnDrop;
        let code = body();
        exit(code);
    }
    Ok(pid as i32)
}

/// Set only in a child of `spawn`.
static SPAWNED: AtomicBool = AtomicBool::new(false);

/// Whether this process is a child of `spawn`.
pub(crate) fn is_spawned() -> bool {
    SPAWNED.load(Ordering::Relaxed)
}

/// Terminates this process with SIGABRT.
pub(crate) fn abort() -> ! {
    // SAFETY: abort takes nothing and does not return.
    unsafe { libc::abort() }
}

/// Exits immediately, without running destructors or flushing buffers.
pub fn exit(code: i32) -> ! {
    // SAFETY: _exit takes an integer and does not return.
    unsafe { libc::_exit(code) }
}

/// This process's id.
pub fn getpid() -> i32 {
    // SAFETY: getpid has no arguments and cannot fail. This is the raw syscall, because libc may have cached the parent's PID.
    unsafe { libc::syscall(libc::SYS_getpid) as i32 }
}

/// Opens a pidfd for a process.
pub fn pidfd_open(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: pidfd_open takes two integers and accesses no memory of this process.
    into_owned_fd(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) })
}

/// Sends a signal to the process that `pidfd` refers to. Fails with ESRCH after the process is reaped.
pub fn pidfd_send_signal(pidfd: BorrowedFd<'_>, signal: i32) -> io::Result<()> {
    // SAFETY: a null siginfo means "as kill(2)"; the other arguments are integers.
    cvt(unsafe {
        libc::syscall(
            libc::SYS_pidfd_send_signal,
            pidfd.as_raw_fd(),
            signal,
            std::ptr::null::<libc::siginfo_t>(),
            0,
        )
    })
    .map(drop)
}

/// The exit status of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Termination {
    /// The process exited with this code.
    Exited(i32),
    /// This signal terminated the process.
    Signaled(i32),
}

impl Termination {
    /// Returns the exit code, or 128 plus the signal number, as shells do.
    pub fn code(self) -> i32 {
        match self {
            Termination::Exited(code) => code,
            Termination::Signaled(signal) => 128 + signal,
        }
    }
}

fn decode_termination(info: &libc::siginfo_t) -> Termination {
    // SAFETY: waitid filled this in with WEXITED, so that the SIGCHLD member of the union is the valid one.
    let status = unsafe { info.si_status() };
    if info.si_code == libc::CLD_EXITED {
        Termination::Exited(status)
    } else {
        Termination::Signaled(status)
    }
}

fn waitid(kind: libc::idtype_t, id: libc::id_t, options: i32) -> io::Result<Option<(i32, Termination)>> {
    loop {
        // SAFETY: siginfo_t is plain data, for which zero is valid.
        let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
        // SAFETY: `info` is valid for writes and outlives the call.
        match cvt_int(unsafe { libc::waitid(kind, id, &raw mut info, libc::WEXITED | options) }) {
            Err(error) if error.raw_os_error() == Some(libc::EINTR) => {}
            Err(error) => return Err(error),
            Ok(_) => {
                // SAFETY: after success the SIGCHLD member is valid, or all zero when WNOHANG found nothing.
                let pid = unsafe { info.si_pid() };
                return Ok((pid != 0).then(|| (pid, decode_termination(&info))));
            }
        }
    }
}

/// Waits for a child and reaps it.
pub fn wait(pidfd: BorrowedFd<'_>) -> io::Result<Termination> {
    match waitid(libc::P_PIDFD, pidfd.as_raw_fd() as libc::id_t, 0)? {
        Some((_, ended)) => Ok(ended),
        None => Err(io::Error::from_raw_os_error(libc::ECHILD)),
    }
}

/// Reaps a child if it has exited.
pub fn try_wait(pidfd: BorrowedFd<'_>) -> io::Result<Option<Termination>> {
    Ok(waitid(libc::P_PIDFD, pidfd.as_raw_fd() as libc::id_t, libc::WNOHANG)?.map(|(_, ended)| ended))
}

/// Waits for a child by PID and reaps it.
pub fn wait_pid(pid: i32) -> io::Result<Termination> {
    match waitid(libc::P_PID, pid as libc::id_t, 0)? {
        Some((_, ended)) => Ok(ended),
        None => Err(io::Error::from_raw_os_error(libc::ECHILD)),
    }
}

/// Reaps one exited child, or returns `None` if none has exited. Fails with ECHILD if there are no children.
pub fn reap_any() -> io::Result<Option<(i32, Termination)>> {
    waitid(libc::P_ALL, 0, libc::WNOHANG)
}

/// Waits for any one child and reaps it. ECHILD when there is no child.
pub fn wait_any() -> io::Result<Option<(i32, Termination)>> {
    waitid(libc::P_ALL, 0, 0)
}

/// Joins the namespace that `fd` refers to; `kind` is one `CLONE_NEW*` flag, or 0 for any. With a pidfd, joins all namespaces in
/// `kind`.
pub fn setns(fd: BorrowedFd<'_>, kind: i32) -> io::Result<()> {
    // SAFETY: the arguments are integers, and no in-process state depends on the namespaces.
    cvt_int(unsafe { libc::setns(fd.as_raw_fd(), kind) }).map(drop)
}

/// Moves this process into new namespaces.
pub fn unshare(flags: i32) -> io::Result<()> {
    if flags as u64 & SHARING_FLAGS & !(libc::CLONE_FS as u64) != 0 {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    }
    // SAFETY: the argument is an integer; with namespace flags only, memory and descriptors stay as they are.
    cvt_int(unsafe { libc::unshare(flags) }).map(drop)
}

/// Sends a signal by PID. Use it only for PIDs that cannot have been reused.
pub fn kill(pid: i32, signal: i32) -> io::Result<()> {
    // SAFETY: the arguments are integers.
    cvt_int(unsafe { libc::kill(pid, signal) }).map(drop)
}

/// Becomes the parent of orphaned descendants.
pub fn set_child_subreaper() -> io::Result<()> {
    prctl(libc::PR_SET_CHILD_SUBREAPER, 1)
}

/// Sets whether other processes may ptrace this process and open its /proc files.
pub fn set_dumpable(dumpable: bool) -> io::Result<()> {
    prctl(libc::PR_SET_DUMPABLE, libc::c_ulong::from(dumpable))
}

/// Permanently prevents exec from granting privileges.
pub fn set_no_new_privs() -> io::Result<()> {
    prctl(libc::PR_SET_NO_NEW_PRIVS, 1)
}

/// Requests a signal when the parent dies. A change of credentials clears the setting.
pub fn set_parent_death_signal(signal: i32) -> io::Result<()> {
    prctl(libc::PR_SET_PDEATHSIG, signal as libc::c_ulong)
}

/// Sets the process name shown by ps, at most 15 bytes.
pub fn set_name(name: &CStr) -> io::Result<()> {
    // SAFETY: PR_SET_NAME reads a NUL-terminated string, which a CStr guarantees.
    cvt_int(unsafe { libc::prctl(libc::PR_SET_NAME, name.as_ptr(), 0, 0, 0) }).map(drop)
}

pub(crate) fn prctl(option: i32, argument: libc::c_ulong) -> io::Result<()> {
    // SAFETY: callers pass only options that take one integer, and the unused arguments are zero as required.
    cvt_int(unsafe {
        libc::prctl(
            option,
            argument,
            0 as libc::c_ulong,
            0 as libc::c_ulong,
            0 as libc::c_ulong,
        )
    })
    .map(drop)
}

/// Starts a new session, so that the process can acquire a controlling terminal.
pub fn setsid() -> io::Result<()> {
    // SAFETY: no arguments.
    cvt_int(unsafe { libc::setsid() }).map(drop)
}

/// Resets all signals to the default action and unblocks them, as a new program expects.
pub fn reset_signals() -> io::Result<()> {
    // The kernel's struct sigaction: handler, flags, restorer, mask. All zeros is SIG_DFL. Use the raw syscall, because libc
    // rejects its two reserved signals, which the caller may still have set to be ignored.
    let default = [0u64; 4];
    for signal in 1..=64 {
        if signal == libc::SIGKILL || signal == libc::SIGSTOP {
            continue;
        }
        // SAFETY: `default` has the size of the kernel's structure and outlives the call. The old action may be null. SIG_DFL
        // runs no code in this process.
        let ret = unsafe {
            libc::syscall(
                libc::SYS_rt_sigaction,
                signal,
                default.as_ptr(),
                std::ptr::null_mut::<u64>(),
                size_of::<u64>(),
            )
        };
        cvt(ret)?;
    }
    // SAFETY: sigset_t is plain data, for which zero is valid and here means "empty".
    let empty: libc::sigset_t = unsafe { std::mem::zeroed() };
    // SAFETY: `empty` outlives the call, and the old set may be null.
    cvt_int(unsafe { libc::sigprocmask(libc::SIG_SETMASK, &raw const empty, std::ptr::null_mut()) }).map(drop)
}

/// Makes each of these signals exit this process with 128 plus the signal number, until an exec restores the default action. PID
/// 1 of a namespace receives only signals for which it has a handler (pid_namespaces(7)).
pub fn exit_on_signals(signals: &[i32]) -> io::Result<()> {
    extern "C" fn exit_handler(signal: libc::c_int) {
        exit(128 + signal)
    }
    // SAFETY: struct sigaction is plain data, for which zero is valid: no flags, an empty mask.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    action.sa_sigaction = exit_handler as *const () as libc::sighandler_t;
    for signal in signals {
        // SAFETY: `action` outlives the call. Its handler has the right signature and calls only _exit (signal-safety(7)). The
        // old action may be null.
        cvt_int(unsafe { libc::sigaction(*signal, &raw const action, std::ptr::null_mut()) })?;
    }
    Ok(())
}

/// Blocks these signals for this thread, as a `signalfd` needs.
pub fn block_signals(signals: &[i32]) -> io::Result<()> {
    let set = sigset(signals)?;
    // SAFETY: `set` outlives the call, and the old set may be null.
    cvt_int(unsafe { libc::sigprocmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut()) }).map(drop)
}

pub(crate) fn sigset(signals: &[i32]) -> io::Result<libc::sigset_t> {
    // SAFETY: sigset_t is plain data, for which zero is valid and means "empty".
    let mut set: libc::sigset_t = unsafe { std::mem::zeroed() };
    for signal in signals {
        // SAFETY: `set` is valid for writes; an out-of-range signal fails with EINVAL.
        cvt_int(unsafe { libc::sigaddset(&raw mut set, *signal) })?;
    }
    Ok(set)
}

/// A string array for execve, allocated before the clone.
#[derive(Debug)]
pub struct CStrings {
    strings: Vec<CString>,
    /// Pointers into `strings`, and a null. The heap buffers of the strings do not move when the vectors do.
    pointers: Vec<*const libc::c_char>,
}

// SAFETY: the pointers point into the strings that the same value owns and never changes.
unsafe impl Send for CStrings {}
// SAFETY: as above; shared access only reads.
unsafe impl Sync for CStrings {}

impl CStrings {
    /// Takes ownership of the strings. Allocates.
    pub fn new(strings: Vec<CString>) -> Self {
        let pointers = strings
            .iter()
            .map(|string| string.as_ptr())
            .chain([std::ptr::null()])
            .collect();
        CStrings { strings, pointers }
    }

    /// The strings.
    pub fn strings(&self) -> &[CString] {
        &self.strings
    }
}

/// Executes a program. Returns only on error.
pub fn execve(path: &CStr, arguments: &CStrings, environment: &CStrings) -> io::Error {
    // SAFETY: the path is NUL-terminated. Both arrays end with a null pointer, and their NUL-terminated strings outlive the
    // call.
    unsafe {
        libc::execve(
            path.as_ptr(),
            arguments.pointers.as_ptr(),
            environment.pointers.as_ptr(),
        )
    };
    io::Error::last_os_error()
}

/// Executes an open file. Returns only on error.
pub fn fexecve(file: BorrowedFd<'_>, arguments: &CStrings, environment: &CStrings) -> io::Error {
    // SAFETY: the empty path is NUL-terminated; the tables are as in `execve`.
    unsafe {
        libc::syscall(
            libc::SYS_execveat,
            file.as_raw_fd(),
            c"".as_ptr(),
            arguments.pointers.as_ptr(),
            environment.pointers.as_ptr(),
            libc::AT_EMPTY_PATH,
        )
    };
    io::Error::last_os_error()
}

/// Waits for a signal.
pub fn pause() {
    // SAFETY: the call has no arguments. It returns after a handler has run, which is not a failure.
    unsafe { libc::pause() };
}

/// Ignores SIGCHLD, so that exited children leave no zombies and send no signal.
pub fn ignore_sigchld() -> io::Result<()> {
    // SAFETY: SIG_IGN runs no code in this process.
    if unsafe { libc::signal(libc::SIGCHLD, libc::SIG_IGN) } == libc::SIG_ERR {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

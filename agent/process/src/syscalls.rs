//! The seccomp allow-lists that helpers share.
//!
//! A list names every variant of a call that a C library or an architecture may use. Any other call fails with ENOSYS, so a library
//! that tries a newer call falls back to a listed one. That includes clone3(2), whose flags a filter cannot read.

use libseccomp::error::SeccompError;
use libseccomp::{ScmpAction, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall};

use Rule::{Allow, AllowIf};

/// An entry of an allow-list.
pub enum Rule {
    /// Allows these calls, which are separated by spaces.
    Allow(&'static str),
    /// Allows a call if the 32-bit argument with this index has one of these values.
    AllowIf(&'static str, u32, &'static [i32]),
}

/// Opens IP connections. Unix sockets are excluded, because a root directory does not hide the abstract ones.
pub const CONNECT: &[Rule] = &[
    AllowIf("socket", 0, &[libc::AF_INET, libc::AF_INET6]),
    Allow("connect bind sendmmsg recvmmsg"),
    // The index of an interface is part of a link-local address.
    AllowIf("ioctl", 1, &[libc::SIOCGIFINDEX as i32]),
];

/// Opens and inspects files. The mounts determine which ones are writable.
pub const OPEN_FILES: &[Rule] = &[Allow(
    "open openat stat lstat fstat newfstatat statx statfs fstatfs lseek pread64",
)];

/// The calls of the allocator, the standard library and tokio. None of them reaches another process or opens a file.
const BASE: &[Rule] = &[
    Allow("brk mmap mremap munmap mprotect madvise"),
    Allow("futex set_robust_list rseq sched_yield sched_getaffinity getcpu getpid gettid exit exit_group"),
    Allow("rt_sigaction rt_sigprocmask rt_sigreturn sigaltstack restart_syscall"),
    Allow("clock_gettime gettimeofday time clock_nanosleep nanosleep getrandom"),
    Allow("epoll_create1 epoll_ctl epoll_wait epoll_pwait eventfd2 poll ppoll"),
    Allow("read readv write writev close recvfrom recvmsg sendto sendmsg shutdown"),
    Allow("getsockname getpeername getsockopt setsockopt"),
    // F_SETOWN and FIOSETOWN would send signals to other processes.
    AllowIf("fcntl", 1, &[libc::F_GETFD, libc::F_SETFD, libc::F_DUPFD_CLOEXEC]),
    AllowIf("fcntl", 1, &[libc::F_GETFL, libc::F_SETFL]),
    AllowIf("ioctl", 1, &[libc::FIONBIO as i32, libc::FIONREAD as i32]),
    AllowIf("prctl", 0, &[libc::PR_SET_NAME]),
];

/// The namespaces that clone(2) can create for a thread.
const NEW_NAMESPACES: i32 =
    libc::CLONE_NEWNS | libc::CLONE_NEWNET | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS | libc::CLONE_NEWCGROUP;

pub(crate) fn load_filter(lists: &[&[Rule]]) -> Result<(), SeccompError> {
    let mut filter = ScmpFilterContext::new(ScmpAction::Errno(libc::ENOSYS))?;
    // Before Linux 5.16, a filter would also enable slow mitigations for processes that execute untrusted code.
    filter.set_ctl_ssb(true)?;
    let mut allow = |name: &str, conditions: &[ScmpArgCompare]| {
        let call = ScmpSyscall::from_name(name)?;
        filter
            .add_rule_conditional(ScmpAction::Allow, call, conditions)
            .map(drop)
    };
    // A helper can start threads but no processes or namespaces, and can signal only itself, as abort(3) does.
    allow(
        "clone",
        &[has_bits(
            0,
            libc::CLONE_THREAD | NEW_NAMESPACES,
            libc::CLONE_THREAD,
        )],
    )?;
    allow("tgkill", &[has_bits(0, !0, sys::process::getpid())])?;
    for rule in lists.iter().copied().flatten().chain(BASE) {
        match *rule {
            Allow(names) => names.split(' ').try_for_each(|name| allow(name, &[]))?,
            AllowIf(name, index, values) => {
                for value in values {
                    allow(name, &[has_bits(index, !0, *value)])?;
                }
            }
        }
    }
    filter.load()
}

fn has_bits(argument: u32, mask: i32, value: i32) -> ScmpArgCompare {
    let operation = ScmpCompareOp::MaskedEqual(mask.cast_unsigned().into());
    ScmpArgCompare::new(argument, operation, value.cast_unsigned().into())
}

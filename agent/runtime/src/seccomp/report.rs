//! Rewrites a filter so that a supervisor can count the system calls that it denies (seccomp_unotify(2)).
//!
//! Each `SECCOMP_RET_ERRNO` becomes `SECCOMP_RET_USER_NOTIF` and keeps its error number in the data bits, which the kernel ignores. The
//! supervisor runs the filter again to find that number, so the caller gets the same error as without a supervisor. Allowed calls never
//! reach the supervisor.
//!
//! The rewritten filter fails closed. Without a listener the kernel returns ENOSYS, but it then lets the process install a listener of its
//! own, whose newer filter takes precedence and could execute the denied calls (kernel/seccomp.c, `has_duplicate_listener` and
//! `seccomp_run_filters`). The filter therefore denies `SECCOMP_FILTER_FLAG_NEW_LISTENER` itself.

use std::collections::BTreeMap;

use libseccomp::{ScmpArch, ScmpSyscall};
use nix::libc::{EBUSY, EFAULT, ENOSYS};
use sys::seccomp::{INSTRUCTIONS_MAX, Instruction, Notification, Response};

use super::enosys::{self, ARCHITECTURES};
use super::opcodes::{AND, ARCH, IF_ABOVE, IF_AT_LEAST, IF_EQUAL, JUMP, LOAD, NUMBER, RETURN};
use super::optimize::{self, FlagGuard};

// Return values of a filter (linux/seccomp.h).
const ACTION_MASK: u32 = 0xffff_0000;
const ERRNO: u32 = 0x0005_0000;
const NOTIFY: u32 = 0x7fc0_0000;
const LOG: u32 = 0x7ffc_0000;
const ALLOW: u32 = 0x7fff_0000;

/// `SECCOMP_FILTER_FLAG_NEW_LISTENER`, in the second argument of seccomp(2).
const NEW_LISTENER: u32 = 8;
/// The offset of the first argument in `struct seccomp_data`.
const ARGUMENTS: u32 = 16;
/// Distinguishes the system calls of the x32 ABI from those of x86-64.
const X32_BIT: u32 = 1 << 30;
/// The number of clone3 on every supported architecture. glibc tries it for each new thread, so its denial stays in the kernel.
const CLONE3: u32 = 435;

/// The system calls that the runtime's child makes between loading the filter and running the program. Its parent is the supervisor and
/// cannot respond during that time.
pub(super) const STARTUP_SYSCALLS: &str =
    "capset close execve execveat exit_group fcntl sendmsg sendto write";

/// The system calls that a filter reports to its supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reporting {
    /// Calls that fail with an error number.
    Denied,
    /// Also calls with the action `SCMP_ACT_LOG`, which the supervisor lets the kernel execute.
    DeniedAndLogged,
}

impl Reporting {
    /// Returns the value of [`crate::spec::SECCOMP_REPORTING_ANNOTATION`].
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Denied => "denied",
            Self::DeniedAndLogged => "denied,logged",
        }
    }

    /// The reverse of `as_str`.
    pub fn parse(text: &str) -> Option<Self> {
        let all = [Self::Denied, Self::DeniedAndLogged];
        all.into_iter().find(|one| one.as_str() == text)
    }
}

/// A filter that reports system calls to a supervisor.
#[derive(Clone, Debug)]
pub struct ReportingFilter(Box<[Instruction]>);

/// The supervisor's treatment of a notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Decision {
    pub(crate) response: Response,
    /// False for a call that would fail in the same way without the filter.
    pub(crate) is_counted: bool,
}

impl ReportingFilter {
    /// Rewrites a filter. Returns `None` if the filter already has a supervisor, may deny a startup call, or becomes too long.
    pub(crate) fn new(program: &[Instruction], reporting: Reporting) -> Option<Self> {
        let notifies = |one: &Instruction| one.code == RETURN && one.k & ACTION_MASK == NOTIFY;
        if program.iter().any(notifies) {
            return None;
        }
        let mut program = optimize::with_guards(program, &listener_guards())?;
        rewrite_returns(&mut program, reporting);
        let native = ScmpArch::native();
        let (arch, _) = enosys::audit_arch(native)?;
        let is_always_allowed = |name| {
            let result =
                enosys::syscall_number(name, native).and_then(|number| run(&program, arch, number, None));
            result == Some(ALLOW)
        };
        let can_start = STARTUP_SYSCALLS.split(' ').all(is_always_allowed);
        (can_start && program.len() <= INSTRUCTIONS_MAX).then(|| Self(program.into()))
    }

    pub(crate) fn instructions(&self) -> &[Instruction] {
        &self.0
    }

    /// Decides the response to a notification. It depends only on registers, which the waiting caller cannot change.
    pub(crate) fn decide(&self, call: &Notification) -> Decision {
        let result = run(&self.0, call.arch, call.number, Some(&call.arguments));
        let response = match result.map(|result| (result & ACTION_MASK, result & !ACTION_MASK)) {
            Some((NOTIFY, 0)) => Response::Execute,
            Some((NOTIFY, errno)) => Response::Fail(errno.cast_signed()),
            _ => Response::Fail(ENOSYS),
        };
        // libseccomp detects the kernel's features with a null filter, and expects EFAULT (src/system.c, `_sys_chk_flag_kernel`).
        let is_feature_test = response == Response::Fail(EBUSY)
            && call.arguments[2] == 0
            && syscall_name(call.arch, call.number) == "seccomp";
        Decision {
            response: if is_feature_test {
                Response::Fail(EFAULT)
            } else {
                response
            },
            is_counted: !is_feature_test,
        }
    }
}

/// Returns the name of a system call, or its number if libseccomp does not know it.
pub(crate) fn syscall_name(arch: u32, number: u32) -> String {
    let is_arch = |one: &ScmpArch| enosys::audit_arch(*one).is_some_and(|(value, _)| value == arch);
    let known = ARCHITECTURES.into_iter().find(is_arch).and_then(|arch| {
        let arch = match arch {
            ScmpArch::X8664 if number & X32_BIT != 0 => ScmpArch::X32,
            arch => arch,
        };
        // libseccomp uses negative numbers for calls that an architecture lacks.
        let syscall = ScmpSyscall::from_raw_syscall(i32::try_from(number).ok()?);
        syscall.get_name_by_arch(arch).ok()
    });
    known.unwrap_or_else(|| number.to_string())
}

/// Returns a guard for seccomp(2) in each calling convention. EBUSY is the kernel's own error for a second listener.
fn listener_guards() -> Vec<FlagGuard> {
    let mut guards = Vec::new();
    for one in ARCHITECTURES {
        let (Some((arch, _)), Some(number)) =
            (enosys::audit_arch(one), enosys::syscall_number("seccomp", one))
        else {
            continue;
        };
        let x32 = (one == ScmpArch::X8664).then_some(number | X32_BIT);
        guards.extend([number].into_iter().chain(x32).map(|number| FlagGuard {
            arch,
            number,
            word: ARGUMENTS + 8,
            flag: NEW_LISTENER,
            result: ERRNO | EBUSY.cast_unsigned(),
        }));
    }
    guards
}

/// Replaces the returns of reported calls. New instructions are only appended, so no other path changes.
fn rewrite_returns(program: &mut Vec<Instruction>, reporting: Reporting) {
    let one = |code, jf, k| Instruction { code, jt: 0, jf, k };
    let mut tails: BTreeMap<u32, usize> = BTreeMap::new();
    for at in 0..program.len() {
        let Instruction { code, k: result, .. } = program[at];
        let errno = result & !ACTION_MASK;
        match (code, result & ACTION_MASK) {
            (RETURN, LOG) if reporting == Reporting::DeniedAndLogged => program[at].k = NOTIFY,
            // Error number 0 fakes success. In a notification it would mean that the call is executed.
            (RETURN, ERRNO) if errno != 0 => {
                let tail = *tails.entry(errno).or_insert_with(|| {
                    let tail = program.len();
                    program.extend([
                        one(LOAD, 0, NUMBER),
                        one(AND, 0, !X32_BIT),
                        one(IF_EQUAL, 1, CLONE3),
                        one(RETURN, 0, result),
                        one(RETURN, 0, NOTIFY | errno),
                    ]);
                    tail
                });
                program[at] = one(JUMP, 0, (tail - at - 1) as u32);
            }
            _ => {}
        }
    }
}

/// Runs a filter as the kernel does. Returns `None` if the filter loads an argument and `arguments` is `None`.
fn run(program: &[Instruction], arch: u32, number: u32, arguments: Option<&[u64; 6]>) -> Option<u32> {
    let (mut at, mut value) = (0, 0);
    loop {
        let one = program.get(at)?;
        let branch = |is_true: bool| usize::from(if is_true { one.jt } else { one.jf });
        at += 1;
        match (one.code, one.k) {
            (RETURN, result) => return Some(result),
            (LOAD, NUMBER) => value = number,
            (LOAD, ARCH) => value = arch,
            (LOAD, word) => {
                // All supported architectures are little-endian.
                let offset = word.checked_sub(ARGUMENTS)?;
                value = (arguments?.get(offset as usize / 8)? >> (offset % 8 * 8)) as u32;
            }
            (AND, mask) => value &= mask,
            (JUMP, by) => at += by as usize,
            (IF_EQUAL, with) => at += branch(value == with),
            (IF_ABOVE, with) => at += branch(value > with),
            (IF_AT_LEAST, with) => at += branch(value >= with),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests;

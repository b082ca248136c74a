//! Least-privilege profiles: the default profile, restricted to a list of system calls.
//!
//! A list can only remove rules that allow a call, so no list allows more than the default profile.

use std::collections::BTreeSet;

use oci_spec::runtime::{Capability, LinuxSeccomp, LinuxSeccompAction};

use super::default_profile;
use super::report::STARTUP_SYSCALLS;
use super::syscalls::BY_CAPABILITY;

/// Allowed in addition to every list and to the runtime's startup calls.
const BASELINE: [&str; 4] = [
    // The kernel and libc make these calls on rare paths, such as after a signal or in abort(3).
    "exit getpid gettid restart_syscall rt_sigaction rt_sigprocmask rt_sigreturn sched_yield sigreturn tgkill",
    // The vDSO hides these calls, except on nodes with another clock source or kernel.
    "clock_gettime getrandom gettimeofday time",
    // Their use depends on the load. They are also too frequent to send to the monitor in audit mode.
    "brk clock_nanosleep futex madvise mmap mprotect mremap munmap nanosleep read",
    // A signal can interrupt the wait for the monitor, and a shell that receives SIGCHLD does not retry these calls.
    if cfg!(target_arch = "aarch64") {
        "clone dup2 dup3 pipe2 vfork wait4" // only 32-bit programs have dup2
    } else {
        "clone dup2 pipe2 vfork wait4"
    },
];

/// The treatment of a system call that the default profile allows and the list omits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unlisted {
    /// The call fails with ENOSYS.
    Deny,
    /// The call gets the action `SCMP_ACT_LOG`.
    Log,
}

/// Returns the system calls that every restricted profile allows.
fn baseline() -> impl Iterator<Item = &'static str> {
    BASELINE
        .into_iter()
        .chain([STARTUP_SYSCALLS])
        .flat_map(str::split_whitespace)
}

/// Builds the default profile for these capabilities, restricted to the baseline and `listed`.
pub fn restricted_profile(
    capabilities: &[Capability],
    listed: &BTreeSet<String>,
    unlisted: Unlisted,
) -> LinuxSeccomp {
    let baseline = BTreeSet::from_iter(baseline());
    let mut profile = default_profile(capabilities);
    let mut rules = Vec::new();
    for mut rule in profile.syscalls().clone().unwrap_or_default() {
        if rule.action() == LinuxSeccompAction::ScmpActAllow {
            let names = rule.names().iter().cloned();
            let (allowed, others): (Vec<String>, Vec<String>) =
                names.partition(|name| listed.contains(name) || baseline.contains(name.as_str()));
            if unlisted == Unlisted::Log {
                let mut logged = rule.clone();
                logged
                    .set_names(others)
                    .set_action(LinuxSeccompAction::ScmpActLog);
                rules.push(logged);
            }
            rule.set_names(allowed);
        }
        rules.push(rule);
    }
    rules.retain(|rule| !rule.names().is_empty());
    profile.set_syscalls(Some(rules));
    profile
}

/// Returns the system calls that the default profile allows, with at least some arguments, for these capabilities.
pub fn allowed_by_default(capabilities: &[Capability]) -> BTreeSet<String> {
    let profile = default_profile(capabilities);
    let rules = profile.syscalls().iter().flatten();
    let allowing = rules.filter(|rule| rule.action() == LinuxSeccompAction::ScmpActAllow);
    allowing.flat_map(|rule| rule.names().clone()).collect()
}

/// Returns the least powerful capability with which the default profile allows a system call.
pub fn unlocking_capability(syscall: &str) -> Option<Capability> {
    // The table lists CAP_SYS_ADMIN before the capabilities that were split from it.
    let mut rows = BY_CAPABILITY.into_iter().rev();
    let found = rows.find(|(_, names)| names.split_whitespace().any(|name| name == syscall));
    found.map(|(capability, _)| capability)
}

//! The default seccomp profile, an allow-list. Known dangerous system calls return EPERM. All others, including newer ones,
//! return ENOSYS, which makes programs use a fallback.

use oci_spec::runtime::{
    Arch, Capability, LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompArgBuilder,
    LinuxSeccompOperator, LinuxSyscall,
};

use super::syscalls::{ALLOWED, BY_CAPABILITY, DENIED, Group};

/// Identifies the rules of `default_profile`. A monitor reports it to the agent, which sends its own profile explicitly if the
/// values differ. It is also part of the filter cache's key.
///
/// Any change to the rules needs a value that no release has used; a test enforces that.
pub const DEFAULT_EDITION: u64 = 0xf43e_eb4e_720d_97df;

/// Allowed personality(2) arguments: PER_LINUX and PER_LINUX32, each also with UNAME26, and the value that only reads.
const PERSONALITIES: [u64; 5] = [0x0, 0x8, 0x20000, 0x20008, 0xffff_ffff];

/// Allowed socket families: Unix, IPv4, IPv6, netlink and packet (which also needs CAP_NET_RAW). Few programs need the others,
/// such as AF_ALG and AF_VSOCK. `socketcall` is denied, because it passes the family in memory, which a filter cannot read.
const SOCKET_FAMILIES: [u64; 5] = [1, 2, 10, 16, 17];

/// CLONE_NEWNS, NEWCGROUP, NEWUTS, NEWIPC, NEWUSER, NEWPID, NEWNET.
const NAMESPACE_FLAGS: [u64; 7] = [
    0x2_0000,
    0x200_0000,
    0x400_0000,
    0x800_0000,
    0x1000_0000,
    0x2000_0000,
    0x4000_0000,
];

/// ARM-specific system calls (arch/arm/include/uapi/asm/unistd.h). Every 32-bit program needs `set_tls` at startup, and JIT
/// compilers need `cacheflush`. The last three are variants of generic system calls with a different argument order.
pub(super) const ARM_SYSCALLS: [&str; 6] = [
    "set_tls",
    "cacheflush",
    "breakpoint",
    "arm_fadvise64_64",
    "arm_sync_file_range",
    "sync_file_range2",
];

const EPERM: u32 = 1;
const ENOSYS: u32 = 38;

fn rule(
    names: Vec<String>,
    action: LinuxSeccompAction,
    errno: Option<u32>,
    args: Vec<LinuxSeccompArg>,
) -> LinuxSyscall {
    let mut rule = LinuxSyscall::default();
    rule.set_names(names)
        .set_action(action)
        .set_errno_ret(errno)
        .set_args(if args.is_empty() { None } else { Some(args) });
    rule
}

fn first_argument(value: u64, value_two: Option<u64>, op: LinuxSeccompOperator) -> LinuxSeccompArg {
    let argument = LinuxSeccompArgBuilder::default()
        .index(0usize)
        .value(value)
        .op(op);
    let argument = match value_two {
        Some(value_two) => argument.value_two(value_two),
        None => argument,
    };
    argument.build().expect("every field has a default")
}

fn syscall_names(groups: &[Group]) -> impl Iterator<Item = &'static str> {
    groups.iter().flat_map(|(_, names)| names.split_whitespace())
}

/// Builds the default profile for a container with these capabilities.
pub fn default_profile(capabilities: &[Capability]) -> LinuxSeccomp {
    let mut allowed: Vec<&str> = syscall_names(&ALLOWED).collect();
    for (capability, names) in BY_CAPABILITY {
        if capabilities.contains(&capability) {
            allowed.extend(names.split_whitespace());
        }
    }
    allowed.sort_unstable();
    allowed.dedup();
    let denied = syscall_names(&DENIED)
        .filter(|name| allowed.binary_search(name).is_err())
        .map(str::to_owned)
        .collect();
    let mut rules = vec![
        rule(
            allowed.iter().map(|name| (*name).to_owned()).collect(),
            LinuxSeccompAction::ScmpActAllow,
            None,
            vec![],
        ),
        rule(denied, LinuxSeccompAction::ScmpActErrno, Some(EPERM), vec![]),
    ];
    let allow = LinuxSeccompAction::ScmpActAllow;
    let equal = LinuxSeccompOperator::ScmpCmpEq;
    for persona in PERSONALITIES {
        rules.push(rule(
            vec!["personality".into()],
            allow,
            None,
            vec![first_argument(persona, None, equal)],
        ));
    }
    for family in SOCKET_FAMILIES {
        rules.push(rule(
            vec!["socket".into()],
            allow,
            None,
            vec![first_argument(family, None, equal)],
        ));
    }
    if cfg!(target_arch = "aarch64") {
        rules.push(rule(ARM_SYSCALLS.map(str::to_owned).into(), allow, None, vec![]));
    }
    if !allowed.contains(&"clone") {
        let masked = LinuxSeccompOperator::ScmpCmpMaskedEq;
        let all = NAMESPACE_FLAGS.iter().sum();
        rules.push(rule(
            vec!["clone".into()],
            allow,
            None,
            vec![first_argument(all, Some(0), masked)],
        ));
        // A filter cannot read the flags of clone3, so it stays unlisted. It returns ENOSYS, and libc falls back to clone.
    }
    let mut profile = LinuxSeccomp::default();
    profile
        .set_default_action(LinuxSeccompAction::ScmpActErrno)
        .set_default_errno_ret(Some(ENOSYS))
        .set_architectures(Some(architectures()))
        .set_flags(None)
        .set_syscalls(Some(rules));
    profile
}

/// Returns the native architecture and the compatibility ABIs that its kernel also runs, so that the rules cover all of them.
fn architectures() -> Vec<Arch> {
    if cfg!(target_arch = "x86_64") {
        vec![Arch::ScmpArchX86_64, Arch::ScmpArchX86, Arch::ScmpArchX32]
    } else if cfg!(target_arch = "aarch64") {
        vec![Arch::ScmpArchAarch64, Arch::ScmpArchArm]
    } else {
        vec![Arch::ScmpArchNative]
    }
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use super::*;
    use crate::capability;

    /// Every edition so far, oldest first, with the hash of its rules. Append a row when the rules change; never edit one.
    const EDITIONS: &[(u64, u64)] = &[(0xf43e_eb4e_720d_97df, 0xa72c_11f0_48f9_6f2d)];

    /// Formats a profile with one line per system call and rule, regardless of how the source orders or groups them.
    fn canonical_text(profile: &LinuxSeccomp) -> String {
        let mut lines = Vec::new();
        for rule in profile.syscalls().iter().flatten() {
            let mut action = format!("{:?} {:?}", rule.action(), rule.errno_ret());
            for arg in rule.args().iter().flatten() {
                action += &format!(
                    " {} {:?} {} {:?}",
                    arg.index(),
                    arg.op(),
                    arg.value(),
                    arg.value_two()
                );
            }
            lines.extend(rule.names().iter().map(|name| format!("{name} {action}\n")));
        }
        lines.sort();
        format!(
            "{:?} {:?} {:?} {:?}\n{}",
            profile.default_action(),
            profile.default_errno_ret(),
            profile.architectures(),
            profile.flags(),
            lines.concat()
        )
    }

    fn fnv1a(text: &str) -> u64 {
        text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
        })
    }

    #[test]
    fn changed_rules_require_a_new_edition() {
        let mut text = canonical_text(&default_profile(&[]));
        for (capability, _) in capability::ALL {
            text += &canonical_text(&default_profile(&[capability]));
        }
        text += &ARM_SYSCALLS.join(" ");
        let hash = fnv1a(&text);
        let (current, earlier) = EDITIONS.split_last().unwrap();
        assert_eq!(
            *current,
            (DEFAULT_EDITION, hash),
            "the rules changed: set DEFAULT_EDITION to {hash:#x} and append a row to EDITIONS"
        );
        assert!(
            earlier
                .iter()
                .all(|(edition, rules)| *edition != DEFAULT_EDITION || *rules == hash),
            "an earlier release used this edition for different rules"
        );
    }
}

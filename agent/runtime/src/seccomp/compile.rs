//! Compiles an OCI seccomp profile to BPF instructions with libseccomp.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek};
use std::os::fd::AsFd;
use std::path::Path;

use libseccomp::{ScmpAction, ScmpArch, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall};
use oci_spec::runtime::{
    Arch, LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompFilterFlag, LinuxSeccompOperator,
};
use sys::seccomp::{INSTRUCTIONS_MAX, Instruction};

use super::{SeccompError, enosys, optimize};

fn invalid(field: impl Into<String>, reason: impl Into<String>) -> SeccompError {
    SeccompError::Invalid {
        field: field.into(),
        reason: reason.into(),
    }
}

fn library_error(action: impl Into<String>) -> impl FnOnce(libseccomp::error::SeccompError) -> SeccompError {
    let action = action.into();
    move |source| SeccompError::Library { action, source }
}

/// Flags for loading (linux/seccomp.h).
pub(super) fn flags(profile: &LinuxSeccomp) -> Result<u32, SeccompError> {
    let mut bits = 0;
    for flag in profile.flags().iter().flatten() {
        bits |= match flag {
            // TSYNC is not needed, because the process has only one thread.
            LinuxSeccompFilterFlag::SeccompFilterFlagTsync => 0,
            LinuxSeccompFilterFlag::SeccompFilterFlagLog => 2,
            LinuxSeccompFilterFlag::SeccompFilterFlagSpecAllow => 4,
            LinuxSeccompFilterFlag::SeccompFilterFlagWaitKillableRecv => {
                if listener_path(profile)?.is_none() {
                    return Err(invalid(
                        "linux.seccomp.flags",
                        "SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV requires a SCMP_ACT_NOTIFY rule",
                    ));
                }
                32
            }
        };
    }
    listener_path(profile)?;
    Ok(bits)
}

/// runtime-spec 1.2, config-linux.md, Seccomp: "When the action doesn't support an errno, the runtime MUST print and error
/// and fail"; `names` "MUST contain at least one entry"; `listenerMetadata` "MUST NOT be set if `listenerPath` is not set".
pub(super) fn validate(profile: &LinuxSeccomp) -> Result<(), SeccompError> {
    convert_action(profile.default_action(), profile.default_errno_ret())?;
    for (index, rule) in profile.syscalls().iter().flatten().enumerate() {
        if rule.names().is_empty() {
            let field = format!("linux.seccomp.syscalls[{index}].names");
            return Err(invalid(field, "must contain at least one"));
        }
        convert_action(rule.action(), rule.errno_ret())?;
    }
    if profile.listener_path().is_none() && profile.listener_metadata().is_some() {
        return Err(invalid(
            "linux.seccomp.listenerMetadata",
            "needs linux.seccomp.listenerPath",
        ));
    }
    Ok(())
}

/// Returns the supervisor's socket path, or `None` if the profile does not use notifications.
pub(super) fn listener_path(profile: &LinuxSeccomp) -> Result<Option<&Path>, SeccompError> {
    let notify = LinuxSeccompAction::ScmpActNotify;
    if profile.default_action() == notify {
        return Err(invalid(
            "linux.seccomp.defaultAction",
            "cannot be SCMP_ACT_NOTIFY, which would block the system call that sends the listener",
        ));
    }
    let mut notified = profile
        .syscalls()
        .iter()
        .flatten()
        .filter(|rule| rule.action() == notify)
        .flat_map(|rule| rule.names())
        .peekable();
    if notified.peek().is_none() {
        // As in runc, ignore a path without notification rules, because there is no descriptor to send.
        return Ok(None);
    }
    if notified.any(|name| name == "sendmsg") {
        return Err(invalid(
            "linux.seccomp.syscalls",
            "sendmsg cannot use SCMP_ACT_NOTIFY, because it sends the listener",
        ));
    }
    match profile.listener_path() {
        Some(path) if path.is_absolute() => Ok(Some(path)),
        Some(_) => Err(invalid("linux.seccomp.listenerPath", "must be absolute")),
        None => Err(invalid(
            "linux.seccomp.listenerPath",
            "required by SCMP_ACT_NOTIFY",
        )),
    }
}

const EPERM: u32 = 1;
/// The kernel's MAX_ERRNO. libseccomp truncates larger values to 16 bits, which may yield 0 (success).
const ERRNO_MAX: u32 = 4095;

fn convert_action(action: LinuxSeccompAction, errno: Option<u32>) -> Result<ScmpAction, SeccompError> {
    if action == LinuxSeccompAction::ScmpActErrno && errno.is_some_and(|errno| errno > ERRNO_MAX) {
        return Err(invalid(
            "linux.seccomp",
            format!("errnoRet of SCMP_ACT_ERRNO is above {ERRNO_MAX}"),
        ));
    }
    let takes = matches!(
        action,
        LinuxSeccompAction::ScmpActErrno | LinuxSeccompAction::ScmpActTrace
    );
    if errno.is_some() && !takes {
        return Err(invalid(
            "linux.seccomp",
            format!("errnoRet given for {action}, which does not support it"),
        ));
    }
    Ok(match action {
        LinuxSeccompAction::ScmpActKill | LinuxSeccompAction::ScmpActKillThread => ScmpAction::KillThread,
        LinuxSeccompAction::ScmpActKillProcess => ScmpAction::KillProcess,
        LinuxSeccompAction::ScmpActTrap => ScmpAction::Trap,
        LinuxSeccompAction::ScmpActErrno => ScmpAction::Errno(errno.unwrap_or(EPERM) as i32),
        LinuxSeccompAction::ScmpActTrace => {
            let value = u16::try_from(errno.unwrap_or(EPERM));
            ScmpAction::Trace(
                value.map_err(|_| invalid("linux.seccomp", "errnoRet of SCMP_ACT_TRACE is too large"))?,
            )
        }
        LinuxSeccompAction::ScmpActLog => ScmpAction::Log,
        LinuxSeccompAction::ScmpActAllow => ScmpAction::Allow,
        LinuxSeccompAction::ScmpActNotify => ScmpAction::Notify,
    })
}

fn convert_arch(arch: Arch) -> Result<ScmpArch, SeccompError> {
    Ok(match arch {
        Arch::ScmpArchNative => ScmpArch::Native,
        Arch::ScmpArchX86 => ScmpArch::X86,
        Arch::ScmpArchX86_64 => ScmpArch::X8664,
        Arch::ScmpArchX32 => ScmpArch::X32,
        Arch::ScmpArchArm => ScmpArch::Arm,
        Arch::ScmpArchAarch64 => ScmpArch::Aarch64,
        Arch::ScmpArchMips => ScmpArch::Mips,
        Arch::ScmpArchMips64 => ScmpArch::Mips64,
        Arch::ScmpArchMips64n32 => ScmpArch::Mips64N32,
        Arch::ScmpArchMipsel => ScmpArch::Mipsel,
        Arch::ScmpArchMipsel64 => ScmpArch::Mipsel64,
        Arch::ScmpArchMipsel64n32 => ScmpArch::Mipsel64N32,
        Arch::ScmpArchPpc => ScmpArch::Ppc,
        Arch::ScmpArchPpc64 => ScmpArch::Ppc64,
        Arch::ScmpArchPpc64le => ScmpArch::Ppc64Le,
        Arch::ScmpArchS390 => ScmpArch::S390,
        Arch::ScmpArchS390x => ScmpArch::S390X,
        Arch::ScmpArchParisc => ScmpArch::Parisc,
        Arch::ScmpArchParisc64 => ScmpArch::Parisc64,
        Arch::ScmpArchRiscv64 => ScmpArch::Riscv64,
        other => {
            return Err(invalid(
                "linux.seccomp.architectures",
                format!("{other:?} is not supported"),
            ));
        }
    })
}

fn convert_comparison(argument: &LinuxSeccompArg) -> Result<ScmpArgCompare, SeccompError> {
    let index = u32::try_from(argument.index()).ok().filter(|index| *index < 6);
    let index = index.ok_or_else(|| invalid("linux.seccomp", "an argument index must be 0 to 5"))?;
    let (op, value) = match argument.op() {
        LinuxSeccompOperator::ScmpCmpNe => (ScmpCompareOp::NotEqual, argument.value()),
        LinuxSeccompOperator::ScmpCmpLt => (ScmpCompareOp::Less, argument.value()),
        LinuxSeccompOperator::ScmpCmpLe => (ScmpCompareOp::LessOrEqual, argument.value()),
        LinuxSeccompOperator::ScmpCmpEq => (ScmpCompareOp::Equal, argument.value()),
        LinuxSeccompOperator::ScmpCmpGe => (ScmpCompareOp::GreaterEqual, argument.value()),
        LinuxSeccompOperator::ScmpCmpGt => (ScmpCompareOp::Greater, argument.value()),
        // runtime-spec 1.2, config-linux.md, Seccomp: `value` is the mask, and the masked argument is compared with `valueTwo`.
        LinuxSeccompOperator::ScmpCmpMaskedEq => (
            ScmpCompareOp::MaskedEqual(argument.value()),
            argument.value_two().unwrap_or(0),
        ),
    };
    Ok(ScmpArgCompare::new(index, op, value))
}

/// Maximum rules, counting each syscall name separately. Engine profiles have about 500, and the kernel accepts 4096
/// instructions.
const RULES_MAX: usize = 4096;
/// Maximum paths through the argument comparisons of all syscalls (see `check_size`). Above it, libseccomp takes minutes or was
/// never observed to finish.
const PATHS_MAX: usize = 512;

/// Rejects profiles that libseccomp could not compile in reasonable time. Its tree branches on each comparison, and the rules of
/// one syscall are nested. R rules with up to A comparisons other than equality can produce R to the power of A paths.
fn check_size(profile: &LinuxSeccomp) -> Result<(), SeccompError> {
    let mut calls: BTreeMap<&str, (usize, u32)> = BTreeMap::new();
    let mut rules = 0usize;
    for rule in profile.syscalls().iter().flatten() {
        let args = rule.args().as_deref().unwrap_or_default();
        let unequal = args
            .iter()
            .filter(|one| one.op() != LinuxSeccompOperator::ScmpCmpEq);
        let unequal = u32::try_from(unequal.count()).unwrap_or(u32::MAX);
        rules = rules.saturating_add(rule.names().len());
        if rules > RULES_MAX {
            return Err(invalid(
                "linux.seccomp.syscalls",
                format!("more than {RULES_MAX}"),
            ));
        }
        for name in rule.names().iter().filter(|_| unequal > 0) {
            let (count, most) = calls.entry(name).or_default();
            (*count, *most) = (*count + 1, unequal.max(*most));
        }
    }
    // One comparison per rule produces a list, not a tree.
    let ways = calls.values().filter(|(_, most)| *most > 1);
    let ways = ways.fold(0usize, |sum, (count, most)| {
        sum.saturating_add(count.saturating_pow(*most))
    });
    if ways > PATHS_MAX {
        return Err(invalid(
            "linux.seccomp.syscalls",
            format!("the comparisons of arguments have {ways} combinations, more than {PATHS_MAX}"),
        ));
    }
    Ok(())
}

pub(super) fn compile(profile: &LinuxSeccomp) -> Result<Vec<Instruction>, SeccompError> {
    compile_unoptimized(profile).map(optimize::optimize)
}

/// Returns the filter as libseccomp compiles it: a binary tree with one leaf per syscall.
pub(super) fn compile_unoptimized(profile: &LinuxSeccomp) -> Result<Vec<Instruction>, SeccompError> {
    validate(profile)?;
    check_size(profile)?;
    let default = convert_action(profile.default_action(), profile.default_errno_ret())?;
    let mut filter = ScmpFilterContext::new(default).map_err(library_error("create a filter"))?;
    filter
        .set_ctl_optimize(2)
        .map_err(library_error("enable the binary tree optimization"))?;
    // Every libseccomp filter includes the native architecture.
    let mut architectures = vec![ScmpArch::native()];
    for one in profile.architectures().iter().flatten() {
        let listed = convert_arch(*one)?;
        filter
            .add_arch(listed)
            .map_err(library_error(format!("add {one:?}")))?;
        if !architectures.contains(&listed) {
            architectures.push(listed);
        }
    }
    for rule in profile.syscalls().iter().flatten() {
        let rule_action = convert_action(rule.action(), rule.errno_ret())?;
        if rule_action == default {
            continue; // libseccomp rejects rules that equal the default action
        }
        let arguments: Vec<_> = rule
            .args()
            .iter()
            .flatten()
            .map(convert_comparison)
            .collect::<Result<_, _>>()?;
        for name in rule.names() {
            // As in runc and crun, skip syscalls that are newer than the library.
            let Ok(syscall) = ScmpSyscall::from_name(name) else {
                continue;
            };
            add_rule(&mut filter, rule_action, syscall, &arguments)
                .map_err(library_error(format!("add the rule for {name}")))?;
        }
    }
    let memory = sys::fd::memfd(c"seccomp").map_err(syscall_error("create a memory file"))?;
    filter
        .export_bpf(memory.as_fd())
        .map_err(library_error("compile the filter"))?;
    let mut memory = File::from(memory);
    memory
        .rewind()
        .map_err(syscall_error("read the compiled filter"))?;
    let mut bytes = encode(&enosys::enosys_prefix(profile, default, &architectures));
    memory
        .read_to_end(&mut bytes)
        .map_err(syscall_error("read the compiled filter"))?;
    decode(&bytes).ok_or_else(|| {
        invalid(
            "linux.seccomp",
            format!("compiles to more than {INSTRUCTIONS_MAX} instructions"),
        )
    })
}

fn syscall_error(action: &'static str) -> impl FnOnce(std::io::Error) -> SeccompError {
    move |source| SeccompError::Io { action, source }
}

/// Adds a rule. libseccomp rejects several comparisons of the same argument in one rule; as in runc, each then becomes its own
/// rule.
fn add_rule(
    filter: &mut ScmpFilterContext,
    rule_action: ScmpAction,
    syscall: ScmpSyscall,
    arguments: &[ScmpArgCompare],
) -> Result<(), libseccomp::error::SeccompError> {
    match filter.add_rule_conditional(rule_action, syscall, arguments) {
        Ok(_) => Ok(()),
        Err(_) if arguments.len() > 1 => arguments.iter().try_for_each(|one| {
            filter
                .add_rule_conditional(rule_action, syscall, &[*one])
                .map(drop)
        }),
        Err(error) => Err(error),
    }
}

/// Decodes instructions in native byte order. Returns `None` if the input is empty, truncated or too long.
pub(super) fn decode(bytes: &[u8]) -> Option<Vec<Instruction>> {
    let (parts, rest) = bytes.as_chunks::<8>();
    if !rest.is_empty() || parts.is_empty() || parts.len() > INSTRUCTIONS_MAX {
        return None;
    }
    Some(
        parts
            .iter()
            .map(|[a, b, jt, jf, k @ ..]| Instruction {
                code: u16::from_ne_bytes([*a, *b]),
                jt: *jt,
                jf: *jf,
                k: u32::from_ne_bytes(*k),
            })
            .collect(),
    )
}

/// The reverse of `decode`.
pub(super) fn encode(program: &[Instruction]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(program.len() * 8);
    for one in program {
        bytes.extend(one.code.to_ne_bytes());
        bytes.extend([one.jt, one.jf]);
        bytes.extend(one.k.to_ne_bytes());
    }
    bytes
}

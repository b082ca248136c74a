//! Returns ENOSYS for syscalls that are newer than a profile, so that programs fall back to older ones. They do not expect the
//! profile's default error, which is usually EPERM. runc does the same, and engine profiles rely on it.

use libseccomp::{ScmpAction, ScmpArch, ScmpSyscall};
use nix::libc::ENOSYS;
use oci_spec::runtime::LinuxSeccomp;
use sys::seccomp::Instruction;

use super::opcodes::{ARCH, IF_ABOVE, IF_AT_LEAST, IF_EQUAL, LOAD, NUMBER, RETURN};

/// An upper bound for all syscall tables. Higher numbers are left to the profile: ARM's private syscalls, x32 syscalls (bit 30),
/// and -1, which a tracer sets to skip a syscall.
const TABLE_END: u32 = 0xf_0000;

/// The architectures that `audit_arch` covers.
pub(super) const ARCHITECTURES: [ScmpArch; 4] =
    [ScmpArch::X8664, ScmpArch::X86, ScmpArch::Aarch64, ScmpArch::Arm];

/// Returns an architecture's AUDIT_ARCH_* value (linux/audit.h) and a lower bound for its last syscall number. Covers the
/// architectures that the supported kernels can run. x32 is x86-64 with an extra bit.
pub(super) fn audit_arch(arch: ScmpArch) -> Option<(u32, u32)> {
    match arch {
        ScmpArch::X8664 => Some((0xc000_003e, 0)),
        // 402 is msgctl. libseccomp does not report the numbers of syscalls that are also multiplexed through socketcall and
        // ipc.
        ScmpArch::X86 => Some((0x4000_0003, 402)),
        ScmpArch::Aarch64 => Some((0xc000_00b7, 0)),
        ScmpArch::Arm => Some((0x4000_0028, 0)),
        _ => None,
    }
}

/// Returns the instructions to prepend to the filter. The result is empty if the default action already suits newer syscalls.
pub(super) fn enosys_prefix(
    profile: &LinuxSeccomp,
    default: ScmpAction,
    architectures: &[ScmpArch],
) -> Vec<Instruction> {
    if matches!(
        default,
        ScmpAction::Allow | ScmpAction::Log | ScmpAction::Trace(_) | ScmpAction::Errno(ENOSYS)
    ) {
        return Vec::new();
    }
    let mut program = Vec::new();
    for arch in architectures {
        let Some((seen_as, least)) = audit_arch(*arch) else {
            continue;
        };
        let names = profile.syscalls().iter().flatten().flat_map(|rule| rule.names());
        let numbers = names.filter_map(|name| syscall_number(name, *arch));
        if let Some(last) = numbers.max() {
            program.extend(enosys_section(seen_as, last.max(least)));
        }
    }
    program
}

/// Returns a syscall's number, if the architecture has it and the library knows it.
pub(super) fn syscall_number(name: &str, arch: ScmpArch) -> Option<u32> {
    let number = ScmpSyscall::from_name_by_arch(name, arch).ok()?;
    u32::try_from(number.as_raw_syscall())
        .ok()
        .filter(|number| *number < TABLE_END)
}

/// Builds instructions that return ENOSYS for syscalls of `arch` above `last`, and otherwise fall through.
fn enosys_section(arch: u32, last: u32) -> [Instruction; 6] {
    // SECCOMP_RET_ERRNO in linux/seccomp.h.
    const ERRNO: u32 = 0x0005_0000;
    let one = |code, jt, jf, k| Instruction { code, jt, jf, k };
    [
        one(LOAD, 0, 0, ARCH),
        one(IF_EQUAL, 0, 4, arch),
        one(LOAD, 0, 0, NUMBER),
        one(IF_AT_LEAST, 2, 0, TABLE_END),
        one(IF_ABOVE, 0, 1, last),
        one(RETURN, 0, 0, ERRNO | ENOSYS as u32),
    ]
}

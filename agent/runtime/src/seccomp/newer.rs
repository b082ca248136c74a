//! Calls that are newer than a profile. They answer ENOSYS, upon which programs take an older one: of what a profile refuses
//! by default (mostly EPERM) they know nothing. runc does so, and engines' profiles count on it.

use libseccomp::{ScmpAction, ScmpArch, ScmpSyscall};
use nix::libc::ENOSYS;
use oci_spec::runtime::LinuxSeccomp;
use sys::seccomp::Instruction;

use super::code::{ARCH, IF_ABOVE, IF_AT_LEAST, IF_EQUAL, LOAD, NUMBER, RETURN};

/// No table of calls is this long. What lies beyond is for the profile: ARM's own calls, x32's with their bit 30, and -1,
/// which a tracer leaves of a call that it took away.
const TABLE_END: u32 = 0xf_0000;

/// How a filter sees an architecture (AUDIT_ARCH_*, linux/audit.h), and the least that its last call can be: of those whose
/// programs the kernels that we are built for run. x32 is x86-64 with another bit.
fn known(arch: ScmpArch) -> Option<(u32, u32)> {
    match arch {
        ScmpArch::X8664 => Some((0xc000_003e, 0)),
        // msgctl. Of the calls that are also ways through socketcall and ipc libseccomp does not tell the numbers.
        ScmpArch::X86 => Some((0x4000_0003, 402)),
        ScmpArch::Aarch64 => Some((0xc000_00b7, 0)),
        ScmpArch::Arm => Some((0x4000_0028, 0)),
        _ => None,
    }
}

/// What to put before the filter of a profile for these architectures: nothing when its default suits newer calls too.
pub(super) fn prefix(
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
        let Some((seen_as, least)) = known(*arch) else {
            continue;
        };
        let names = profile.syscalls().iter().flatten().flat_map(|rule| rule.names());
        let numbers = names.filter_map(|name| number(name, *arch));
        if let Some(last) = numbers.max() {
            program.extend(section(seen_as, last.max(least)));
        }
    }
    program
}

/// Of a call that the architecture has and the library knows.
fn number(name: &str, arch: ScmpArch) -> Option<u32> {
    let number = ScmpSyscall::from_name_by_arch(name, arch).ok()?;
    u32::try_from(number.as_raw_syscall())
        .ok()
        .filter(|number| *number < TABLE_END)
}

/// Goes on behind its end, unless the call is one of this architecture's beyond the last.
fn section(arch: u32, last: u32) -> [Instruction; 6] {
    // linux/seccomp.h.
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

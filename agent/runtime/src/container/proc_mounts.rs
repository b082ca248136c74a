//! Restricts mounts on and below /proc. Programs trust the data they read there and write their security settings there, so the
//! files must be the kernel's (CVE-2019-16884, CVE-2019-19921). Follows runc (libcontainer/rootfs_linux.go, checkProcMount).

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use nix::libc;
use oci_spec::runtime::Mount;
use sys::path::{self, PROC_MAGIC, Resolve};

use super::StartError;
use super::plan_types::{MountKind, MountPlan};
use super::process_plan::invalid;
use super::status_record::{Step, StepFailure, in_step};
use super::targets::build_target;

/// Files that may be mounted over. lxcfs replaces the host statistics, and engines replace the last two.
const OVERRIDABLE_FILES: [&[u8]; 11] = [
    b"cpuinfo",
    b"diskstats",
    b"loadavg",
    b"meminfo",
    b"net/dev",
    b"slabinfo",
    b"stat",
    b"swaps",
    b"uptime",
    b"sys/crypto/fips_enabled",
    b"sys/kernel/ns_last_pid",
];

pub(super) const INSIDE: &str = "cannot be mounted because it is inside /proc";
pub(super) const NOT_PROC: &str = "cannot be mounted because it is not of type proc";

/// For a root-relative path without a leading slash, returns the part below /proc. The result is empty for /proc itself.
fn path_below_proc(path: &[u8]) -> Option<&[u8]> {
    match path.strip_prefix(b"proc")? {
        [] => Some(&[]),
        [b'/', rest @ ..] => Some(rest),
        _ => None,
    }
}

/// Validates a mount using only its configured destination and type.
pub(super) fn validate_destination(field: &str, mount: &Mount, kind: &str) -> Result<(), StartError> {
    let place = build_target(mount.destination(), Resolve::InRoot, None)?;
    let refuse = |reason| {
        let shown = mount.destination().display();
        Err(invalid(field, format!("\"{shown}\" {reason}")))
    };
    match place
        .prefixes
        .last()
        .and_then(|path| path_below_proc(path.to_bytes()))
    {
        // The source of a bind mount is checked after it is opened.
        Some([]) if !matches!(kind, "proc" | "bind") => refuse(NOT_PROC),
        Some(file) if !file.is_empty() && !OVERRIDABLE_FILES.contains(&file) => refuse(INSIDE),
        _ => Ok(()),
    }
}

pub(super) const PATH_BYTES: usize = libc::PATH_MAX as usize;

/// Validates the resolved target, which symlinks in the image may have redirected. `top` is the `resolved_path` of the root. Runs
/// between clone and exec and must not allocate.
pub(super) fn validate_resolved_target(
    proc: BorrowedFd<'_>,
    top: &[u8],
    place: BorrowedFd<'_>,
    plan: &MountPlan,
    index: usize,
) -> Result<(), StepFailure> {
    let mut found = [0; PATH_BYTES];
    let found = in_step(Step::Target, index, resolved_path(proc, place, &mut found))?;
    let below = found.strip_prefix(top).unwrap_or(found);
    let below = below.strip_prefix(b"/").unwrap_or(below);
    let Some(file) = path_below_proc(below) else {
        return Ok(());
    };
    let step = if file.is_empty() {
        let is_proc = match &plan.kind {
            MountKind::Tree { tree, .. } => {
                in_step(Step::Target, index, path::fs_magic(tree.as_fd()))? == PROC_MAGIC
            }
            MountKind::New { fstype, .. } => fstype.as_c_str() == c"proc",
            MountKind::Nested { .. } | MountKind::Overlay { .. } | MountKind::Change { .. } => false,
        };
        if is_proc {
            return Ok(());
        }
        Step::NotProc
    } else {
        // /proc/net is a symlink into the process's directory, so check the requested path too.
        let requested = plan
            .target
            .prefixes
            .last()
            .and_then(|path| path_below_proc(path.to_bytes()));
        if OVERRIDABLE_FILES.contains(&file)
            || requested.is_some_and(|requested| OVERRIDABLE_FILES.contains(&requested))
        {
            return Ok(());
        }
        Step::InsideProc
    };
    in_step(step, index, Err(io::Error::from_raw_os_error(libc::EPERM)))
}

pub(super) fn resolved_path<'a>(
    proc: BorrowedFd<'_>,
    fd: BorrowedFd<'_>,
    into: &'a mut [u8],
) -> io::Result<&'a [u8]> {
    let length = path::read_fd_path(proc, fd, into)?;
    Ok(&into[..length])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validate(destination: &str, kind: &str) -> Result<(), String> {
        let mut mount = Mount::default();
        mount.set_destination(destination.into());
        validate_destination("mounts[0]", &mount, kind).map_err(|error| error.to_string())
    }

    #[test]
    fn only_allow_listed_files_can_be_mounted_below_proc() {
        for (destination, kind) in [
            ("/proc", "proc"),
            ("/proc/", "bind"),
            ("/proc/meminfo", "bind"),
            ("/proc/net/dev", "bind"),
            ("/process", "tmpfs"),
            ("/srv/proc/self", "tmpfs"),
            ("/", "tmpfs"),
        ] {
            validate(destination, kind).unwrap();
        }
        for (destination, kind, reason) in [
            ("/proc", "tmpfs", NOT_PROC),
            ("/x/..//proc/.", "overlay", NOT_PROC),
            ("/proc/self/attr", "bind", INSIDE),
            ("proc/sys/kernel", "bind", INSIDE),
            ("/proc/meminfo/x", "proc", INSIDE),
        ] {
            let error = validate(destination, kind).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}

//! Switches to an identity in the container's user namespace.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use sys::path::{self, Resolve};
use sys::{cred, fd, process};

use crate::container::plan_types::Plan;
use crate::container::status_record::{Step, StepFailure, in_step};

/// Waits until the parent has written the ID maps of the new user namespace, then becomes root in it.
pub(super) fn wait_for_id_maps(plan: &Plan, status: BorrowedFd<'_>) -> Result<(), StepFailure> {
    let mut byte = [0];
    if in_step(Step::MapIds, 0, fd::read(status, &mut byte))? == 0 {
        return in_step(
            Step::MapIds,
            1,
            Err(io::Error::from_raw_os_error(nix::libc::ECANCELED)),
        );
    }
    // As in `run_intermediate`: forbid ptrace and access to open files until exec.
    in_step(Step::JoinNamespace, 0, process::set_dumpable(false))?;
    become_root(plan)
}

/// Becomes root of the container's user namespace, or the first mapped ID if root is unmapped. Drops the caller's supplementary
/// groups unless setgroups is denied.
pub(super) fn become_root(plan: &Plan) -> Result<(), StepFailure> {
    if plan.process.groups.is_some() {
        in_step(Step::BecomeRoot, 0, cred::setgroups(&[]))?;
    }
    in_step(
        Step::BecomeRoot,
        1,
        switch_to_root_or_first_id(plan, c"self/gid_map", cred::setgid),
    )?;
    in_step(
        Step::BecomeRoot,
        2,
        switch_to_root_or_first_id(plan, c"self/uid_map", cred::setuid),
    )
}

/// Switches to ID 0, or to the first mapped ID if 0 is unmapped, because a process with an unmapped ID cannot create files. The
/// process keeps its capabilities: only a change away from the namespace's root drops them (capabilities(7)).
fn switch_to_root_or_first_id(plan: &Plan, map: &CStr, set: fn(u32) -> io::Result<()>) -> io::Result<()> {
    match set(0) {
        Err(error) if error.raw_os_error() == Some(nix::libc::EINVAL) => {}
        result => return result,
    }
    let map = path::open(
        plan.proc.as_fd(),
        map,
        nix::libc::O_RDONLY,
        0,
        Resolve::Unrestricted,
    )?;
    // The first number of the map is ten columns wide (user_namespaces(7)).
    let mut text = [0; 16];
    let length = fd::read(map.as_fd(), &mut text)?;
    let first: Option<u32> = std::str::from_utf8(&text[..length])
        .ok()
        .and_then(|text| text.split_whitespace().next()?.parse().ok());
    set(first.ok_or(io::ErrorKind::InvalidData)?)
}

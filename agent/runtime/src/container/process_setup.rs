//! The child's last steps before exec: standard streams, labels, rlimits, IDs, capabilities, seccomp filter and exec. This code
//! must not allocate.

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::libc::{EACCES, EBUSY, EINVAL, ENOENT, ENOTDIR, O_PATH};
use sys::path::Resolve;
use sys::{cred, fd, path, process, schedule};

use super::child::write_file;
use super::plan_types::{Plan, ProcessPlan};
use super::status_record::{StatusRecord, Step, StepFailure, in_step};
use super::streams::connect_stdio;
use crate::seccomp::ReportingFilter;

/// Applies the process settings and executes the program.
pub(super) fn exec_program(
    full_plan: &Plan,
    terminal: Option<OwnedFd>,
    status: BorrowedFd<'_>,
) -> Result<(), StepFailure> {
    let plan = &full_plan.process;
    connect_stdio(plan, terminal)?;
    write_labels(full_plan)?;
    // Until exec, this process is still the runtime and has host files open. It is visible to an exec or a hook while it waits
    // for the release, and to every process if it shares the host's PID namespace. They must not be able to inspect it after it
    // drops privileges (see CVE-2016-9962, CVE-2019-5736).
    in_step(Step::Ready, 4, process::set_dumpable(false))?;
    for (index, limit) in plan.limits.iter().enumerate() {
        in_step(Step::Limit, index, cred::setrlimit(*limit))?;
    }
    if let Some(persona) = plan.personality {
        in_step(Step::Personality, 0, cred::set_personality(persona))?;
    }
    if let Some((class, level)) = plan.io_priority {
        in_step(Step::IoPriority, 0, schedule::set_io_priority(class, level))?;
    }
    if let Some(policy) = &plan.memory_policy {
        in_step(Step::MemoryPolicy, 0, policy.apply())?;
    }
    if let Some(scheduler) = plan.scheduler {
        // This needs privileges that are dropped with the IDs and capabilities below.
        in_step(Step::Scheduler, 0, schedule::set_scheduler(scheduler))?;
    }
    // Try as root first, because the user may lack search permission on a parent. Retry below in case only the user has access.
    let entered = path::chdir(&plan.working_directory);
    if plan.no_new_privs {
        in_step(Step::NoNewPrivs, 0, process::set_no_new_privs())?;
    }
    for (index, capability) in plan.dropped_bounding.iter().enumerate() {
        in_step(Step::Capabilities, index, cred::drop_bounding(*capability))?;
    }
    in_step(Step::Ids, 0, cred::set_keep_caps(true))?;
    if let Some(groups) = &plan.groups {
        in_step(Step::Ids, 1, cred::setgroups(groups))?;
    }
    in_step(Step::Ids, 2, cred::setgid(plan.gid))?;
    in_step(Step::Ids, 3, cred::setuid(plan.uid))?;
    in_step(Step::Ids, 4, cred::set_keep_caps(false))?;
    in_step(Step::Capabilities, 100, cred::clear_ambient())?;
    in_step(
        Step::Capabilities,
        101,
        cred::capset(capabilities_before_seccomp(plan)),
    )?;
    for capability in &plan.ambient {
        in_step(Step::Capabilities, 102, cred::raise_ambient(*capability))?;
    }
    if plan.die_with_parent {
        // Must follow the last change of IDs and capabilities, because each change clears it (prctl(2), PR_SET_PDEATHSIG).
        in_step(Step::Ids, 5, process::set_parent_death_signal(nix::libc::SIGKILL))?;
    }
    match entered {
        Err(error) if error.raw_os_error() == Some(EACCES) => {
            in_step(Step::Directory, 0, path::chdir(&plan.working_directory))?;
        }
        result => in_step(Step::Directory, 0, result)?,
    }
    // CVE-2024-21626: a working directory of /proc/self/fd/N would be a host directory.
    if !in_step(Step::Directory, 1, path::is_cwd_inside_root())? {
        return in_step(
            Step::DirectoryOutside,
            0,
            Err(io::Error::from_raw_os_error(EACCES)),
        );
    }
    // Close descriptors before the program lookup. The path of the program or its interpreter could reach the host through
    // /proc/self/fd/N, and close-on-exec applies only after the lookup (CVE-2024-21626). A process that can ptrace everything in
    // the container must also find no host descriptor during the wait.
    //
    // The runtime's remaining descriptors are close-on-exec: these two, which allow reporting a failed exec, and the
    // placeholders for unused numbers among the preserved descriptors. Only an exec process has `file`, and it never has
    // `release`.
    let other = plan.release.as_ref().or(plan.file.as_ref());
    let keep = [other.map_or(status, AsFd::as_fd), status];
    in_step(
        Step::CloseFds,
        0,
        fd::close_from_except(3 + plan.preserve_fds, keep),
    )?;
    // A container without a program waits for a release that never comes.
    let program = match plan.candidates.is_empty() {
        true => c"",
        false => find_executable(&plan.candidates)?,
    };
    path::umask(plan.umask);
    if plan.release.is_some() {
        // A waiting process must terminate on these signals like any program, even as PID 1 of its namespace.
        let signals = [nix::libc::SIGHUP, nix::libc::SIGINT, nix::libc::SIGTERM];
        in_step(Step::Signals, 1, process::exit_on_signals(&signals))?;
    }
    // After the filter is loaded, use only old syscalls that every practical profile allows. Profiles are allowlists, and older
    // ones lack openat2, faccessat2 and close_range.
    if plan.listener {
        // Load the filter now: the parent must receive the listener, and it exits while the container waits for its release.
        load_filter(plan, status)?;
    }
    if let Some(release) = &plan.release {
        in_step(Step::Ready, 0, StatusRecord::Ready.send(status))?;
        // The parent no longer reads the status socket.
        in_step(Step::Ready, 5, fd::close(status))?;
        let mut byte = [0];
        if in_step(Step::Ready, 1, fd::read(release.as_fd(), &mut byte))? == 0 {
            return in_step(
                Step::Ready,
                2,
                Err(io::Error::from_raw_os_error(nix::libc::ECANCELED)),
            );
        }
    } else {
        in_step(Step::Ready, 3, StatusRecord::Exec.send(status))?;
    }
    if !plan.listener {
        load_filter(plan, status)?;
    }
    let error = match &plan.file {
        Some(file) => process::fexecve(file.as_fd(), &plan.arguments, &plan.environment),
        None => process::execve(program, &plan.arguments, &plan.environment),
    };
    in_step(Step::Exec, 0, Err(error))
}

const SYS_ADMIN: u64 = 1 << 21;

/// Returns the capabilities to hold until the filter is loaded. Without no_new_privs, loading needs CAP_SYS_ADMIN (seccomp(2)).
/// It is added only to the permitted set, so that no earlier step can use it.
fn capabilities_before_seccomp(plan: &ProcessPlan) -> cred::CapSets {
    let mut sets = plan.capabilities;
    if plan.seccomp.is_some() && !plan.no_new_privs {
        sets.permitted |= SYS_ADMIN;
    }
    sets
}

/// Loads the seccomp filter, if any. If the filter uses notifications, sends its listener to the parent.
fn load_filter(plan: &ProcessPlan, status: BorrowedFd<'_>) -> Result<(), StepFailure> {
    let Some((program, flags)) = &plan.seccomp else {
        return Ok(());
    };
    // If the process has CAP_SYS_ADMIN anyway, skip the capset calls, which the filter may deny.
    let lacks = !plan.no_new_privs && plan.capabilities.effective & SYS_ADMIN == 0;
    if lacks {
        let mut sets = capabilities_before_seccomp(plan);
        sets.effective |= SYS_ADMIN;
        in_step(Step::Capabilities, 103, cred::capset(sets))?;
    }
    let listener = match &plan.reporting_filter {
        Some(filter) => in_step(Step::Seccomp, 3, load_reporting_filter(filter, *flags))?,
        None if plan.listener => Some(in_step(
            Step::Seccomp,
            0,
            sys::seccomp::load_with_listener(program, *flags),
        )?),
        None => None,
    };
    if let Some(listener) = listener {
        in_step(
            Step::Seccomp,
            1,
            StatusRecord::Listener.send_with_fd(status, listener.as_fd()),
        )?;
    } else {
        in_step(Step::Seccomp, 2, sys::seccomp::load(program, *flags))?;
    }
    if lacks {
        in_step(Step::Capabilities, 104, cred::capset(plan.capabilities))?;
    }
    Ok(())
}

/// Returns the listener, or `None` if the runtime itself runs under a filter with a listener, as in some system containers.
fn load_reporting_filter(filter: &ReportingFilter, flags: u32) -> io::Result<Option<OwnedFd>> {
    // Once the monitor has received a call, only a fatal signal interrupts it. Kernels before 5.19 reject the flag.
    const WAIT_KILLABLE_RECV: u32 = 32;
    let load = |flags| sys::seccomp::load_with_listener(filter.instructions(), flags);
    let loaded = match load(flags | WAIT_KILLABLE_RECV) {
        Err(error) if error.raw_os_error() == Some(EINVAL) => load(flags),
        loaded => loaded,
    };
    match loaded {
        Err(error) if error.raw_os_error() == Some(EBUSY) => Ok(None),
        loaded => loaded.map(Some),
    }
}

fn write_labels(full_plan: &Plan) -> Result<(), StepFailure> {
    if full_plan.process.labels.is_empty() {
        return Ok(());
    }
    // The /proc files of a non-dumpable process belong to host root. This process still has all capabilities, so no process in
    // the container can ptrace it while it is dumpable.
    in_step(Step::Label, 0, process::set_dumpable(true))?;
    for (index, (name, value)) in full_plan.process.labels.iter().enumerate() {
        // Through the host's verified procfs (CVE-2019-16884, CVE-2019-19921, CVE-2025-52881).
        in_step(
            Step::Label,
            index,
            write_file(full_plan.proc.as_fd(), name, value.to_bytes()),
        )?;
    }
    in_step(Step::Label, 0, process::set_dumpable(false))
}

/// Returns the first executable candidate, as execvp(3) does.
fn find_executable(candidates: &[CString]) -> Result<&CStr, StepFailure> {
    let mut refused = None;
    for (index, candidate) in candidates.iter().enumerate() {
        let result = path::open(path::cwd(), candidate, O_PATH, 0, Resolve::Unrestricted)
            .and_then(|file| path::stat(file.as_fd()))
            .and_then(|stat| {
                if stat.is_dir() {
                    Err(io::Error::from_raw_os_error(EACCES))
                } else {
                    Ok(())
                }
            })
            .and_then(|()| path::check_executable(candidate));
        match result {
            Ok(()) => return Ok(candidate),
            Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ENOTDIR)) => {}
            Err(error) => refused = Some((index, error)),
        }
    }
    match refused {
        Some((index, error)) => in_step(Step::FindExecutable, index, Err(error)),
        None => in_step(Step::FindExecutable, 0, Err(io::Error::from_raw_os_error(ENOENT))),
    }
}

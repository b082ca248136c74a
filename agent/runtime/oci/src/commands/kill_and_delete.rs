//! `kill [--all] ID [SIGNAL]` and `delete [--force] ID`.

use std::ffi::CString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;

use base::error_chain;
use oci_spec::runtime::LinuxNamespaceType;

use super::super::arguments::Arguments;
use super::super::hooks::{self, HookPoint};
use super::super::state::{ContainerRecord, StateDirectory, Status, list_ids, mount_id, read_unlocked};
use super::super::{GlobalOptions, OciError, invalid};
use super::{KILL_TIMEOUT, SIGKILL, open_container, step_error};
use runtime::signal;

pub(super) fn kill(globals: &GlobalOptions, arguments: &Arguments) -> Result<i32, OciError> {
    let name = arguments.positionals.get(1).map_or("SIGTERM", String::as_str);
    let signal = signal::parse(name).ok_or_else(|| invalid(format!("unknown signal {name:?}")))?;
    // Do not take the lock, so that a start that hangs in a hook can still be killed.
    let (record, status) = read_unlocked(&globals.state_root, arguments.id()?)?;
    if arguments.is_enabled("all") {
        let cgroup = record.cgroup()?;
        if signal == SIGKILL && !record.no_cgroup {
            cgroup.kill()?;
        } else if cgroup.exists() || record.no_cgroup {
            // PID 0 is a process outside this PID namespace. kill(2) would interpret it as the caller's process group.
            for pid in record.pids()?.into_iter().filter(|pid| *pid > 0) {
                send_signal(pid, signal)?;
            }
        }
        return Ok(0);
    }
    // runtime-spec 1.2, runtime.md, Kill: neither created nor running "MUST generate an error".
    let process = if status == Status::Stopped {
        None
    } else {
        record.open_pidfd()?
    };
    let Some(process) = process else {
        if status == Status::Stopped && signal == SIGKILL && !has_own_pid_namespace(&record) {
            // Without a private PID namespace, other processes can outlive the init process.
            let cgroup = record.cgroup()?;
            if !cgroup.pids()?.is_empty() {
                cgroup.kill()?;
                return Ok(0);
            }
        }
        return Err(invalid("container not running"));
    };
    match sys::process::pidfd_send_signal(process.as_fd(), signal) {
        Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => {
            return Err(invalid("container not running")); // already exited
        }
        result => result.map_err(step_error("signal the container's process"))?,
    }
    if signal == SIGKILL && !has_own_pid_namespace(&record) {
        // Without a private PID namespace, the init process's exit does not kill the other processes.
        record.cgroup()?.kill()?;
    } else if signal == SIGKILL && status == Status::Paused {
        // cgroup v1: SIGKILL does not terminate a frozen process until it is thawed.
        record.cgroup()?.thaw()?;
    }
    Ok(0)
}

/// Whether the container has its own PID namespace.
fn has_own_pid_namespace(record: &ContainerRecord) -> bool {
    let linux = record.config.linux().as_ref();
    let mut namespaces = linux
        .and_then(|linux| linux.namespaces().as_ref())
        .into_iter()
        .flatten();
    namespaces.any(|one| one.typ() == LinuxNamespaceType::Pid && one.path().is_none())
}

fn send_signal(pid: i32, signal: i32) -> Result<(), OciError> {
    match sys::process::kill(pid, signal) {
        Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => Ok(()),
        result => result.map_err(step_error("signal a process of the container")),
    }
}

pub(super) fn delete(globals: &GlobalOptions, arguments: &Arguments) -> Result<i32, OciError> {
    let force = arguments.is_enabled("force");
    let Some(pattern) = arguments.value("regex") else {
        delete_one(globals, arguments.id()?, force)?;
        return Ok(0);
    };
    let pattern = regex_lite::Regex::new(pattern)
        .map_err(|error| invalid(format!("invalid value {pattern:?} for flag --regex: {error}")))?;
    let mut failed = None;
    for id in list_ids(&globals.state_root)?
        .iter()
        .filter(|id| pattern.is_match(id))
    {
        if let Err(error) = delete_one(globals, id, force) {
            // One failure does not stop the other deletions.
            globals
                .log
                .warn(&format!("container {id}: {}", error_chain(&error)));
            failed.get_or_insert(error);
        }
    }
    failed.map_or(Ok(0), Err)
}

fn delete_one(globals: &GlobalOptions, id: &str, force: bool) -> Result<(), OciError> {
    let (directory, record, status) = match open_container(globals, id) {
        // As in runc, a forced delete of a missing container succeeds.
        Err(OciError::NoContainer { .. }) if force => {
            return match StateDirectory::open(&globals.state_root, id) {
                // Creation stopped before the record was written.
                Ok(directory) => directory.remove(),
                Err(OciError::NoContainer { .. }) => StateDirectory::remove_empty(&globals.state_root, id),
                Err(error) => Err(error),
            };
        }
        result => result?,
    };
    // runtime-spec 1.2, runtime.md, Delete: deleting a container that is not stopped "MUST have no effect on the container and
    // MUST generate an error". Deviation: as in runc, a created container that never started can be deleted. Engines rely on
    // that.
    if !matches!(status, Status::Stopped | Status::Created) && !force {
        return Err(invalid(format!(
            "cannot delete container {id} that is not stopped: it is {status}"
        )));
    }
    destroy(globals, directory, record)
}

/// Kills and removes a container's remaining resources, then runs its poststop hooks.
pub(super) fn destroy(
    globals: &GlobalOptions,
    directory: StateDirectory,
    record: ContainerRecord,
) -> Result<(), OciError> {
    let cgroup = record.cgroup()?;
    if let Some(process) = record.open_pidfd()? {
        match sys::process::pidfd_send_signal(process.as_fd(), SIGKILL) {
            Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => {} // already exited
            result => result.map_err(step_error("kill the container's process"))?,
        }
        if cgroup.exists() {
            // This kills all processes at once, including frozen ones.
            cgroup.kill()?;
        }
        sys::fd::wait_readable(process.as_fd(), Some(KILL_TIMEOUT))
            .map_err(step_error("wait for the container to exit"))?;
    }
    if let Some(unit) = &record.unit {
        // Stop the unit before removing its directories, which belong to systemd. Kill first: systemd would signal surviving
        // processes and wait for them longer than the runtime waits for systemd.
        if cgroup.exists() {
            cgroup.kill()?;
        }
        unit.stop()?;
    }
    cgroup.kill_and_remove(KILL_TIMEOUT)?;
    if let Some(group) = &record.rdt {
        group.remove()?;
    }
    unmount_root(&record)?;
    directory.remove()?;
    // runtime-spec 1.2, runtime.md, Lifecycle 13: if a poststop hook fails, the runtime "MUST log a warning, but the remaining
    // hooks and lifecycle continue as if the hook had succeeded".
    hooks::run_logging_failures(&record, HookPoint::Poststop, Status::Stopped, &globals.log);
    Ok(())
}

/// Unmounts the root of a container without its own mount namespace, because its exit does not remove the mount.
fn unmount_root(record: &ContainerRecord) -> Result<(), OciError> {
    let (Some(below), Some(root)) = (record.mounted_over, record.config.root()) else {
        return Ok(());
    };
    let root = record.bundle.join(root.path());
    let fail = |action| {
        let path = root.clone();
        move |source| OciError::File { action, path, source }
    };
    match mount_id(&root) {
        // The mounts were in another namespace, or are already unmounted.
        Ok(mount) if mount == below => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(fail("stat")(error)),
        Ok(_) => {
            // Resolve the path first. If it ends in a symlink, the mount is at the symlink's target, and `detach` does not follow symlinks.
            let place = root.canonicalize().map_err(fail("stat"))?;
            let path = CString::new(place.as_os_str().as_bytes())
                .map_err(|error| fail("unmount")(io::Error::from(error)))?;
            sys::mount::detach(&path).map_err(fail("unmount"))
        }
    }
}

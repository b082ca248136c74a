//! The parent's side from clone to exec: spawns the process and reads its status records until the exec.

use std::collections::VecDeque;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use nix::libc;
use sys::process::{self, CloneArgs};
use sys::socket;

use super::failure_context::{FailureContext, ProcessNames};
use super::plan_types::Plan;
use super::seccomp_agent::SeccompAgent;
use super::status_record::{self, StatusRecord};
use super::{HookCallback, RunningProcess, SeccompListener, StartError, child, host_error, net_devices};

/// A record from the container's process that arrived before the helper (the intermediate child) reported the PID.
type EarlyRecord = (StatusRecord, Option<OwnedFd>);

/// Runs a plan. On error, no process is left behind.
pub(crate) fn launch(
    mut plan: Plan,
    names: &ProcessNames,
    hooks: &mut HookCallback<'_>,
) -> Result<RunningProcess, StartError> {
    let (ours, theirs) = socket::seqpacket_pair().map_err(host_error("create a socket pair"))?;
    let first = plan.needs_intermediate_child();
    let args = CloneArgs {
        flags: if first { 0 } else { plan.clone_flags },
        exit_signal: libc::SIGCHLD,
        cgroup: plan.cgroup_fds.unified.as_ref().map(AsFd::as_fd),
    };
    let spawned = process::spawn(args, || {
        let layers = plan.root.iter().flat_map(|root| &root.layers);
        for parents in layers.chain([&ours]) {
            sys::fd::close_inherited(parents.as_fd());
        }
        if first {
            child::run_intermediate(&plan, theirs.as_fd())
        } else {
            child::run_without_intermediate(&plan, theirs.as_fd())
        }
    });
    let child = spawned.map_err(host_error("start a process in the container's cgroup"))?;
    // Close the parent's copies of the child's descriptors: this socket now, and those in `plan` below. They would keep the container's
    // mounts alive and its pipe ends open.
    drop(theirs);
    let explain = FailureContext::new(&plan, names);
    if let Some(ids) = &plan.ids {
        let mapped = ids.write(child).and_then(|()| socket::send(ours.as_fd(), b"0"));
        if let Err(error) = mapped {
            process::kill(child, libc::SIGKILL).map_err(host_error("kill a process"))?;
            process::wait_pid(child).map_err(host_error("kill a process"))?;
            return Err(match StatusRecord::receive(ours.as_fd()) {
                Ok(Some((StatusRecord::Failed(failure), _))) => explain.to_error(failure),
                _ => host_error("write the ID maps of the user namespace")(error),
            });
        }
    }
    let (notify, interfaces) = (plan.seccomp_agent.take(), std::mem::take(&mut plan.interfaces));
    let filter = plan.process.reporting_filter.take();
    let timeout = plan
        .process
        .die_with_parent
        .then_some(status_record::RECORD_TIMEOUT);
    let layers = plan.root.take().map(|root| root.layers);
    drop(plan);
    let mut early = VecDeque::new();
    let pid = if first {
        receive_pid(&ours, child, &explain, &mut early)?
    } else {
        child
    };
    drop(layers); // the helper has closed its copies by now
    // The process is an unreaped child, so its PID cannot have been reused.
    let running = match process::pidfd_open(pid) {
        Ok(pidfd) => RunningProcess {
            pid,
            pidfd,
            listener: None,
        },
        Err(error) => {
            drop(ours);
            process::kill(pid, libc::SIGKILL).map_err(host_error("kill a process"))?;
            process::wait_pid(pid).map_err(host_error("kill a process"))?;
            return Err(host_error("open a pidfd")(error));
        }
    };
    let mut before = |pid: i32| -> Result<(), StartError> {
        net_devices::move_all(&interfaces, pid)?;
        hooks(pid).map_err(|error| StartError::Hook(base::error_chain(&*error)))
    };
    match handle_records(&ours, early, &running, &explain, notify, timeout, &mut before) {
        Ok(listener) => Ok(RunningProcess {
            listener: listener
                .zip(filter)
                .map(|(fd, filter)| SeccompListener { fd, filter }),
            ..running
        }),
        Err(error) => {
            match process::pidfd_send_signal(running.pidfd.as_fd(), libc::SIGKILL) {
                Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
                result => result.map_err(host_error("kill a process"))?,
            }
            let ended = process::wait(running.pidfd.as_fd()).map_err(host_error("kill a process"))?;
            Err(match error {
                StartError::Died { .. } => StartError::Died { code: ended.code() },
                error => error,
            })
        }
    }
}

/// Returns the PID of the container's process, which the helper (the intermediate child) reports before it exits. Both processes run
/// concurrently, so records that arrive before the PID are stored in `early`.
fn receive_pid(
    ours: &OwnedFd,
    helper: i32,
    explain: &FailureContext,
    early: &mut VecDeque<EarlyRecord>,
) -> Result<i32, StartError> {
    let receive = || StatusRecord::receive(ours.as_fd()).map_err(host_error("read from a helper process"));
    let mut received = receive();
    let ended = process::wait_pid(helper).map_err(host_error("wait for a helper process"))?;
    loop {
        match received? {
            Some((StatusRecord::Pid(pid), _)) => return Ok(pid),
            Some(record) => early.push_back(record),
            None => break,
        }
        // The helper has exited, so its record is either queued already or will never arrive.
        let more = sys::fd::wait_readable(ours.as_fd(), Some(Duration::ZERO));
        if !more.map_err(host_error("read from a helper process"))? {
            break;
        }
        received = receive();
    }
    Err(match early.pop_front() {
        Some((StatusRecord::Failed(failure), _)) => explain.to_error(failure),
        _ => StartError::Died { code: ended.code() },
    })
}

/// Handles the child's records until it is ready or has executed the program. Returns the seccomp listener, unless `notify` has
/// received it.
fn handle_records(
    ours: &OwnedFd,
    mut early: VecDeque<EarlyRecord>,
    running: &RunningProcess,
    explain: &FailureContext,
    mut notify: Option<SeccompAgent>,
    timeout: Option<Duration>,
    hooks: &mut dyn FnMut(i32) -> Result<(), StartError>,
) -> Result<Option<OwnedFd>, StartError> {
    let (mut at_exec, mut own_listener) = (false, None);
    loop {
        let received = match early.pop_front() {
            Some(record) => Some(record),
            None => StatusRecord::receive_with_timeout(ours.as_fd(), timeout)
                .map_err(host_error("read from the container's process"))?,
        };
        let (received, listener) = received.map_or((None, None), |(received, fd)| (Some(received), fd));
        match received {
            Some(StatusRecord::Hooks) => {
                hooks(running.pid)?;
                socket::send(ours.as_fd(), b"0").map_err(host_error("write to the container's process"))?;
            }
            Some(StatusRecord::Listener) => match (notify.take(), listener) {
                (Some(notify), Some(listener)) => notify.send_listener(running.pid, listener.as_fd())?,
                (None, Some(listener)) => own_listener = Some(listener),
                (_, None) => return Err(StartError::Died { code: 0 }),
            },
            Some(StatusRecord::Ready) => return Ok(own_listener),
            Some(StatusRecord::Exec) => at_exec = true,
            Some(StatusRecord::Failed(failure)) => return Err(explain.to_error(failure)),
            // The exec closed the socket. If the process died instead, that counts as the program's exit.
            None if at_exec => return Ok(own_listener),
            Some(StatusRecord::Pid(_)) | None => return Err(StartError::Died { code: 0 }),
        }
    }
}

#[cfg(test)]
mod tests;

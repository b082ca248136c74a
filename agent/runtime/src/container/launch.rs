//! The parent's side from clone to exec: spawns the process and reads its status records until the exec.

use std::collections::VecDeque;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use nix::libc;
use sys::process::{self, CloneArgs};
use sys::socket;

use super::explain::{Explain, Names};
use super::notify::Notify;
use super::recipe::Plan;
use super::report::{self, Record};
use super::{Hooks, Running, StartError, child, host, interfaces};

/// A record from the container's process that arrived before the helper reported the PID.
type Early = (Record, Option<OwnedFd>);

/// Runs a plan. On error, no process is left behind.
pub(crate) fn launch(mut plan: Plan, names: &Names, hooks: &mut Hooks<'_>) -> Result<Running, StartError> {
    let (ours, theirs) = socket::seqpacket_pair().map_err(host("create a socket pair"))?;
    let first = plan.needs_first();
    let args = CloneArgs {
        flags: if first { 0 } else { plan.clone_flags },
        exit_signal: libc::SIGCHLD,
        cgroup: plan.entry.unified.as_ref().map(AsFd::as_fd),
    };
    let spawned = process::spawn(args, || {
        let layers = plan.root.iter().flat_map(|root| &root.layers);
        for parents in layers.chain([&ours]) {
            sys::fd::close_inherited(parents.as_fd());
        }
        if first {
            child::first(&plan, theirs.as_fd())
        } else {
            child::only(&plan, theirs.as_fd())
        }
    });
    let child = spawned.map_err(host("start a process in the container's cgroup"))?;
    // The parent's copies would keep the container's mounts alive and its pipe ends open.
    drop(theirs);
    let explain = Explain::of(&plan, names);
    if let Some(ids) = &plan.ids {
        let mapped = ids.write(child).and_then(|()| socket::send(ours.as_fd(), b"0"));
        if let Err(error) = mapped {
            process::kill(child, libc::SIGKILL).map_err(host("kill a process"))?;
            process::wait_pid(child).map_err(host("kill a process"))?;
            return Err(match Record::receive(ours.as_fd()) {
                Ok(Some((Record::Failed(failure), _))) => explain.error(failure),
                _ => host("write the ID maps of the user namespace")(error),
            });
        }
    }
    let (notify, interfaces) = (plan.notify.take(), std::mem::take(&mut plan.interfaces));
    let patience = plan.process.die_with_parent.then_some(report::SILENCE_MAX);
    let layers = plan.root.take().map(|root| root.layers);
    drop(plan);
    let mut early = VecDeque::new();
    let pid = if first {
        introduced(&ours, child, &explain, &mut early)?
    } else {
        child
    };
    drop(layers); // the helper has closed its copies by now
    // The process is an unreaped child, so its PID cannot have been reused.
    let running = match process::pidfd_open(pid) {
        Ok(pidfd) => Running { pid, pidfd },
        Err(error) => {
            drop(ours);
            process::kill(pid, libc::SIGKILL).map_err(host("kill a process"))?;
            process::wait_pid(pid).map_err(host("kill a process"))?;
            return Err(host("open a pidfd")(error));
        }
    };
    let mut before = |pid: i32| -> Result<(), StartError> {
        interfaces::give(&interfaces, pid)?;
        hooks(pid).map_err(StartError::Hook)
    };
    match follow(&ours, early, &running, &explain, notify, patience, &mut before) {
        Ok(()) => Ok(running),
        Err(error) => {
            match process::pidfd_send_signal(running.pidfd.as_fd(), libc::SIGKILL) {
                Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
                result => result.map_err(host("kill a process"))?,
            }
            let ended = process::wait(running.pidfd.as_fd()).map_err(host("kill a process"))?;
            Err(match error {
                StartError::Died { .. } => StartError::Died { code: ended.code() },
                error => error,
            })
        }
    }
}

/// Returns the PID of the container's process, which the helper reports before it exits. Both processes run concurrently, so
/// records that arrive before the PID are stored in `early`.
fn introduced(
    ours: &OwnedFd,
    helper: i32,
    explain: &Explain,
    early: &mut VecDeque<Early>,
) -> Result<i32, StartError> {
    let hear = || Record::receive(ours.as_fd()).map_err(host("read from a helper process"));
    let mut told = hear();
    let ended = process::wait_pid(helper).map_err(host("wait for a helper process"))?;
    loop {
        match told? {
            Some((Record::Pid(pid), _)) => return Ok(pid),
            Some(record) => early.push_back(record),
            None => break,
        }
        // The helper has exited, so its record is either queued already or will never arrive.
        let more = sys::fd::wait_readable(ours.as_fd(), Some(Duration::ZERO));
        if !more.map_err(host("read from a helper process"))? {
            break;
        }
        told = hear();
    }
    Err(match early.pop_front() {
        Some((Record::Failed(failure), _)) => explain.error(failure),
        _ => StartError::Died { code: ended.code() },
    })
}

/// Handles the child's records until it is ready or has executed the program.
fn follow(
    ours: &OwnedFd,
    mut early: VecDeque<Early>,
    running: &Running,
    explain: &Explain,
    mut notify: Option<Notify>,
    patience: Option<Duration>,
    hooks: &mut dyn FnMut(i32) -> Result<(), StartError>,
) -> Result<(), StartError> {
    let mut at_exec = false;
    loop {
        let told = match early.pop_front() {
            Some(record) => Some(record),
            None => Record::receive_within(ours.as_fd(), patience)
                .map_err(host("read from the container's process"))?,
        };
        let (told, listener) = told.map_or((None, None), |(told, fd)| (Some(told), fd));
        match told {
            Some(Record::Hooks) => {
                hooks(running.pid)?;
                socket::send(ours.as_fd(), b"0").map_err(host("write to the container's process"))?;
            }
            Some(Record::Listener) => match (notify.take(), listener) {
                (Some(notify), Some(listener)) => notify.hand_over(running.pid, listener.as_fd())?,
                _ => return Err(StartError::Died { code: 0 }),
            },
            Some(Record::Ready) => return Ok(()),
            Some(Record::Exec) => at_exec = true,
            Some(Record::Failed(failure)) => return Err(explain.error(failure)),
            // The exec closed the socket. If the process died instead, that counts as the program's exit.
            None if at_exec => return Ok(()),
            Some(Record::Pid(_)) | None => return Err(StartError::Died { code: 0 }),
        }
    }
}

#[cfg(test)]
#[path = "launch_test.rs"]
mod tests;

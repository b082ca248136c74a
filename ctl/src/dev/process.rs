//! Starts, identifies and terminates the background processes of a development cluster.

use std::fs::{File, OpenOptions};
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, sethostname};

use super::layout::Process;
use super::network;
use crate::error::CtlError;

/// How long a process may take to exit after SIGKILL. A busy disk can block it in the kernel.
const KILL_WAIT: Duration = Duration::from_secs(20);
/// The polling interval while waiting for a process to exit.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The environment variable for the controller's listen address.
const LISTEN_ENV: &str = "BULKHEAD_LISTEN";
/// The default eviction thresholds. They omit the disk, because a laptop's disk is often nearly full of unrelated files.
const EVICTION_ENV: (&str, &str) = ("BULKHEAD_EVICTION_HARD", "memory.available<100Mi");

/// Runs a program to completion. On failure, its standard error becomes the error message.
pub(super) fn run_to_completion(command: &[String]) -> Result<(), CtlError> {
    let shown = command.join(" ");
    let (program, args) = split_program(command)?;
    let output = Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .output()
        .map_err(CtlError::io(format!("failed to run {program}")))?;
    if output.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&output.stderr);
    Err(CtlError::rejected(format!(
        "`{shown}` failed with {}: {}",
        output.status,
        text.trim()
    )))
}

/// Starts a program in the background, and appends its output to its log. A controller listens only on `host`, unless the environment or
/// its arguments override that. A process with its own network namespace also gets its own host name, which `hostNetwork` pods see.
pub(super) fn start(process: &Process, host: Ipv4Addr) -> Result<i32, CtlError> {
    let Process {
        command, log, netns, ..
    } = process;
    let (program, args) = split_program(command)?;
    let opened = |log: &Path| OpenOptions::new().create(true).append(true).open(log);
    let what = format!("failed to open {}", log.display());
    let stdout = opened(log).map_err(CtlError::io(what))?;
    let stderr = stdout
        .try_clone()
        .map_err(CtlError::io("failed to duplicate a file descriptor"))?;
    let mut child = Command::new(program);
    child
        .args(args)
        .stdin(Stdio::null())
        .stdout(stdout)
        .env_remove("BULKHEAD_CONFIG") // the daemons would report it as an unknown setting
        .stderr(stderr)
        .process_group(0)
        .current_dir("/");
    let is_agent = program.ends_with("bulkhead-agent");
    if !is_agent && std::env::var_os(LISTEN_ENV).is_none() {
        child.env(LISTEN_ENV, host.to_string());
    }
    if is_agent && std::env::var_os(EVICTION_ENV.0).is_none() {
        child.env(EVICTION_ENV.0, EVICTION_ENV.1);
    }
    // Each node needs its own kubelet directory. An older agent would reject the flag, and an older cluster's recorded command lacks it.
    if is_agent && let Some(data_dir) = args.iter().skip_while(|arg| *arg != "--data-dir").nth(1) {
        child.env("BULKHEAD_KUBELET_DIR", Path::new(data_dir).join("kubelet"));
    }
    let what = format!("failed to start {program}");
    let spawned = match netns {
        None => child.spawn(),
        Some(path) => {
            let netns: OwnedFd = File::open(path)
                .map_err(CtlError::io(format!("failed to open {}", path.display())))?
                .into();
            let name = process.name.clone();
            network::in_netns(&netns, move || {
                unshare(CloneFlags::CLONE_NEWUTS)?;
                sethostname(name)?;
                child.spawn()
            })?
        }
    };
    let child = spawned.map_err(CtlError::io(what))?;
    i32::try_from(child.id()).map_err(|_| CtlError::rejected("the process id is out of range"))
}

fn split_program(command: &[String]) -> Result<(&String, &[String]), CtlError> {
    command
        .split_first()
        .ok_or_else(|| CtlError::rejected("the command is empty"))
}

/// Returns the start time in clock ticks since boot, or `None` for an exited process or a zombie (proc(5), stat fields 3, 20 and 22).
/// A process whose main thread exited before its other threads still counts as running, because it holds its files and ports.
pub(super) fn start_time(pid: i32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name may contain spaces and parentheses, so fields are counted from the last parenthesis.
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace();
    let state = fields.next()?;
    let threads: u32 = fields.nth(16)?.parse().ok()?;
    if matches!(state, "Z" | "X") && threads <= 1 {
        return None;
    }
    fields.nth(1)?.parse().ok()
}

/// Returns whether the recorded process still runs.
pub(super) fn is_running(process: &Process) -> bool {
    start_time(process.pid) == Some(process.started)
}

/// Sends SIGTERM, and SIGKILL if the process has not exited within `grace`.
pub(super) fn stop(process: &Process, grace: Duration) -> Result<(), CtlError> {
    if !is_running(process) {
        return Ok(());
    }
    signal(process.pid, Signal::SIGTERM)?;
    if !poll_until(|| !is_running(process), grace) {
        signal(process.pid, Signal::SIGKILL)?;
        if !poll_until(|| !is_running(process), KILL_WAIT) {
            return Err(CtlError::rejected(format!(
                "{} (pid {}) did not exit after SIGKILL",
                process.name, process.pid
            )));
        }
    }
    Ok(())
}

/// Sends a signal. A process that has exited is not an error.
pub(super) fn signal(pid: i32, signal: Signal) -> Result<(), CtlError> {
    match kill(Pid::from_raw(pid), signal) {
        Ok(()) | Err(Errno::ESRCH) => Ok(()),
        Err(error) => Err(CtlError::io(format!("failed to signal process {pid}"))(
            error.into(),
        )),
    }
}

/// Polls until `gone` returns true or the time expires.
pub(super) fn poll_until(gone: impl Fn() -> bool, within: Duration) -> bool {
    let end = Instant::now() + within;
    loop {
        reap();
        if gone() {
            return true;
        }
        if Instant::now() >= end {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Reaps the exited children of this process, so that they do not remain zombies during a wait.
fn reap() {
    use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
    while let Ok(status) = waitpid(None, Some(WaitPidFlag::WNOHANG)) {
        if status == WaitStatus::StillAlive {
            return;
        }
    }
}

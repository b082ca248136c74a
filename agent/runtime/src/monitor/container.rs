//! A container that the monitor owns: its streams, log and exit status.

mod create_hooks;
mod start;

use std::borrow::Cow;
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use base::error_chain;
use jiff::Timestamp;
use nix::libc;
use oci_spec::runtime::{LinuxSeccomp, Process};
use serde::{Deserialize, Serialize};
use sys::process::Termination;

use super::evidence::EvidenceCollector;
use super::log::{LogWriter, Output};
use super::oom::{self, OomGroupEmulator};
use super::poller::{InputBuffer, OutputSource, Poller, ReadOutcome};
use super::protocol::{ContainerState, Evidence, Exit, Hook, OomKill};
use super::tail::{self, Tail};
use crate::binary;
use crate::cgroup::{Cgroup, CgroupError};
use crate::container::{self, Options, RunningProcess, StartError, Stdio};
use crate::exec::{self, ExecTarget};

/// How long to keep reading the pipes after a process exits, if another process (such as a daemon it spawned) holds them open.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_millis(250);
/// Timeout for a container's remaining processes to exit during removal.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Environment variable that names the cache directory for compiled seccomp filters. If it is unset, every start compiles its
/// filter.
pub const SECCOMP_CACHE_ENV: &str = "BULKHEAD_SECCOMP_CACHE";

/// Failure reason when the image's layers cannot be idmapped on this host. A retry succeeds with copies that the pod's IDs own.
pub const NEEDS_COPY: &str = "LayerNotIdmapped";

/// Start options for a pod's containers. They die with the monitor, because only the monitor holds their streams and reaps them.
pub(super) fn start_options() -> Options<'static> {
    static CACHE: OnceLock<Option<PathBuf>> = OnceLock::new();
    let cache = CACHE.get_or_init(|| std::env::var_os(SECCOMP_CACHE_ENV).map(PathBuf::from));
    Options {
        seccomp_cache: cache.as_deref(),
        die_with_parent: true,
        ..Options::default()
    }
}

/// A container from its start to its removal.
#[derive(Debug)]
pub(super) struct ManagedContainer {
    pub(super) key: u64,
    pub(super) id: String,
    pub(super) running: RunningProcess,
    pub(super) cgroup: Cgroup,
    started_ms: i64,
    /// `ExecSettings` as JSON. The settings are rarely read, and a parsed seccomp profile with hundreds of names is many times larger than
    /// its JSON.
    exec_settings: Vec<u8>,
    host_user: (u32, u32),
    terminal: bool,
    stdout: Option<OutputSource>,
    stderr: Option<OutputSource>,
    pub(super) input: Option<InputBuffer>,
    log: Option<LogWriter>,
    stdout_tail: Tail,
    stderr_tail: Tail,
    /// Keys of the attached connections.
    pub(super) attached_clients: Vec<u64>,
    pub(super) hooks: Vec<Hook>,
    pub(super) evidence: EvidenceCollector,
    stop_signal: i32,
    /// On cgroup v1, kills all processes of the container after an OOM kill.
    oom_group: Option<OomGroupEmulator>,
    /// The container was terminated because its fence was not renewed in time.
    fenced: bool,
    phase: Phase,
}

/// The settings that an exec process inherits from the container's configuration.
#[derive(Serialize, Deserialize)]
struct ExecSettings<'a> {
    process: Option<Cow<'a, Process>>,
    seccomp: Option<Cow<'a, LinuxSeccomp>>,
    default_seccomp: bool,
}

#[derive(Debug)]
enum Phase {
    Running,
    /// The init process was reaped. The pipes are read until EOF or `until`.
    Draining {
        ended: Termination,
        finished_ms: i64,
        until: Instant,
    },
    Exited(Exit),
}

impl ManagedContainer {
    fn source(&mut self, output: Output) -> &mut Option<OutputSource> {
        match output {
            Output::Stdout => &mut self.stdout,
            Output::Stderr => &mut self.stderr,
        }
    }

    /// Reads once from a stream into the log and the tail. Returns the number of bytes in `buffer`, or `None` if no data was
    /// available.
    pub(super) fn read(&mut self, output: Output, buffer: &mut [u8], watch: &mut Poller) -> Option<usize> {
        let read = self.source(output).as_ref()?.read(buffer);
        match read {
            ReadOutcome::WouldBlock => None,
            ReadOutcome::Eof => {
                if let Some(source) = self.source(output).take() {
                    source.close(watch);
                }
                if let Some(log) = &mut self.log {
                    log.flush(output, Timestamp::now());
                }
                None
            }
            ReadOutcome::Bytes(count) => {
                let bytes = &buffer[..count];
                match output {
                    Output::Stdout => self.stdout_tail.push(bytes),
                    Output::Stderr => self.stderr_tail.push(bytes),
                }
                if let Some(log) = &mut self.log {
                    log.write(output, bytes, Timestamp::now());
                }
                Some(count)
            }
        }
    }

    /// Resizes the terminal.
    pub(super) fn resize(&self, columns: u16, rows: u16) -> io::Result<()> {
        match (&self.stdout, self.terminal) {
            (Some(master), true) => sys::tty::set_size(master.fd(), container::Size { columns, rows }),
            _ => Ok(()),
        }
    }

    /// Runs an exec process in the container.
    pub(super) fn exec(
        &mut self,
        args: Vec<String>,
        stdio: Stdio,
        watch: &mut Poller,
    ) -> Result<RunningProcess, StartError> {
        let invalid = |reason: String| StartError::Invalid {
            field: "process".to_owned(),
            reason,
        };
        let program: ExecSettings<'_> =
            serde_json::from_slice(&self.exec_settings).map_err(|error| invalid(error.to_string()))?;
        let Some(process) = program.process else {
            return Err(invalid("the container's configuration has no process".to_owned()));
        };
        let mut process = process.into_owned();
        let terminal = matches!(stdio, Stdio::Terminal { .. });
        let options = Options {
            exec_runtime_binary: args.first().is_some_and(|program| program == binary::COPY_HELPER),
            default_seccomp: program.default_seccomp,
            seccomp_reporting: self.evidence.reporting(),
            ..start_options()
        };
        process.set_args(Some(args));
        process.set_terminal(Some(terminal));
        if terminal {
            let env = process.env_mut().get_or_insert_default();
            if !env.iter().any(|variable| variable.starts_with("TERM=")) {
                env.push("TERM=xterm".to_owned());
            }
        }
        self.evidence.check_exec_allowed()?;
        let target = ExecTarget::new(&self.running);
        let profile = program.seccomp.as_deref();
        let started = exec::exec(target, &process, profile, &self.cgroup, stdio, &options);
        self.evidence.record_exec(started, self.key, watch)
    }

    /// Returns the host UID and GID of the container's user.
    pub(super) fn host_user(&self) -> (u32, u32) {
        self.host_user
    }

    pub(super) fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running)
    }

    pub(super) fn exit(&self) -> Option<&Exit> {
        match &self.phase {
            Phase::Exited(exit) => Some(exit),
            _ => None,
        }
    }

    /// Returns the next time that `finish` or `poll_oom_kills` must run, if any.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self.phase {
            Phase::Draining { until, .. } => Some(until),
            _ => self.oom_group.as_ref()?.next_poll_at(),
        }
    }

    pub(super) fn handle_oom_event(&mut self, now: Instant) {
        if let Some(together) = &mut self.oom_group {
            ok_or_log("read a container's OOM event", together.handle_event(now));
        }
    }

    pub(super) fn poll_oom_kills(&mut self, now: Instant, watch: &mut Poller) {
        let Some(together) = &mut self.oom_group else {
            return;
        };
        let looked = together
            .poll(&self.cgroup, now)
            .map_err(|error| error_chain(&error));
        if ok_or_log("kill a container after an OOM kill", looked) != Some(false)
            && let Some(together) = self.oom_group.take()
        {
            together.close(watch);
        }
    }

    /// Records that the init process was reaped.
    pub(super) fn record_reaped(&mut self, ended: Termination, now: Instant) {
        assert!(self.is_running(), "the init process was reaped twice");
        let finished_ms = Timestamp::now().as_millisecond();
        self.phase = Phase::Draining {
            ended,
            finished_ms,
            until: now + DRAIN_TIMEOUT,
        };
        // Without a private PID namespace, other processes of the container may have survived.
        if let Err(error) = self.cgroup.kill() {
            eprintln!(
                "failed to kill the remaining processes of container {}: {error}",
                self.id
            );
        }
    }

    /// Records the exit once all output is read. Returns true if the state changed.
    pub(super) fn finish(&mut self, now: Instant, watch: &mut Poller) -> bool {
        let Phase::Draining {
            ended,
            finished_ms,
            until,
        } = self.phase
        else {
            return false;
        };
        if (self.stdout.is_some() || self.stderr.is_some()) && now < until {
            return false;
        }
        self.close(watch);
        if let Some(log) = &mut self.log {
            log.flush(Output::Stdout, Timestamp::now());
            log.flush(Output::Stderr, Timestamp::now());
        }
        self.log = None;
        let signal = match ended {
            Termination::Signaled(signal) => Some(signal),
            Termination::Exited(_) => None,
        };
        let evidence = self.evidence.collect(&self.cgroup);
        let exit = Exit {
            code: ended.code(),
            signal,
            finished_ms,
            oom: ok_or_log("read the OOM kill details", self.read_oom_kill()).flatten(),
            memory_peak: ok_or_log("read the peak memory usage", self.cgroup.memory_peak()).flatten(),
            last_line: self
                .stderr_tail
                .last_line()
                .or_else(|| self.stdout_tail.last_line())
                .unwrap_or_default(),
            stderr_tail: self.stderr_tail.text(),
            fenced: self.fenced,
            evidence: (evidence != Evidence::default()).then(|| Box::new(evidence)),
        };
        self.stdout_tail = Tail::new(tail::STDOUT_BYTES_MAX);
        self.stderr_tail = Tail::new(tail::STDERR_BYTES_MAX);
        self.phase = Phase::Exited(exit);
        true
    }

    fn read_oom_kill(&self) -> Result<Option<OomKill>, CgroupError> {
        let kills = self.cgroup.oom_kills()?;
        if kills == 0 {
            return Ok(None);
        }
        let victim = ok_or_log("read the kernel's log", oom::find_victim(&self.cgroup.path())).flatten();
        Ok(Some(OomKill {
            kills,
            victim,
            // Read the current limit, because the pod may have been resized since the start.
            limit: self.cgroup.effective_limits()?.memory_max,
        }))
    }

    /// Closes the container's streams and seccomp listeners.
    fn close(&mut self, watch: &mut Poller) {
        self.evidence.syscalls.close(watch);
        for source in [self.stdout.take(), self.stderr.take()].into_iter().flatten() {
            source.close(watch);
        }
        if let Some(input) = self.input.take() {
            input.close(watch);
        }
        if let Some(together) = self.oom_group.take() {
            together.close(watch);
        }
    }

    /// Removes the container's cgroup.
    pub(super) fn remove(&self) -> Result<(), CgroupError> {
        self.cgroup.remove(REMOVE_TIMEOUT)
    }

    pub(super) fn signal(&self, signal: i32) -> io::Result<()> {
        match sys::process::pidfd_send_signal(self.running.pidfd.as_fd(), signal) {
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(()),
            result => result,
        }
    }

    /// Terminates the container because its fence has expired.
    pub(super) fn fence(&mut self, kill: bool) {
        self.fenced = true;
        let ended = match kill {
            true => self.cgroup.kill().map_err(|error| error_chain(&error)),
            false => self.signal(self.stop_signal).map_err(|error| error.to_string()),
        };
        ok_or_log("terminate a fenced container", ended);
    }

    pub(super) fn state(&self) -> ContainerState {
        let exit = self.exit().cloned();
        ContainerState {
            id: self.id.clone(),
            pid: if self.is_running() { self.running.pid } else { 0 },
            started_ms: self.started_ms,
            exit,
            hooks: self.hooks.clone(),
        }
    }
}

/// Logs an error and returns `None`, so that an unavailable value is omitted instead of guessed.
pub(super) fn ok_or_log<T, E: std::fmt::Display>(action: &str, result: Result<T, E>) -> Option<T> {
    match result {
        Ok(value) => Some(value),
        Err(error) => {
            eprintln!("failed to {action}: {error}");
            None
        }
    }
}

/// Kills and reaps a newly started process after a setup failure.
pub(super) fn kill_and_reap(running: &RunningProcess) {
    let ended = sys::process::pidfd_send_signal(running.pidfd.as_fd(), libc::SIGKILL)
        .and_then(|()| sys::process::wait(running.pidfd.as_fd()));
    ok_or_log("kill a process", ended);
}

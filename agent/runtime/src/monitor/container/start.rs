//! Starts a container, and connects its streams to the monitor.

use std::borrow::Cow;
use std::io;
use std::os::fd::AsFd;

use jiff::Timestamp;
use nix::libc;

use super::create_hooks::{self, HookError};
use super::{
    ExecSettings, ManagedContainer, NEEDS_COPY, Phase, REMOVE_TIMEOUT, kill_and_reap, start_options,
};
use crate::cgroup::{Cgroup, CgroupError, PrecreatedCgroup};
use crate::container::{self, HookCallback, Options, RunningProcess, StartError, Stdio};
use crate::monitor::evidence::EvidenceCollector;
use crate::monitor::hold::{self, NOT_RELEASED};
use crate::monitor::log::{LogError, LogWriter, Output};
use crate::monitor::oom::OomGroupEmulator;
use crate::monitor::poller::{FdOwner, InputBuffer, OutputSource, Poller};
use crate::monitor::server::Server;
use crate::monitor::streams::{MonitorStreams, create_pipes, receive_master};
use crate::monitor::tail::{self, Tail};
use crate::sandbox::Sandbox;
use crate::spec::{CgroupSpec, ContainerSpec, OOM_GROUP_ANNOTATION};
use crate::transient;

/// An error from starting a container. The failed start leaves no resources behind.
#[derive(Debug, thiserror::Error)]
pub(in crate::monitor) enum ContainerStartError {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("failed to {action}")]
    Streams { action: &'static str, source: io::Error },
    #[error("failed to create the container's cgroup")]
    Cgroup(#[from] CgroupError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Hook(HookError),
}

impl ContainerStartError {
    /// Returns the failure reason, using the Kubernetes name if there is one.
    pub(in crate::monitor) fn reason(&self) -> &'static str {
        match self {
            // A transient host error does not indicate a problem with the program, so the start is retried.
            ContainerStartError::Start(StartError::Program { errno, .. })
                if transient::is_transient_errno(*errno) =>
            {
                "RunContainerError"
            }
            // The container's program failed, not the container's setup.
            ContainerStartError::Start(StartError::Program { .. } | StartError::Died { .. }) => "StartError",
            ContainerStartError::Start(StartError::Step { .. }) => "RunContainerError",
            ContainerStartError::Start(StartError::IdmapLayer { source, .. })
                if !transient::is_transient(source) =>
            {
                NEEDS_COPY
            }
            ContainerStartError::Start(StartError::Hook(_)) => NOT_RELEASED,
            _ => "CreateContainerError",
        }
    }
}

fn stream_error(action: &'static str) -> impl FnOnce(io::Error) -> ContainerStartError {
    move |source| ContainerStartError::Streams { action, source }
}

/// Starts the container's process. Its hooks run after the release, so they see the pod's network.
fn launch(
    spec: &ContainerSpec,
    server: &mut Server,
    cgroup: &Cgroup,
    stdio: Stdio,
    options: &Options<'_>,
    holder: Option<u64>,
) -> Result<RunningProcess, ContainerStartError> {
    let plan = container::plan::plan(spec, Some(&server.sandbox), cgroup, stdio, options)?;
    let pauses = holder.is_some() || spec.config.hooks().is_some();
    let mut failure = None;
    let mut before_pivot = |pid| -> Result<(), Box<dyn std::error::Error>> {
        if let Some(key) = holder {
            hold::wait_for_release(server.connections.get_mut(&key))?;
        }
        create_hooks::run(server, spec, cgroup, pid).map_err(|error| failure.insert(error).to_string().into())
    };
    let callback = pauses.then_some(&mut before_pivot as &mut HookCallback<'_>);
    let started = container::launch_with_hooks(plan, spec, options, callback);
    started.map_err(|error| failure.map_or(error.into(), ContainerStartError::Hook))
}

impl ManagedContainer {
    /// Starts the container. If `holder` is set, the program runs only after that connection has released it.
    pub(in crate::monitor) fn start(
        spec: ContainerSpec,
        server: &mut Server,
        holder: Option<u64>,
    ) -> Result<ManagedContainer, ContainerStartError> {
        let sandbox = &server.sandbox;
        let log = spec.log.clone().map(LogWriter::open).transpose()?;
        let linux = spec.config.linux().as_ref();
        let cgroup = CgroupSpec {
            path: match linux.and_then(|linux| linux.cgroups_path().clone()) {
                Some(path) => path,
                None => sandbox.cgroup().path().join(&spec.id),
            },
            resources: linux
                .and_then(|linux| linux.resources().clone())
                .unwrap_or_default(),
        };
        let cgroup = Cgroup::create_or_claim(
            sandbox.cgroup().layout(),
            &cgroup,
            Some(PrecreatedCgroup::Container),
        )?;
        match Self::start_in_cgroup(spec, server, cgroup.clone(), log, holder) {
            Ok(owned) => Ok(owned),
            Err(error) => {
                if let Err(also) = cgroup.kill_and_remove(REMOVE_TIMEOUT) {
                    eprintln!("failed to remove the cgroup of a container that did not start: {also}");
                }
                Err(error)
            }
        }
    }

    fn start_in_cgroup(
        spec: ContainerSpec,
        server: &mut Server,
        cgroup: Cgroup,
        log: Option<LogWriter>,
        holder: Option<u64>,
    ) -> Result<ManagedContainer, ContainerStartError> {
        let annotations = spec.config.annotations().as_ref();
        let wants_oom_group = annotations.is_some_and(|all| all.contains_key(OOM_GROUP_ANNOTATION));
        // If the kernel lacks group OOM kills, the monitor emulates them.
        let watches_memory = wants_oom_group && !cgroup.enable_oom_group()?;
        // Subscribe before the program starts, because the kernel does not report earlier events.
        let oom_event = if watches_memory {
            cgroup.oom_events()?
        } else {
            None
        };
        let process = spec.config.process().as_ref();
        let program = serialize_exec_settings(&spec)?;
        let terminal = process.is_some_and(|process| process.terminal().unwrap_or(false));
        let user = process.map_or((0, 0), |process| (process.user().uid(), process.user().gid()));
        let host_user = host_ids(&server.sandbox, user);
        let evidence = EvidenceCollector::new(&spec);
        let options = Options {
            seccomp_reporting: evidence.reporting(),
            ..start_options()
        };
        let mut start = |stdio| launch(&spec, server, &cgroup, stdio, &options, holder);
        let (running, ends) = if terminal {
            start_with_terminal(&spec, start)?
        } else {
            let (stdio, ends) = create_pipes(host_user, spec.stdin).map_err(stream_error("create pipes"))?;
            (start(stdio)?, ends)
        };
        let watch = &mut server.poller;
        let key = watch.next_key();
        let mut owned = ManagedContainer {
            key,
            id: spec.id,
            running,
            cgroup,
            started_ms: Timestamp::now().as_millisecond(),
            exec_settings: program,
            host_user,
            terminal,
            stdout: None,
            stderr: None,
            input: None,
            log,
            stdout_tail: Tail::new(tail::STDOUT_BYTES_MAX),
            stderr_tail: Tail::new(tail::STDERR_BYTES_MAX),
            attached_clients: Vec::new(),
            hooks: Vec::new(),
            evidence,
            stop_signal: spec.stop_signal.unwrap_or(libc::SIGTERM),
            oom_group: None,
            fenced: false,
            phase: Phase::Running,
        };
        let connected = owned.connect(ends, watch);
        let connected = connected.map_err(stream_error("wait for the container's output"));
        let connected = connected.and_then(|()| {
            if let Some(event) = oom_event {
                let emulator = OomGroupEmulator::new(event, FdOwner::OomEvent(key), watch);
                owned.oom_group = Some(emulator.map_err(stream_error("wait for OOM events"))?);
            }
            Ok(())
        });
        match connected {
            Ok(()) => Ok(owned),
            Err(error) => {
                kill_and_reap(&owned.running);
                owned.close(watch);
                Err(error)
            }
        }
    }

    fn connect(&mut self, ends: MonitorStreams, watch: &mut Poller) -> io::Result<()> {
        self.evidence
            .syscalls
            .add(self.running.listener.take(), self.key, watch)?;
        self.stdout = Some(OutputSource::new(
            ends.stdout,
            FdOwner::Output(self.key, Output::Stdout),
            watch,
        )?);
        if let Some(stderr) = ends.stderr {
            self.stderr = Some(OutputSource::new(
                stderr,
                FdOwner::Output(self.key, Output::Stderr),
                watch,
            )?);
        }
        if let Some(stdin) = ends.stdin {
            self.input = Some(InputBuffer::new(
                stdin,
                FdOwner::InputBuffer(self.key),
                self.terminal,
            )?);
        }
        Ok(())
    }
}

fn serialize_exec_settings(spec: &ContainerSpec) -> Result<Vec<u8>, ContainerStartError> {
    let linux = spec.config.linux().as_ref();
    let settings = ExecSettings {
        process: spec.config.process().as_ref().map(Cow::Borrowed),
        seccomp: linux
            .and_then(|linux| linux.seccomp().as_ref())
            .map(Cow::Borrowed),
        default_seccomp: spec.default_seccomp,
    };
    serde_json::to_vec(&settings).map_err(|error| stream_error("serialize the configuration")(error.into()))
}

/// Calls `start` with a socket, through which the container sends the master of its terminal.
fn start_with_terminal(
    spec: &ContainerSpec,
    start: impl FnOnce(Stdio) -> Result<RunningProcess, ContainerStartError>,
) -> Result<(RunningProcess, MonitorStreams), ContainerStartError> {
    let (ours, theirs) = sys::socket::seqpacket_pair().map_err(stream_error("create a socket pair"))?;
    let stdio = Stdio::Terminal {
        socket: theirs,
        size: None,
        bare_newlines: false,
    };
    let running = start(stdio)?;
    let (stdin, stdout) = receive_master(&ours)
        .and_then(|master| Ok((sys::fd::dup_above(master.as_fd(), 3)?, master)))
        .inspect_err(|_| kill_and_reap(&running))
        .map_err(stream_error("receive the terminal"))?;
    let streams = MonitorStreams {
        stdin: spec.stdin.then_some(stdin),
        stdout,
        stderr: None,
    };
    Ok((running, streams))
}

/// Maps a container's UID and GID to host IDs.
fn host_ids(sandbox: &Sandbox, (uid, gid): (u32, u32)) -> (u32, u32) {
    match sandbox.users() {
        // An ID outside the range is unmapped; the start reports that error.
        Some(range) => (range.start.saturating_add(uid), range.start.saturating_add(gid)),
        None => (uid, gid),
    }
}

//! The monitor's event loop: one thread and one epoll set. Apart from epoll, only starts and removals block.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::error_chain;
use nix::libc;
use nix::sys::stat::{Mode as FileMode, umask};
use sys::fd::{Event, SignalFd};

use super::connection::{Connection, Mode};
use super::container::ManagedContainer;
use super::exec::Exec;
use super::fence::Fence;
use super::frame::CHUNK_BYTES_MAX;
use super::poller::{FdOwner, Poller};
use super::protocol::{PodState, Reply, SandboxFds, VERSION};
use super::slow_start::AwaitedChild;
use super::{SOCKET, SOCKET_TEMP};
use crate::sandbox::{Sandbox, SandboxError};

/// Maximum concurrent connections, for the agent, its probes and user terminals. Further clients wait in the listen backlog.
pub(super) const CONNECTIONS_MAX: usize = 64;
/// Maximum containers per pod, including exited ones that are not yet removed.
pub const CONTAINERS_MAX: usize = 128;
/// Timeout for killed containers to exit during shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the client to read the shutdown response.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// An error from starting, running or shutting down a monitor.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MonitorError {
    /// An operation on `sandbox.json` or another file in the monitor's directory failed.
    #[error("failed to {action} {}", .path.display())]
    File {
        /// The failed operation.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// `sandbox.json` is not a valid sandbox specification.
    #[error("{} is malformed", .path.display())]
    Spec {
        /// The file.
        path: PathBuf,
        /// The parse error.
        source: serde_json::Error,
    },
    /// A step of the process setup or the event loop failed.
    #[error("failed to {action}")]
    Step {
        /// The failed operation.
        action: &'static str,
        /// The OS error.
        source: io::Error,
    },
    /// The host's cgroup hierarchies could not be detected.
    #[error("failed to detect the host's cgroup hierarchies")]
    Cgroup(#[from] crate::cgroup::CgroupError),
    /// An operation on the pod's sandbox failed.
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    /// Shutdown could not remove all of the pod's resources.
    #[error("failed to remove some of the pod's resources: {what}")]
    IncompleteShutdown {
        /// The failures, joined into one string.
        what: String,
    },
}

pub(super) fn step_error(action: &'static str) -> impl FnOnce(io::Error) -> MonitorError {
    move |source| MonitorError::Step { action, source }
}

/// A shutdown in progress.
#[derive(Debug)]
struct PendingShutdown {
    until: Instant,
}

/// The monitor.
#[derive(Debug)]
pub(super) struct Server {
    directory: PathBuf,
    pub(super) sandbox: Sandbox,
    pub(super) poller: Poller,
    listener: UnixListener,
    listener_token: Option<u64>,
    signals: SignalFd,
    /// In order of starting.
    pub(super) containers: Vec<ManagedContainer>,
    pub(super) execs: Vec<Exec>,
    pub(super) connections: BTreeMap<u64, Connection>,
    /// Set for a pod that must not run twice.
    pub(super) fence: Option<Fence>,
    /// Set while a start runs the event loop.
    pub(super) awaited: Option<AwaitedChild>,
    revision: u64,
    shutdown: Option<PendingShutdown>,
}

/// Binds under a temporary name and renames, so that an existing socket always accepts connections. Only root may connect.
fn bind(directory: &Path) -> io::Result<UnixListener> {
    let short = super::short_path(directory)?;
    let new = short.path().join(SOCKET_TEMP);
    match fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let before = umask(FileMode::from_bits_truncate(0o177));
    let listener = UnixListener::bind(&new);
    umask(before);
    let listener = listener?;
    listener.set_nonblocking(true)?;
    fs::rename(&new, short.path().join(SOCKET))?;
    Ok(listener)
}

impl Server {
    /// Creates the server. The signals must already be blocked. On error, destroys the sandbox.
    pub(super) fn new(
        directory: &Path,
        sandbox: Sandbox,
        signals: SignalFd,
        fence: Option<Fence>,
    ) -> Result<Server, MonitorError> {
        let parts = (|| {
            let mut watch = Poller::new()?;
            watch.add(signals.as_fd(), FdOwner::Signals)?;
            if let Some(fence) = &fence {
                watch.add(fence.fd(), FdOwner::Fence)?;
            }
            let listener = bind(directory)?;
            let token = watch.add(listener.as_fd(), FdOwner::Listener)?;
            Ok((watch, listener, token))
        })();
        match parts {
            Ok((watch, listener, token)) => Ok(Server {
                directory: directory.to_owned(),
                sandbox,
                poller: watch,
                listener,
                listener_token: Some(token),
                signals,
                containers: Vec::new(),
                execs: Vec::new(),
                connections: BTreeMap::new(),
                fence,
                awaited: None,
                revision: 1,
                shutdown: None,
            }),
            Err(error) => {
                sandbox.destroy()?;
                Err(step_error("open the monitor's socket")(error))
            }
        }
    }

    /// Serves requests until a shutdown completes.
    pub(super) fn run(mut self) -> Result<(), MonitorError> {
        loop {
            self.resume_deferred();
            let now = Instant::now();
            self.tick(now);
            if let Some(ending) = &self.shutdown
                && (self.containers.iter().all(|container| container.exit().is_some()) || now >= ending.until)
            {
                return self.finish_shutdown();
            }
            self.handle_events(None).map_err(step_error("wait for events"))?;
        }
    }

    /// Waits for one batch of events, at most until `deadline`, and handles it.
    pub(super) fn handle_events(&mut self, deadline: Option<Instant>) -> io::Result<()> {
        for event in self.poller.wait(self.timeout(deadline))? {
            self.handle(event);
        }
        Ok(())
    }

    fn timeout(&self, deadline: Option<Instant>) -> Option<Duration> {
        let waits = self
            .connections
            .values()
            .filter_map(|connection| match connection.mode {
                Mode::Waiting { until, .. } => Some(until),
                Mode::Deferred(_) if self.awaited.is_none() => Some(Instant::now()),
                _ => None,
            });
        let next = self
            .containers
            .iter()
            .filter_map(ManagedContainer::deadline)
            .chain(self.execs.iter().filter_map(Exec::next_deadline))
            .chain(waits)
            .chain(deadline)
            .chain(self.shutdown.as_ref().map(|ending| ending.until))
            .min()?;
        Some(next.saturating_duration_since(Instant::now()))
    }

    fn handle(&mut self, event: Event) {
        // An earlier event in the same batch may have removed this descriptor from the epoll set.
        let Some(member) = self.poller.owner(event.token) else {
            return;
        };
        match member {
            FdOwner::Listener => self.accept(),
            FdOwner::Signals => self.handle_signals(),
            FdOwner::Fence => {} // handled by the next tick
            FdOwner::Connection(key) => self.on_connection(key, event),
            FdOwner::Output(key, output) => {
                self.forward_container_output(key, output);
            }
            FdOwner::InputBuffer(key) => self.flush_container_input(key),
            FdOwner::OomEvent(key) => {
                if let Some(container) = self.containers.iter_mut().find(|one| one.key == key) {
                    container.handle_oom_event(Instant::now());
                }
            }
            FdOwner::SeccompListener(key) => {
                if let Some(container) = self.containers.iter_mut().find(|one| one.key == key)
                    && let Err(error) = container
                        .evidence
                        .syscalls
                        .handle_event(event.token, &mut self.poller)
                {
                    eprintln!("failed to serve a seccomp notification: {error}");
                }
            }
            FdOwner::ExecOutput(key, output) => {
                self.forward_exec_output(key, output);
            }
            FdOwner::ExecInput(key) => self.flush_exec_input(key),
        }
    }

    fn accept(&mut self) {
        let accepted = self.listener.accept().and_then(|(stream, _)| {
            let key = self.poller.next_key();
            let token = self.poller.add(stream.as_fd(), FdOwner::Connection(key))?;
            Ok((key, Connection::new(stream, token)?))
        });
        match accepted {
            Ok((key, connection)) => {
                self.connections.insert(key, connection);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => eprintln!("failed to accept a connection: {error}"),
        }
        if self.connections.len() >= CONNECTIONS_MAX
            && let Some(token) = self.listener_token.take()
        {
            self.poller.remove(self.listener.as_fd(), token);
        }
    }

    fn on_connection(&mut self, key: u64, event: Event) {
        let Some(connection) = self.connections.get_mut(&key) else {
            return;
        };
        if event.readable && connection.interest.0 {
            match connection.read(&mut [0; CHUNK_BYTES_MAX]) {
                Ok(true) => {}
                Ok(false) => return self.close(key),
                Err(error) => {
                    eprintln!("failed to read from a connection: {error}");
                    return self.close(key);
                }
            }
        } else if event.closed {
            return self.close(key);
        }
        self.drive(key);
    }

    /// Closes a connection, and hangs up its exec process or detaches it from its container.
    pub(super) fn close(&mut self, key: u64) {
        let Some(connection) = self.connections.remove(&key) else {
            return;
        };
        self.poller.remove(connection.fd(), connection.token);
        match connection.mode {
            Mode::Exec(exec) => {
                if let Some(exec) = self.execs.iter_mut().find(|one| one.key == exec) {
                    exec.hang_up(&mut self.poller);
                }
            }
            Mode::Attach(container) => {
                if let Some(container) = self.containers.iter_mut().find(|one| one.key == container) {
                    container.attached_clients.retain(|follower| *follower != key);
                }
            }
            _ => {}
        }
        if self.listener_token.is_none() && self.connections.len() < CONNECTIONS_MAX {
            match self.poller.add(self.listener.as_fd(), FdOwner::Listener) {
                Ok(token) => self.listener_token = Some(token),
                Err(error) => eprintln!("failed to resume accepting connections: {error}"),
            }
        }
    }

    fn handle_signals(&mut self) {
        loop {
            match self.signals.next() {
                Ok(Some(libc::SIGCHLD)) => self.reap(),
                // SIGTERM or SIGINT, from a host shutdown or a user, acts like `Shutdown`.
                Ok(Some(_)) => self.begin_shutdown(),
                Ok(None) => return,
                Err(error) => return eprintln!("failed to read signals: {error}"),
            }
        }
    }

    /// Reaps every exited child: containers, exec processes and the pod's orphans.
    fn reap(&mut self) {
        let now = Instant::now();
        loop {
            match sys::process::reap_any() {
                Ok(Some((pid, ended))) => {
                    if let Some(container) = self
                        .containers
                        .iter_mut()
                        .find(|one| one.is_running() && one.running.pid == pid)
                    {
                        container.record_reaped(ended, now);
                        self.revision += 1;
                    } else if let Some(exec) = self
                        .execs
                        .iter_mut()
                        .find(|one| one.ended.is_none() && one.running.pid == pid)
                    {
                        exec.record_reaped(ended, now);
                    } else if let Some(child) = self.awaited.as_mut().filter(|child| child.pid == pid) {
                        child.termination = Some(ended);
                    }
                }
                Ok(None) => return,
                Err(error) if error.raw_os_error() == Some(libc::ECHILD) => return,
                Err(error) => return eprintln!("failed to reap: {error}"),
            }
        }
    }

    /// Handles expired deadlines and the consequences of the latest events.
    pub(super) fn tick(&mut self, now: Instant) {
        self.tick_fence();
        self.drain_expired_pipes(now);
        let mut finished = Vec::new();
        for container in &mut self.containers {
            container.poll_oom_kills(now, &mut self.poller);
            if container.finish(now, &mut self.poller) {
                self.revision += 1;
                finished.push((
                    container.exit().map_or(0, |exit| exit.code),
                    std::mem::take(&mut container.attached_clients),
                ));
            }
        }
        for (code, followers) in finished {
            for follower in followers {
                self.end_stream(follower, super::protocol::ExecExit { code, error: None });
            }
        }
        self.tick_execs(now);
        self.complete_long_polls(now);
    }

    /// Responds to the long polls whose state has changed or whose timeout has expired.
    fn complete_long_polls(&mut self, now: Instant) {
        let revision = self.revision;
        let due: Vec<u64> = self
            .connections
            .iter()
            .filter(|(_, connection)| {
                matches!(connection.mode, Mode::Waiting { seen, until } if seen != revision || now >= until)
            })
            .map(|(key, _)| *key)
            .collect();
        for key in due {
            let reply = Reply::State(self.state());
            if let Some(connection) = self.connections.get_mut(&key) {
                connection.mode = Mode::Requests;
            }
            self.send_reply(key, &reply);
            self.drive(key);
        }
    }

    pub(super) fn bump_revision(&mut self) {
        self.revision += 1;
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        self.shutdown.is_some()
    }

    pub(super) fn state(&self) -> PodState {
        let number = |fd: Option<BorrowedFd<'_>>| fd.map(|fd| fd.as_raw_fd());
        PodState {
            version: VERSION,
            seccomp_edition: crate::seccomp::DEFAULT_EDITION,
            revision: self.revision,
            pid: sys::process::getpid(),
            namespaces: SandboxFds {
                user: number(self.sandbox.user()),
                net: number(self.sandbox.net()),
                ipc: number(self.sandbox.ipc()),
                uts: number(self.sandbox.uts()),
                pid: number(self.sandbox.pid()),
            },
            containers: self.containers.iter().map(ManagedContainer::state).collect(),
        }
    }

    /// Kills all processes of the pod. The event loop waits for them to exit.
    pub(super) fn begin_shutdown(&mut self) {
        if self.shutdown.is_some() {
            return;
        }
        self.shutdown = Some(PendingShutdown {
            until: Instant::now() + SHUTDOWN_TIMEOUT,
        });
        if let Err(error) = self.sandbox.cgroup().kill() {
            eprintln!("failed to kill the pod: {error}");
        }
    }

    /// Removes all resources in reverse order of creation, continuing after failures. Then responds and returns every failure.
    fn finish_shutdown(mut self) -> Result<(), MonitorError> {
        let mut failed = Vec::new();
        for container in self.containers.iter().rev() {
            if let Err(error) = container.remove() {
                failed.push(error_chain(&error));
            }
        }
        if let Err(error) = self.sandbox.destroy() {
            failed.push(error_chain(&error));
        }
        let socket = self.directory.join(SOCKET);
        if let Err(error) = fs::remove_file(&socket)
            && error.kind() != io::ErrorKind::NotFound
        {
            failed.push(format!("failed to remove {}: {error}", socket.display()));
        }
        let what = failed.join("; ");
        let reply = match failed.is_empty() {
            true => Reply::Done,
            false => Reply::Failed {
                reason: "ShutdownError".to_owned(),
                message: what.clone(),
            },
        };
        for connection in self.connections.values_mut() {
            if matches!(connection.mode, Mode::Shutdown) {
                let queued = connection.queue_reply(&reply).map_err(io::Error::other);
                if let Err(error) = queued.and_then(|()| connection.flush_with_timeout(REPLY_TIMEOUT)) {
                    eprintln!("failed to send the shutdown response: {error}");
                }
            }
        }
        if failed.is_empty() {
            Ok(())
        } else {
            Err(MonitorError::IncompleteShutdown { what })
        }
    }
}

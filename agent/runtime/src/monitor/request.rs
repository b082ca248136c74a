//! Decodes a connection's input into requests and streams, and handles each request.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use base::error_chain;

use super::connection::Mode;
use super::container::{self, ManagedContainer};
use super::exec::Exec;
use super::frame::{self, CHUNK_BYTES_MAX, FrameError, StreamFrame};
use super::log::Output;
use super::poller::{FdOwner, InputBuffer, OutputSource, flush_input, queue_input};
use super::protocol::{ExecExit, Reply, Request, TerminalSize, stream};
use super::server::{CONNECTIONS_MAX, CONTAINERS_MAX, Server};
use super::streams;
use crate::container::{Size, Stdio};
use crate::spec::ContainerSpec;

/// Maximum wait for a `State` request. A live agent repeats the request, and a dead agent's connection is not held forever.
const STATE_WAIT_MAX: Duration = Duration::from_secs(300);
/// Maximum concurrent exec processes for users.
const EXECS_MAX: usize = 32;
/// Maximum concurrent exec processes including probes. Probes have a timeout, and rejecting one could get the container killed.
pub const EXECS_AND_PROBES_MAX: usize = 48;
const _: () = assert!(
    EXECS_AND_PROBES_MAX < CONNECTIONS_MAX,
    "each exec uses a connection, and the agent needs free ones to terminate the pod"
);
/// Number of reads that drain the largest pipe of an unprivileged process (pipe(7), pipe-max-size). The bound stops a daemon that
/// keeps writing from blocking the monitor.
const PIPE_READS_MAX: usize = (1 << 20) / CHUNK_BYTES_MAX;

/// The stream settings of an exec process.
#[derive(Default)]
pub(super) struct StreamOptions {
    stdin: bool,
    tty: bool,
    size: Option<TerminalSize>,
}

pub(super) fn failure_reply(reason: &str, message: impl Into<String>) -> Reply {
    Reply::Failed {
        reason: reason.to_owned(),
        message: message.into(),
    }
}

impl Server {
    /// Processes as many frames as the connection's mode allows, and sends as much output as the peer accepts.
    pub(super) fn drive(&mut self, key: u64) {
        if let Err(error) = self.try_drive(key) {
            eprintln!("closing a connection: {error}");
            self.close(key);
        }
    }

    fn try_drive(&mut self, key: u64) -> Result<(), ConnectionError> {
        while self.wants_frames(key) {
            let Some(connection) = self.connections.get_mut(&key) else {
                return Ok(());
            };
            match connection.next_frame()? {
                Some(frame) => self.handle_frame(key, &frame)?,
                None => break,
            }
        }
        let readable = self.wants_frames(key);
        let Some(connection) = self.connections.get_mut(&key) else {
            return Ok(());
        };
        connection.flush()?;
        let interest = (readable, connection.pending_output_bytes() > 0);
        if matches!(connection.mode, Mode::Closing) && !interest.1 {
            self.close(key);
            return Ok(());
        }
        if interest != connection.interest {
            self.poller
                .modify(connection.fd(), connection.token, interest.0, interest.1)?;
            connection.interest = interest;
        }
        if let (Mode::Exec(exec), true) = (&connection.mode, connection.has_capacity())
            && let Some(exec) = self.execs.iter_mut().find(|one| one.key == *exec)
        {
            exec.set_reading(true, &mut self.poller);
        }
        Ok(())
    }

    /// Whether the connection's next frame can be processed now. Otherwise the frame stays in the socket.
    fn wants_frames(&self, key: u64) -> bool {
        let Some(connection) = self.connections.get(&key) else {
            return false;
        };
        let has_room = |input: Option<&InputBuffer>| input.is_none_or(InputBuffer::has_capacity);
        match connection.mode {
            Mode::Requests => connection.has_capacity(),
            Mode::Waiting { .. } | Mode::Deferred(_) | Mode::Resumed | Mode::Shutdown | Mode::Closing => {
                false
            }
            Mode::Exec(exec) => has_room(
                self.execs
                    .iter()
                    .find(|one| one.key == exec)
                    .and_then(|exec| exec.input.as_ref()),
            ),
            Mode::Attach(container) => {
                let container = self.containers.iter().find(|one| one.key == container);
                has_room(container.and_then(|container| container.input.as_ref()))
            }
        }
    }

    fn handle_frame(&mut self, key: u64, frame: &[u8]) -> Result<(), ConnectionError> {
        let Some(connection) = self.connections.get(&key) else {
            return Ok(());
        };
        match connection.mode {
            Mode::Requests => {
                let request = frame::decode_json(frame)?;
                if self.must_defer(&request) {
                    self.set_mode(key, Mode::Deferred(Box::new(request)));
                } else if let Some(reply) = self.handle_request(key, request)
                    && let Some(connection) = self.connections.get_mut(&key)
                {
                    connection.queue_reply(&reply)?;
                }
            }
            Mode::Exec(exec) => {
                let Some(exec) = self.execs.iter_mut().find(|one| one.key == exec) else {
                    return Ok(());
                };
                match StreamFrame::decode(frame)? {
                    StreamFrame::Stdin(bytes) => queue_input(&mut exec.input, &bytes, &mut self.poller),
                    StreamFrame::Resize { columns, rows } => exec.resize(columns, rows)?,
                    _ => return Err(ConnectionError::WrongDirection),
                }
            }
            Mode::Attach(container) => {
                let Some(container) = self.containers.iter_mut().find(|one| one.key == container) else {
                    return Ok(());
                };
                match StreamFrame::decode(frame)? {
                    StreamFrame::Stdin(bytes) => queue_input(&mut container.input, &bytes, &mut self.poller),
                    StreamFrame::Resize { columns, rows } => container.resize(columns, rows)?,
                    _ => return Err(ConnectionError::WrongDirection),
                }
            }
            Mode::Waiting { .. } | Mode::Deferred(_) | Mode::Resumed | Mode::Shutdown | Mode::Closing => {}
        }
        Ok(())
    }

    /// Queues a response. Closes the connection on failure.
    pub(super) fn send_reply(&mut self, key: u64, reply: &Reply) {
        if let Some(connection) = self.connections.get_mut(&key)
            && let Err(error) = connection.queue_reply(reply)
        {
            eprintln!("failed to send a response: {error}");
            self.close(key);
        }
    }

    /// Handles a request. Returns `None` if there is no immediate response.
    pub(super) fn handle_request(&mut self, key: u64, request: Request) -> Option<Reply> {
        match request {
            Request::State { seen, wait_ms } => match seen {
                Some(seen) if seen == self.revision() && wait_ms > 0 => {
                    let wait = Duration::from_millis(wait_ms.into()).min(STATE_WAIT_MAX);
                    self.set_mode(
                        key,
                        Mode::Waiting {
                            seen,
                            until: Instant::now() + wait,
                        },
                    );
                    None
                }
                _ => Some(Reply::State(self.state())),
            },
            Request::Start { spec } => Some(self.start(*spec, None)),
            Request::Hold { spec } => Some(
                self.check_hold_allowed()
                    .unwrap_or_else(|| self.start(*spec, Some(key))),
            ),
            Request::Release => None,
            Request::Signal { id, signal } => Some(match self.container(&id) {
                Err(reply) => reply,
                Ok(container) => match container.signal(signal) {
                    Ok(()) => Reply::Done,
                    Err(error) => {
                        failure_reply("SignalError", format!("failed to send signal {signal}: {error}"))
                    }
                },
            }),
            Request::Kill { id } => Some(match self.container(&id) {
                Err(reply) => reply,
                Ok(container) if container.exit().is_some() => Reply::Done,
                Ok(container) => match container.cgroup.kill() {
                    Ok(()) => Reply::Done,
                    Err(error) => failure_reply("KillError", error_chain(&error)),
                },
            }),
            Request::Remove { id } => Some(self.remove(&id)),
            Request::Exec {
                id,
                args,
                stdin,
                tty,
                size,
                timeout_ms,
            } => match self.exec(
                Some(key),
                &id,
                args,
                StreamOptions { stdin, tty, size },
                timeout_ms.map(Duration::from_millis),
            ) {
                Ok(exec) => {
                    self.set_mode(key, Mode::Exec(exec));
                    Some(Reply::Streaming)
                }
                Err(reply) => Some(reply),
            },
            Request::Hook {
                id,
                name,
                args,
                timeout_ms,
            } => Some(self.run_hook(&id, name, args, timeout_ms.map(Duration::from_millis))),
            Request::Attach { id } => {
                let Some(container) = self.containers.iter_mut().find(|one| one.id == id) else {
                    return Some(no_such_container(&id));
                };
                if container.exit().is_some() {
                    return Some(failure_reply(
                        "ContainerNotRunning",
                        format!("container {id} has exited"),
                    ));
                }
                container.attached_clients.push(key);
                let container = container.key;
                self.set_mode(key, Mode::Attach(container));
                Some(Reply::Streaming)
            }
            Request::Evidence { id } => Some(match self.container(&id) {
                Err(reply) => reply,
                Ok(container) => Reply::Evidence(Box::new(container.evidence.collect(&container.cgroup))),
            }),
            Request::Renew { until_ms } => Some(self.renew(until_ms)),
            Request::Shutdown => {
                self.set_mode(key, Mode::Shutdown);
                self.begin_shutdown();
                None
            }
        }
    }

    pub(super) fn set_mode(&mut self, key: u64, mode: Mode) {
        if let Some(connection) = self.connections.get_mut(&key) {
            connection.mode = mode;
        }
    }

    pub(super) fn container(&self, id: &str) -> Result<&ManagedContainer, Reply> {
        self.containers
            .iter()
            .find(|one| one.id == id)
            .ok_or_else(|| no_such_container(id))
    }

    /// Starts a container. For a `Hold` request, `holder` is the connection that must send `Release` before the program runs.
    fn start(&mut self, spec: ContainerSpec, holder: Option<u64>) -> Reply {
        if self.containers.iter().any(|one| one.id == spec.id) {
            return Reply::State(self.state());
        }
        if self.is_shutting_down() {
            return failure_reply("ShuttingDown", "the pod is being removed");
        }
        if self.containers.len() >= CONTAINERS_MAX {
            return failure_reply(
                "TooManyContainers",
                format!("the pod has {CONTAINERS_MAX} containers, which is the limit; remove exited ones"),
            );
        }
        if let Err(reason) = crate::container_id::validate(&spec.id) {
            return failure_reply(
                "CreateContainerError",
                format!("container id {:?} {reason}", spec.id),
            );
        }
        if let Some(refusal) = self.check_fence_before_start() {
            return refusal;
        }
        match ManagedContainer::start(spec, self, holder) {
            Ok(owned) => {
                self.containers.push(owned);
                self.bump_revision();
                Reply::State(self.state())
            }
            Err(error) => failure_reply(error.reason(), error_chain(&error)),
        }
    }

    fn remove(&mut self, id: &str) -> Reply {
        let Some(index) = self.containers.iter().position(|one| one.id == id) else {
            return Reply::Done;
        };
        if self.containers[index].exit().is_none() {
            return failure_reply("ContainerRunning", format!("container {id} is still running"));
        }
        if let Err(error) = self.containers[index].remove() {
            return failure_reply("RemoveError", error_chain(&error));
        }
        self.containers.remove(index);
        self.bump_revision();
        Reply::Done
    }

    /// Starts an exec process. `client` is `None` for a hook; hooks have their own small limit per container.
    pub(super) fn exec(
        &mut self,
        client: Option<u64>,
        id: &str,
        args: Vec<String>,
        streams: StreamOptions,
        timeout: Option<Duration>,
    ) -> Result<u64, Reply> {
        let StreamOptions { stdin, tty, size } = streams;
        let container = self.containers.iter_mut().find(|one| one.id == id);
        let container = container.ok_or_else(|| no_such_container(id))?;
        if !container.is_running() {
            return Err(failure_reply(
                "ContainerNotRunning",
                format!("container {id} has exited"),
            ));
        }
        let most = match timeout {
            Some(_) => EXECS_AND_PROBES_MAX,
            None => EXECS_MAX,
        };
        let others = self.execs.iter().filter(|exec| exec.hook.is_none());
        if client.is_some() && others.count() >= most {
            return Err(failure_reply(
                "TooManyExecs",
                format!("the pod has reached the limit of {most} exec processes"),
            ));
        }
        let refuse = |error: &dyn std::error::Error| failure_reply("ExecError", error_chain(error));
        let io = |error: std::io::Error| refuse(&error);
        let (running, input, stdout, stderr) = if tty {
            let (ours, theirs) = sys::socket::seqpacket_pair().map_err(io)?;
            let running = container
                .exec(
                    args,
                    Stdio::Terminal {
                        socket: theirs,
                        size: size.map(|size| Size {
                            columns: size.columns,
                            rows: size.rows,
                        }),
                        bare_newlines: false,
                    },
                    &mut self.poller,
                )
                .map_err(|error| refuse(&error))?;
            let master = streams::receive_master(&ours);
            match master.and_then(|master| Ok((sys::fd::dup_above(master.as_fd(), 3)?, master))) {
                Ok((input, stdout)) => (running, stdin.then_some(input), stdout, None),
                Err(error) => {
                    container::kill_and_reap(&running);
                    return Err(io(error));
                }
            }
        } else {
            let (stdio, input, stdout, stderr) =
                streams::exec_pipes(container.host_user(), stdin).map_err(io)?;
            let running = container
                .exec(args, stdio, &mut self.poller)
                .map_err(|error| refuse(&error))?;
            (running, input, stdout, stderr)
        };
        let key = self.poller.next_key();
        let mut exec = Exec {
            key,
            client,
            hook: None,
            running,
            terminal: tty,
            stdout: None,
            stderr: None,
            input: None,
            deadline: timeout.map(|timeout| Instant::now() + timeout),
            timed_out: false,
            ended: None,
        };
        let connected = (|| {
            exec.stdout = Some(OutputSource::new(
                stdout,
                FdOwner::ExecOutput(key, Output::Stdout),
                &mut self.poller,
            )?);
            if let Some(stderr) = stderr {
                exec.stderr = Some(OutputSource::new(
                    stderr,
                    FdOwner::ExecOutput(key, Output::Stderr),
                    &mut self.poller,
                )?);
            }
            if let Some(input) = input {
                exec.input = Some(InputBuffer::new(input, FdOwner::ExecInput(key), tty)?);
            }
            Ok(())
        })();
        if let Err(error) = connected {
            container::kill_and_reap(&exec.running);
            exec.close(&mut self.poller);
            return Err(failure_reply("ExecError", error_chain::<std::io::Error>(&error)));
        }
        self.execs.push(exec);
        Ok(key)
    }

    /// Drains the pipes of processes whose drain deadline has passed. The monitor may have been busy with a start or a slow disk
    /// for that whole time.
    pub(super) fn drain_expired_pipes(&mut self, now: Instant) {
        let over = |until: Option<Instant>| until.is_some_and(|until| now >= until);
        let containers = self.containers.iter().filter(|one| over(one.deadline()));
        let containers: Vec<u64> = containers.map(|one| one.key).collect();
        let execs = self.execs.iter();
        let execs = execs.filter(|one| over(one.ended.map(|(_, until)| until)));
        let execs: Vec<u64> = execs.map(|one| one.key).collect();
        for output in [Output::Stdout, Output::Stderr] {
            for key in &containers {
                let mut reads = 0..PIPE_READS_MAX;
                while reads.next().is_some() && self.forward_container_output(*key, output) {}
            }
            for key in &execs {
                let mut reads = 0..PIPE_READS_MAX;
                while reads.next().is_some() && self.forward_exec_output(*key, output) {}
            }
        }
    }

    /// Reads once from a container and forwards the data to its log and attached clients. Returns whether data was read.
    pub(super) fn forward_container_output(&mut self, key: u64, output: Output) -> bool {
        let Some(container) = self.containers.iter_mut().find(|one| one.key == key) else {
            return false;
        };
        let mut buffer = [0; CHUNK_BYTES_MAX];
        let Some(count) = container.read(output, &mut buffer, &mut self.poller) else {
            return false;
        };
        let kind = if output == Output::Stdout {
            stream::STDOUT
        } else {
            stream::STDERR
        };
        for attached in container.attached_clients.clone() {
            let Some(connection) = self.connections.get_mut(&attached) else {
                continue;
            };
            // Disconnect a slow client, because it must not block the container.
            let kept = connection.has_capacity() && connection.queue_chunk(kind, &buffer[..count]).is_ok();
            if kept {
                self.drive(attached)
            } else {
                self.close(attached)
            }
        }
        true
    }

    pub(super) fn flush_container_input(&mut self, key: u64) {
        let Some(container) = self.containers.iter_mut().find(|one| one.key == key) else {
            return;
        };
        flush_input(&mut container.input, &mut self.poller);
        for attached in container.attached_clients.clone() {
            self.drive(attached);
        }
    }

    /// Reads once from an exec process and forwards the data to its client. Returns whether data was read.
    pub(super) fn forward_exec_output(&mut self, key: u64, output: Output) -> bool {
        let Some(exec) = self.execs.iter_mut().find(|one| one.key == key) else {
            return false;
        };
        let Some(client) = exec.client else {
            return exec.read_hook_output(output, &mut [0; CHUNK_BYTES_MAX], &mut self.poller);
        };
        let Some(connection) = self.connections.get_mut(&client) else {
            return false;
        };
        match exec.read(output, &mut [0; CHUNK_BYTES_MAX], connection, &mut self.poller) {
            Ok(more) => {
                self.drive(client);
                more
            }
            Err(error) => {
                eprintln!("failed to forward output: {error}");
                self.close(client);
                false
            }
        }
    }

    pub(super) fn flush_exec_input(&mut self, key: u64) {
        let Some(exec) = self.execs.iter_mut().find(|one| one.key == key) else {
            return;
        };
        flush_input(&mut exec.input, &mut self.poller);
        if let Some(client) = exec.client {
            self.drive(client);
        }
    }

    /// Kills exec processes that have timed out, and reports those that have exited.
    pub(super) fn tick_execs(&mut self, now: Instant) {
        let mut results = Vec::new();
        for exec in &mut self.execs {
            if exec.deadline.is_some_and(|deadline| now >= deadline) {
                exec.time_out();
            }
            let slow = exec
                .client
                .and_then(|client| self.connections.get(&client))
                .is_some_and(|connection| !connection.has_capacity());
            if let Some(ended) = exec.poll_exit(slow, now) {
                exec.close(&mut self.poller);
                results.push((exec.key, exec.client, exec.hook.take(), ended));
            }
        }
        for (key, client, hook, ended) in results {
            self.execs.retain(|exec| exec.key != key);
            if let Some(hook) = hook {
                self.record_hook_exit(&hook, ended);
            } else if let Some(client) = client {
                self.end_stream(client, ended);
            }
        }
    }

    /// Sends a stream's last frame.
    pub(super) fn end_stream(&mut self, key: u64, ended: ExecExit) {
        let Some(connection) = self.connections.get_mut(&key) else {
            return;
        };
        match connection.queue_exit(ended) {
            Ok(()) => self.drive(key),
            Err(error) => {
                eprintln!("failed to send the exit status: {error}");
                self.close(key);
            }
        }
    }
}

fn no_such_container(id: &str) -> Reply {
    failure_reply("NoSuchContainer", format!("there is no container {id}"))
}

/// An error that makes the monitor close a connection.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("the client sent a frame type that only a monitor may send")]
    WrongDirection,
}

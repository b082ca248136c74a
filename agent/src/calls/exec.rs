//! Exec and attach: connects a client to a new process in a container, or to its main process, through the pod's monitor.

use std::pin::pin;
use std::time::Duration;

use base::error_chain;
use rpc::v1::exec_input::Input;
use rpc::v1::exec_output::Output;
use rpc::v1::{ExecEnd, ExecOutput, ExecStart, carry_down, carry_up};
use runtime::monitor::frame::StreamFrame;
use runtime::monitor::protocol::{ExecExit, Request, TerminalSize};
use tonic::Status;

use super::{CallAbort, FromClient, ToClient};
use crate::pod::PodHandle;
use crate::pod::monitor::{Client, MonitorError, SessionReceiver, SessionSender};

/// The exit code that shells use for a command that cannot be executed.
const CANNOT_RUN: i32 = 126;
/// Most bytes of input per frame to the monitor.
const INPUT_BYTES_MAX: usize = 64 << 10;
/// How long a client still receives output before it is detached. containerd detaches at once, so `echo ps | kubectl debug -i` loses
/// the response there.
const DETACH_DELAY: Duration = Duration::from_secs(3);

/// What to do with the process's stdin when the client's input ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StdinOnEof {
    Close,
    /// Keep it open for later clients.
    Keep,
    /// Keep it open, and finish the call (containerd, internal/cri/io/container_io.go, Attach).
    Detach,
}

/// Runs the call until the process exits. If it is cancelled, the monitor hangs up an exec process; an attached container keeps running.
pub(super) async fn run(
    pod: &PodHandle,
    start: ExecStart,
    up: &ToClient,
    down: &mut FromClient,
) -> Result<(), CallAbort> {
    if start.command.is_empty() != start.attach {
        return Err(Status::invalid_argument("exec requires a command, and attach must not have one").into());
    }
    let target = start.pod.unwrap_or_default();
    let container = pod.container(&target.container);
    let container = container.ok_or_else(|| container_not_found(&target.container))?;
    let id = match (&container.id, container.running) {
        (Some(id), true) => id.clone(),
        _ => {
            let message = format!(
                "container {} of pod {} is not running",
                container.name, target.name
            );
            return Err(Status::failed_precondition(message).into());
        }
    };
    let size = start.size.and_then(terminal_size);
    let request = match start.attach {
        true => Request::Attach { id },
        false => Request::Exec {
            id,
            args: start.command,
            stdin: start.stdin,
            tty: start.tty,
            size,
            timeout_ms: None,
        },
    };
    let at_end = match start.attach && !(start.stdin && container.stdin_once) {
        true if start.stdin && start.detach_on_eof => StdinOnEof::Detach,
        true => StdinOnEof::Keep,
        false => StdinOnEof::Close,
    };
    let client = Client::connect(&container.monitor_dir)
        .await
        .map_err(MonitorError::from);
    let client = client.map_err(|error| unavailable(&error))?;
    let session = match client.stream(&request).await {
        Ok(session) => session,
        // The process could not be started. That is reported as an exit code, not as a failed call.
        Err(MonitorError::Failed { message, .. }) => {
            return send_exit(up, CANNOT_RUN, message).await;
        }
        Err(error) => return Err(unavailable(&error).into()),
    };
    let (mut input, mut output) = session.split();
    if let Some(TerminalSize { columns, rows }) = size.filter(|_| start.attach) {
        send_to_monitor(&mut input, &StreamFrame::Resize { columns, rows }).await?;
    }
    match relay(&mut input, &mut output, up, down, at_end).await {
        Ok(ended) => send_exit(up, ended.code, ended.error.unwrap_or_default()).await,
        Err(stop) => {
            // The client has left. The monitor hangs up an exec process by itself, but not an attached container, so close the container's
            // stdin here.
            if start.attach && at_end == StdinOnEof::Close {
                send_to_monitor(&mut input, &StreamFrame::Stdin(Vec::new())).await?;
            }
            Err(stop)
        }
    }
}

/// Forwards input and output until the process exits or the client is detached.
async fn relay(
    input: &mut SessionSender,
    output: &mut SessionReceiver,
    up: &ToClient,
    down: &mut FromClient,
    at_end: StdinOnEof,
) -> Result<ExecExit, CallAbort> {
    // Input is sent concurrently, because a process that is blocked on writing output reads no more input.
    let mut feeding = pin!(forward_input(input, down, at_end));
    let mut open = true;
    loop {
        tokio::select! {
            frame = output.receive() => {
                let is_detaching = at_end == StdinOnEof::Detach && !open;
                if is_detaching && frame.as_ref().is_err_and(MonitorError::has_monitor_exited) {
                    return Ok(ExecExit { code: 0, error: None });
                }
                let bytes = match frame.map_err(|error| unavailable(&error))? {
                    StreamFrame::Stdout(bytes) => Output::Stdout(bytes),
                    StreamFrame::Stderr(bytes) => Output::Stderr(bytes),
                    StreamFrame::Exit(ended) => return Ok(ended),
                    StreamFrame::Stdin(_) | StreamFrame::Resize { .. } => continue, // not in this direction
                };
                send(up, bytes).await?;
            }
            fed = &mut feeding, if open => {
                fed?;
                open = false;
            }
            () = up.closed() => return Err(CallAbort::Disconnected),
        }
    }
}

/// Forwards the client's input until it ends.
async fn forward_input(
    input: &mut SessionSender,
    down: &mut FromClient,
    at_end: StdinOnEof,
) -> Result<(), CallAbort> {
    loop {
        let frame = down.next().await?;
        let last = frame.is_none();
        let closes = match &frame {
            None => true,
            Some(carry_down::Frame::Exec(frame)) => matches!(frame.input, Some(Input::CloseStdin(true))),
            Some(_) => false,
        };
        if closes && at_end == StdinOnEof::Detach {
            tokio::time::sleep(DETACH_DELAY).await;
            return input.finish().await.map_err(|error| unavailable(&error).into());
        }
        if !closes || at_end == StdinOnEof::Close {
            forward_frame(input, frame).await?;
        }
        if last {
            return Ok(());
        }
    }
}

/// Forwards one input frame. `None` closes stdin.
async fn forward_frame(input: &mut SessionSender, frame: Option<carry_down::Frame>) -> Result<(), CallAbort> {
    let frame = match frame {
        None => StreamFrame::Stdin(Vec::new()),
        Some(carry_down::Frame::Exec(frame)) => match frame.input {
            Some(Input::Stdin(bytes)) => {
                // An empty frame would close stdin.
                for piece in bytes.chunks(INPUT_BYTES_MAX) {
                    send_to_monitor(input, &StreamFrame::Stdin(piece.to_vec())).await?;
                }
                return Ok(());
            }
            Some(Input::CloseStdin(true)) => StreamFrame::Stdin(Vec::new()),
            Some(Input::Resize(new)) => match terminal_size(new) {
                Some(TerminalSize { columns, rows }) => StreamFrame::Resize { columns, rows },
                None => return Ok(()),
            },
            Some(Input::Start(_) | Input::CloseStdin(false)) | None => return Ok(()),
        },
        Some(_) => {
            return Err(Status::invalid_argument("unexpected frame type in an exec call").into());
        }
    };
    send_to_monitor(input, &frame).await
}

/// Returns `None` if the client does not know its terminal size, so that programs use their default instead of 0.
fn terminal_size(size: rpc::v1::TerminalSize) -> Option<TerminalSize> {
    let most = |count: u32| u16::try_from(count).unwrap_or(u16::MAX);
    (size.columns > 0 && size.rows > 0).then(|| TerminalSize {
        columns: most(size.columns),
        rows: most(size.rows),
    })
}

/// Sends a frame to the monitor. An exited process refuses input; that is no failure, because its exit status follows.
async fn send_to_monitor(input: &mut SessionSender, frame: &StreamFrame) -> Result<(), CallAbort> {
    match input.send(frame).await {
        Err(error) if !error.has_monitor_exited() => Err(unavailable(&error).into()),
        _ => Ok(()),
    }
}

async fn send(up: &ToClient, output: Output) -> Result<(), CallAbort> {
    let frame = ExecOutput { output: Some(output) };
    up.send(carry_up::Frame::Exec(frame)).await
}

async fn send_exit(up: &ToClient, exit_code: i32, error: String) -> Result<(), CallAbort> {
    send(up, Output::End(ExecEnd { exit_code, error })).await
}

/// Returns the error for a container that the pod does not have.
pub(super) fn container_not_found(name: &str) -> Status {
    match name {
        "" => Status::failed_precondition("the pod has no container yet"),
        name => Status::not_found(format!("the pod has no container {name}")),
    }
}

fn unavailable(error: &MonitorError) -> Status {
    Status::unavailable(error_chain(error))
}

//! `ctl exec POD -- COMMAND`: runs a program in a running container, connected to this terminal or these pipes.

use std::io::Read;

use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use rpc::v1::exec_input::Input;
use rpc::v1::exec_output::Output as Frame;
use rpc::v1::{ExecInput, ExecOutput, ExecStart, PodRef, TerminalSize};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::cluster::Cluster;
use crate::error::{self, CtlError};
use crate::output::Output;
use crate::pods;

/// Bytes read from standard input at a time.
const INPUT_BYTES: usize = 32 << 10;
/// Input frames that are buffered. Reading pauses while the container does not consume them.
const INPUT_FRAMES_MAX: usize = 8;

#[derive(clap::Args)]
pub(crate) struct ExecArgs {
    /// Pod, such as web-1 or pod/web-1; or a workload, such as deploy/web, to use one of its pods
    #[arg(required = true, value_name = "POD")]
    pod: String,
    /// Container name [default: the pod's kubectl.kubernetes.io/default-container annotation, or else its first container]
    #[arg(short, long, value_name = "CONTAINER")]
    container: Option<String>,
    /// Pass standard input to the command
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Allocate a TTY
    #[arg(short = 't', long)]
    tty: bool,
    /// Command and its arguments
    #[arg(required = true, last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Runs the command and returns its exit code.
pub(crate) async fn run(args: ExecArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let name = pods::resolve_pod(cluster, &args.pod, out).await?;
    let container = pods::resolve_container(cluster, &name, args.container, out).await?;
    let start = ExecStart {
        pod: Some(PodRef {
            namespace: cluster.namespace.clone(),
            name,
            container,
        }),
        command: args.command,
        tty: args.tty,
        stdin: args.stdin,
        ..ExecStart::default()
    };
    run_session(cluster, start, out).await
}

/// Connects this process's standard streams to a process in a container, until that process exits.
pub(super) async fn run_session(
    cluster: &Cluster,
    mut start: ExecStart,
    out: &mut Output,
) -> Result<(), CtlError> {
    let (stdin, tty) = (start.stdin, start.tty);
    let size = terminal_size().filter(|_| tty);
    start.size = size;
    cluster
        .select_healthy_controller()
        .await
        .map_err(|status| cluster.convert_status(status))?;
    let opened = match open_stream(cluster, &start, size).await {
        Err(status) if error::is_older_controller(&status) && start.size.is_some() => {
            start.size = None;
            open_stream(cluster, &start, size).await
        }
        opened => opened,
    };
    let (input, mut frames) = opened.map_err(|status| cluster.convert_status(status))?;
    // Without stdin the terminal stays in cooked mode, so CTRL-C terminates `ctl` and with it the program.
    let raw = if tty && stdin { RawTerminal::enter()? } else { None };
    if tty {
        tokio::spawn(forward_resizes(input.clone(), size));
    }
    if stdin {
        let input = input.clone();
        std::thread::spawn(move || forward_stdin(&input));
    }
    // The input stream stays open even without stdin, because the call depends on it.
    let mut ended = None;
    while let Some(frame) = frames
        .message()
        .await
        .map_err(|status| cluster.convert_status(status))?
    {
        match frame.output {
            Some(Frame::Stdout(bytes)) => out.bytes(&bytes)?,
            Some(Frame::Stderr(bytes)) => {
                use std::io::Write;
                std::io::stderr()
                    .write_all(&bytes)
                    .map_err(CtlError::io("failed to write to standard error"))?;
            }
            Some(Frame::End(end)) => ended = Some(end),
            None => {}
        }
    }
    drop(raw);
    drop(input);
    match ended {
        None => Err(CtlError::rejected(
            "the connection closed before the command exited",
        )),
        Some(end) if !end.error.is_empty() => {
            out.note(format_args!("error: {}", end.error));
            Err(CtlError::Exited(if end.exit_code == 0 {
                1
            } else {
                end.exit_code
            }))
        }
        Some(end) if end.exit_code == 0 => Ok(()),
        Some(end) => Err(CtlError::Exited(end.exit_code)),
    }
}

/// Opens the exec stream. The start frame and the terminal size are queued first, so the process has them when it starts.
pub(super) async fn open_stream(
    cluster: &Cluster,
    start: &ExecStart,
    size: Option<TerminalSize>,
) -> Result<(mpsc::Sender<ExecInput>, Streaming<ExecOutput>), Status> {
    let (input, frames) = mpsc::channel(INPUT_FRAMES_MAX);
    // The channel is new, so the send cannot block.
    send(&input, Input::Start(start.clone())).await;
    // An older agent ignores the size in `start` and receives it here.
    if let Some(size) = size {
        send(&input, Input::Resize(size)).await;
    }
    let response = cluster.api().exec(ReceiverStream::new(frames)).await?;
    Ok((input, response.into_inner()))
}

/// Sends an input frame. Returns false if the stream has closed.
async fn send(input: &mpsc::Sender<ExecInput>, frame: Input) -> bool {
    input.send(ExecInput { input: Some(frame) }).await.is_ok()
}

/// Forwards standard input. It needs its own thread, because a read from a terminal cannot be cancelled.
fn forward_stdin(input: &mpsc::Sender<ExecInput>) {
    let mut stdin = std::io::stdin().lock();
    let mut buffer = vec![0; INPUT_BYTES];
    loop {
        let frame = match stdin.read(&mut buffer) {
            Ok(0) | Err(_) => Input::CloseStdin(true),
            Ok(count) => Input::Stdin(buffer.get(..count).unwrap_or_default().to_vec()),
        };
        let last = matches!(frame, Input::CloseStdin(_));
        if input.blocking_send(ExecInput { input: Some(frame) }).is_err() || last {
            return;
        }
    }
}

/// Sends the terminal size whenever it changes.
async fn forward_resizes(input: mpsc::Sender<ExecInput>, last_sent: Option<TerminalSize>) {
    let Ok(mut changes) = signal(SignalKind::window_change()) else {
        return;
    };
    let mut last_sent = last_sent;
    loop {
        // The size is read after the signal handler is installed, so that no change is missed.
        let now = terminal_size();
        if let Some(size) = now.filter(|_| now != last_sent)
            && !send(&input, Input::Resize(size)).await
        {
            return;
        }
        last_sent = now;
        if changes.recv().await.is_none() {
            return;
        }
    }
}

/// Returns the size of the first standard stream that is a terminal with a known size.
fn terminal_size() -> Option<TerminalSize> {
    let sizes = [
        rustix::termios::tcgetwinsize(std::io::stdin()),
        rustix::termios::tcgetwinsize(std::io::stdout()),
        rustix::termios::tcgetwinsize(std::io::stderr()),
    ];
    let known = sizes
        .into_iter()
        .flatten()
        .find(|size| size.ws_col > 0 && size.ws_row > 0);
    known.map(|size| TerminalSize {
        columns: size.ws_col.into(),
        rows: size.ws_row.into(),
    })
}

/// Keeps the terminal in raw mode, and restores its settings on drop.
struct RawTerminal(Termios);

impl RawTerminal {
    /// Switches to raw mode. Returns `None` if standard input is not a terminal.
    fn enter() -> Result<Option<Self>, CtlError> {
        let Ok(before) = tcgetattr(std::io::stdin()) else {
            return Ok(None);
        };
        let mut raw = before.clone();
        cfmakeraw(&mut raw);
        tcsetattr(std::io::stdin(), SetArg::TCSANOW, &raw)
            .map_err(|error| CtlError::io("failed to set up the terminal")(error.into()))?;
        Ok(Some(Self(before)))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        if let Err(error) = tcsetattr(std::io::stdin(), SetArg::TCSANOW, &self.0) {
            eprintln!("failed to restore the terminal settings: {error}; run `reset`");
        }
    }
}

//! An interactive terminal in a container.
//!
//! The emulator runs here, and the browser receives rows of text with colours. So no escape sequence of a container reaches the browser.

mod screen;

use std::time::Duration;

use client::cluster::Cluster;
use rpc::v1::exec_input::Input;
use rpc::v1::exec_output::Output as Frame;
use rpc::v1::{ExecInput, ExecStart, TerminalSize};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;

use self::screen::{Screen, Size};
use crate::error::{ApiError, ErrorCode};
use crate::methods::PodParams;
use crate::socket::Output;

/// The minimum time between two updates of the screen.
const FRAME_INTERVAL: Duration = Duration::from_millis(25);
/// The size of one message of input to the container.
const INPUT_BYTES: usize = 16 << 10;
/// Messages that wait for a program that does not read its input, or 4 MiB of a paste. At the limit, the session closes.
const QUEUED_INPUT_MAX: usize = 256;
/// Other streams run after this much output. Eight bytes can repeat a character 65,535 times.
const OUTPUT_STEP_BYTES: usize = 256;

#[derive(Deserialize)]
pub(crate) struct TerminalParams {
    pod: PodParams,
    command: Vec<String>,
    size: Size,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum UserInput {
    Keys(String),
    Paste(String),
    Resize(Size),
    /// Lines towards the start of the scrollback.
    Scroll(isize),
}

/// Runs a command until it exits. The session cannot move to another controller, so it fails with its controller.
pub(crate) async fn run(
    cluster: &Cluster,
    params: TerminalParams,
    mut input: mpsc::Receiver<Value>,
    output: &Output,
) -> Result<(), ApiError> {
    let mut screen = Screen::new(params.size);
    let (stdin, queued) = mpsc::channel(QUEUED_INPUT_MAX);
    let start = ExecStart {
        pod: Some(params.pod.into()),
        command: params.command,
        tty: true,
        stdin: true,
        size: Some(terminal_size(&screen)),
        ..ExecStart::default()
    };
    send(&stdin, Input::Start(start))?;
    let mut frames = cluster
        .call_once(ReceiverStream::new(queued), async |mut api, input| {
            api.exec(input).await
        })
        .await?;
    let (mut next_frame, mut is_dirty) = (Instant::now(), true);
    loop {
        tokio::select! {
            () = sleep_until(next_frame), if is_dirty => {
                output.send(screen.render_changes(None)).await;
                (next_frame, is_dirty) = (Instant::now() + FRAME_INTERVAL, false);
                continue;
            }
            Some(value) = input.recv() => handle_input(serde_json::from_value(value)?, &mut screen, &stdin)?,
            frame = frames.message() => match frame?.and_then(|frame| frame.output) {
                Some(Frame::Stdout(bytes) | Frame::Stderr(bytes)) => {
                    for step in bytes.chunks(OUTPUT_STEP_BYTES) {
                        send_text(&stdin, &screen.write(step))?;
                        tokio::task::yield_now().await;
                    }
                }
                Some(Frame::End(end)) if end.error.is_empty() => {
                    output.send(screen.render_changes(Some(end.exit_code))).await;
                    return Ok(());
                }
                Some(Frame::End(end)) => return Err(ApiError::new(ErrorCode::Failed, end.error)),
                None => return Err(ApiError::new(ErrorCode::Unavailable, "the connection closed before the command exited")),
            },
        }
        is_dirty = true;
    }
}

fn handle_input(
    input: UserInput,
    screen: &mut Screen,
    stdin: &mpsc::Sender<ExecInput>,
) -> Result<(), ApiError> {
    let text = match input {
        UserInput::Keys(keys) => keys,
        UserInput::Paste(text) => screen.encode_paste(&text),
        UserInput::Resize(size) => {
            screen.resize(size);
            return send(stdin, Input::Resize(terminal_size(screen)));
        }
        UserInput::Scroll(lines) => {
            screen.scroll(lines);
            return Ok(());
        }
    };
    screen.scroll(isize::MIN);
    send_text(stdin, &text)
}

fn terminal_size(screen: &Screen) -> TerminalSize {
    let Size { columns, rows } = screen.size();
    TerminalSize {
        columns: columns.into(),
        rows: rows.into(),
    }
}

fn send_text(stdin: &mpsc::Sender<ExecInput>, text: &str) -> Result<(), ApiError> {
    text.as_bytes()
        .chunks(INPUT_BYTES)
        .try_for_each(|bytes| send(stdin, Input::Stdin(bytes.to_vec())))
}

fn send(stdin: &mpsc::Sender<ExecInput>, input: Input) -> Result<(), ApiError> {
    match stdin.try_send(ExecInput { input: Some(input) }) {
        // If the call has finished, its output reports the cause.
        Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => Ok(()),
        Err(mpsc::error::TrySendError::Full(_)) => Err(ApiError::new(
            ErrorCode::Limit,
            "the session was closed, because the program did not read its input; copy large files with `ctl cp`",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_input_is_limited() {
        let (stdin, _queued) = mpsc::channel(QUEUED_INPUT_MAX);
        send_text(&stdin, &"a".repeat(INPUT_BYTES * QUEUED_INPUT_MAX)).unwrap();
        assert_eq!(send_text(&stdin, "a").unwrap_err().code, ErrorCode::Limit);
    }
}

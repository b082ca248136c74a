//! Connects the thread that transfers a volume to its call: moves bytes in both directions, reports progress and passes on cancellation.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use agent_transfer::Progress;
use rpc::v1::transfer_input::Input;
use rpc::v1::transfer_output::Output;
use rpc::v1::{TransferInput, TransferOutput, TransferProgress, carry_down, carry_up};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::calls::{CallAbort, FromClient, ToClient};
use crate::volumes::spawn_job;

/// The most data in one frame.
pub(super) const FRAME_BYTES_MAX: usize = 256 << 10;
/// The frames that are queued for and from the thread.
const QUEUED_FRAMES_MAX: usize = 4;
/// The interval of progress frames, which also show the controller that the call is alive.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The work of a call. It returns warnings for the user.
type Work = Box<dyn FnOnce(Link) -> Result<Vec<String>, Status> + Send>;

/// The thread's end of a call. Reads and writes fail once the call has ended.
pub(super) struct Link {
    pub(super) input: FrameReader,
    pub(super) output: FrameWriter,
    pub(super) progress: Arc<Progress>,
    /// The size of the volume, for progress reports. 0: unknown.
    pub(super) total_bytes: Arc<AtomicU64>,
    cancellation: Option<oneshot::Sender<CancellationToken>>,
}

impl Link {
    /// Ends the call when the token is cancelled.
    pub(super) fn stop_with(&mut self, token: CancellationToken) {
        if let Some(sender) = self.cancellation.take() {
            drop(sender.send(token)); // the call may have ended
        }
    }
}

/// The data from the controller. It reaches its end only with an `end` frame, so a cancelled call never looks complete.
pub(super) struct FrameReader {
    frames: mpsc::Receiver<Input>,
    current: io::Cursor<Vec<u8>>,
    has_ended: bool,
}

impl FrameReader {
    pub(super) fn is_between_frames(&self) -> bool {
        self.current.position() == self.current.get_ref().len() as u64
    }
}

impl Read for FrameReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.is_between_frames() && !self.has_ended {
            match self
                .frames
                .blocking_recv()
                .ok_or(io::ErrorKind::ConnectionAborted)?
            {
                Input::Data(data) => self.current = io::Cursor::new(data),
                Input::End(_) => self.has_ended = true,
            }
        }
        self.current.read(buffer)
    }
}

/// The data to the controller. Each write is one frame.
pub(super) struct FrameWriter(mpsc::Sender<Vec<u8>>);

impl Write for FrameWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let data = &data[..data.len().min(FRAME_BYTES_MAX)];
        let sent = self.0.blocking_send(data.to_vec());
        sent.map(|()| data.len())
            .map_err(|_| io::ErrorKind::ConnectionAborted.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs the work on its own thread, and sends `done` after all of its output.
pub(super) async fn run(work: Work, up: &ToClient, down: &mut FromClient) -> Result<(), CallAbort> {
    let (input, frames) = mpsc::channel(QUEUED_FRAMES_MAX);
    let (output, written) = mpsc::channel(QUEUED_FRAMES_MAX);
    let (cancellation, token) = oneshot::channel();
    let progress = Arc::new(Progress::default());
    let total_bytes = Arc::new(AtomicU64::new(0));
    let link = Link {
        input: FrameReader {
            frames,
            current: io::Cursor::default(),
            has_ended: false,
        },
        output: FrameWriter(output),
        progress: progress.clone(),
        total_bytes: total_bytes.clone(),
        cancellation: Some(cancellation),
    };
    let report = |warnings| {
        let counts = progress.counts();
        TransferProgress {
            bytes: counts.bytes,
            changed_bytes: counts.changed_bytes,
            files: counts.files,
            total_bytes: total_bytes.load(Ordering::Relaxed),
            warnings,
        }
    };
    let working = async { spawn_job(move || work(link)).await.map_err(CallAbort::Failed) };
    let outcome = tokio::select! {
        biased;
        done = async { tokio::try_join!(working, forward_output(written, up)) } => done,
        Err(abort) = forward_input(down, input) => Err(abort),
        abort = report_periodically(up, || report(Vec::new())) => Err(abort),
        Ok(()) = wait_for_cancellation(token) => {
            Err(Status::aborted("the volume is being deleted, or a newer call has taken it over").into())
        }
    };
    progress.cancel();
    send(up, Output::Done(report(outcome?.0))).await
}

async fn send(up: &ToClient, output: Output) -> Result<(), CallAbort> {
    let output = Some(output);
    up.send(carry_up::Frame::Transfer(TransferOutput { output }))
        .await
}

async fn forward_output(mut written: mpsc::Receiver<Vec<u8>>, up: &ToClient) -> Result<(), CallAbort> {
    while let Some(data) = written.recv().await {
        send(up, Output::Data(data)).await?;
    }
    Ok(())
}

/// Returns when the controller has closed its side, or the thread reads no more.
async fn forward_input(down: &mut FromClient, thread: mpsc::Sender<Input>) -> Result<(), CallAbort> {
    while let Some(frame) = down.next().await? {
        let carry_down::Frame::Transfer(TransferInput { input: Some(input) }) = frame else {
            return Err(Status::invalid_argument("unexpected frame type in a volume transfer").into());
        };
        if thread.send(input).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Returns only when the call is closed.
async fn report_periodically(up: &ToClient, report: impl Fn() -> TransferProgress) -> CallAbort {
    loop {
        if let Err(abort) = send(up, Output::Progress(report())).await {
            return abort;
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
}

async fn wait_for_cancellation(
    token: oneshot::Receiver<CancellationToken>,
) -> Result<(), oneshot::error::RecvError> {
    token.await?.cancelled().await;
    Ok(())
}

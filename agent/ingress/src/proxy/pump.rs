//! Moves a body from one peer to another.
//!
//! A frame is read only when the receiver can accept it, so a pump never holds a whole body. Queued frames are flushed only when the sender has
//! nothing more at the moment, so a head and a small body leave in one write.

use std::future::poll_fn;
use std::mem;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::Instant;

use super::message::{Frame, Peer, PeerError};
use super::net::Timer;

/// The progress of one body.
#[derive(Debug, Default)]
pub(crate) struct Pump {
    pub(crate) stage: Stage,
    /// The data that was passed to the receiver.
    pub(crate) bytes: u64,
    has_moved: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    #[default]
    Starting,
    WaitingForSender,
    WaitingForReceiver,
    /// The last frame is queued.
    Flushing,
    Done,
    /// The receiver failed.
    Refused,
}

/// The peer that failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PumpError {
    #[error("cannot receive: {0}")]
    Sender(PeerError),
    #[error("cannot send: {0}")]
    Receiver(PeerError),
}

/// The two directions between a client and a backend.
#[derive(Debug, Default)]
pub(crate) struct Pumps {
    pub(crate) upload: Pump,
    pub(crate) download: Pump,
}

/// Returns the next frame of a body.
type Sender<'a> = dyn FnMut(&mut Context<'_>) -> Poll<Result<Frame, PeerError>> + 'a;

impl Pump {
    /// Is ready when the whole body is sent. After an error of the receiver, further calls do nothing.
    pub(crate) fn poll(
        &mut self,
        context: &mut Context<'_>,
        sender: &mut Sender<'_>,
        receiver: &mut dyn Peer,
    ) -> Poll<Result<(), PumpError>> {
        let moved = ready!(self.poll_frames(context, sender, receiver));
        if let Err(PumpError::Receiver(_)) = moved {
            self.stage = Stage::Refused;
        }
        Poll::Ready(moved)
    }

    fn poll_frames(
        &mut self,
        context: &mut Context<'_>,
        sender: &mut Sender<'_>,
        receiver: &mut dyn Peer,
    ) -> Poll<Result<(), PumpError>> {
        while !matches!(self.stage, Stage::Flushing | Stage::Done | Stage::Refused) {
            let before = mem::replace(&mut self.stage, Stage::WaitingForReceiver);
            ready!(receiver.poll_ready(context)).map_err(PumpError::Receiver)?;
            let Poll::Ready(frame) = sender(context) else {
                ready!(receiver.poll_flush(context)).map_err(PumpError::Receiver)?;
                self.has_moved |= before != Stage::WaitingForSender;
                self.stage = Stage::WaitingForSender;
                return Poll::Pending;
            };
            let frame = frame.map_err(PumpError::Sender)?;
            self.has_moved = true;
            self.bytes += frame.data().len() as u64;
            if frame.is_last() {
                self.stage = Stage::Flushing;
            }
            receiver.send(frame).map_err(PumpError::Receiver)?;
        }
        if self.stage == Stage::Flushing {
            ready!(receiver.poll_flush(context)).map_err(PumpError::Receiver)?;
            self.stage = Stage::Done;
        }
        Poll::Ready(Ok(()))
    }
}

impl Pumps {
    /// Returns whether data has moved in either direction since the last call.
    pub(crate) fn take_activity(&mut self) -> bool {
        mem::take(&mut self.upload.has_moved) | mem::take(&mut self.download.has_moved)
    }

    /// Copies bytes in both directions, until both have ended or nothing has moved for `idle_timeout`.
    pub(crate) async fn tunnel(
        &mut self,
        client: &mut dyn Peer,
        backend: &mut dyn Peer,
        timer: &mut Timer,
        idle_timeout: Duration,
    ) -> Result<(), PumpError> {
        *self = Self::default();
        let mut deadline = Instant::now() + idle_timeout;
        poll_fn(|context| {
            let upload = self
                .upload
                .poll(context, &mut |context| client.poll_receive(context), backend)?;
            let download =
                self.download
                    .poll(context, &mut |context| backend.poll_receive(context), client)?;
            if upload.is_ready() && download.is_ready() {
                return Poll::Ready(Ok(()));
            }
            if self.take_activity() {
                deadline = Instant::now() + idle_timeout;
            }
            timer.poll_until(context, deadline).map(Ok)
        })
        .await
    }
}

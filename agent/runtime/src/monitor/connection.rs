//! A client connection: its incoming frames, its bounded output buffer and its current mode.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use super::frame::{self, Decoder, FrameError};
use super::protocol::{ExecExit, Reply};

/// Maximum output buffered for a slow client. At the limit, an exec process blocks on its full pipes. An attached client is
/// disconnected instead, because it must not block the container.
pub(super) const OUT_BYTES_MAX: usize = 256 << 10;

/// The current use of a connection.
#[derive(Debug)]
pub(super) enum Mode {
    /// Sequential requests.
    Requests,
    /// A long poll for a state other than `seen`.
    Waiting { seen: u64, until: Instant },
    /// A request that waits for the main loop; see `slow_start`.
    Deferred(Box<super::protocol::Request>),
    /// The main loop is executing the deferred request.
    Resumed,
    /// The stream of an exec'd process.
    Exec(u64),
    /// The stream of a container.
    Attach(u64),
    /// The client requested a shutdown and receives the response after the pod is removed.
    Shutdown,
    /// No more input is read. The connection closes after its output is sent.
    Closing,
}

/// One connection.
#[derive(Debug)]
pub(super) struct Connection {
    stream: UnixStream,
    pub(super) token: u64,
    decoder: Decoder,
    out: Vec<u8>,
    sent: usize,
    pub(super) mode: Mode,
    /// The current epoll interest: readable, writable.
    pub(super) interest: (bool, bool),
}

impl Connection {
    pub(super) fn new(stream: UnixStream, token: u64) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Connection {
            stream,
            token,
            decoder: Decoder::default(),
            out: Vec::new(),
            sent: 0,
            mode: Mode::Requests,
            interest: (true, false),
        })
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }

    /// Returns the number of output bytes not yet sent.
    pub(super) fn pending_output_bytes(&self) -> usize {
        self.out.len() - self.sent
    }

    /// Whether more output may be produced.
    pub(super) fn has_capacity(&self) -> bool {
        self.pending_output_bytes() < OUT_BYTES_MAX
    }

    /// Reads once. Returns false if the peer has disconnected.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<bool> {
        match self.stream.read(buffer) {
            Ok(0) => Ok(false),
            Ok(count) => {
                self.decoder.push(&buffer[..count]);
                Ok(true)
            }
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) =>
            {
                Ok(true)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the next complete frame, if any.
    pub(super) fn next_frame(&mut self) -> Result<Option<Vec<u8>>, FrameError> {
        self.decoder.next()
    }

    /// Waits up to `time` for the next complete frame.
    pub(super) fn wait_for_frame(&mut self, time: Duration) -> io::Result<Vec<u8>> {
        let end = Instant::now() + time;
        loop {
            if let Some(frame) = self.next_frame().map_err(io::Error::other)? {
                return Ok(frame);
            }
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() || !sys::fd::wait_readable(self.fd(), Some(left))? {
                return Err(io::ErrorKind::TimedOut.into());
            }
            if !self.read(&mut [0; 64])? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    pub(super) fn queue_reply(&mut self, reply: &Reply) -> Result<(), FrameError> {
        frame::encode_json(reply, &mut self.out)
    }

    pub(super) fn queue_chunk(&mut self, kind: u8, bytes: &[u8]) -> Result<(), FrameError> {
        frame::encode_chunk(kind, bytes, &mut self.out)
    }

    /// Queues the last frame of a stream. The connection closes after the pending output is sent.
    pub(super) fn queue_exit(&mut self, ended: ExecExit) -> Result<(), FrameError> {
        self.mode = Mode::Closing;
        frame::StreamFrame::Exit(ended).encode(&mut self.out)
    }

    /// Sends as much output as possible without blocking.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        while self.sent < self.out.len() {
            match self.stream.write(&self.out[self.sent..]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => self.sent += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        if self.sent == self.out.len() {
            self.out = Vec::new();
            self.sent = 0;
        } else if self.sent >= OUT_BYTES_MAX / 2 {
            self.out.drain(..self.sent);
            self.sent = 0;
        }
        Ok(())
    }

    /// Sends the remaining output, with a write timeout of `time`.
    pub(super) fn flush_with_timeout(&mut self, time: Duration) -> io::Result<()> {
        self.stream.set_nonblocking(false)?;
        self.stream.set_write_timeout(Some(time))?;
        self.stream.write_all(&self.out[self.sent..])
    }
}

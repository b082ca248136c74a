//! A socket with an input buffer and an output queue.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::{poll_read_buf, poll_write_buf};

use super::buffer::Buffer;
use super::socket::Socket;

/// Data up to this size is copied into the output buffer, so that it leaves in one write with its neighbours. It is the size of a TLS record.
const COPIED_BYTES_MAX: usize = 16 << 10;

/// A buffered socket. Nothing is written until [`Wire::poll_flush`].
pub(crate) struct Wire {
    socket: Socket,
    input: Buffer,
    output: Buffer,
    /// Data that follows `output`, and is too large to copy.
    payload: Bytes,
    /// Framing that follows `payload`.
    suffix: &'static [u8],
}

impl Wire {
    pub(crate) fn new(socket: Socket) -> Self {
        Self {
            socket,
            input: Buffer::default(),
            output: Buffer::default(),
            payload: Bytes::new(),
            suffix: b"",
        }
    }

    pub(crate) fn socket(&self) -> &Socket {
        &self.socket
    }

    /// Returns the bytes that were read. The caller removes the bytes that it consumes.
    pub(crate) fn input(&mut self) -> &mut BytesMut {
        &mut self.input.bytes
    }

    /// Appends to the input. Returns the number of new bytes, which is 0 at the end of the stream.
    pub(crate) fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let read = poll_read_buf(Pin::new(&mut self.socket), context, self.input.writable());
        if !matches!(read, Poll::Ready(Ok(1..))) {
            self.input.park();
        }
        read
    }

    /// Reads into the caller's buffer, the unconsumed input first.
    pub(crate) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let input = &mut self.input.bytes;
        if input.is_empty() {
            self.input.park();
            return Pin::new(&mut self.socket).poll_read(context, buffer);
        }
        let count = input.len().min(buffer.remaining());
        buffer.put_slice(&input[..count]);
        input.advance(count);
        Poll::Ready(Ok(()))
    }

    /// Returns the input buffer to the thread. Call it before a long time without reads.
    pub(crate) fn park(&mut self) {
        self.input.park();
    }

    /// Returns the output buffer, to append to it.
    pub(crate) fn output(&mut self) -> &mut BytesMut {
        let output = self.output.writable();
        // Callers flush a payload before they queue more, so this copies nothing. It guarantees the order.
        if !self.payload.is_empty() || !self.suffix.is_empty() {
            output.extend_from_slice(&std::mem::take(&mut self.payload));
            output.extend_from_slice(std::mem::take(&mut self.suffix));
        }
        output
    }

    /// Queues data and the framing that follows it.
    pub(crate) fn queue(&mut self, data: Bytes, suffix: &'static [u8]) {
        let output = self.output();
        if data.len() <= COPIED_BYTES_MAX {
            output.extend_from_slice(&data);
            output.extend_from_slice(suffix);
        } else {
            (self.payload, self.suffix) = (data, suffix);
        }
    }

    /// Returns the number of bytes that wait to be written.
    pub(crate) fn queued(&self) -> usize {
        self.output.bytes.len() + self.payload.len() + self.suffix.len()
    }

    /// Is ready when the queue is small enough to add to it.
    pub(crate) fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.queued() < COPIED_BYTES_MAX {
            true => Poll::Ready(Ok(())),
            false => self.poll_flush(context),
        }
    }

    /// Writes everything that is queued.
    pub(crate) fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let written = self.poll_write_queue(context);
        self.output.park();
        ready!(written)?;
        self.payload = Bytes::new(); // releases the buffer that it was read into
        Pin::new(&mut self.socket).poll_flush(context)
    }

    /// Writes everything that is queued, and closes the direction towards the peer.
    pub(crate) fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_flush(context))?;
        Pin::new(&mut self.socket).poll_shutdown(context)
    }

    fn poll_write_queue(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let output = &mut self.output.bytes;
        let mut queue = output.chain(&mut self.payload).chain(&mut self.suffix);
        while queue.has_remaining() {
            if ready!(poll_write_buf(Pin::new(&mut self.socket), context, &mut queue))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
        Poll::Ready(Ok(()))
    }
}

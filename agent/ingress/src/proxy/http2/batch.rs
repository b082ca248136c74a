//! Combines the writes to an HTTP/2 client, and passes its input through the [`PathEscaper`].
//!
//! `h2` flushes after every DATA frame above a few hundred bytes, which costs a system call and a TLS record per response. Here its writes
//! only fill a buffer, and the connection's task flushes once, when all of its streams have made their progress.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::path_escape::PathEscaper;
use crate::proxy::net::{BUFFER_BYTES, Wire};

/// A connection that is shared between `h2` and the code that flushes it.
pub(super) struct Batch<'a> {
    wire: RefCell<&'a mut Wire>,
    escaper: RefCell<PathEscaper>,
}

impl<'a> Batch<'a> {
    pub(super) fn new(wire: &'a mut Wire) -> Self {
        Self {
            wire: RefCell::new(wire),
            escaper: RefCell::new(PathEscaper::new()),
        }
    }

    /// See [`PathEscaper::may_lose_entries`].
    pub(super) fn may_lose_entries(&self) -> bool {
        self.escaper.borrow().may_lose_entries()
    }

    /// Writes the buffer as far as the socket accepts it. The task is woken when it accepts more.
    pub(super) fn flush(&self, context: &mut Context<'_>) -> io::Result<()> {
        match self.wire.borrow_mut().poll_flush(context) {
            Poll::Ready(flushed) => flushed,
            Poll::Pending => Ok(()),
        }
    }
}

impl AsyncRead for &Batch<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (mut wire, mut escaper) = (self.wire.borrow_mut(), self.escaper.borrow_mut());
        // Usually all input passes, so it is read directly into the buffer of `h2`.
        if wire.input().is_empty() && !escaper.has_output() {
            let start = buffer.filled().len();
            ready!(wire.poll_read(context, buffer))?;
            let end = start + escaper.pass(&buffer.filled()[start..]);
            wire.input().extend_from_slice(&buffer.filled()[end..]);
            buffer.set_filled(end);
            if end > start || wire.input().is_empty() {
                return Poll::Ready(Ok(()));
            }
        }
        loop {
            let released = escaper.release(wire.input(), buffer.remaining());
            if !released.is_empty() || ready!(wire.poll_fill(context))? == 0 {
                buffer.put_slice(&released);
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl AsyncWrite for &Batch<'_> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut wire = self.wire.borrow_mut();
        if wire.queued() >= BUFFER_BYTES {
            ready!(wire.poll_flush(context))?;
        }
        let output = wire.output();
        let before = output.len();
        for part in parts {
            let space = BUFFER_BYTES - output.len();
            output.extend_from_slice(&part[..part.len().min(space)]);
        }
        Poll::Ready(Ok(output.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.wire.borrow_mut().poll_shutdown(context)
    }
}

//! Coalesces the pending output of an HTTP/2 connection into one write.
//!
//! h2 flushes after all but the smallest DATA frames, so a response takes two or three TLS records and as many packets. Such a flush
//! follows a vectored write with the payload as its second slice, and it is never h2's final flush (h2 0.4, `Streams::poll_complete`). It
//! is therefore deferred until the next flush.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// The maximum number of buffered bytes. This is two TLS records, at which size an extra write costs comparatively little.
const BUFFER_BYTES_MAX: usize = 32 << 10;
/// Extra capacity for the trailers that follow most DATA frames.
const TRAILERS_BYTES: usize = 64;

/// A stream wrapper for use under h2 only. Other protocols rely on every flush.
#[derive(Debug)]
pub struct Corked<S> {
    stream: S,
    buffer: BytesMut,
    /// Whether the last write was a DATA frame.
    defer_flush: bool,
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    /// Wraps `stream` with an empty buffer.
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            buffer: BytesMut::new(),
            defer_flush: false,
        }
    }

    fn poll_write_buffer(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.buffer))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.buffer.advance(written),
            }
        }
        self.buffer = BytesMut::new(); // free the buffer, because thousands of connections are idle
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        self.defer_flush = false;
        if self.buffer.len() + bytes > BUFFER_BYTES_MAX {
            ready!(self.poll_write_buffer(cx))?;
        }
        self.defer_flush = parts.len() > 1 && bytes <= BUFFER_BYTES_MAX;
        if self.buffer.is_empty() {
            if !self.defer_flush {
                return Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
            }
            self.buffer.reserve(bytes + TRAILERS_BYTES);
        }
        parts.iter().for_each(|part| self.buffer.extend_from_slice(part));
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.defer_flush) {
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_write_buffer(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_buffer(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<S: Connected> Connected for Corked<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.stream.connect_info()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Corked<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}

#[cfg(test)]
mod tests;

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
const HELD_BYTES_MAX: usize = 32 << 10;
/// Extra capacity for the trailers that follow most DATA frames.
const TRAILERS_BYTES: usize = 64;

/// A stream wrapper for use under h2 only. Other protocols rely on every flush.
#[derive(Debug)]
pub struct Corked<S> {
    stream: S,
    held: BytesMut,
    /// Whether the last write was a DATA frame.
    goes_on: bool,
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    /// Wraps `stream` with an empty buffer.
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            held: BytesMut::new(),
            goes_on: false,
        }
    }

    fn poll_release(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.held.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.held))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.held.advance(written),
            }
        }
        self.held = BytesMut::new(); // free the buffer, because thousands of connections are idle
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
        self.goes_on = false;
        if self.held.len() + bytes > HELD_BYTES_MAX {
            ready!(self.poll_release(cx))?;
        }
        self.goes_on = parts.len() > 1 && bytes <= HELD_BYTES_MAX;
        if self.held.is_empty() {
            if !self.goes_on {
                return Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
            }
            self.held.reserve(bytes + TRAILERS_BYTES);
        }
        parts.iter().for_each(|part| self.held.extend_from_slice(part));
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.goes_on) {
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_release(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_release(cx))?;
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

//! One write for all that a connection of HTTP/2 has to say at a time.
//!
//! h2 flushes behind each frame of data but the smallest, so that an answer is two or three records of TLS, and as many packets. Such a flush is
//! known by the write before it, which has the data as a second part, and is never h2's last (h2 0.4, `Streams::poll_complete`): it is put off
//! until the next.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// Held back at most; more is written as it comes. Two records of TLS: beside them a further write counts little.
const HELD_BYTES_MAX: usize = 32 << 10;
/// Room for the trailers that follow most data.
const TRAILERS_BYTES: usize = 64;

/// A stream below h2, and below nothing else: others mean every flush.
#[derive(Debug)]
pub struct Corked<S> {
    stream: S,
    held: BytesMut,
    /// The last write was a frame of data.
    goes_on: bool,
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    /// With nothing held.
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
        self.held = BytesMut::new(); // thousands of connections are silent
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

//! TCP connections with and without TLS.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};
use tokio_rustls::TlsStream;

/// How long a client may leave pending data unread.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection to a client or to a backend.
pub(crate) enum Socket {
    Plain(Transport),
    Tls(Box<TlsStream<Transport>>),
}

/// The TCP connection below a [`Socket`].
pub(crate) struct Transport {
    stream: TcpStream,
    /// Bytes that were read ahead, to find a PROXY protocol header or a TLS server name.
    read_ahead: Bytes,
    write_limit: WriteLimit,
}

/// The time limit for a write that blocks.
enum WriteLimit {
    /// The timeouts of the request apply.
    None,
    /// [`WRITE_TIMEOUT`] applies, and the last write did not block.
    Ready,
    Blocked(Pin<Box<Sleep>>),
}

impl Socket {
    /// Makes the connection fail if the peer does not acknowledge data within this time (tcp(7), `TCP_USER_TIMEOUT`).
    pub(crate) fn set_delivery_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        let transport = match self {
            Self::Plain(transport) => transport,
            Self::Tls(stream) => stream.get_ref().0,
        };
        SockRef::from(&transport.stream).set_tcp_user_timeout(timeout)
    }
}

impl Transport {
    /// Wraps the connection of a client. Reads return `read_ahead` first.
    pub(crate) fn client(stream: TcpStream, read_ahead: Bytes) -> Self {
        Self {
            stream,
            read_ahead,
            write_limit: WriteLimit::Ready,
        }
    }

    pub(crate) fn backend(stream: TcpStream) -> Self {
        Self {
            stream,
            read_ahead: Bytes::new(),
            write_limit: WriteLimit::None,
        }
    }
}

impl WriteLimit {
    /// Passes on the result of a write, or fails if writes have been blocked for too long.
    fn check(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        match (&mut *self, &written) {
            (Self::None, _) | (Self::Ready, Poll::Ready(_)) => {}
            (Self::Blocked(_), Poll::Ready(_)) => *self = Self::Ready,
            (Self::Ready, Poll::Pending) => {
                *self = Self::Blocked(Box::pin(sleep(WRITE_TIMEOUT)));
                return self.check(context, written);
            }
            (Self::Blocked(timer), Poll::Pending) => {
                ready!(timer.as_mut().poll(context));
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }
        written
    }
}

impl AsyncRead for Transport {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.read_ahead.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }
        let count = self.read_ahead.len().min(buffer.remaining());
        buffer.put_slice(&self.read_ahead[..count]);
        self.read_ahead.advance(count);
        if self.read_ahead.is_empty() {
            self.read_ahead = Bytes::new(); // frees the memory
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Transport {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.write_limit.check(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [bytes] = parts {
            return self.poll_write(context, bytes); // send(2) is cheaper than writev(2)
        }
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.write_limit.check(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(context, parts),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(context, parts),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(context),
            Self::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}

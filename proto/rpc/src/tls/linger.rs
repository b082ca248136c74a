//! Closes a client's TCP connection without losing the data in its send buffer.
//!
//! h2 closes an unused connection as soon as the kernel has accepted the last frame. If the server then sends a frame, such as a
//! WINDOW_UPDATE, the kernel resets the connection and discards the unsent data (RFC 1122, section 4.2.2.13). This truncates a request
//! that outlasts its response, as `Node.Carry` does after a half-close. The socket therefore stays open until the server closes its side.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;

/// How long the server has to read the remaining data and close its side.
const LINGER_TIMEOUT: Duration = Duration::from_secs(60);

/// A socket that lingers in a background task if it is dropped after a shutdown. Without a shutdown, it closes immediately.
pub(super) struct LingeringStream {
    stream: Option<TcpStream>,
    is_shut_down: bool,
}

impl LingeringStream {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self {
            stream: Some(stream),
            is_shut_down: false,
        }
    }

    fn stream(&mut self) -> Pin<&mut TcpStream> {
        Pin::new(self.stream.as_mut().expect("only `drop` takes the stream"))
    }
}

impl Drop for LingeringStream {
    fn drop(&mut self) {
        if self.is_shut_down
            && let Some(mut stream) = self.stream.take()
            && let Ok(runtime) = Handle::try_current()
        {
            // Every outcome closes the socket. The server detects and reports an incomplete request.
            runtime.spawn(async move {
                let mut sink = tokio::io::sink();
                tokio::time::timeout(LINGER_TIMEOUT, tokio::io::copy(&mut stream, &mut sink)).await
            });
        }
    }
}

impl AsyncRead for LingeringStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream().poll_read(cx, into)
    }
}

impl AsyncWrite for LingeringStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.stream().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.stream().poll_shutdown(cx))?;
        self.is_shut_down = true;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn unsent_data_survives_a_late_frame_from_the_server() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        let mut client = LingeringStream::new(client);
        // One partial write fills the send buffer, because the server is not reading yet.
        let sent = client.write(&vec![7; 16 << 20]).await.unwrap();
        client.shutdown().await.unwrap();
        drop(client);

        server.write_all(b"window update").await.unwrap();
        assert_eq!(server.read_to_end(&mut Vec::new()).await.unwrap(), sent);
    }
}

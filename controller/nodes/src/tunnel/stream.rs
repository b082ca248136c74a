//! Adapts the frames of a `Dial` call to a byte stream.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use rpc::v1::port_forward_input::Input;
use rpc::v1::port_forward_output::Output;
use rpc::v1::{CarryDown, CarryUp, PortForwardInput, PortForwardOutput, carry_down, carry_up};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_util::sync::PollSender;
use tonic::Status;

use crate::node_calls::Call;

/// The most bytes in one frame to the pod. With the call's queue, it bounds the memory of a connection.
const FRAME_BYTES_MAX: usize = 32 << 10;

/// A TCP connection to a pod. Dropping it cancels the call.
pub(super) struct PodStream {
    /// Declared first, because a call is cancelled only if this end is dropped before `down`.
    up: mpsc::Receiver<Result<CarryUp, Status>>,
    down: PollSender<CarryDown>,
    /// The unread rest of the last frame.
    received: Bytes,
    is_at_end: bool,
}

impl PodStream {
    pub(super) fn new(call: Call) -> Self {
        Self {
            up: call.up,
            down: PollSender::new(call.down),
            received: Bytes::new(),
            is_at_end: false,
        }
    }
}

impl AsyncRead for PodStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let stream = self.get_mut();
        while stream.received.is_empty() && !stream.is_at_end {
            let frame = match ready!(stream.up.poll_recv(cx)) {
                Some(Ok(frame)) => frame.frame,
                Some(Err(status)) => return Poll::Ready(Err(io::Error::other(status.message().to_owned()))),
                None => None,
            };
            match frame {
                Some(carry_up::Frame::PortForward(PortForwardOutput { output })) => match output {
                    Some(Output::Data(bytes)) => stream.received = bytes.into(),
                    Some(Output::Closed(_)) | None => stream.is_at_end = true,
                },
                _ => return Poll::Ready(Err(io::Error::other("the node ended the connection to the pod"))),
            }
        }
        let length = stream.received.len().min(buffer.remaining());
        buffer.put_slice(&stream.received.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PodStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let down = &mut self.get_mut().down;
        let closed = || io::Error::from(io::ErrorKind::BrokenPipe);
        ready!(down.poll_reserve(cx)).map_err(|_| closed())?;
        let length = bytes.len().min(FRAME_BYTES_MAX);
        let input = Some(Input::Data(bytes[..length].to_vec()));
        let frame = Some(carry_down::Frame::PortForward(PortForwardInput { input }));
        down.send_item(CarryDown { frame }).map_err(|_| closed())?;
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().down.close();
        Poll::Ready(Ok(()))
    }
}

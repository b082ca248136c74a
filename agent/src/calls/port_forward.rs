//! Port forwarding and tunnel connections: copies bytes between a client and a TCP port of a pod. Each direction closes independently.

use std::time::Duration;

use base::error_chain;
use proto::v1::Pod;
use rpc::v1::port_forward_input::Input;
use rpc::v1::port_forward_output::Output;
use rpc::v1::{Dialed, PortForwardClosed, PortForwardInput, PortForwardOutput, carry_down, carry_up};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Status;

use super::{CallAbort, FromClient, ToClient};
use crate::network::{NetworkError, connect_on_host};
use crate::pod::NodeContext;

/// Most bytes from the pod per frame.
const OUTPUT_BYTES: usize = 32 << 10;
/// The time limit for connecting to a pod's address. The pod is on this node, so a timeout means a full accept queue or a packet filter.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects and copies bytes until both directions are closed or the client disconnects.
pub(super) async fn run(
    node: &NodeContext,
    pod: &Pod,
    port: u32,
    up: &ToClient,
    down: &mut FromClient,
) -> Result<(), CallAbort> {
    let stream = connect(node, pod, parse_port(port)?).await?;
    forward(stream, up, down).await
}

/// Like [`run`], but connects from the node to the pod's address, as a probe does. A program that listens only on a loopback address of the
/// pod or the node is therefore unreachable.
pub(super) async fn dial(
    node: &NodeContext,
    pod: &Pod,
    port: u32,
    up: &ToClient,
    down: &mut FromClient,
) -> Result<(), CallAbort> {
    let port = parse_port(port)?;
    let uid = pod.metadata.as_ref().map_or("", |meta| &meta.uid);
    let address = match pod.spec.as_ref().is_some_and(|spec| spec.host_network) {
        true => Some(node.settings.local_address()),
        false => match node.network().await {
            Some(network) => network.attached_address(uid).await,
            None => None,
        },
    };
    let address = address.ok_or_else(|| Status::unavailable("the pod has no network: it is not running"))?;
    let connecting = tokio::time::timeout(DIAL_TIMEOUT, TcpStream::connect((address, port)));
    let connected = connecting
        .await
        .unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
    let stream =
        connected.map_err(|error| Status::unavailable(format!("dial tcp {address}:{port}: {error}")))?;
    up.send(carry_up::Frame::Dialed(Dialed {})).await?;
    forward(stream, up, down).await
}

fn parse_port(port: u32) -> Result<u16, Status> {
    let port = u16::try_from(port).ok().filter(|port| *port > 0);
    port.ok_or_else(|| Status::invalid_argument("a port is a number from 1 to 65535"))
}

async fn forward(mut stream: TcpStream, up: &ToClient, down: &mut FromClient) -> Result<(), CallAbort> {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "failed to set TCP_NODELAY on a forwarded connection");
    }
    let (from, to) = stream.split();
    tokio::select! {
        done = copy_bidirectional(from, to, up, down) => done,
        () = up.closed() => Err(CallAbort::Disconnected),
    }
}

async fn connect(node: &NodeContext, pod: &Pod, port: u16) -> Result<TcpStream, Status> {
    let refused = |error: NetworkError| Status::unavailable(error_chain(&error));
    if pod.spec.as_ref().is_some_and(|spec| spec.host_network) {
        return connect_on_host(node.settings.local_address(), port)
            .await
            .map_err(refused);
    }
    let uid = pod.metadata.as_ref().map_or("", |meta| &meta.uid);
    let connected = match node.network().await {
        Some(network) => network.connect(uid, port).await.map_err(refused)?,
        None => None,
    };
    connected.ok_or_else(|| Status::unavailable("the pod has no network: it is not running"))
}

async fn copy_bidirectional(
    from: impl AsyncRead + Unpin,
    to: impl AsyncWrite + Unpin,
    up: &ToClient,
    down: &mut FromClient,
) -> Result<(), CallAbort> {
    let mut receiving = std::pin::pin!(copy_to_client(from, up));
    let mut sending = std::pin::pin!(copy_to_pod(to, down));
    tokio::select! {
        received = &mut receiving => {
            received?;
            match sending.await {
                // The pod has finished sending, so its refusal of further input is no failure.
                Err(CallAbort::Failed(_)) => Ok(()),
                sent => sent,
            }
        }
        sent = &mut sending => {
            sent?;
            receiving.await
        }
    }
}

/// Copies from the pod to the client.
async fn copy_to_client(mut from: impl AsyncRead + Unpin, up: &ToClient) -> Result<(), CallAbort> {
    let mut buffer = vec![0; OUTPUT_BYTES];
    loop {
        let length = from
            .read(&mut buffer)
            .await
            .map_err(|error| connection_error(&error))?;
        let output = match buffer.get(..length) {
            Some([]) | None => Output::Closed(PortForwardClosed {}),
            Some(bytes) => Output::Data(bytes.to_vec()),
        };
        let is_last = matches!(output, Output::Closed(_));
        let frame = PortForwardOutput { output: Some(output) };
        up.send(carry_up::Frame::PortForward(frame)).await?;
        if is_last {
            return Ok(());
        }
    }
}

/// Copies from the client to the pod, and then shuts down the write half.
async fn copy_to_pod(mut to: impl AsyncWrite + Unpin, down: &mut FromClient) -> Result<(), CallAbort> {
    while let Some(frame) = down.next().await? {
        let carry_down::Frame::PortForward(PortForwardInput { input }) = frame else {
            return Err(Status::invalid_argument("unexpected frame type in a port-forward call").into());
        };
        if let Some(Input::Data(bytes)) = input {
            to.write_all(&bytes)
                .await
                .map_err(|error| connection_error(&error))?;
        }
    }
    to.shutdown()
        .await
        .map_err(|error| connection_error(&error).into())
}

fn connection_error(error: &std::io::Error) -> Status {
    Status::aborted(format!("the process in the pod closed the connection: {error}"))
}

//! The protocol between agent and proxy, on a Unix socket. A connection begins with a one-byte greeting. Length-prefixed messages
//! follow, and the proxy acknowledges each with one byte after it has applied the message. Between messages, the agent may
//! request a report, which the proxy sends with a length prefix too.
//!
//! Greetings and messages must stay compatible: a new agent updates the proxy of an older version until it takes over the ports.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use proto::Message;
use rpc::v1::{Desired, ProxyReport};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;

/// The environment variable with the directory in which the proxy buffers request bodies.
pub const SPOOL_VARIABLE: &str = "INGRESS_SPOOL_DIRECTORY";
/// The size limit of a message. It fits all Ingresses, Services and certificates of a large cluster.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// The acknowledgement of a message.
const ACK: u8 = b'.';
/// The length prefix that requests a report. A proxy before schema level 19 closes the connection when it receives this.
const REPORT: u32 = u32::MAX;
/// The number of listening sockets in a handover: HTTP and HTTPS.
const PORTS: usize = 2;

/// The first byte of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Greeting {
    /// Serve the attached listening sockets.
    Serve,
    /// Keep serving the current sockets.
    Continue,
    /// Return the listening sockets, and exit after the last connection.
    HandOver,
}

/// A request of the agent, after the greeting.
#[derive(Debug)]
pub enum Request {
    /// Apply this message, then call [`acknowledge`].
    Update(Box<Desired>),
    /// Call [`send_report`].
    Report,
}

impl Greeting {
    fn to_byte(self) -> u8 {
        match self {
            Self::Serve => b's',
            Self::Continue => b'g',
            Self::HandOver => b'h',
        }
    }

    fn from_byte(byte: u8) -> io::Result<Self> {
        let all = [Self::Serve, Self::Continue, Self::HandOver];
        let found = all.into_iter().find(|greeting| greeting.to_byte() == byte);
        found.ok_or_else(|| io::Error::other("unknown greeting; the peer may run another version"))
    }
}

/// Sends a greeting, with `ports` attached as file descriptors.
pub async fn send_greeting(
    stream: &UnixStream,
    greeting: Greeting,
    ports: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let byte = [greeting.to_byte()];
    let send = || match ports.is_empty() {
        true => sys::socket::send(stream.as_fd(), &byte),
        false => sys::socket::send_fds(stream.as_fd(), &byte, ports),
    };
    stream.async_io(Interest::WRITABLE, send).await
}

/// Receives a greeting and its attached sockets.
pub async fn receive_greeting(stream: &UnixStream) -> io::Result<(Greeting, Vec<OwnedFd>)> {
    let mut byte = [0];
    let receive = || sys::socket::recv_fds(stream.as_fd(), &mut byte);
    let (count, ports) = stream.async_io(Interest::READABLE, receive).await?;
    if count == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok((Greeting::from_byte(byte[0])?, ports))
}

/// Returns the sockets for HTTP and HTTPS, in this order.
pub fn listener_pair(ports: Vec<OwnedFd>) -> io::Result<[OwnedFd; PORTS]> {
    <[OwnedFd; PORTS]>::try_from(ports)
        .map_err(|_| io::Error::other("the handover did not contain exactly two sockets"))
}

/// Sends a message, and waits for its acknowledgement.
pub async fn send_message(stream: &mut UnixStream, message: &Desired) -> io::Result<()> {
    write_frame(
        stream,
        "Ingresses, routes, their Services and certificates",
        &message.encode_to_vec(),
    )
    .await?;
    stream.read_u8().await.map(drop)
}

/// Returns the metrics and log lines that the proxy has recorded since its previous report.
pub async fn request_report(stream: &mut UnixStream) -> io::Result<ProxyReport> {
    stream.write_u32(REPORT).await?;
    let length = stream.read_u32().await?;
    ProxyReport::decode(&read_frame(stream, length).await?[..]).map_err(io::Error::other)
}

/// Receives the next request. Returns `None` if the agent has closed the connection.
pub async fn receive_request(stream: &mut UnixStream) -> io::Result<Option<Request>> {
    let length = match stream.read_u32().await {
        Ok(REPORT) => return Ok(Some(Request::Report)),
        Ok(length) => length,
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    };
    let message = Desired::decode(&read_frame(stream, length).await?[..]).map_err(io::Error::other)?;
    Ok(Some(Request::Update(Box::new(message))))
}

/// Responds to [`Request::Report`].
pub async fn send_report(stream: &mut UnixStream, report: &ProxyReport) -> io::Result<()> {
    write_frame(stream, "metrics and log lines", &report.encode_to_vec()).await
}

/// Acknowledges a message that the proxy has applied.
pub async fn acknowledge(stream: &mut UnixStream) -> io::Result<()> {
    stream.write_u8(ACK).await
}

async fn write_frame(stream: &mut UnixStream, content: &str, bytes: &[u8]) -> io::Result<()> {
    let length = u32::try_from(bytes.len()).ok();
    let length = length.filter(|_| bytes.len() <= MESSAGE_BYTES_MAX);
    let length = length.ok_or_else(|| {
        io::Error::other(format!(
            "{content} total {} bytes, the limit is {MESSAGE_BYTES_MAX}",
            bytes.len()
        ))
    })?;
    stream.write_u32(length).await?;
    stream.write_all(bytes).await
}

async fn read_frame(stream: &mut UnixStream, length: u32) -> io::Result<Vec<u8>> {
    if length as usize > MESSAGE_BYTES_MAX {
        return Err(io::Error::other("a message exceeds the size limit"));
    }
    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

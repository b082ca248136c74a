//! The protocol between agent and proxy, on a Unix socket. A connection begins with a one-byte greeting. Length-prefixed messages
//! follow, and the proxy acknowledges each with one byte after it has applied the message. Between messages, the agent may
//! request a report, which the proxy sends with a length prefix too.
//!
//! Greetings and messages must stay compatible: a new agent updates the proxy of an older version until it takes over the ports.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use agent_process::frame;
use proto::Message;
use rpc::v1::{Desired, ProxyReport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// The environment variable with the directory in which the proxy buffers request bodies.
pub const SPOOL_VARIABLE: &str = "INGRESS_SPOOL_DIRECTORY";
/// The size limit of a message. It fits all Ingresses, Services and certificates of a large cluster.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// The acknowledgement of a message.
const ACK: u8 = b'.';
/// The length prefix that requests a report. A proxy before schema level 19 closes the connection when it receives this.
const REPORT: u32 = u32::MAX;

/// The first byte of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Greeting {
    /// Serve the attached listening sockets: HTTP, then HTTPS.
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
    frame::send_tag(stream, greeting.to_byte(), ports).await
}

/// Receives a greeting and its attached sockets.
pub async fn receive_greeting(stream: &UnixStream) -> io::Result<(Greeting, Vec<OwnedFd>)> {
    let (tag, ports) = frame::receive_tag(stream).await?;
    Ok((Greeting::from_byte(tag)?, ports))
}

/// Sends a message, and waits for its acknowledgement.
pub async fn send_message(stream: &mut UnixStream, message: &Desired) -> io::Result<()> {
    frame::send(stream, &message.encode_to_vec(), MESSAGE_BYTES_MAX).await?;
    stream.read_u8().await.map(drop)
}

/// Returns the metrics and log lines that the proxy has recorded since its previous report.
pub async fn request_report(stream: &mut UnixStream) -> io::Result<ProxyReport> {
    stream.write_u32(REPORT).await?;
    frame::receive(stream, MESSAGE_BYTES_MAX).await
}

/// Receives the next request. Returns `None` if the agent has closed the connection.
pub async fn receive_request(stream: &mut UnixStream) -> io::Result<Option<Request>> {
    let length = match frame::unless_closed(stream.read_u32().await)? {
        Some(REPORT) => return Ok(Some(Request::Report)),
        Some(length) => length,
        None => return Ok(None),
    };
    let message = Desired::decode(&frame::receive_body(stream, length, MESSAGE_BYTES_MAX).await?[..])?;
    Ok(Some(Request::Update(Box::new(message))))
}

/// Responds to [`Request::Report`].
pub async fn send_report(stream: &mut UnixStream, report: &ProxyReport) -> io::Result<()> {
    frame::send(stream, &report.encode_to_vec(), MESSAGE_BYTES_MAX).await
}

/// Acknowledges a message that the proxy has applied.
pub async fn acknowledge(stream: &mut UnixStream) -> io::Result<()> {
    stream.write_u8(ACK).await
}

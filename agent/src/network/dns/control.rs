//! The protocol between the agent and the DNS process, on a Unix socket.
//!
//! A request is one letter, which may carry descriptors, followed by a length and a body. The response is one byte, sent once the
//! request is in effect. Only [`Request::HandOver`] is ever exchanged between different versions, so it must not change.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use agent_process::frame;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use proto::Message;
use rpc::v1::{Desired, Item, ServiceView, item};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;

use super::DnsConfig;

const CONFIGURE: u8 = b'c';
const UPDATE: u8 = b'u';
const LISTEN: u8 = b'l';
const HAND_OVER: u8 = b'h';
const ACK: u8 = b'.';

/// An update is sent once it has this size, so that the first one does not hold a second copy of all Services in memory.
const UPDATE_BYTES: usize = 256 << 10;
/// Largest body: one Service with a million endpoints fits.
const BODY_BYTES_MAX: usize = 64 << 20;
/// The time limit for a response. A DNS process that takes longer is considered hung.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A request, as the DNS process receives it.
pub(super) enum Request {
    /// Sets the cluster's domain and address ranges. It is the first request to a new process.
    Configure(DnsConfig),
    /// Adds, replaces and removes Services.
    Update(Box<Desired>),
    /// Starts serving on these sockets.
    Listen(Vec<OwnedFd>),
    /// Requests copies of all sockets. The process keeps serving.
    HandOver,
}

/// Reads the next request. Returns `None` when the agent has disconnected.
pub(super) async fn receive(stream: &mut UnixStream) -> io::Result<Option<Request>> {
    let Some((opcode, sockets)) = frame::unless_closed(frame::receive_tag(stream).await)? else {
        return Ok(None);
    };
    let length = stream.read_u32().await?;
    let body = frame::receive_body(stream, length, BODY_BYTES_MAX).await?;
    let request = match opcode {
        CONFIGURE => Request::Configure(
            DnsConfig::parse(&String::from_utf8_lossy(&body))
                .ok_or_else(|| io::Error::other("invalid address ranges"))?,
        ),
        UPDATE => Request::Update(Box::new(Desired::decode(&body[..]).map_err(io::Error::other)?)),
        LISTEN => Request::Listen(sockets),
        HAND_OVER => Request::HandOver,
        other => return Err(io::Error::other(format!("unknown request {other:#x}"))),
    };
    Ok(Some(request))
}

/// Confirms the last request.
pub(super) async fn respond(stream: &UnixStream, sockets: &[OwnedFd]) -> io::Result<()> {
    frame::send_tag(stream, ACK, sockets).await
}

/// The agent's connection to a DNS process.
pub(super) struct Client {
    stream: UnixStream,
    /// The Services that the process has.
    sent: OrdMap<String, Arc<ServiceView>>,
}

impl Client {
    pub(super) fn new(stream: UnixStream) -> Self {
        Self {
            stream,
            sent: OrdMap::new(),
        }
    }

    pub(super) async fn configure(&mut self, config: &DnsConfig) -> io::Result<()> {
        self.call(CONFIGURE, config.to_string().as_bytes(), &[])
            .await
            .map(drop)
    }

    /// Sends the Services that differ from the last call.
    pub(super) async fn update(&mut self, services: &OrdMap<String, Arc<ServiceView>>) -> io::Result<()> {
        let changes = self.sent.diff(services).map(|change| match change {
            DiffItem::Add(key, view) | DiffItem::Update { new: (key, view), .. } => {
                (key.clone(), Some(Arc::clone(view)))
            }
            DiffItem::Remove(key, _) => (key.clone(), None),
        });
        let mut changes = changes.collect::<Vec<_>>().into_iter().peekable();
        while changes.peek().is_some() {
            let (mut update, mut bytes) = (Desired::default(), 0);
            while bytes < UPDATE_BYTES
                && let Some((key, view)) = changes.next()
            {
                bytes += key.len() + view.as_ref().map_or(0, |view| view.encoded_len());
                match view {
                    None => update.removed_items.push(key),
                    Some(view) => update.items.push(Item {
                        key,
                        item: Some(item::Item::Service(ServiceView::clone(&view))),
                        ..Item::default()
                    }),
                }
            }
            self.call(UPDATE, &update.encode_to_vec(), &[]).await?;
        }
        self.sent = services.clone();
        Ok(())
    }

    pub(super) async fn listen(&mut self, sockets: &[OwnedFd]) -> io::Result<()> {
        self.call(LISTEN, &[], sockets).await.map(drop)
    }

    /// Returns copies of the process's sockets.
    pub(super) async fn hand_over(&mut self) -> io::Result<Vec<OwnedFd>> {
        self.call(HAND_OVER, &[], &[]).await
    }

    /// Resolves when the process has exited. It never sends anything unrequested.
    pub(super) async fn closed(&self) -> io::Error {
        agent_process::disconnected(&self.stream).await;
        exited_error()
    }

    async fn call(&mut self, opcode: u8, body: &[u8], sockets: &[OwnedFd]) -> io::Result<Vec<OwnedFd>> {
        let exchange = async {
            frame::send_tag(&self.stream, opcode, sockets).await?;
            frame::send(&mut self.stream, body, BODY_BYTES_MAX).await?;
            let response = frame::unless_closed(frame::receive_tag(&self.stream).await)?;
            let (_, sockets) = response.ok_or_else(exited_error)?;
            Ok(sockets)
        };
        let done = tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await;
        done.map_err(|_| io::Error::other("the DNS process does not respond"))?
    }
}

fn exited_error() -> io::Error {
    io::Error::other("the DNS process has exited")
}

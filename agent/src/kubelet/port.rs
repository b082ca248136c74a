//! The kubelet's port. The agent accepts a connection and checks its source address, but reads nothing from it. It passes the connection
//! to the unprivileged server (`agent_metrics::server`), which it starts for the first client and stops when no client is left.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use agent_metrics::protocol::{self, REQUEST_BYTES_MAX, Request, Response};
use agent_metrics::render::{Endpoint, NOT_FOUND};
use agent_process::{Helper, RestartTimer, frame};
use daemon::connection_pool::{Limits, Pool, Slot, raise_backlog};
use http::StatusCode;
use rpc::v1::Peer;
use tokio::net::{TcpListener, UnixStream};
use tokio::process::Child;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Collector;
use super::access::AccessControl;
use crate::auth::controller_link::ControllerLink;
use crate::network::dns;
use crate::node::Node;

/// The connections in each pool; Prometheus has one for each endpoint. At a limit, the oldest connection of the busiest source is closed.
const CONNECTIONS_MAX: Limits = Limits {
    total: 64,
    per_source: 16,
};
/// The server is stopped after this time without a connection. It is longer than any usual scrape interval.
const SERVER_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// The pause before another attempt to listen on a port that is in use.
const LISTEN_RETRY: Duration = Duration::from_secs(5);
/// The pause after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The state of the port.
pub(crate) struct KubeletPort {
    node: Arc<Node>,
    peers: watch::Receiver<Vec<Peer>>,
    collector: Collector,
    access: Arc<AccessControl>,
    /// The connections before their first successful request, and after it.
    anonymous: Pool,
    authorized: Pool,
    connections: JoinSet<()>,
    server: Option<ServerProcess>,
    restarts: RestartTimer,
}

/// The unprivileged server.
struct ServerProcess {
    child: Child,
    control: UnixStream,
}

impl KubeletPort {
    pub(crate) fn new(
        node: Arc<Node>,
        link: Arc<ControllerLink>,
        peers: watch::Receiver<Vec<Peer>>,
        collector: Collector,
    ) -> Self {
        Self {
            node,
            peers,
            collector,
            access: Arc::new(AccessControl::new(link)),
            anonymous: Pool::new(CONNECTIONS_MAX),
            authorized: Pool::new(CONNECTIONS_MAX),
            connections: JoinSet::new(),
            server: None,
            restarts: RestartTimer::default(),
        }
    }

    /// Serves the port until the future is dropped. The port 0 disables it.
    pub(crate) async fn run(mut self, port: u16) {
        if port == 0 {
            return std::future::pending().await;
        }
        let listener = listen(port).await;
        self.node.kubelet_port.send_replace(port);
        loop {
            let is_idle = self.server.is_some() && self.connections.is_empty();
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((client, source)) => {
                        if let Err(cause) = self.admit(client, source.ip()) {
                            tracing::warn!(%cause, "failed to pass a connection to the metrics server");
                        }
                        // Lets evicted connections close before more are accepted.
                        tokio::task::yield_now().await;
                    }
                    Err(cause) => {
                        tracing::warn!(%cause, port, "failed to accept a connection");
                        sleep(ACCEPT_PAUSE).await;
                    }
                },
                Some(ended) = self.connections.join_next() => if let Err(cause) = ended {
                    tracing::error!(%cause, "the task of a connection to the kubelet's port failed");
                },
                Some(status) = async { Some(self.server.as_mut()?.child.wait().await) } => {
                    tracing::warn!(?status, "the metrics server exited; the next connection restarts it");
                    self.server = None;
                }
                () = sleep(SERVER_IDLE_TIMEOUT), if is_idle => {
                    if let Some(ServerProcess { child, control }) = self.server.take()
                        && let Err(cause) = agent_process::stop(child, control, Duration::ZERO).await
                    {
                        tracing::warn!(%cause, "failed to stop the metrics server");
                    }
                }
            }
        }
    }

    /// Passes a connection from a pod or a node to the server, and closes any other connection.
    fn admit(&mut self, client: tokio::net::TcpStream, source: IpAddr) -> io::Result<()> {
        if !self.is_in_cluster(source) && source != client.local_addr()?.ip() {
            tracing::debug!(%source, "closed a connection to the kubelet's port from outside the cluster");
            return Ok(());
        }
        if self.server.is_none() && self.restarts.try_start() {
            let directory = self.node.context.settings.run_dir.join("metrics");
            let (child, control) = Helper::new("metrics", Some(&directory)).spawn()?;
            tracing::info!(pid = child.id(), "started the metrics server");
            self.server = Some(ServerProcess { child, control });
        }
        let Some(server) = &self.server else {
            return Ok(());
        };
        let (client, (channel, servers_end)) = (client.into_std()?, UnixStream::pair()?);
        match frame::blocking::send_tag(&server.control, b'c', &[client.as_fd(), servers_end.as_fd()]) {
            // The server is behind by hundreds of connections, which only a flood causes.
            Err(cause) if cause.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            sent => sent?,
        }
        let connection = Connection {
            client,
            source,
            channel,
            collector: self.collector.clone(),
            access: self.access.clone(),
        };
        let slot = self.anonymous.enter(source);
        self.connections
            .spawn(connection.run(slot, self.authorized.clone()));
        Ok(())
    }

    /// A pod on another node has that node's address, because its traffic to a node is masqueraded.
    fn is_in_cluster(&self, source: IpAddr) -> bool {
        let IpAddr::V4(source) = source else {
            return false;
        };
        let context = &self.node.context;
        let pods = context
            .cluster
            .borrow()
            .as_ref()
            .map(|cluster| cluster.cluster_range);
        source.is_loopback()
            || source == context.address()
            || pods.is_some_and(|pods| pods.contains(&source))
            || self
                .peers
                .borrow()
                .iter()
                .any(|peer| peer.address.parse() == Ok(source))
    }
}

/// Waits until the port is free. The node works without it, and meanwhile reports the port 0.
async fn listen(port: u16) -> TcpListener {
    let mut is_logged = false;
    loop {
        match TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await {
            Ok(listener) => {
                raise_backlog(&listener);
                return listener;
            }
            Err(cause) if !std::mem::replace(&mut is_logged, true) => tracing::warn!(
                %cause,
                port,
                in_use_by = dns::tcp_port_owners(port).join(", "),
                "cannot serve the kubelet's metrics on this port; free it, or choose another with --kubelet-port"
            ),
            Err(_) => {}
        }
        sleep(LISTEN_RETRY).await;
    }
}

/// The agent's side of one client's connection.
struct Connection {
    /// A duplicate of the server's socket, with which the agent can close the connection.
    client: TcpStream,
    source: IpAddr,
    channel: UnixStream,
    collector: Collector,
    access: Arc<AccessControl>,
}

impl Connection {
    async fn run(mut self, slot: Slot, authorized: Pool) {
        let Err(cause) = self.serve(slot, authorized).await;
        if cause.kind() != io::ErrorKind::UnexpectedEof {
            tracing::debug!(%cause, source = %self.source, "closed a connection to the kubelet's port");
        }
        if let Err(cause) = self.client.shutdown(Shutdown::Both) {
            tracing::trace!(%cause, "the client had already closed its connection");
        }
    }

    /// Moves the connection to the pool `authorized` after its first successful request. All pods of another node share one source address,
    /// so any of them could otherwise evict Prometheus' connections.
    async fn serve(&mut self, mut slot: Slot, authorized: Pool) -> io::Result<Infallible> {
        unless_evicted(&slot, self.send_credentials()).await?;
        while !unless_evicted(&slot, self.answer_request()).await? {}
        slot = authorized.enter(self.source);
        loop {
            unless_evicted(&slot, self.answer_request()).await?;
        }
    }

    async fn send_credentials(&mut self) -> io::Result<()> {
        let credentials = self.access.credentials().await.map_err(|status| {
            tracing::warn!(
                cause = status.message(),
                "failed to get the serving certificate of the kubelet's port"
            );
            io::Error::other(status)
        })?;
        protocol::send(&mut self.channel, credentials).await
    }

    /// Returns whether the request was successful.
    async fn answer_request(&mut self) -> io::Result<bool> {
        let request: Request = frame::receive(&mut self.channel, REQUEST_BYTES_MAX).await?;
        let response = match Endpoint::parse(&request.target) {
            None => Response::error(StatusCode::NOT_FOUND, NOT_FOUND),
            Some(endpoint) => match self.access.authorize(request, endpoint.subresource()).await {
                Ok(()) => self.collector.respond(endpoint).await,
                Err(refusal) => refusal,
            },
        };
        let is_successful = response.status == u32::from(StatusCode::OK.as_u16());
        protocol::send(&mut self.channel, response).await?;
        Ok(is_successful)
    }
}

async fn unless_evicted<T>(slot: &Slot, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::select! {
        done = work => done,
        () = slot.evicted() => Err(io::Error::other("it was the oldest one at the limit of connections")),
    }
}

//! The ingress proxy: `bulkhead-agent ingress`.
//!
//! | file | job |
//! |---|---|
//! | `worker.rs` | runs the threads, and accepts connections |
//! | `client_limits.rs` | limits connections and requests per source address |
//! | `budget.rs` | limits memory across all threads |
//! | `connection.rs`, `proxy_protocol.rs`, `tls.rs` | complete the handshakes of a client connection |
//! | `http1.rs`, `http2.rs` | speak the two HTTP versions, to clients and to backends |
//! | `head.rs`, `message.rs`, `hop_by_hop.rs` | represent messages independently of the version; pure |
//! | `forward.rs`, `pump.rs` | forward one request and its response, with timeouts and retries |
//! | `routing.rs` | applies the agent's messages, and selects the rule and the pods for a request |
//! | `guards.rs`, `subrequest.rs` | enforce access rules and rate limits |
//! | `forwarded.rs`, `stamps.rs` | add header fields |
//! | `challenges.rs` | responds to ACME challenges |
//! | `pool.rs` | pools connections to backends |
//! | `net.rs` | sockets, buffers and timers |
//! | `reports.rs` | collects metrics and access logs for the agent |

mod budget;
mod challenges;
mod client_limits;
mod connection;
mod forward;
mod forwarded;
mod guards;
mod head;
mod hop_by_hop;
mod http1;
mod http2;
mod message;
mod net;
mod pool;
mod proxy_protocol;
mod pump;
mod reports;
mod routing;
mod stamps;
mod subrequest;
mod tls;
mod worker;

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_process::syscalls::{CONNECT, OPEN_FILES, Rule};
use agent_process::{Access, Confinement, Mount, frame};
use arc_swap::ArcSwap;
use daemon::open_files;
use nix::sys::socket::{Backlog, listen};
use rpc::v1::Desired;
use rustix::process::{Resource, getrlimit};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::protocol::{self, Greeting, Request};
use budget::Budget;
use client_limits::{Clients, Connection, Limits, SourceKind};
use forward::Spool;
use reports::Reports;
use routing::{Table, TableBuilder};
use tls::Terminator;
use worker::{Workers, spawn_worker};

/// Threads that serve clients.
const THREADS_MAX: usize = 8;
/// How long connections may drain after a handover or after the last Ingress is deleted. Then their clients must reconnect.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The proxy's uid and gid.
const USER: u32 = 65_520;
/// The only directory that the proxy sees. It is for the temporary files of request bodies.
const SPOOL: &str = "/spool";

/// The state that all threads share.
pub(crate) struct Server {
    table: Arc<ArcSwap<Table>>,
    tls: Terminator,
    /// The number of threads that serve clients.
    threads: usize,
    workers: Workers,
    reports: Reports,
    spool: Arc<Spool>,
    /// For the growth of HTTP/2 windows.
    window_budget: Budget,
    clients: Arc<Clients>,
    /// True while the proxy drains: it accepts no connections and closes the existing ones gracefully.
    draining: watch::Sender<bool>,
}

impl Server {
    fn new(limits: Limits, threads: usize, spool: Spool) -> io::Result<Arc<Self>> {
        let table: Arc<ArcSwap<Table>> = Arc::default();
        Ok(Arc::new(Self {
            tls: Terminator::new(table.clone())?,
            table,
            threads,
            workers: Workers::default(),
            reports: Reports::default(),
            spool: Arc::new(spool),
            window_budget: Budget::new(http2::WINDOW_GROWTH_BYTES_MAX),
            clients: Clients::new(limits),
            draining: watch::Sender::new(false),
        }))
    }

    /// Applies a message of the agent to all later requests.
    fn apply(&self, builder: &mut TableBuilder, message: Desired) {
        let removed = builder.apply(message);
        self.table.store(Arc::new(builder.table.clone()));
        self.workers.close_pools(removed);
    }

    /// Registers a connection from this address. Returns `None` if it must be closed.
    fn admit(&self, address: IpAddr) -> Option<Arc<Connection>> {
        let settings = &self.table.load().settings;
        let is_proxy =
            settings.trusted_proxies.contains(address) || settings.proxy_protocol.contains(address);
        let kind = if is_proxy {
            SourceKind::Proxy
        } else {
            SourceKind::Client
        };
        self.clients.admit(address, kind)
    }
}

/// Serves clients until a handover, or until no Ingress is left. Standard input is the listening control socket.
pub async fn serve() -> io::Result<()> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let agents = agent_process::control_listener()?;
    // Call listen(2) again, because `SO_PEERCRED` reports the process that called it last. A later agent uses that pid to check whether
    // this proxy runs the agent's own executable.
    listen(&agents, Backlog::MAXALLOWABLE)?;
    if let Err(cause) = open_files::raise_open_files() {
        tracing::warn!(%cause, "failed to raise the limit of open files");
    }
    let limits = Limits::new(getrlimit(Resource::Nofile).current);
    let spool = spool_directory();
    let spool = spool
        .as_ref()
        .map(|path| Mount::new(path, SPOOL, Access::ReadWrite));
    let confinement = Confinement {
        user: USER,
        capabilities: 0,
        mounts: spool.as_slice(),
        syscalls: &[
            CONNECT,
            OPEN_FILES,
            &[Rule::Allow("accept4 pwrite64 unlink unlinkat")],
        ],
        oom_score_adj: Some(0),
    };
    confinement.enter().map_err(io::Error::other)?;
    let server = Server::new(limits, threads.min(THREADS_MAX), Spool::new(SPOOL.into()))?;
    serve_control_socket(&server, &agents).await
}

/// Prepares the directory for temporary files. A full or read-only disk must not keep the proxy from serving other requests.
fn spool_directory() -> Option<PathBuf> {
    let directory = PathBuf::from(std::env::var_os(protocol::SPOOL_VARIABLE)?);
    let prepared = std::fs::create_dir_all(&directory)
        .and_then(|()| chown(&directory, None, Some(USER)))
        .and_then(|()| std::fs::set_permissions(&directory, PermissionsExt::from_mode(0o730)));
    if let Err(cause) = prepared {
        tracing::error!(%cause, ?directory, "failed to create the directory for request bodies; large chunked uploads will fail");
        return None;
    }
    Some(directory)
}

/// Accepts control connections, one at a time, and applies their messages.
async fn serve_control_socket(server: &Arc<Server>, agents: &UnixListener) -> io::Result<()> {
    let mut builder = TableBuilder::default();
    let mut ports: Option<[OwnedFd; 2]> = None;
    let mut serving = Vec::new();
    loop {
        let (mut agent, _) = agents.accept().await?;
        match protocol::receive_greeting(&agent).await {
            Ok((Greeting::Serve, given)) => ports = Some(frame::descriptor_pair(given)?),
            Ok((Greeting::Continue, _)) => {}
            Ok((Greeting::HandOver, _)) => {
                let given: Vec<_> = ports.iter().flatten().map(AsFd::as_fd).collect();
                protocol::send_greeting(&agent, Greeting::Serve, &given).await?;
                drop(ports);
                server.draining.send_replace(true);
                let drained = async {
                    server.draining.closed().await; // until then a thread may still accept a connection
                    server.clients.drained().await;
                };
                let ended = timeout(DRAIN_TIMEOUT, drained).await;
                if ended.is_err() {
                    tracing::info!("the drain timeout expired; closing the remaining connections");
                }
                return Ok(());
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read the greeting of the agent");
                if ports.is_none() {
                    return Ok(()); // otherwise the next agent would adopt a proxy without ports
                }
                continue;
            }
        }
        while let Some(request) = receive(&mut agent).await {
            let responded = match request {
                Request::Report => protocol::send_report(&mut agent, &server.reports.take()).await,
                Request::Update(message) => {
                    server.apply(&mut builder, *message);
                    // Clients wait in the listen queue until the first message: without it they would get 404 or the default certificate.
                    while let Some(ports) = ports.as_ref().filter(|_| serving.len() < server.threads) {
                        serving.push(spawn_worker(server, ports)?);
                    }
                    protocol::acknowledge(&mut agent).await
                }
            };
            if let Err(error) = responded {
                tracing::warn!(%error, "cannot respond to the agent");
                break;
            }
        }
        if ports.is_none() {
            return Ok(()); // the agent exited before it sent the ports
        }
    }
}

/// Returns the agent's next message, or `None` if the connection is closed or unusable.
async fn receive(agent: &mut UnixStream) -> Option<Request> {
    protocol::receive_request(agent).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read a message of the agent");
        None
    })
}

#[cfg(test)]
mod tests;

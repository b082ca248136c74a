//! The ingress proxy: `bulkhead-agent ingress`.
//!
//! | file | job |
//! |---|---|
//! | `table.rs` | applies the agent's messages; pure |
//! | `routes.rs`, `path.rs` | select the rule for a request; pure |
//! | `ranked.rs` | resolves conflicts between Ingresses by age; pure |
//! | `certificates.rs` | selects the certificate for a handshake |
//! | `client_limits.rs` | limits connections and requests per source address |
//! | `connection.rs` | serves one client connection |
//! | `forward.rs` | forwards one request and its response |
//! | `headers.rs`, `framing.rs` | translate header fields and message framing between HTTP versions; pure |
//! | `body.rs`, `replay.rs` | stream bodies, with timeouts and retries |
//! | `pool.rs` | pools connections to backends |

mod body;
mod certificates;
mod client_limits;
mod connection;
mod forward;
mod framing;
mod headers;
mod path;
mod pool;
mod ranked;
mod replay;
mod routes;
mod table;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener as StdUnixListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use arc_swap::ArcSwap;
use daemon::open_files;
use daemon::runtime_thread::RuntimeThread;
use nix::sys::socket::{Backlog, listen};
use rpc::v1::Desired;
use rustix::process::{Resource, getrlimit};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_rustls::TlsAcceptor;

use crate::protocol::{self, Greeting};
use client_limits::{Clients, Limits};
use pool::ConnectionPool;
use table::{Table, TableBuilder};

/// Log filters depend on this name, so it does not follow the module path.
const LOG_TARGET: &str = "agent::ingress::proxy";

/// Threads that serve clients.
const THREADS_MAX: usize = 8;
/// How long connections may drain after a handover or after the last Ingress is deleted. Then their clients must reconnect.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The proxy's uid and gid. Neither Debian nor systemd assigns this number ("Users, Groups, UIDs and GIDs on systemd Systems").
const USER: u32 = 65_520;

/// A failure that stops the proxy.
#[derive(Debug, thiserror::Error)]
#[error("failed to {action}")]
pub struct ServeError {
    action: &'static str,
    source: io::Error,
}

fn failed(action: &'static str) -> impl FnOnce(io::Error) -> ServeError {
    move |source| ServeError { action, source }
}

/// The state that all connections share.
struct Server {
    table: Arc<ArcSwap<Table>>,
    pool: Arc<ConnectionPool>,
    tls: TlsAcceptor,
    /// The round-robin counter.
    round_robin: AtomicUsize,
    clients: Arc<Clients>,
    /// True while the proxy drains: it accepts no connections and closes the existing ones gracefully.
    draining: watch::Sender<bool>,
}

impl Server {
    fn new(limits: Limits) -> io::Result<Arc<Self>> {
        let table: Arc<ArcSwap<Table>> = Arc::default();
        let tls = certificates::server_config(table.clone()).map_err(io::Error::other)?;
        Ok(Arc::new(Self {
            table,
            pool: Arc::default(),
            tls: TlsAcceptor::from(Arc::new(tls)),
            round_robin: AtomicUsize::new(0),
            clients: Clients::new(limits),
            draining: watch::Sender::new(false),
        }))
    }

    /// Applies a message of the agent to all later requests.
    fn apply(&self, builder: &mut TableBuilder, message: Desired) {
        let removed = builder.apply(message);
        self.table.store(Arc::new(builder.table.clone()));
        self.pool.close(&removed);
    }

    /// Closes idle backend connections. It does not return.
    async fn expire_connections(&self) {
        let mut ticks = interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.pool.expire();
        }
    }
}

/// Serves clients until a handover, or until no Ingress is left. Standard input is the listening control socket.
/// `directory` becomes the root directory of the process.
pub async fn serve(directory: &Path) -> Result<(), ServeError> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let agents = io::stdin().as_fd().try_clone_to_owned();
    let agents = StdUnixListener::from(agents.map_err(failed("open the control socket"))?);
    agents
        .set_nonblocking(true)
        .map_err(failed("open the control socket"))?;
    // Call listen(2) again, because `SO_PEERCRED` reports the process that called it last. A later agent uses that pid to check whether
    // this proxy runs the agent's own executable.
    listen(&agents, Backlog::MAXALLOWABLE)
        .map_err(|errno| failed("listen on the control socket")(errno.into()))?;
    if let Err(cause) = open_files::raise_open_files() {
        tracing::warn!(target: LOG_TARGET, %cause, "failed to raise the limit of open files");
    }
    // The proxy must not inherit the agent's protection from the OOM killer. The agent restarts it.
    if let Err(cause) = std::fs::write("/proc/self/oom_score_adj", "0") {
        tracing::warn!(target: LOG_TARGET, %cause, "failed to reset oom_score_adj; the OOM killer will prefer pods to the proxy");
    }
    drop_privileges(directory).map_err(failed("drop privileges"))?;
    let server =
        Server::new(Limits::new(getrlimit(Resource::Nofile).current)).map_err(failed("set up TLS"))?;
    let agents = UnixListener::from_std(agents).map_err(failed("listen on the control socket"))?;
    tokio::select! {
        served = serve_control_socket(&server, &agents, threads.min(THREADS_MAX)) => served.map_err(failed("serve Ingresses")),
        () = server.expire_connections() => Ok(()),
    }
}

/// Drops all privileges. Call it before any thread starts: these system calls affect only the calling thread.
fn drop_privileges(directory: &Path) -> io::Result<()> {
    nix::unistd::chroot(directory)?;
    nix::unistd::chdir("/")?;
    sys::cred::setgroups(&[])?;
    sys::cred::setgid(USER)?;
    sys::cred::setuid(USER)?; // also drops the capabilities
    sys::process::set_no_new_privs()?;
    sys::process::set_dumpable(false) // its memory contains private keys
}

/// Accepts control connections, one at a time, and applies their messages.
async fn serve_control_socket(server: &Arc<Server>, agents: &UnixListener, threads: usize) -> io::Result<()> {
    let mut builder = TableBuilder::default();
    let mut ports: Option<[OwnedFd; 2]> = None;
    let mut serving = Vec::new();
    loop {
        let (mut agent, _) = agents.accept().await?;
        match protocol::receive_greeting(&agent).await {
            Ok((Greeting::Serve, given)) => ports = Some(protocol::listener_pair(given)?),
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
                    tracing::info!(target: LOG_TARGET, "the drain timeout expired; closing the remaining connections");
                }
                return Ok(());
            }
            Err(error) => {
                tracing::warn!(target: LOG_TARGET, %error, "cannot read the greeting of the agent");
                if ports.is_none() {
                    return Ok(()); // otherwise the next agent would adopt a proxy without ports
                }
                continue;
            }
        }
        while let Some(message) = receive(&mut agent).await {
            server.apply(&mut builder, message);
            // Clients wait in the listen queue until the first message: without it they would get 404 or the default certificate.
            if let Some(ports) = &ports {
                while serving.len() < threads {
                    serving.push(spawn_worker(server, ports)?);
                }
            }
            if let Err(error) = protocol::acknowledge(&mut agent).await {
                tracing::warn!(target: LOG_TARGET, %error, "cannot acknowledge a message of the agent");
                break;
            }
        }
        if ports.is_none() {
            return Ok(()); // the agent exited before it sent the ports
        }
    }
}

/// Returns the agent's next message, or `None` if the connection is closed or unusable.
async fn receive(agent: &mut UnixStream) -> Option<Desired> {
    protocol::receive_message(agent).await.unwrap_or_else(|error| {
        tracing::warn!(target: LOG_TARGET, %error, "cannot read a message of the agent");
        None
    })
}

/// Starts a thread that accepts connections on both ports.
fn spawn_worker(server: &Arc<Server>, ports: &[OwnedFd; 2]) -> io::Result<RuntimeThread> {
    let port = |port: &OwnedFd| port.try_clone().map(std::net::TcpListener::from);
    let (plain, secure) = (port(&ports[0])?, port(&ports[1])?);
    let server = server.clone();
    RuntimeThread::start("visitors", move || async move {
        match (TcpListener::from_std(plain), TcpListener::from_std(secure)) {
            (Ok(plain), Ok(secure)) => {
                tokio::join!(
                    server.accept_connections(plain, false),
                    server.accept_connections(secure, true)
                );
                std::future::pending::<()>().await; // the thread's connections keep running
            }
            (Err(error), _) | (_, Err(error)) => {
                tracing::error!(target: LOG_TARGET, %error, "cannot accept connections on an ingress port")
            }
        }
    })
}

#[cfg(test)]
mod tests;

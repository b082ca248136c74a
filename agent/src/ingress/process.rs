//! Starts, adopts and replaces the proxy process.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::PathBuf;
use std::time::Duration;

use agent_ingress::protocol::{self, Greeting};
use agent_process::{Helper, frame};
use model::kinds::ingress::PORTS;
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, bind, listen, setsockopt, socket, sockopt,
};
use rpc::v1::{Desired, ProxyReport};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::network::dns;

/// The name of the proxy's control socket in its directory.
const SOCKET: &str = "socket";
/// The time limit for a handover of the ports. A working proxy responds immediately.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// The directories of the proxy.
pub(super) struct Directories {
    /// For its control socket.
    pub(super) control: PathBuf,
    /// For request bodies. It is on a disk, unlike `control`.
    pub(super) spool: PathBuf,
}

/// A control connection to the proxy.
pub(super) struct ProxyProcess {
    stream: UnixStream,
    is_outdated: bool,
}

impl ProxyProcess {
    /// Adopts the running proxy, of any version, or starts one.
    pub(super) async fn adopt_or_start(directories: &Directories) -> io::Result<Self> {
        let Ok(stream) = UnixStream::connect(directories.control.join(SOCKET)).await else {
            return Self::start_with_ports(
                directories,
                [listen_on_port(PORTS[0])?, listen_on_port(PORTS[1])?],
            )
            .await;
        };
        let is_outdated = !runs_same_executable(&stream)?;
        protocol::send_greeting(&stream, Greeting::Continue, &[]).await?;
        Ok(Self { stream, is_outdated })
    }

    /// Returns whether the proxy runs another executable than this agent.
    pub(super) fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Starts a new proxy with the ports of this one. The new proxy has no routes and no certificates.
    pub(super) async fn replace(self, directories: &Directories) -> io::Result<Self> {
        drop(self); // the proxy reads one connection at a time
        let stream = UnixStream::connect(directories.control.join(SOCKET)).await?;
        Self::start_with_ports(directories, hand_over(&stream).await?).await
    }

    async fn start_with_ports(directories: &Directories, ports: [OwnedFd; 2]) -> io::Result<Self> {
        let stream = start(directories).await?;
        protocol::send_greeting(&stream, Greeting::Serve, &[ports[0].as_fd(), ports[1].as_fd()]).await?;
        Ok(Self {
            stream,
            is_outdated: false,
        })
    }

    /// Makes a running proxy close its ports and exit after its last connection.
    pub(super) async fn stop(directories: &Directories) -> io::Result<()> {
        if let Ok(stream) = UnixStream::connect(directories.control.join(SOCKET)).await {
            hand_over(&stream).await?;
            fs::remove_file(directories.control.join(SOCKET))?;
        }
        Ok(())
    }

    /// Sends a message, and returns when the proxy has applied it.
    pub(super) async fn send(&mut self, message: &Desired) -> io::Result<()> {
        protocol::send_message(&mut self.stream, message).await
    }

    /// Returns the proxy's new metrics and log lines. An outdated proxy may not support this.
    pub(super) async fn report(&mut self) -> io::Result<ProxyReport> {
        protocol::request_report(&mut self.stream).await
    }

    /// Returns when the proxy has exited.
    pub(super) async fn exited(&self) {
        agent_process::disconnected(&self.stream).await;
    }
}

async fn hand_over(stream: &UnixStream) -> io::Result<[OwnedFd; 2]> {
    let given = async {
        protocol::send_greeting(stream, Greeting::HandOver, &[]).await?;
        let (_, ports) = protocol::receive_greeting(stream).await?;
        frame::descriptor_pair(ports)
    };
    let given = timeout(HANDOVER_TIMEOUT, given).await;
    given.map_err(|_| io::Error::other("timed out waiting for the ingress proxy to hand over its ports"))?
}

/// Returns whether the proxy runs the same executable file as this agent.
///
/// The peer's pid is that of the last process that called `listen` (unix(7), `SO_PEERCRED`), so the proxy repeats that call. A proxy of
/// schema level 15 does not repeat it, and the pid is then that of the exited agent that started the proxy.
fn runs_same_executable(stream: &UnixStream) -> io::Result<bool> {
    let file = |process: &str| {
        let file = fs::metadata(format!("/proc/{process}/exe"))?; // the running file, even if its path was replaced
        io::Result::Ok((file.dev(), file.ino()))
    };
    match stream.peer_cred()?.pid() {
        // A proxy that has just exited counts as another version.
        Some(pid) => Ok(file(&pid.to_string()).ok() == Some(file("self")?)),
        None => Ok(false),
    }
}

/// Starts a proxy that outlives the agent. The agent creates the control socket, because the proxy lacks the permission.
async fn start(directories: &Directories) -> io::Result<UnixStream> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&directories.control)?;
    let (child, stream) = Helper::new("ingress", Some(&directories.control))
        .env(protocol::SPOOL_VARIABLE, &directories.spool)
        .spawn_daemon(&directories.control.join(SOCKET))
        .await?;
    tracing::info!(pid = child.id(), "started the ingress proxy");
    Ok(stream)
}

/// Listens on a port on all addresses of the node.
fn listen_on_port(number: u16) -> io::Result<OwnedFd> {
    let opened = match bind_listener(SocketAddr::from((Ipv6Addr::UNSPECIFIED, number))) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            bind_listener(SocketAddr::from((Ipv4Addr::UNSPECIFIED, number))) // a machine without IPv6
        }
        opened => opened,
    };
    opened.map_err(|error| {
        if error.kind() != io::ErrorKind::AddrInUse {
            return io::Error::new(
                error.kind(),
                format!("failed to listen on port {number}: {error}"),
            );
        }
        let holders = dns::tcp_port_owners(number);
        let by = match holders.is_empty() {
            true => "another program".to_owned(),
            false => holders.join(", "),
        };
        let message = format!(
            "port {number} is in use by {by}; stop that program, or give the node the label bulkhead.io/ingress=false"
        );
        io::Error::new(error.kind(), message)
    })
}

fn bind_listener(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::Inet,
        SocketAddr::V6(_) => AddressFamily::Inet6,
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(family, SockType::Stream, flags, None)?;
    // Connections in TIME_WAIT must not block the port.
    setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    if address.is_ipv6() {
        setsockopt(&socket, sockopt::Ipv6V6Only, &false)?;
    }
    bind(socket.as_raw_fd(), &SockaddrStorage::from(address))?;
    listen(&socket, Backlog::MAXALLOWABLE)?;
    Ok(socket)
}

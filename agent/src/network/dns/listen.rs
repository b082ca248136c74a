//! Opens the DNS sockets. The agent does this, because the DNS process may not bind port 53.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrIn, SockaddrStorage, bind, getsockname, getsockopt,
    listen, setsockopt, socket, sockopt,
};

use super::sockets::SocketStore;
use super::{PORT, port_owner};

/// Size of the receive buffer: several thousand queries.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
/// Length of the accept queue.
const BACKLOG: i32 = 1_024;

/// The transport of a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

impl Transport {
    pub(super) fn from_socket(socket: &OwnedFd) -> io::Result<Self> {
        Ok(match getsockopt(socket, sockopt::SockType)? {
            SockType::Stream => Self::Tcp,
            _ => Self::Udp,
        })
    }
}

/// The sockets that a DNS process still lacks, each with the cause that was last logged.
pub(super) struct Listeners {
    missing: Vec<(SocketAddr, Transport, String)>,
}

impl Listeners {
    /// Starts with a UDP and a TCP socket missing for each of `addresses`, and closes the stored sockets of all other addresses.
    pub(super) fn new(addresses: &[IpAddr], sockets: &SocketStore) -> Self {
        let transports = [Transport::Udp, Transport::Tcp];
        let all = addresses
            .iter()
            .flat_map(|address| transports.map(|way| (SocketAddr::new(*address, PORT), way, String::new())));
        let missing: Vec<_> = all.collect();
        let names: Vec<String> = missing
            .iter()
            .map(|(address, way, _)| socket_name(*address, *way))
            .collect();
        sockets.retain(&names);
        Self { missing }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }

    /// Tries to open the missing sockets, and returns the ones that it opened.
    pub(super) fn open(&mut self, sockets: &SocketStore) -> Vec<OwnedFd> {
        let mut opened = Vec::new();
        for (address, way, logged) in std::mem::take(&mut self.missing) {
            let cause = match sockets.get_or_create(&socket_name(address, way), || bind_socket(address, way))
            {
                Ok(socket) => {
                    if !logged.is_empty() {
                        tracing::info!(%address, ?way, "DNS is now served on this address");
                    }
                    opened.push(socket);
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                    port_owner::describe_conflict(address, way)
                }
                Err(error) => error.to_string(),
            };
            if logged != cause {
                tracing::error!(%address, ?way, cause, "cannot serve DNS on this address; retrying");
            }
            self.missing.push((address, way, cause));
        }
        opened
    }
}

/// Adds a socket of the previous DNS process, unless systemd has already supplied it.
pub(super) fn adopt(sockets: &SocketStore, socket: OwnedFd) -> io::Result<()> {
    let address: SockaddrIn = getsockname(socket.as_raw_fd())?;
    let name = socket_name(SocketAddr::V4(address.into()), Transport::from_socket(&socket)?);
    sockets.get_or_create(&name, || Ok(socket)).map(drop)
}

/// Returns the name under which a socket is stored.
fn socket_name(address: SocketAddr, way: Transport) -> String {
    let way = match way {
        Transport::Udp => "udp",
        Transport::Tcp => "tcp",
    };
    format!("dns-{way}-{}", address.ip())
}

/// Binds a socket even if the address does not exist yet, because the bridge can be recreated at any time.
fn bind_socket(address: SocketAddr, way: Transport) -> io::Result<OwnedFd> {
    let kind = match way {
        Transport::Udp => SockType::Datagram,
        Transport::Tcp => SockType::Stream,
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Inet, kind, flags, None)?;
    setsockopt(&socket, sockopt::IpFreebind, &true)?;
    match way {
        Transport::Udp => setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES)
            .or_else(|_| setsockopt(&socket, sockopt::RcvBuf, &RECEIVE_BUFFER_BYTES))?,
        // Closed connections must not block the port.
        Transport::Tcp => setsockopt(&socket, sockopt::ReuseAddr, &true)?,
    }
    bind(socket.as_raw_fd(), &SockaddrStorage::from(address))?;
    if way == Transport::Tcp {
        listen(&socket, Backlog::new(BACKLOG)?)?;
    }
    Ok(socket)
}

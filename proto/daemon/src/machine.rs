//! Detects the machine's name and address, so that they need not be configured.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

/// Returns the host name in lower case, as required for names in a cluster.
pub fn hostname() -> io::Result<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname")?;
    Ok(name.trim().to_lowercase())
}

/// Returns the source address for packets to `peer` (HOST:PORT). Connecting a UDP socket only looks up the route and sends nothing.
pub fn address_toward(peer: &str) -> io::Result<IpAddr> {
    let mut failed = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for peer in std::net::ToSocketAddrs::to_socket_addrs(peer)? {
        match source_address(peer) {
            Ok(own) => return Ok(own),
            Err(cause) => failed = cause,
        }
    }
    Err(failed)
}

fn source_address(peer: SocketAddr) -> io::Result<IpAddr> {
    let any: SocketAddr = if peer.is_ipv4() {
        ([0; 4], 0).into()
    } else {
        ([0; 16], 0).into()
    };
    let socket = UdpSocket::bind(any)?;
    socket.connect(peer)?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_address_toward_loopback_is_loopback() {
        assert_eq!(
            address_toward("127.0.0.1:7443").unwrap(),
            IpAddr::from([127, 0, 0, 1])
        );
        assert!(address_toward("no port").is_err());
    }
}

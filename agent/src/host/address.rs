//! Detects the node's address if none is configured: the source address of packets to a controller, while the machine has it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use rpc::tls::CONNECT_TIMEOUT;
use tokio::net::TcpStream;

use crate::auth::controller_link::ControllerLink;

/// How often the agent checks that the machine still has the address. DHCP may assign another one with a new lease.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the source address for the first controller to which a route exists.
pub(crate) fn detect_source_address(endpoints: &[String]) -> Option<Ipv4Addr> {
    let mut found = endpoints.iter().filter_map(|endpoint| {
        let peer = host_port(endpoint);
        match daemon::machine::address_toward(peer) {
            Ok(IpAddr::V4(address)) if !address.is_unspecified() => Some(address),
            _ => None,
        }
    });
    found.next()
}

fn host_port(endpoint: &str) -> &str {
    endpoint.trim_start_matches("https://")
}

/// Returns the local address of a successful connection to a controller. A route is not enough: while one interface waits for its
/// next address, packets may leave through another interface that cannot reach a controller.
async fn connected_source_address(endpoints: &[String]) -> Option<Ipv4Addr> {
    for endpoint in endpoints {
        let connecting = TcpStream::connect(host_port(endpoint));
        if let Ok(Ok(stream)) = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await
            && let Ok(SocketAddr::V4(own)) = stream.local_addr()
        {
            return Some(*own.ip());
        }
    }
    None
}

/// Resolves with the new address when the machine has lost `address`.
pub(crate) async fn wait_for_change(link: &ControllerLink, address: Ipv4Addr) -> Ipv4Addr {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        // The address stays valid while the machine has it, even if the route to the controllers now uses another one.
        if !is_local(address)
            && let Some(other) = connected_source_address(&link.identity().endpoints).await
            && other != address
        {
            return other;
        }
    }
}

/// Whether the machine has this address (ip(7), EADDRNOTAVAIL).
fn is_local(address: Ipv4Addr) -> bool {
    let bound = UdpSocket::bind((address, 0));
    !matches!(bound, Err(cause) if cause.kind() == io::ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn only_assigned_addresses_are_local() {
        assert!(is_local(Ipv4Addr::LOCALHOST));
        // TEST-NET-1 (RFC 5737) is never assigned.
        assert!(!is_local(Ipv4Addr::new(192, 0, 2, 1)));
        let endpoints = ["no port", "https://127.0.0.1:7443"].map(str::to_owned);
        assert_eq!(detect_source_address(&endpoints), Some(Ipv4Addr::LOCALHOST));
    }

    #[tokio::test]
    async fn new_address_requires_a_reachable_controller() {
        let controller = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let at = controller.local_addr().unwrap();
        let endpoints = ["no port".to_owned(), format!("https://{at}")];
        assert_eq!(
            connected_source_address(&endpoints).await,
            Some(Ipv4Addr::LOCALHOST)
        );
        drop(controller);
        assert_eq!(detect_source_address(&endpoints), Some(Ipv4Addr::LOCALHOST));
        assert_eq!(connected_source_address(&endpoints).await, None);
    }
}

//! Detects the node's address if none is configured: the source address of packets to a controller, while the machine has it.
//! If the configured address is a translated one (NAT), it finds the machine's own address behind it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use rpc::tls::CONNECT_TIMEOUT;
use tokio::net::TcpStream;

use crate::auth::controller_link::ControllerLink;
use crate::network::{Nat, is_private};

/// How often the agent checks that the machine still has the address. DHCP may assign another one with a new lease.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The port for route lookups, which send no packet.
const DISCARD_PORT: u16 = 9;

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

/// Returns the machine's own address if `public` is on none of its interfaces, has a route, and may be a translated address.
pub(crate) fn detect_translation(public: Ipv4Addr, nat: Nat) -> Option<Ipv4Addr> {
    let local = local_address_for(public, nat).filter(|local| *local != public)?;
    tracing::warn!(
        %public,
        %local,
        "no interface has the node's address; assuming that NAT translates it to the local address"
    );
    Some(local)
}

/// Resolves with a new local address for the configured address `public`. That is `public` itself if its interface
/// came up after the agent. A node that has had `public` on an interface never switches to NAT while the agent runs.
pub(crate) async fn wait_for_translation_change(public: Ipv4Addr, local: Ipv4Addr, nat: Nat) -> Ipv4Addr {
    loop {
        match local_address_for(public, nat) {
            Some(now) if now == public && local == public => return std::future::pending().await,
            Some(now) if now != local && (now == public || !is_local(local)) => return now,
            _ => tokio::time::sleep(CHECK_INTERVAL).await,
        }
    }
}

/// The route to a translated address leads to the gateway that translates it, so the route's source is the address behind it.
fn local_address_for(public: Ipv4Addr, nat: Nat) -> Option<Ipv4Addr> {
    match is_local(public) {
        true => Some(public),
        false => detect_source_address(&[format!("{public}:{DISCARD_PORT}")])
            .filter(|local| nat == Nat::Declared || may_be_translated(public, *local)),
    }
}

/// NAT is assumed only from a public to a private address. A missing private address is usually that of a VPN that is down, and the
/// node's ports and unencrypted tunnels must not move to another network then.
fn may_be_translated(configured: Ipv4Addr, local: Ipv4Addr) -> bool {
    !is_private(configured) && is_private(local)
}

/// Whether the machine has this address (ip(7), EADDRNOTAVAIL). With `ip_nonlocal_bind`, binding succeeds and the route lookup fails.
fn is_local(address: Ipv4Addr) -> bool {
    let routed = UdpSocket::bind((address, 0)).and_then(|socket| socket.connect((address, DISCARD_PORT)));
    !matches!(
        routed.map_err(|cause| cause.kind()),
        Err(io::ErrorKind::AddrNotAvailable | io::ErrorKind::NetworkUnreachable)
    )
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

    #[test]
    fn missing_vpn_address_is_not_mistaken_for_nat() {
        for (configured, local, expected) in [
            ("203.0.113.7", "172.31.0.7", true),
            ("203.0.113.7", "198.51.100.7", false),
            ("10.8.0.2", "198.51.100.7", false),
            ("10.8.0.2", "172.31.0.7", false),
            ("100.127.0.2", "192.168.1.7", false),
        ] {
            let found = may_be_translated(configured.parse().unwrap(), local.parse().unwrap());
            assert_eq!(found, expected, "{configured} to {local}");
        }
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

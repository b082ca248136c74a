//! The port of a member's Kubernetes API.

use std::net::SocketAddr;

use proto::Feature;

/// The offset below the API port: 7443 gives Kubernetes' usual 6443. Members derive each other's ports from it.
const PORT_OFFSET: u16 = 1000;

/// Returns the Kubernetes port for an API port, or `None` if the API port is too low.
pub fn port(api: u16) -> Option<u16> {
    api.checked_sub(PORT_OFFSET).filter(|port| *port > 0)
}

/// Returns the address that pods use for the member whose API is at `address`.
pub(crate) fn address_for_pods(address: SocketAddr, level: u32) -> SocketAddr {
    match port(address.port()) {
        Some(port) if Feature::KubernetesPort.is_in(level) => SocketAddr::new(address.ip(), port),
        _ => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_use_the_kubernetes_port_from_its_schema_level() {
        let at = |port: u16| SocketAddr::from(([192, 0, 2, 1], port));
        assert_eq!(
            address_for_pods(at(7443), Feature::KubernetesPort.level()),
            at(6443)
        );
        assert_eq!(
            address_for_pods(at(7443), Feature::KubernetesPort.level() - 1),
            at(7443)
        );
        assert_eq!(
            address_for_pods(at(443), Feature::KubernetesPort.level()),
            at(443)
        );
    }
}

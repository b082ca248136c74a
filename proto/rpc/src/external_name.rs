//! The rules for an ExternalName Service behind an Ingress. Agents enforce them, and `ctl why` explains them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Instance metadata endpoints outside the link-local ranges: Alibaba Cloud, and Amazon EC2 over IPv6.
const METADATA: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
];

/// The Service that a name of the cluster's DNS refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterService<'a> {
    /// The namespace of the Service.
    pub namespace: &'a str,
    /// The name of the Service.
    pub name: &'a str,
    /// The hostname of one endpoint, if the name selects one.
    pub hostname: Option<&'a str>,
}

/// Parses `[HOSTNAME.]SERVICE.NAMESPACE.svc[.DOMAIN]`, given without a trailing dot.
pub fn cluster_service<'a>(name: &'a str, domain: &str) -> Option<ClusterService<'a>> {
    let relative = name.strip_suffix(domain.trim_end_matches('.'));
    let relative = relative.and_then(|name| name.strip_suffix('.')).unwrap_or(name);
    let mut labels = relative.strip_suffix(".svc")?.rsplitn(3, '.');
    Some(ClusterService {
        namespace: labels.next()?,
        name: labels.next()?,
        hostname: labels.next(),
    })
}

/// Returns whether the ingress proxy may connect to an address that an ExternalName resolves to.
///
/// The proxy runs in the node's network, and the author of the Service controls the DNS answer. Kubernetes refuses the same ranges
/// for endpoints (pkg/apis/core/validation, ValidateNonSpecialIP).
pub fn is_allowed(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_special = match address {
        // Linux routes 0.0.0.0 to the loopback interface.
        IpAddr::V4(address) => address.octets()[0] == 0 || address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unspecified() || address.is_unicast_link_local(),
    };
    !(is_special || address.is_loopback() || address.is_multicast() || METADATA.contains(&address))
}

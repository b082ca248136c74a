//! Selects the address ranges of a development cluster, which shares the machine's routes with other clusters and networks.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::layout::Layout;
pub(super) use crate::commands::dev::DEFAULT_SUBNET;
use crate::error::CtlError;

/// The prefix length of the subnet of controllers and nodes.
pub(super) const SUBNET_PREFIX: u8 = 24;
/// The prefix length of the cluster's pod CIDR.
pub(super) const PODS_PREFIX: u8 = 16;

/// The networks of a cluster. Its stored data contains these addresses, so they never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Addresses {
    /// The subnet of controllers and nodes.
    pub(super) subnet: Ipv4Addr,
    /// The pod CIDR.
    pub(super) pods: Ipv4Addr,
}

/// The destination of an existing route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ExistingRoute {
    pub(super) destination: Ipv4Addr,
    pub(super) prefix: u8,
    /// The interface of the route; `None` for a route that rejects packets.
    pub(super) link: Option<String>,
}

impl Addresses {
    /// Returns the addresses of an existing cluster. A cluster of an earlier version has no file: it uses `subnet` and the default pod CIDR.
    pub(super) fn load(layout: &Layout, subnet: Ipv4Addr) -> Result<Self, CtlError> {
        let path = layout.addresses_file();
        let failed = |source| CtlError::Io {
            what: format!("failed to read {}", path.display()),
            source,
        };
        let stored: Self = match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| failed(error.into()))?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(Self {
                    subnet,
                    pods: DEFAULT_POD_CIDR,
                });
            }
            Err(error) => return Err(failed(error)),
        };
        if subnet != stored.subnet && subnet.to_string() != DEFAULT_SUBNET {
            return Err(CtlError::rejected(format!(
                "cluster {} has the subnet {}; to change it, run `ctl dev down` first",
                layout.name, stored.subnet
            )));
        }
        Ok(stored)
    }

    pub(super) fn write(&self, layout: &Layout) -> Result<(), CtlError> {
        let path = layout.addresses_file();
        let bytes = serde_json::to_vec(self).map_err(|error| CtlError::rejected(error.to_string()))?;
        std::fs::write(&path, bytes).map_err(CtlError::io(format!("failed to write {}", path.display())))
    }
}

/// The preferred pod CIDR, which is also the controller's default.
const DEFAULT_POD_CIDR: Ipv4Addr = Ipv4Addr::new(10, 244, 0, 0);

/// Returns the controllers' address: the first address of the subnet.
pub(super) fn controller_address(subnet: Ipv4Addr) -> Ipv4Addr {
    Ipv4Addr::from_bits(subnet.to_bits() | 1)
}

/// Rejects a subnet that conflicts with an existing route.
pub(super) fn check_subnet_is_free(subnet: Ipv4Addr, routes: &[ExistingRoute]) -> Result<(), CtlError> {
    let Some(other) = conflicting_route(subnet, SUBNET_PREFIX, routes) else {
        return Ok(());
    };
    let by = other.link.as_deref().unwrap_or("a route");
    let mut others = (89..=127).map(|second| Ipv4Addr::new(10, second, 0, 0));
    let free = others.find(|subnet| conflicting_route(*subnet, SUBNET_PREFIX, routes).is_none());
    let advice = free.map(|free| format!(", such as {free}")).unwrap_or_default();
    Err(CtlError::rejected(format!(
        "{subnet}/{SUBNET_PREFIX} is in use on this machine by {by}; choose another subnet with --subnet{advice}"
    )))
}

/// Returns the free pod CIDRs for a new cluster, the default first.
pub(super) fn free_pod_cidrs(subnet: Ipv4Addr, routes: &[ExistingRoute]) -> impl Iterator<Item = Ipv4Addr> {
    let [first, usual, ..] = DEFAULT_POD_CIDR.octets();
    let own = [ExistingRoute {
        destination: subnet,
        prefix: SUBNET_PREFIX,
        link: None,
    }];
    (usual..=u8::MAX)
        .chain(128..usual)
        .map(move |second| Ipv4Addr::new(first, second, 0, 0))
        .filter(move |range| {
            [routes, &own]
                .iter()
                .all(|routes| conflicting_route(*range, PODS_PREFIX, routes).is_none())
        })
}

/// Returns a route that conflicts with a network. A route with a shorter prefix does not conflict, because the longer prefix wins.
pub(super) fn conflicting_route(
    network: Ipv4Addr,
    prefix: u8,
    routes: &[ExistingRoute],
) -> Option<&ExistingRoute> {
    let mask = u32::MAX << (32 - prefix);
    routes
        .iter()
        .find(|other| other.prefix >= prefix && (other.destination.to_bits() ^ network.to_bits()) & mask == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(to: [u8; 4], prefix: u8) -> ExistingRoute {
        ExistingRoute {
            destination: to.into(),
            prefix,
            link: Some("bhb-dev".to_owned()),
        }
    }

    #[test]
    fn second_cluster_avoids_the_ranges_of_the_first() {
        let subnet: Ipv4Addr = DEFAULT_SUBNET.parse().unwrap();
        let usual = [route([0, 0, 0, 0], 0), route([10, 0, 0, 0], 8)];
        check_subnet_is_free(subnet, &usual).unwrap();
        assert_eq!(free_pod_cidrs(subnet, &usual).next(), Some(DEFAULT_POD_CIDR));
        let of_first = [route([10, 89, 0, 0], 24), route([10, 244, 1, 0], 24)];
        let refused = check_subnet_is_free(subnet, &of_first).unwrap_err().to_string();
        assert!(
            refused.contains("bhb-dev") && refused.contains("10.90.0.0"),
            "{refused}"
        );
        let other = Ipv4Addr::new(10, 90, 0, 0);
        check_subnet_is_free(other, &of_first).unwrap();
        let next = Some(Ipv4Addr::new(10, 245, 0, 0));
        assert_eq!(free_pod_cidrs(other, &of_first).next(), next);
        // The pod CIDR also avoids the cluster's own subnet.
        assert_eq!(free_pod_cidrs(Ipv4Addr::new(10, 244, 9, 0), &[]).next(), next);
    }

    #[test]
    fn stored_addresses_are_reused_and_missing_ones_default() {
        let home = tempfile::tempdir().unwrap();
        let mut layout = Layout::new("two").unwrap();
        layout.data = home.path().to_owned();
        let (usual, other) = (DEFAULT_SUBNET.parse().unwrap(), Ipv4Addr::new(10, 90, 0, 0));
        assert_eq!(
            Addresses::load(&layout, other).unwrap(),
            Addresses {
                subnet: other,
                pods: DEFAULT_POD_CIDR
            }
        );
        let own = Addresses {
            subnet: other,
            pods: Ipv4Addr::new(10, 245, 0, 0),
        };
        own.write(&layout).unwrap();
        assert_eq!(Addresses::load(&layout, usual).unwrap(), own);
        assert_eq!(Addresses::load(&layout, other).unwrap(), own);
        Addresses::load(&layout, Ipv4Addr::new(10, 91, 0, 0)).unwrap_err();
    }
}

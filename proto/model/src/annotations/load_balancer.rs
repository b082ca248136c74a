//! The annotations with which a Service requests an address or an AddressPool. Those of MetalLB and kube-vip work too, so that manifests
//! need no change in a migration.

use proto::v1::Service;

/// The annotation that names the AddressPool of a Service.
pub const POOL: &str = "bulkhead.io/address-pool";

/// The annotations that name a pool, by precedence.
const POOL_KEYS: [&str; 3] = [
    POOL,
    "metallb.io/address-pool",
    "metallb.universe.tf/address-pool",
];
/// The annotations that replace the deprecated `spec.loadBalancerIP`, by precedence. Each lists one address per IP family.
const ADDRESS_KEYS: [&str; 3] = [
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
    "kube-vip.io/loadbalancerIPs",
];

/// The address and the pool that a Service requests, as written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AddressRequest<'a> {
    /// The address. It may be invalid if it comes from an annotation.
    pub address: Option<&'a str>,
    /// The name of the pool.
    pub pool: Option<&'a str>,
}

impl<'a> AddressRequest<'a> {
    /// Reads the request of a Service. `spec.loadBalancerIP` has precedence over the annotations, and IPv6 addresses are skipped.
    pub fn from_service(service: &'a Service) -> Self {
        let annotation = |keys: &[&str]| {
            let annotations = &service.metadata.as_ref()?.annotations;
            let values = keys.iter().filter_map(|key| annotations.get(*key));
            values.map(|value| value.trim()).find(|value| !value.is_empty())
        };
        let field = service.spec.as_ref().map(|spec| spec.load_balancer_ip.as_str());
        let listed = annotation(&ADDRESS_KEYS).map(|list| {
            let ipv4 = list.split(',').find(|address| !address.contains(':'));
            ipv4.unwrap_or(list).trim()
        });
        Self {
            address: field.filter(|address| !address.is_empty()).or(listed),
            pool: annotation(&POOL_KEYS),
        }
    }

    /// Whether the Service requests an address or a pool.
    pub fn is_explicit(self) -> bool {
        self.address.is_some() || self.pool.is_some()
    }
}

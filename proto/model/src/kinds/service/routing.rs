//! The label and the annotations that change how nodes route a Service.

use std::collections::BTreeMap;

use proto::v1::Service;

/// The label that hands a Service to another proxy, whatever its value (KEP-2447).
pub const PROXY_NAME: &str = "service.kubernetes.io/service-proxy-name";
/// The annotation whose value `Auto` enables topology aware routing (KEP-2433).
pub const TOPOLOGY_MODE: &str = "service.kubernetes.io/topology-mode";
/// The older name of [`TOPOLOGY_MODE`].
pub const TOPOLOGY_HINTS: &str = "service.kubernetes.io/topology-aware-hints";

/// The highest expected load of an endpoint, relative to an even distribution (k8s.io/endpointslice/topologycache, `overloadThreshold`).
const TOLERATED_LOAD_PERCENT: u64 = 120;

/// Whether another proxy implements the Service.
pub fn has_other_proxy(service: &Service) -> bool {
    service
        .metadata
        .as_ref()
        .is_some_and(|meta| meta.labels.contains_key(PROXY_NAME))
}

/// Whether the topology mode is `Auto`, which overrides `trafficDistribution`. The older annotation takes precedence
/// (k8s.io/endpointslice, `hintsEnabled`).
pub fn has_auto_topology(service: &Service) -> bool {
    let annotation = |key: &str| service.metadata.as_ref()?.annotations.get(key);
    let mode = annotation(TOPOLOGY_HINTS).or_else(|| annotation(TOPOLOGY_MODE));
    mode.is_some_and(|mode| mode == "Auto" || mode == "auto")
}

/// Whether traffic can stay in its zone without overloading an endpoint. The arguments have the zone of each node and of each ready endpoint.
///
/// Every node is assumed to send the same amount of traffic. Kubernetes weighs nodes by their CPUs, and lends endpoints to other zones.
pub fn zones_are_balanced<'a>(
    nodes: impl Iterator<Item = &'a str>,
    endpoints: impl Iterator<Item = &'a str>,
) -> bool {
    let (nodes, endpoints) = (count_by_zone(nodes), count_by_zone(endpoints));
    let (all_nodes, all_endpoints): (u64, u64) = (nodes.values().sum(), endpoints.values().sum());
    nodes.len() > 1
        && nodes.keys().eq(endpoints.keys())
        && nodes.values().zip(endpoints.values()).all(|(nodes, endpoints)| {
            nodes * all_endpoints * 100 <= endpoints * all_nodes * TOLERATED_LOAD_PERCENT
        })
}

fn count_by_zone<'a>(zones: impl Iterator<Item = &'a str>) -> BTreeMap<&'a str, u64> {
    let mut counts = BTreeMap::new();
    for zone in zones {
        *counts.entry(zone).or_default() += 1;
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_are_balanced_up_to_the_tolerated_load() {
        for (nodes, endpoints, expected) in [
            ("a,b", "a,b", true),
            ("a,a,b", "a,a,b", true),
            ("a,a,a,b,b", "a,b", true),
            ("a,b", "a,a,a,b,b", false),
            ("a,b,c", "a,b", false),
            ("a,b", "a,a,a,b,b,b,", false),
            ("a,a", "a,a", false),
        ] {
            let is_balanced = zones_are_balanced(nodes.split(','), endpoints.split(','));
            assert_eq!(is_balanced, expected, "{nodes} with {endpoints}");
        }
    }
}

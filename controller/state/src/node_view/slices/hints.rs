//! The `hints` of generated EndpointSlices. They show other proxies the preference that the nodes derive from a Service's item.

use model::Kind;
use model::kinds::endpoint_slice::ready_and_draining;
use model::kinds::service::{SAME_NODE, routing};
use proto::v1::{EndpointHints, ForNode, ForZone, Service, ServiceSpec};

use crate::kinds::services::manual_endpoints::EndpointGroup;
use crate::node_view::zones::zone;
use crate::store::State;

/// Sets the hints of the ready endpoints, if the Service prefers nearby endpoints.
pub(super) fn add(state: &State, service: &Service, spec: &ServiceSpec, groups: &mut [EndpointGroup]) {
    let is_auto = routing::has_auto_topology(service);
    if !is_auto && spec.traffic_distribution.is_empty() {
        return;
    }
    let endpoints = groups.iter_mut().flat_map(|group| &mut group.endpoints);
    let ready: Vec<_> = endpoints
        .filter(|endpoint| ready_and_draining(endpoint).0)
        .collect();
    let nodes = state.entries(Kind::Node, None, None);
    let nodes = nodes.filter_map(|(key, _)| zone(state.node(key.name())?).map(String::as_str));
    if is_auto && !routing::zones_are_balanced(nodes, ready.iter().map(|endpoint| endpoint.zone.as_str())) {
        return;
    }
    let prefers_node = !is_auto && spec.traffic_distribution == SAME_NODE;
    for endpoint in ready {
        let mut hints = EndpointHints::default();
        if !endpoint.zone.is_empty() {
            hints.for_zones.push(ForZone {
                name: endpoint.zone.clone(),
            });
        }
        if prefers_node && !endpoint.node_name.is_empty() {
            hints.for_nodes.push(ForNode {
                name: endpoint.node_name.clone(),
            });
        }
        endpoint.hints = (hints != EndpointHints::default()).then_some(hints);
    }
}

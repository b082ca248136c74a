//! Writes the addresses of a LoadBalancer Service to its status: all ready nodes, or with `externalTrafficPolicy: Local` only
//! the nodes that have an endpoint, because the other nodes drop its external traffic. It also starts a pending Service when its
//! ports are free.

use model::object;
use proto::v1::{LoadBalancerIngress, LoadBalancerStatus, Node, ObjectMeta, Service, ServiceStatus};
use state::State;
use state::key::ObjectKey;
use state::kinds::nodes::load_balancer_address;
use state::kinds::services::{holds_balancer_ports, is_local_balancer, waits_for_ports};
use state::node_view::endpoints::{as_service, serving_nodes};

use super::{ReconcileContext, ReconcileResult, set_status};

/// Most addresses in one status: enough for DNS records and external load balancers, and few enough that a node change does not
/// write long lists for thousands of Services.
pub(super) const ADDRESSES_MAX: usize = 100;
/// The `ipMode` for traffic that reaches the node with the listed address as its destination.
const IP_MODE_VIP: &str = "VIP";

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let Some(service) = view.state.records().get(key).and_then(as_service) else {
        return result;
    };
    if service
        .spec
        .as_ref()
        .is_some_and(|spec| !spec.load_balancer_class.is_empty())
    {
        return result; // another load balancer writes the status
    }
    if waits_for_ports(service) && view.state.blocked_port(service).is_none() {
        // Write the Service back unchanged: the state machine gives it the ports, unless another Service has just taken them.
        let seen = service
            .metadata
            .as_ref()
            .map_or("", |meta| &meta.resource_version);
        result.put(key, seen, object::from(service.clone()));
        return result;
    }
    let none = ServiceStatus::default();
    let there = service.status.as_ref().unwrap_or(&none);
    let wanted = load_balancer_addresses(view.state, key, service);
    let stored = there
        .load_balancer
        .as_ref()
        .map_or(&[][..], |stored| &stored.ingress);
    if stored == wanted {
        return result;
    }
    let meta = service.metadata.clone().unwrap_or_default();
    let service = Service {
        metadata: Some(ObjectMeta {
            name: meta.name,
            namespace: meta.namespace,
            uid: meta.uid,
            ..ObjectMeta::default()
        }),
        status: Some(ServiceStatus {
            load_balancer: Some(LoadBalancerStatus { ingress: wanted }),
            ..there.clone()
        }),
        ..Service::default()
    };
    result.add_operation(set_status(object::from(service), Vec::new()), Vec::new());
    result
}

fn load_balancer_addresses(state: &State, key: &ObjectKey, service: &Service) -> Vec<LoadBalancerIngress> {
    let Some(spec) = service.spec.as_ref().filter(|_| holds_balancer_ports(service)) else {
        return Vec::new();
    };
    let serving = is_local_balancer(service).then(|| serving_nodes(state, key, spec));
    let serves = |node: &&Node| match (&serving, &node.metadata) {
        (Some(serving), Some(meta)) => serving.contains(&meta.name),
        _ => true,
    };
    let ingress = state
        .nodes()
        .filter(serves)
        .filter_map(load_balancer_address)
        .map(|address| LoadBalancerIngress {
            ip: address.to_owned(),
            ip_mode: IP_MODE_VIP.to_owned(),
            ..LoadBalancerIngress::default()
        });
    ingress.take(ADDRESSES_MAX).collect()
}

//! Writes the external addresses of a LoadBalancer Service to its status.
//!
//! A Service with a pool address lists that address once a node has verified it. Another Service lists all ready nodes, or with
//! `externalTrafficPolicy: Local` only the nodes that have an endpoint, because the other nodes drop its external traffic. This reconciler
//! also starts a pending Service when its address or its ports are free.

mod announcer;
mod pool_triggers;

use model::kinds::service::{ANNOUNCED, has_system_class};
use model::object;
use proto::v1::{Condition, LoadBalancerIngress, LoadBalancerStatus, Node, Service, ServiceStatus};
use state::State;
use state::event::{EventSubject, PendingEvent};
use state::fields::conditions;
use state::key::ObjectKey;
use state::kinds::address_pools::Placement;
use state::kinds::nodes::load_balancer_address;
use state::kinds::services::{holds_balancer_ports, is_local_balancer, waits_for_ports};
use state::node_view::endpoints::{as_service, serving_nodes};

pub(crate) use pool_triggers::PoolTriggers;

use super::{ReconcileContext, ReconcileResult, set_status, status_metadata};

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
    let (Some(meta), Some(spec)) = (&service.metadata, &service.spec) else {
        return result;
    };
    let none = ServiceStatus::default();
    let stored = service.status.as_ref().unwrap_or(&none);
    let stored_condition = conditions::get(&stored.conditions, ANNOUNCED);
    if !spec.load_balancer_class.is_empty() && !has_system_class(spec) && stored_condition.is_none() {
        return result; // another load balancer writes the status
    }
    let placement = view.state.place_service(service);
    let are_ports_free = waits_for_ports(service) && view.state.blocked_port(service).is_none();
    if are_ports_free || !placement.is_recorded_in(service) {
        // Write the Service back unchanged: the state machine gives it the address or the ports, unless another Service has just taken them.
        result.put(key, &meta.resource_version, object::from(service.clone()));
        return result;
    }
    let (mut status, condition) = next_status(view.state, key, service, &placement);
    let is_new = condition.as_ref().map(summary) != stored_condition.map(summary);
    if !is_new && status.assignment == stored.assignment && addresses(&status) == addresses(stored) {
        return result;
    }
    let subject = EventSubject {
        key,
        uid: &meta.uid,
        version: &meta.resource_version,
        now: view.now,
    };
    let event = condition
        .as_ref()
        .filter(|_| is_new)
        .and_then(|condition| event(subject, condition));
    status.conditions.retain(|other| other.r#type != ANNOUNCED);
    status.conditions.extend(condition);
    let update = Service {
        metadata: Some(status_metadata(meta)),
        status: Some(status),
        ..Service::default()
    };
    result.add_operation(
        set_status(object::from(update), Vec::new()),
        Vec::from_iter(event),
    );
    result
}

/// Returns the status with its new addresses and assignment, and the condition `Announced` if the Service uses a pool.
fn next_status(
    state: &State,
    key: &ObjectKey,
    service: &Service,
    placement: &Placement,
) -> (ServiceStatus, Option<Condition>) {
    let mut status = service.status.clone().unwrap_or_default();
    let (ingress, condition) = match (placement, &mut status.assignment) {
        (Placement::Assigned { .. }, Some(assignment)) => {
            let condition;
            (*assignment, condition) = announcer::decide(state, key, service, assignment);
            let published = assignment.verified.then(|| entry(&assignment.address));
            (Vec::from_iter(published), Some(condition))
        }
        (Placement::Pending(cause), _) => {
            let condition = announcer::not_announced(cause.reason(), cause.to_string());
            (Vec::new(), Some(condition))
        }
        (Placement::Unpooled | Placement::Assigned { .. }, _) => (node_addresses(state, key, service), None),
    };
    status.load_balancer = Some(LoadBalancerStatus { ingress });
    (status, condition)
}

fn node_addresses(state: &State, key: &ObjectKey, service: &Service) -> Vec<LoadBalancerIngress> {
    let Some(spec) = service.spec.as_ref().filter(|_| holds_balancer_ports(service)) else {
        return Vec::new();
    };
    let serving = is_local_balancer(service).then(|| serving_nodes(state, key, spec));
    let serves = |node: &&Node| match (&serving, &node.metadata) {
        (Some(serving), Some(meta)) => serving.contains(&meta.name),
        _ => true,
    };
    let nodes = state.nodes().filter(serves).filter_map(load_balancer_address);
    nodes.map(entry).take(ADDRESSES_MAX).collect()
}

fn entry(address: &str) -> LoadBalancerIngress {
    LoadBalancerIngress {
        ip: address.to_owned(),
        ip_mode: IP_MODE_VIP.to_owned(),
        ..LoadBalancerIngress::default()
    }
}

fn addresses(status: &ServiceStatus) -> &[LoadBalancerIngress] {
    status
        .load_balancer
        .as_ref()
        .map_or(&[], |balancer| &balancer.ingress)
}

fn summary(condition: &Condition) -> [&str; 3] {
    [&condition.status, &condition.reason, &condition.message]
}

fn event(subject: EventSubject<'_>, condition: &Condition) -> Option<PendingEvent> {
    let (reason, message) = (condition.reason.as_str(), condition.message.clone());
    match condition.status.as_str() {
        "True" => Some(subject.normal(reason, message)),
        _ => (reason != announcer::PROBING).then(|| subject.warning(reason, message)),
    }
}

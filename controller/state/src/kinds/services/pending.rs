//! LoadBalancer Services that wait for ports of the nodes.
//!
//! Kubernetes accepts a Service that its load balancer cannot serve, and leaves it pending. Here such a Service has
//! `status.waitsForPorts`: it holds none of its own ports, and the nodes serve only its cluster IP and node ports. Each write of the Service
//! decides the flag again, and the leader writes the Service when all of its ports are free.
//!
//! A Service that holds its ports never starts to wait, because that would interrupt its traffic. An update that adds a port in use is
//! rejected instead.

use model::kinds::ingress::PORTS as INGRESS_PORTS;
use model::kinds::service::uses_built_in_balancer;
use proto::Feature;
use proto::v1::object::Object as Any;
use proto::v1::{Object, Service, ServicePort};

use super::{Allocation, reserved_purpose, service_key};
use crate::key::ObjectKey;
use crate::kinds::address_pools::{Placement, assignment};
use crate::store::State;

/// A port of a LoadBalancer Service that is in use on the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedPort {
    /// The index in `spec.ports`.
    pub index: usize,
    /// The number and protocol, such as `80/TCP`.
    pub port: String,
    /// The user of the port.
    pub holder: PortHolder,
}

/// The user of a port on the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortHolder {
    /// A Service, a pod with a `hostPort`, or one of the Ingresses.
    Object(ObjectKey),
    /// The port is reserved for this purpose, and is never freed.
    Reserved(&'static str),
}

/// Formats as `port 80/TCP of the nodes is taken by service shop/web`.
impl std::fmt::Display for BlockedPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "port {} of the nodes is ", self.port)?;
        match &self.holder {
            PortHolder::Object(key) => write!(f, "taken by {}", crate::kinds::gateways::describe(key)),
            PortHolder::Reserved(purpose) => write!(f, "reserved for {purpose}"),
        }
    }
}

/// Whether a stored Service waits for its ports.
pub fn waits_for_ports(service: &Service) -> bool {
    service
        .status
        .as_ref()
        .is_some_and(|status| status.waits_for_ports)
}

/// Whether the nodes serve the Service's own ports at their addresses.
pub fn holds_balancer_ports(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(uses_built_in_balancer)
        && !waits_for_ports(service)
        && assignment(service).is_none()
}

impl State {
    /// Whether a write of this Service is accepted although one of its own ports is in use.
    pub fn may_wait_for_ports(&self, service: &Service) -> bool {
        let keeps_ports = self.stored_service(service).is_some_and(holds_balancer_ports)
            && self.place_service(service) == Placement::Unpooled;
        self.supports(Feature::PendingLoadBalancers) && !keeps_ports
    }

    /// Returns the first port that keeps the built-in load balancer from serving a Service.
    pub fn blocked_port(&self, service: &Service) -> Option<BlockedPort> {
        let spec = service
            .spec
            .as_ref()
            .filter(|spec| uses_built_in_balancer(spec))?;
        let key = service_key(service)?;
        spec.ports.iter().enumerate().find_map(|(index, port)| {
            Some(BlockedPort {
                index,
                holder: self.other_port_holder(&key, port)?,
                port: format!("{}/{}", port.port, port.protocol),
            })
        })
    }

    /// Sets `status.assignment` and `status.waitsForPorts` of a Service that is about to be stored.
    pub(crate) fn decide_port_wait(&self, object: &mut Object) {
        if let Some(Any::Service(service)) = &mut object.object {
            self.assign_pool_address(service);
            let waits = assignment(service).is_none()
                && self.may_wait_for_ports(service)
                && self.blocked_port(service).is_some();
            if waits != waits_for_ports(service) {
                service.status.get_or_insert_default().waits_for_ports = waits;
            }
        }
    }

    fn other_port_holder(&self, service: &ObjectKey, port: &ServicePort) -> Option<PortHolder> {
        let number = u16::try_from(port.port).ok()?;
        if let Some(purpose) = reserved_purpose(number) {
            return Some(PortHolder::Reserved(purpose));
        }
        let index = self.services();
        let other = index
            .allocations
            .get(&Allocation::NodePort(number, port.protocol.clone()));
        let is_ingress_port = port.protocol == "TCP" && INGRESS_PORTS.contains(&number);
        let holder = other
            .filter(|other| *other != service)
            .or_else(|| index.holders.pod_with_port(number, &port.protocol))
            .or_else(|| is_ingress_port.then(|| self.first_built_in_ingress()).flatten());
        holder.cloned().map(PortHolder::Object)
    }
}

//! The parts of a Service's item that concern its pool address, including the endpoints of the two built-in classes.

use std::net::SocketAddrV4;

use model::kinds::ingress::PORTS;
use model::kinds::service::{CONTROL_PLANE_CLASS, INGRESS_CLASS, pod_port};
use proto::node::v1::{Endpoint, ServiceView};
use proto::v1::{AddressAssignment, PodSpec, Service, ServiceSpec};

use crate::kinds::address_pools::assignment;

/// Completes the item of a Service that uses a pool. `controllers` are the addresses of the members' Kubernetes API.
pub(super) fn add_to_view(view: &mut ServiceView, service: &Service, controllers: &[SocketAddrV4]) {
    let (Some(spec), Some(assigned)) = (&service.spec, assignment(service)) else {
        return;
    };
    view.assignment = (!assigned.address.is_empty()).then(|| assigned.clone());
    match spec.load_balancer_class.as_str() {
        INGRESS_CLASS => {
            view.endpoints = proxy_endpoints(spec, assigned);
            // Another node would masquerade the client, and the proxy's allow lists depend on the client's address.
            view.external_local = true;
        }
        CONTROL_PLANE_CLASS => {
            // The port of the Kubernetes API also serves the native API, so every port of the Service routes to it.
            view.endpoints = controller_endpoints(controllers, spec.ports.len());
            view.probes_endpoints = true;
            view.external_local = false;
        }
        _ => {}
    }
}

/// Returns one endpoint per controller, for a Service with this many ports.
pub(super) fn controller_endpoints(controllers: &[SocketAddrV4], ports: usize) -> Vec<Endpoint> {
    let endpoints = controllers.iter().map(|address| Endpoint {
        address: address.ip().to_string(),
        ports: vec![address.port().into(); ports],
        ..Endpoint::default()
    });
    endpoints.collect()
}

/// Returns the proxy of the announcing node, and that of the previous node for the clients that still send to it. Tenants can write such a
/// Service, so its target is always one of the proxy's two ports.
fn proxy_endpoints(spec: &ServiceSpec, assigned: &AddressAssignment) -> Vec<Endpoint> {
    let [http, https] = PORTS.map(u32::from);
    let targets = spec.ports.iter().map(|port| pod_port(port, &PodSpec::default()));
    let ports: Vec<u32> = targets
        .map(|target| if target == https { https } else { http })
        .collect();
    let nodes = [(&assigned.announcer, false), (&assigned.previous, true)].into_iter();
    let endpoints = nodes.filter_map(|(node, near_only)| {
        let node = node.as_ref()?;
        Some(Endpoint {
            address: node.address.clone(),
            ports: ports.clone(),
            node: node.node.clone(),
            hostname: String::new(),
            near_only,
        })
    });
    endpoints.collect()
}

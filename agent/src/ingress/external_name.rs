//! Turns an ExternalName Service into a Service with endpoints. Pure.
//!
//! The proxy has no resolver configuration, so the agent resolves the name. In the result, `external_name` is set only for a name
//! outside the cluster. If it is set and there are no endpoints, the lookup is pending and the proxy keeps the addresses that it has.

use std::net::IpAddr;
use std::sync::Arc;

use agent_ingress::references::service_key;
use imbl::OrdMap;
use rpc::external_name::{cluster_service, is_allowed};
use rpc::v1::{Endpoint, ServiceView};

use crate::items::{ClusterItems, Policies};

/// The maximum length of a chain of ExternalName Services. The limit stops a cycle.
const ALIASES_MAX: usize = 8;

/// The result of the last lookup of each DNS name; empty if it failed.
pub(super) type Addresses = OrdMap<String, Vec<IpAddr>>;

/// An input of an ExternalName backend.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Dependency {
    /// The key of a Service's item.
    Service(String),
    /// A DNS name outside the cluster.
    Name(String),
    /// Whether this namespace has a NetworkPolicy. It must stay the last variant, because `updates` reads it as a range.
    Policies(String),
}

/// Returns `service` as the proxy needs it, and the inputs of that result. A Service of another type is returned unchanged.
pub(super) fn resolve(
    service: &Arc<ServiceView>,
    cluster: &ClusterItems,
    addresses: &Addresses,
    domain: &str,
) -> (Arc<ServiceView>, Vec<Dependency>) {
    let mut dependencies = Vec::new();
    if service.external_name.is_empty() {
        return (service.clone(), dependencies);
    }
    let mut alias = service;
    for _ in 0..ALIASES_MAX {
        let name = alias.external_name.trim_end_matches('.');
        let Some(found) = cluster_service(name, domain) else {
            dependencies.push(Dependency::Name(name.to_owned()));
            return (
                Arc::new(external_view(service, name, addresses.get(name))),
                dependencies,
            );
        };
        let key = service_key(found.namespace, found.name);
        let target = cluster.services.get(&key);
        dependencies.push(Dependency::Service(key));
        // NetworkPolicies never filter a node's connections to its own pods, so the proxy would bypass them for another tenant.
        if found.namespace != service.namespace {
            dependencies.push(Dependency::Policies(found.namespace.to_owned()));
            if has_policy(&cluster.policies, found.namespace)
                && !target.is_some_and(|target| target.open_despite_policies)
            {
                break;
            }
        }
        match target {
            Some(target) if target.external_name.is_empty() => {
                return (
                    Arc::new(in_cluster_view(service, target, found.hostname)),
                    dependencies,
                );
            }
            Some(target) => alias = target,
            None => break,
        }
    }
    (Arc::default(), dependencies)
}

/// Returns whether a namespace has a NetworkPolicy.
pub(super) fn has_policy(policies: &Policies, namespace: &str) -> bool {
    let prefix = format!("NetworkPolicy/{namespace}/");
    let first = policies.by_key.range(prefix.clone()..).next();
    first.is_some_and(|(key, _)| key.starts_with(&prefix))
}

/// Returns the endpoints of a cluster Service under the port names of `alias`.
fn in_cluster_view(alias: &ServiceView, target: &ServiceView, hostname: Option<&str>) -> ServiceView {
    let mut view = target.clone();
    view.endpoints
        .retain(|endpoint| hostname.is_none_or(|hostname| endpoint.hostname == hostname));
    for port in &mut view.ports {
        let own = alias.ports.iter().find(|own| own.port == port.port);
        port.name = own.map(|own| own.name.clone()).unwrap_or_default();
        if let Some(own) = own.filter(|own| !own.app_protocol.is_empty()) {
            port.app_protocol.clone_from(&own.app_protocol);
        }
    }
    view
}

/// Returns `alias` with one endpoint for each allowed address. `addresses` is `None` until the first lookup has finished.
fn external_view(alias: &ServiceView, name: &str, addresses: Option<&Vec<IpAddr>>) -> ServiceView {
    let allowed = addresses
        .into_iter()
        .flatten()
        .filter(|address| is_allowed(**address));
    let endpoints = allowed.map(|address| Endpoint {
        address: address.to_string(),
        ports: alias.ports.iter().map(|port| port.port).collect(),
        ..Endpoint::default()
    });
    let endpoints: Vec<Endpoint> = endpoints.collect();
    if addresses.is_some() && endpoints.is_empty() {
        return ServiceView::default();
    }
    ServiceView {
        external_name: name.to_owned(),
        endpoints,
        ..alias.clone()
    }
}

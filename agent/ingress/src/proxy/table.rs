//! The routes, backends and certificates that follow from the agent's messages. Pure.
//!
//! The maps are persistent, so the cost of a message is proportional to its size.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use imbl::OrdMap;
use proto::v1::Ingress;
use proto::v1::object::Object as Any;
use rpc::v1::{Desired, ServiceView, item};

use super::certificates::Certificates;
use super::ranked::IngressEdit;
use super::routes::{PortReference, Route, Routes};
use crate::references::{References, secret_key, secret_keys};

/// The current configuration. A clone shares its memory with the original.
#[derive(Clone, Debug, Default)]
pub(super) struct Table {
    pub(super) routes: Routes,
    pub(super) certificates: Certificates,
    /// The Services that Ingresses route to, by item key.
    services: OrdMap<String, Arc<Backend>>,
}

/// The HTTP version towards a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HttpVersion {
    Http1,
    /// HTTP/2 with prior knowledge (RFC 9113, 3.3).
    Http2,
}

/// A Service.
#[derive(Debug, PartialEq, Eq)]
struct Backend {
    ports: Vec<BackendPort>,
    /// The Service has `sessionAffinity: ClientIP`.
    is_sticky: bool,
    external: Option<ExternalName>,
}

/// The target of an ExternalName Service, outside the cluster.
#[derive(Debug, PartialEq, Eq)]
struct ExternalName {
    name: Arc<str>,
    addresses: Vec<IpAddr>,
}

#[derive(Debug, PartialEq, Eq)]
struct BackendPort {
    name: String,
    number: u32,
    http_version: HttpVersion,
    is_secure: bool,
    pods: Vec<SocketAddr>,
}

/// The endpoints for a request, in the order in which they are tried.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct EndpointSelection {
    pub(super) pods: Vec<SocketAddr>,
    pub(super) http_version: HttpVersion,
    /// The endpoints expect TLS.
    pub(super) is_secure: bool,
    /// The DNS name of a backend outside the cluster.
    pub(super) external_name: Option<Arc<str>>,
}

impl Table {
    /// Selects up to `limit` endpoints: round-robin from `turn`, or by the client's address with session affinity.
    pub(super) fn select_endpoints(
        &self,
        route: &Route,
        client: IpAddr,
        turn: usize,
        limit: usize,
    ) -> Option<EndpointSelection> {
        let service = self.services.get(&route.service)?;
        let declared = service.ports.iter().find(|port| match &route.port {
            PortReference::Name(name) => port.name == *name,
            PortReference::Number(number) => port.number == *number,
        });
        let undeclared;
        let port = match (declared, &service.external, &route.port) {
            (Some(port), ..) => port,
            // An ExternalName Service need not declare ports (ingress-nginx, externalNamePorts).
            (None, Some(external), PortReference::Number(number)) => {
                undeclared = external.port(*number)?;
                &undeclared
            }
            (None, ..) => return None,
        };
        let count = port.pods.len();
        let pods = match service.is_sticky {
            false => (0..count.min(limit))
                .map(|next| port.pods[turn.wrapping_add(next) % count])
                .collect(),
            true => {
                // Rendezvous hashing: all nodes compute the same order for a client, and a change of pods moves few clients.
                let mut all = port.pods.clone();
                all.sort_by_cached_key(|pod| {
                    let mut hasher = DefaultHasher::new();
                    (client, pod).hash(&mut hasher);
                    hasher.finish()
                });
                all.truncate(limit);
                all
            }
        };
        let speech = match route.annotations.is_grpc {
            true => HttpVersion::Http2,
            false => port.http_version,
        };
        (count > 0).then_some(EndpointSelection {
            pods,
            http_version: speech,
            is_secure: port.is_secure || route.annotations.uses_backend_tls,
            external_name: service.external.as_ref().map(|external| external.name.clone()),
        })
    }
}

impl ExternalName {
    fn port(&self, number: u32) -> Option<BackendPort> {
        let port = u16::try_from(number).ok()?;
        Some(BackendPort {
            name: String::new(),
            number,
            http_version: HttpVersion::Http1,
            is_secure: false,
            pods: self
                .addresses
                .iter()
                .map(|address| SocketAddr::new(*address, port))
                .collect(),
        })
    }
}

impl Backend {
    fn pods(&self) -> impl Iterator<Item = SocketAddr> {
        self.ports.iter().flat_map(|port| &port.pods).copied()
    }

    /// Returns whether `view` is this same ExternalName Service without endpoints, which means that a restarted agent has not resolved its
    /// name yet.
    fn is_pending_in(&self, view: &ServiceView) -> bool {
        let name = self.external.as_ref().map(|external| &*external.name);
        view.endpoints.is_empty() && name == Some(view.external_name.as_str())
    }

    fn from_view(view: &ServiceView) -> Self {
        let ports = view.ports.iter().enumerate();
        let ports = ports.filter(|(_, port)| port.protocol == "TCP");
        let ports = ports.map(|(index, port)| BackendPort {
            name: port.name.clone(),
            number: port.port,
            // Accept the `appProtocol` values of KEP-3726, and the values that were in use before it.
            http_version: match port.app_protocol.as_str() {
                "kubernetes.io/h2c" | "h2c" | "grpc" => HttpVersion::Http2,
                _ => HttpVersion::Http1,
            },
            is_secure: matches!(port.app_protocol.as_str(), "https" | "kubernetes.io/wss"),
            pods: {
                let endpoints = view.endpoints.iter().filter(|endpoint| !endpoint.near_only);
                let pods = endpoints.filter_map(|endpoint| {
                    let number = u16::try_from(*endpoint.ports.get(index)?).ok()?;
                    let address: IpAddr = endpoint.address.parse().ok()?;
                    (number > 0).then_some(SocketAddr::new(address, number))
                });
                pods.collect()
            },
        });
        Self {
            ports: ports.collect(),
            is_sticky: view.affinity_seconds > 0,
            external: (!view.external_name.is_empty()).then(|| ExternalName {
                name: view.external_name.as_str().into(),
                addresses: view
                    .endpoints
                    .iter()
                    .filter_map(|endpoint| endpoint.address.parse().ok())
                    .collect(),
            }),
        }
    }
}

/// Applies the agent's messages to a table.
#[derive(Debug, Default)]
pub(super) struct TableBuilder {
    /// The current Ingresses, by item key.
    ingresses: BTreeMap<String, Ingress>,
    secrets: References,
    pub(super) table: Table,
}

impl TableBuilder {
    /// Applies a message, and returns the endpoints that a Service has lost.
    pub(super) fn apply(&mut self, message: Desired) -> BTreeSet<SocketAddr> {
        let before = self.table.services.clone();
        let mut services = message.removed_items.clone();
        // Secrets that may have no reference after this message.
        let mut secrets = Vec::new();
        if message.items_complete {
            // A restarted agent sends everything again, except for certificates that it has not received yet.
            secrets.extend(self.ingresses.values().flat_map(secret_keys));
            services.extend(before.keys().cloned());
            (self.ingresses, self.secrets) = Default::default();
            (self.table.routes, self.table.services) = Default::default();
            self.table.certificates.clear_hosts();
        }
        for key in &message.removed_items {
            secrets.extend(self.remove_ingress(key));
            self.table.services.remove(key);
        }
        for item in message.items {
            match item.item {
                Some(item::Item::Service(view)) => {
                    let kept = before.get(&item.key).filter(|old| old.is_pending_in(&view));
                    let backend = kept
                        .cloned()
                        .unwrap_or_else(|| Arc::new(Backend::from_view(&view)));
                    self.table.services.insert(item.key.clone(), backend);
                    services.push(item.key);
                }
                Some(item::Item::Object(object)) => {
                    if let Some(Any::Ingress(ingress)) = object.object {
                        secrets.extend(self.remove_ingress(&item.key));
                        self.insert_ingress(item.key, *ingress);
                    }
                }
                _ => {}
            }
        }
        for key in &message.removed_secrets {
            self.table.certificates.remove_secret(key);
        }
        for secret in message.secrets {
            secrets.push(secret_key(secret.metadata.as_ref()));
            self.table.certificates.insert_secret(secret);
        }
        for key in secrets.iter().filter(|key| !self.secrets.contains(key)) {
            self.table.certificates.remove_secret(key);
        }
        let pods = |all: &OrdMap<String, Arc<Backend>>| -> BTreeSet<SocketAddr> {
            let backends = services.iter().filter_map(|key| all.get(key));
            backends.flat_map(|backend| backend.pods()).collect()
        };
        &pods(&before) - &pods(&self.table.services)
    }

    fn insert_ingress(&mut self, key: String, ingress: Ingress) {
        let mut edit = IngressEdit::insert(&ingress);
        self.table.routes.edit(&mut edit, &ingress);
        self.table.certificates.edit(&mut edit, &ingress);
        secret_keys(&ingress).for_each(|secret| self.secrets.add(&secret));
        self.ingresses.insert(key, ingress);
    }

    /// Returns the Secrets that the removed Ingress referenced.
    fn remove_ingress(&mut self, key: &str) -> Vec<String> {
        let Some(ingress) = self.ingresses.remove(key) else {
            return Vec::new();
        };
        let mut edit = IngressEdit::remove(&ingress);
        self.table.routes.edit(&mut edit, &ingress);
        self.table.certificates.edit(&mut edit, &ingress);
        let secrets = secret_keys(&ingress);
        secrets.inspect(|secret| self.secrets.remove(secret)).collect()
    }
}

#[cfg(test)]
pub(crate) mod tests;

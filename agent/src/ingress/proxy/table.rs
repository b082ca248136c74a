//! What the process was told, and what follows for visitors: routes, the pods behind them, certificates. Pure.
//!
//! A change of endpoints, which is what happens most, leaves the rest as it is.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use model::kinds::ingress::certificates;
use proto::v1::object::Object as Any;
use proto::v1::{Ingress, Secret};
use rpc::v1::{Desired, ServiceView, item};

use super::certificates::Certificates;
use super::routes::{PortName, Route, Routes};
use crate::configs::key_of;

/// What is true for visitors now. A clone shares everything with the original.
#[derive(Clone, Debug, Default)]
pub(super) struct Table {
    pub(super) routes: Arc<Routes>,
    pub(super) certificates: Arc<Certificates>,
    /// By the keys of their items.
    services: BTreeMap<String, Arc<Backend>>,
}

/// How pods are spoken to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Speech {
    Http1,
    /// HTTP/2, without asking whether they speak it.
    Http2,
}

/// A Service.
#[derive(Debug, PartialEq, Eq)]
struct Backend {
    ports: Vec<BackendPort>,
    /// A client stays with its pod.
    is_sticky: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct BackendPort {
    name: String,
    number: u32,
    speech: Speech,
    is_secure: bool,
    pods: Vec<SocketAddr>,
}

/// Pods that can take a request, in the order in which they are tried.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Choice {
    pub(super) pods: Vec<SocketAddr>,
    pub(super) speech: Speech,
    /// They are spoken to by TLS.
    pub(super) is_secure: bool,
}

impl Table {
    /// Who can take a request: the first of the pods is the one of this turn, or that of the client where clients stay.
    pub(super) fn choose(&self, route: &Route, client: IpAddr, turn: usize, most: usize) -> Option<Choice> {
        let service = self.services.get(&route.service)?;
        let port = service.ports.iter().find(|port| match &route.port {
            PortName::Name(name) => port.name == *name,
            PortName::Number(number) => port.number == *number,
        })?;
        let count = port.pods.len();
        let pods = match service.is_sticky {
            false => (0..count.min(most))
                .map(|next| port.pods[turn.wrapping_add(next) % count])
                .collect(),
            true => {
                // Each client has an order of its own, of which a pod that comes or goes changes little; all nodes have the same.
                let mut all = port.pods.clone();
                all.sort_by_cached_key(|pod| {
                    let mut hasher = DefaultHasher::new();
                    (client, pod).hash(&mut hasher);
                    hasher.finish()
                });
                all.truncate(most);
                all
            }
        };
        let speech = match route.wishes.is_grpc {
            true => Speech::Http2,
            false => port.speech,
        };
        (count > 0).then_some(Choice {
            pods,
            speech,
            is_secure: port.is_secure || route.wishes.is_secure,
        })
    }

    /// All pods that some Service has.
    pub(super) fn pods(&self) -> BTreeSet<SocketAddr> {
        let ports = self.services.values().flat_map(|service| &service.ports);
        ports.flat_map(|port| &port.pods).copied().collect()
    }
}

impl Backend {
    fn of(view: &ServiceView) -> Self {
        let ports = view.ports.iter().enumerate();
        let ports = ports.filter(|(_, port)| port.protocol == "TCP");
        let ports = ports.map(|(index, port)| BackendPort {
            name: port.name.clone(),
            number: port.port,
            // KEP-3726, and what came before it.
            speech: match port.app_protocol.as_str() {
                "kubernetes.io/h2c" | "h2c" | "grpc" => Speech::Http2,
                _ => Speech::Http1,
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
        }
    }
}

/// All that was told.
#[derive(Debug, Default)]
pub(super) struct Heard {
    ingresses: BTreeMap<String, Ingress>,
    secrets: BTreeMap<String, Secret>,
    pub(super) table: Table,
}

impl Heard {
    /// Takes over a message.
    pub(super) fn hear(&mut self, message: Desired) {
        let mut is_routed_anew = false;
        let mut is_certified_anew = !(message.secrets.is_empty() && message.removed_secrets.is_empty());
        if message.items_complete {
            // An agent that begins says everything, but for certificates that it has not heard of yet.
            self.ingresses.clear();
            self.table.services.clear();
            is_routed_anew = true;
        }
        for key in &message.removed_items {
            is_routed_anew |= self.ingresses.remove(key).is_some();
            self.table.services.remove(key);
        }
        for item in message.items {
            match item.item {
                Some(item::Item::Service(view)) => {
                    self.table.services.insert(item.key, Arc::new(Backend::of(&view)));
                }
                Some(item::Item::Object(object)) => {
                    if let Some(Any::Ingress(ingress)) = object.object {
                        self.ingresses.insert(item.key, *ingress);
                        is_routed_anew = true;
                    }
                }
                _ => {}
            }
        }
        for key in &message.removed_secrets {
            self.secrets.remove(key);
        }
        let secrets = message.secrets.into_iter();
        self.secrets
            .extend(secrets.map(|secret| (key_of(secret.metadata.as_ref()), secret)));
        is_certified_anew |= is_routed_anew;
        if !is_certified_anew {
            return;
        }
        let mut all: Vec<&Ingress> = self.ingresses.values().collect();
        all.sort_by_cached_key(|ingress| {
            let meta = ingress.metadata.clone().unwrap_or_default();
            let made = meta.creation_timestamp.map(|made| (made.seconds, made.nanos));
            (made, meta.namespace, meta.name)
        });
        if is_routed_anew {
            self.table.routes = Arc::new(Routes::of(all.iter().copied()));
        }
        self.table.certificates = Arc::new(Certificates::of(&all, &self.secrets));
        let named = all.iter().flat_map(|ingress| {
            let namespace = ingress.metadata.as_ref().map_or("", |meta| &meta.namespace);
            let named = ingress.spec.iter().flat_map(certificates);
            named.map(move |(secret, _)| format!("{namespace}/{secret}"))
        });
        let named: BTreeSet<String> = named.collect();
        self.secrets.retain(|key, _| named.contains(key)); // nobody needs the others' keys any more
    }
}

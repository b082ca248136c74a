//! The endpoints of the Services that rules reference, and the choice among them.

use std::borrow::Cow;
use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use model::kinds::ingress::retry::RetryPolicy;
use rpc::v1::{ServiceView, ServiceViewPort};

/// The maximum number of pods that are tried for one request.
const PODS_TRIED_MAX: usize = 3;

/// Where and how a request is forwarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Upstream {
    pub(crate) pods: Pods,
    pub(crate) http_version: HttpVersion,
    /// The endpoints expect TLS.
    pub(crate) is_secure: bool,
    /// The DNS name of a backend outside the cluster.
    pub(crate) external_name: Option<Arc<str>>,
    pub(crate) body_bytes_max: Option<u64>,
    /// The route wants request bodies of unknown length to be buffered.
    pub(crate) buffers_requests: bool,
    pub(crate) retries: RetryPolicy,
    /// How long the exchange may be silent. `None` selects the default.
    pub(crate) idle_timeout: Option<Duration>,
    /// The time limit for the whole response. Zero means no limit, and also disables the default timeout.
    pub(crate) request_timeout: Option<Duration>,
    /// The same for one request to a backend.
    pub(crate) backend_timeout: Option<Duration>,
}

/// The HTTP version towards a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HttpVersion {
    Http1,
    /// HTTP/2 with prior knowledge (RFC 9113, 3.3).
    Http2,
}

/// The endpoints for a request, in the order in which they are tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pods {
    addresses: [SocketAddr; PODS_TRIED_MAX],
    count: usize,
}

/// A Service port, as a rule references it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PortReference {
    Name(String),
    Number(u32),
}

#[derive(Debug)]
pub(super) struct Service {
    ports: Vec<Port>,
    /// The Service has `sessionAffinity: ClientIP`.
    is_sticky: bool,
    /// The target of an ExternalName Service, outside the cluster.
    external_name: Option<Arc<str>>,
    external_addresses: Vec<IpAddr>,
    /// The round-robin counter. A counter for all Services would send alternating requests of two Services to the same pods.
    turn: AtomicUsize,
}

#[derive(Clone, Debug)]
struct Port {
    name: String,
    number: u32,
    http_version: HttpVersion,
    is_secure: bool,
    pods: Vec<SocketAddr>,
}

/// The ready endpoints of one Service port; at least one.
pub(super) struct Endpoints<'t> {
    service: &'t Service,
    port: Cow<'t, Port>,
}

impl Service {
    pub(super) fn from_view(view: &ServiceView) -> Self {
        let ports = view.ports.iter().enumerate();
        let ports = ports.filter(|(_, port)| port.protocol == "TCP");
        let is_external = !view.external_name.is_empty();
        let external = view.endpoints.iter().filter(|_| is_external);
        Self {
            ports: ports
                .map(|(index, port)| Port::from_view(view, index, port))
                .collect(),
            is_sticky: view.affinity_seconds > 0,
            external_name: is_external.then(|| view.external_name.as_str().into()),
            external_addresses: external
                .filter_map(|endpoint| endpoint.address.parse().ok())
                .collect(),
            turn: AtomicUsize::new(0),
        }
    }

    /// Returns the endpoints of all declared ports.
    pub(super) fn pods(&self) -> impl Iterator<Item = SocketAddr> {
        self.ports.iter().flat_map(|port| &port.pods).copied()
    }

    /// Returns whether `view` is this same ExternalName Service without endpoints, which means that a restarted agent has not resolved its
    /// name yet.
    pub(super) fn is_pending_in(&self, view: &ServiceView) -> bool {
        view.endpoints.is_empty() && self.external_name.as_deref() == Some(view.external_name.as_str())
    }

    /// Returns `None` if the port does not exist or has no ready endpoint.
    pub(super) fn endpoints(&self, reference: &PortReference) -> Option<Endpoints<'_>> {
        let declared = self.ports.iter().find(|port| match reference {
            PortReference::Name(name) => port.name == *name,
            PortReference::Number(number) => port.number == *number,
        });
        let port = match (declared, reference) {
            (Some(port), _) => Cow::Borrowed(port),
            (None, PortReference::Number(number)) => Cow::Owned(self.undeclared_port(*number)?),
            (None, PortReference::Name(_)) => return None,
        };
        (!port.pods.is_empty()).then_some(Endpoints { service: self, port })
    }

    /// An ExternalName Service need not declare ports (ingress-nginx, externalNamePorts).
    fn undeclared_port(&self, number: u32) -> Option<Port> {
        let port = u16::try_from(number).ok()?;
        let addresses = self.external_addresses.iter();
        Some(Port {
            name: String::new(),
            number,
            http_version: HttpVersion::Http1,
            is_secure: false,
            pods: addresses.map(|address| SocketAddr::new(*address, port)).collect(),
        })
    }
}

impl Port {
    fn from_view(view: &ServiceView, index: usize, port: &ServiceViewPort) -> Self {
        let endpoints = view.endpoints.iter().filter(|endpoint| !endpoint.near_only);
        let pods = endpoints.filter_map(|endpoint| {
            let number = u16::try_from(*endpoint.ports.get(index)?).ok()?;
            let address: IpAddr = endpoint.address.parse().ok()?;
            (number > 0).then_some(SocketAddr::new(address, number))
        });
        Self {
            name: port.name.clone(),
            number: port.port,
            // Accept the `appProtocol` values of KEP-3726, and the values that were in use before it.
            http_version: match port.app_protocol.as_str() {
                "kubernetes.io/h2c" | "h2c" | "grpc" => HttpVersion::Http2,
                _ => HttpVersion::Http1,
            },
            is_secure: matches!(port.app_protocol.as_str(), "https" | "kubernetes.io/wss"),
            pods: pods.collect(),
        }
    }
}

impl Endpoints<'_> {
    pub(super) fn all(&self) -> &[SocketAddr] {
        &self.port.pods
    }

    /// Selects the pods for a request: `pinned` first, then round-robin, or by the client's address with session affinity.
    pub(super) fn select(&self, client: Option<IpAddr>, pinned: Option<SocketAddr>) -> Upstream {
        let all = self.all();
        let pods = match client.filter(|_| self.service.is_sticky) {
            Some(client) => Pods::first_of(pinned, &mut by_client(all, client).into_iter()),
            None => {
                let turn = self.service.turn.fetch_add(1, Ordering::Relaxed);
                let (last, first) = all.split_at(turn % all.len());
                Pods::first_of(pinned, &mut first.iter().chain(last).copied())
            }
        };
        Upstream {
            pods,
            http_version: self.port.http_version,
            is_secure: self.port.is_secure,
            external_name: self.service.external_name.clone(),
            body_bytes_max: None,
            buffers_requests: false,
            retries: RetryPolicy::default(),
            idle_timeout: None,
            request_timeout: None,
            backend_timeout: None,
        }
    }
}

/// Rendezvous hashing: all nodes compute the same order for a client, and a change of pods moves few clients.
fn by_client(pods: &[SocketAddr], client: IpAddr) -> Vec<SocketAddr> {
    let mut pods = pods.to_vec();
    pods.sort_by_cached_key(|pod| {
        let mut hasher = DefaultHasher::new();
        (client, pod).hash(&mut hasher);
        hasher.finish()
    });
    pods
}

impl Pods {
    pub(super) const NONE: Self = Self {
        addresses: [SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0); PODS_TRIED_MAX],
        count: 0,
    };

    fn first_of(pinned: Option<SocketAddr>, others: &mut dyn Iterator<Item = SocketAddr>) -> Self {
        let mut pods = Self::NONE;
        let ordered = pinned
            .into_iter()
            .chain(others.filter(|pod| Some(*pod) != pinned));
        for (slot, pod) in pods.addresses.iter_mut().zip(ordered) {
            *slot = pod;
            pods.count += 1;
        }
        pods
    }
}

impl Deref for Pods {
    type Target = [SocketAddr];

    fn deref(&self) -> &[SocketAddr] {
        &self.addresses[..self.count]
    }
}

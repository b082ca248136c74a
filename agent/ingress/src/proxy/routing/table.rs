//! The routing table, and the choice between Ingresses and Gateways.
//!
//! An address that a Gateway has from a pool serves only that Gateway. At all other addresses the order is:
//!
//! 1. Ingresses that name the host. A Gateway therefore cannot take a host from an Ingress.
//! 2. The listener, if it or one of its routes names the host.
//! 3. Ingresses without a host.
//! 4. Gateway routes without a host.
//!
//! A request for a named host never falls through to a later step, which may belong to another tenant.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use imbl::OrdMap;
use model::kinds::ingress_class::ProxySettings;
use proto::v1::Secret;
use rustls::sign::CertifiedKey;

use super::gateway::{Gateways, Listener, PortKey, PortProtocol};
use super::ingress::Ingresses;
use super::matching::{Route, Search};
use super::rule::Backend;
use super::secrets::Secrets;
use super::services::{Endpoints, Pods, PortReference, Service, Upstream};
use crate::proxy::challenges::Challenges;
use crate::proxy::head::{ClientInfo, RequestHead};

/// The port for plain HTTP at the shared addresses.
const HTTP_PORT: u16 = 80;
/// The port for TLS at the shared addresses.
const HTTPS_PORT: u16 = 443;

/// The current configuration. A clone shares its memory with the original.
#[derive(Clone, Default)]
pub(crate) struct Table {
    pub(crate) settings: Arc<ProxySettings>,
    pub(crate) challenges: Challenges,
    pub(super) ingresses: Ingresses,
    pub(super) gateways: Gateways,
    /// By item key.
    pub(super) services: OrdMap<Arc<str>, Arc<Service>>,
    pub(super) secrets: Secrets,
}

/// Why a request has no route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoRoute {
    NotFound,
    /// The connection was set up for another listener.
    Misdirected,
    /// See [`Search::is_incomplete`].
    Undecided,
}

/// The objects that serve a host at one port.
enum Site<'t> {
    Ingresses,
    /// `None` if no listener at a Gateway's own address matches.
    Gateway(Option<&'t Arc<Listener>>),
    /// No object names the host: Ingresses without a host come first, and then this listener.
    Both(&'t Arc<Listener>),
}

impl Table {
    /// Returns whether any Gateway has its own address.
    pub(crate) fn has_own_addresses(&self) -> bool {
        self.gateways.has_own_addresses()
    }

    /// Returns whether a Gateway has this address. At any other address, only the ports 80 and 443 exist.
    pub(crate) fn is_own_address(&self, address: IpAddr) -> bool {
        self.gateways.is_own_address(address)
    }

    /// Returns the protocol of a connection to `local`, or `None` if nothing listens there.
    pub(crate) fn protocol(&self, local: SocketAddr) -> Option<PortProtocol> {
        let port = self.port_key(local);
        match (port, self.gateways.protocol(port)) {
            ((Some(_), _), protocol) => protocol,
            ((None, HTTP_PORT), _) => Some(PortProtocol::Plain),
            ((None, _), Some(PortProtocol::TlsOrPassthrough)) => Some(PortProtocol::TlsOrPassthrough),
            ((None, _), _) => Some(PortProtocol::Tls),
        }
    }

    /// Returns the certificate for a lower-case server name, which may be empty.
    pub(crate) fn certificate(&self, local: SocketAddr, name: &str) -> Option<&Arc<CertifiedKey>> {
        let of_listener = |listener: &Listener| self.secrets.certificate_for(&listener.certificates, name);
        match self.site(local, name) {
            Site::Ingresses => self.ingress_certificate(name),
            Site::Gateway(listener) => of_listener(listener?),
            Site::Both(listener) => self.ingress_certificate(name).or_else(|| of_listener(listener)),
        }
    }

    /// Returns the pods that receive a TLS connection undecrypted, or `None` if the proxy terminates TLS. Without a pod, the connection
    /// must be closed.
    pub(crate) fn passthrough(&self, local: SocketAddr, name: &str) -> Option<Pods> {
        let listener = match self.site(local, name) {
            Site::Gateway(Some(listener)) => listener,
            // Gateway API's test TLSRouteHostnameIntersection expects no handshake for a name without a listener.
            Site::Gateway(None) => {
                return (!self.gateways.terminates_tls(self.port_key(local))).then_some(Pods::NONE);
            }
            Site::Both(listener) if !self.ingresses.serves_any_host() => listener,
            Site::Both(_) | Site::Ingresses => return None,
        };
        listener.is_passthrough.then(|| {
            let head = RequestHead::default();
            let route = self.gateways.find(listener, name, &Search::new(&head, "/"));
            let endpoints = route.and_then(|route| self.endpoints(route.rule.next_backend()?));
            endpoints.map_or(Pods::NONE, |endpoints| endpoints.select(None, None).pods)
        })
    }

    /// Returns a Secret by NAMESPACE/NAME.
    pub(crate) fn secret(&self, key: &str) -> Option<&Arc<Secret>> {
        self.secrets.get(key)
    }

    /// Selects the endpoints for a subrequest to a Service.
    pub(crate) fn service_endpoints(&self, key: &str, port: u32) -> Option<Upstream> {
        let endpoints = self.services.get(key)?.endpoints(&PortReference::Number(port))?;
        Some(endpoints.select(None, None))
    }

    /// Selects the endpoints for a subrequest to an Ingress's path. A rule for all paths or one that restricts access has none: that
    /// backend is the protected application itself.
    pub(crate) fn local_endpoints(&self, host: &str, path: &str) -> Option<Upstream> {
        let head = RequestHead::default();
        let search = Search::new(&head, path);
        let route = self.ingresses.find(host, &search)?;
        if search.is_incomplete() || route.prefix() == "/" || route.rule.access_guards().is_some() {
            return None;
        }
        let endpoints = self.endpoints(route.rule.next_backend()?)?;
        Some(route.rule.transport.apply(endpoints.select(None, None)))
    }

    /// Returns the route of a request, as if it had this path.
    pub(super) fn route(
        &self,
        client: &ClientInfo,
        head: &RequestHead,
        path: &str,
    ) -> Result<&Arc<Route>, NoRoute> {
        let (host, search) = (head.host.name.as_str(), Search::new(head, path));
        let route = match self.site(client.local, host) {
            Site::Ingresses => self.ingress_route(host, &search),
            Site::Gateway(None) => None,
            Site::Gateway(Some(listener)) => self.listener_route(listener, client, host, &search)?,
            Site::Both(listener) => match self.ingress_route(host, &search) {
                None => self.listener_route(listener, client, host, &search)?,
                route => route,
            },
        };
        match search.is_incomplete() {
            true => Err(NoRoute::Undecided),
            false => route.ok_or(NoRoute::NotFound),
        }
    }

    /// Returns `None` if the backend has no ready endpoint.
    pub(super) fn endpoints(&self, backend: &Backend) -> Option<Endpoints<'_>> {
        let (key, port) = backend.service.as_ref()?;
        self.services.get(key.as_str())?.endpoints(port)
    }

    pub(super) fn ingress_certificate(&self, host: &str) -> Option<&Arc<CertifiedKey>> {
        let named = self.ingresses.certificate(&self.secrets, host);
        named.or_else(|| self.ingresses.fallback_certificate(&self.secrets))
    }

    /// A Gateway that names a host on one shared port keeps it from other namespaces' Ingresses without a host on the other port too.
    fn ingress_route(&self, host: &str, search: &Search<'_>) -> Option<&Arc<Route>> {
        let route = self.ingresses.find(host, search)?;
        let is_foreign = [HTTP_PORT, HTTPS_PORT].into_iter().any(|port| {
            self.gateways
                .listener((None, port), host)
                .is_some_and(|listener| {
                    !listener.is_in(&route.rule.label.namespace) && self.gateways.has_host(listener, host)
                })
        });
        (!is_foreign || self.ingresses.has_host(host)).then_some(route)
    }

    fn listener_route(
        &self,
        listener: &Arc<Listener>,
        client: &ClientInfo,
        host: &str,
        search: &Search<'_>,
    ) -> Result<Option<&Arc<Route>>, NoRoute> {
        // HTTP/2 clients reuse a connection for all names of its certificate, and open a new one after 421 (RFC 9113, 9.1.1).
        let name = client.server_name.as_deref().filter(|name| *name != host);
        let by_name = name.and_then(|name| self.gateways.listener(self.port_key(client.local), name));
        match by_name.is_some_and(|other| !Arc::ptr_eq(other, listener)) {
            true => Err(NoRoute::Misdirected),
            false if listener.is_passthrough => name.map_or(Ok(None), |_| Err(NoRoute::Misdirected)),
            false => Ok(self.gateways.find(listener, host, search)),
        }
    }

    fn site(&self, local: SocketAddr, host: &str) -> Site<'_> {
        let port = self.port_key(local);
        match self.gateways.listener(port, host) {
            listener if port.0.is_some() => Site::Gateway(listener),
            None => Site::Ingresses,
            Some(_) if self.ingresses.has_host(host) => Site::Ingresses,
            Some(listener) if self.gateways.has_host(listener, host) => Site::Gateway(Some(listener)),
            Some(listener) => Site::Both(listener),
        }
    }

    fn port_key(&self, local: SocketAddr) -> PortKey {
        (
            Some(local.ip()).filter(|address| self.is_own_address(*address)),
            local.port(),
        )
    }
}

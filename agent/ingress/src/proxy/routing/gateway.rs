//! Compiles Gateways and their routes, and selects them by address, port and host. Pure.
//!
//! Only the listener with the most specific hostname receives a request (Gateway API, GatewaySpec, "Listener Isolation"). Its routes are
//! searched from the most specific hostname to the least (HTTPRouteSpec, `hostnames`).
//!
//! Routes are stored under the name of their listener, so a change of a Gateway costs nothing for its routes.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rpc::v1::{GatewayView, RouteBackend, RouteMatch, RouteRule, RouteView};

use super::index::{Collection, Edit, HostIndex, Index, Operation, Ranked};
use super::matching::{Conditions, PathMatch, PathRoutes, Route, Search};
use super::rewrite::PathRewrite;
use super::rule::{Backend, HeaderFilters, Rule, Transport};
use super::services::PortReference;
use crate::proxy::head::Host;
use crate::proxy::reports::Label;
use crate::references::route_backend_key;

/// What a connection to a port begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PortProtocol {
    Plain,
    Tls,
    /// TLS, which for some server names is forwarded without being decrypted.
    TlsOrPassthrough,
}

/// A port at the own address of a Gateway, or with `None` at the addresses that Gateways share with Ingresses.
pub(super) type PortKey = (Option<IpAddr>, u16);

/// All Gateways and their routes. A clone shares its memory with the original.
#[derive(Clone, Default)]
pub(super) struct Gateways {
    /// The own addresses of Gateways, including those without a listener.
    addresses: Index<IpAddr, Ranked<()>>,
    ports: Index<PortKey, Port>,
    /// By [`Listener::id`].
    routes: Index<Arc<str>, HostIndex<PathRoutes>>,
}

#[derive(Clone, Default)]
struct Port {
    listeners: HostIndex<Ranked<Arc<Listener>>>,
    /// The protocol of each listener. The first one serves all of them.
    protocols: Ranked<PortProtocol>,
}

pub(super) struct Listener {
    /// NAMESPACE/GATEWAY/LISTENER.
    id: String,
    pub(super) is_passthrough: bool,
    has_hostname: bool,
    /// NAMESPACE/NAME of the TLS Secrets.
    pub(super) certificates: Vec<String>,
}

impl Listener {
    pub(super) fn is_in(&self, namespace: &str) -> bool {
        self.id.split('/').next() == Some(namespace)
    }
}

impl Gateways {
    /// Adds or removes the listeners of a Gateway.
    pub(super) fn edit_gateway(&mut self, operation: Operation, gateway: &GatewayView) {
        let edit = &mut Edit::new(
            operation,
            ((0, 0), gateway.namespace.clone(), gateway.name.clone()),
        );
        let address = gateway.address.parse::<IpAddr>().ok();
        match address {
            Some(address) => self.addresses.edit(address, |all| all.edit(edit, ())),
            None if gateway.address.is_empty() => {}
            None => return, // an address of an unknown form must not become the shared ones
        }
        for view in &gateway.listeners {
            let (protocol, precedence) = match view.protocol.as_str() {
                "HTTP" => (PortProtocol::Plain, 0),
                "HTTPS" => (PortProtocol::Tls, 1),
                "TLS" => (PortProtocol::TlsOrPassthrough, 2),
                _ => continue,
            };
            let Ok(number) = u16::try_from(view.port) else {
                continue;
            };
            let listener = Arc::new(Listener {
                id: format!("{}/{}/{}", gateway.namespace, gateway.name, view.name),
                is_passthrough: protocol == PortProtocol::TlsOrPassthrough,
                has_hostname: !view.hostname.is_empty(),
                certificates: view.certificates.clone(),
            });
            self.ports.edit((address, number), |port| {
                port.protocols
                    .edit_with_precedence(edit, [precedence, 0, 0], protocol);
                port.listeners
                    .edit(&view.hostname, |all| all.edit(edit, listener));
            });
        }
    }

    /// Adds or removes an HTTPRoute, GRPCRoute or TLSRoute.
    pub(super) fn edit_route(&mut self, operation: Operation, view: &RouteView) {
        // The last component of the age also separates routes of different kinds that have the same name.
        let name = format!("{} {}", view.name, view.kind);
        let edit = &mut Edit::new(operation, ((view.created, 0), view.namespace.clone(), name));
        let routes = compile_routes(view);
        for attachment in &view.attachments {
            let id = format!("{}/{}", attachment.gateway, attachment.listener);
            self.routes.edit(id.into(), |hosts| {
                for hostname in &attachment.hostnames {
                    hosts.edit(hostname, |paths| {
                        routes.iter().for_each(|route| paths.edit(edit, route))
                    });
                }
            });
        }
    }

    pub(super) fn has_own_addresses(&self) -> bool {
        !self.addresses.is_empty()
    }

    pub(super) fn is_own_address(&self, address: IpAddr) -> bool {
        self.addresses.contains_key(&address)
    }

    pub(super) fn protocol(&self, port: PortKey) -> Option<PortProtocol> {
        self.ports.get(&port)?.protocols.first().copied()
    }

    /// Returns whether a port has an HTTPS listener.
    pub(super) fn terminates_tls(&self, port: PortKey) -> bool {
        let port = self.ports.get(&port);
        port.is_some_and(|port| port.protocols.find(|it| *it == PortProtocol::Tls).is_some())
    }

    /// Returns the listener with the most specific hostname that matches.
    pub(super) fn listener(&self, port: PortKey, host: &str) -> Option<&Arc<Listener>> {
        let listeners = &self.ports.get(&port)?.listeners;
        listeners
            .any_labels(host)
            .next()
            .or_else(|| listeners.any())?
            .first()
    }

    /// Returns whether a listener or one of its routes names a host, exactly or by a wildcard.
    pub(super) fn has_host(&self, listener: &Listener, host: &str) -> bool {
        let hosts = self.routes.get(listener.id.as_str());
        listener.has_hostname || hosts.is_some_and(|hosts| hosts.any_labels(host).next().is_some())
    }

    pub(super) fn find(&self, listener: &Listener, host: &str, search: &Search<'_>) -> Option<&Arc<Route>> {
        let hosts = self.routes.get(listener.id.as_str())?;
        hosts
            .any_labels(host)
            .chain(hosts.any())
            .find_map(|paths| paths.find(search))
    }
}

impl Collection for Port {
    fn is_empty(&self) -> bool {
        self.protocols.is_empty()
    }
}

fn compile_routes(view: &RouteView) -> Vec<Arc<Route>> {
    let label = Label::new(&view.kind, &view.namespace, &view.name);
    let mut routes = Vec::new();
    for rule_view in &view.rules {
        let rule = Arc::new(compile_rule(&label, rule_view));
        // The rule of a TLSRoute has no matches.
        let matches = rule_view
            .matches
            .iter()
            .map(Some)
            .chain(rule_view.matches.is_empty().then_some(None));
        routes.extend(matches.map(|view| {
            Arc::new(Route {
                path: view.map_or(PathMatch::Default, compile_path),
                written_bytes: view.map_or(0, |view| view.path.len()),
                conditions: view.and_then(Conditions::new),
                canary_key: None,
                rule: rule.clone(),
            })
        }));
    }
    routes
}

fn compile_path(view: &RouteMatch) -> PathMatch {
    let path = view.path.clone();
    match view.path_type.as_str() {
        "Prefix" => PathMatch::Prefix(path),
        "GRPCMethod" => PathMatch::GrpcMethod(path),
        _ => PathMatch::Exact(path),
    }
}

fn compile_rule(label: &Arc<Label>, view: &RouteRule) -> Rule {
    let filters = view.filters.clone().unwrap_or_default();
    let rewrite = filters.rewrite.unwrap_or_default();
    let backends = view.backends.iter().filter(|backend| backend.weight > 0);
    Rule {
        label: label.clone(),
        backends: backends.map(|backend| compile_backend(label, backend)).collect(),
        redirect: filters.redirect.map(Box::new),
        host_rewrite: Host::parse(&rewrite.hostname),
        path_rewrite: rewrite.path.map(PathRewrite::Change),
        headers: HeaderFilters::new(
            filters.request_headers.as_ref(),
            filters.response_headers.as_ref(),
        ),
        transport: Transport {
            uses_http2: label.kind == "GRPCRoute",
            request_timeout: view.request_timeout_ms.map(Duration::from_millis),
            backend_timeout: view.backend_timeout_ms.map(Duration::from_millis),
            ..Transport::default()
        },
        ..Rule::default()
    }
}

fn compile_backend(label: &Label, view: &RouteBackend) -> Arc<Backend> {
    Arc::new(Backend {
        label: label.with_service(view.service.clone()),
        service: route_backend_key(view).map(|key| (key, PortReference::Number(view.port))),
        weight: view.weight,
        headers: HeaderFilters::new(view.request_headers.as_ref(), view.response_headers.as_ref()),
    })
}

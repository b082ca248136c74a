//! Evaluates a route: the listeners that it attaches to, and its backends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::kinds::service::EXTERNAL_NAME;
use proto::node::v1::{RouteAttachment, RouteView};

use crate::graph::inputs::Reader;
use crate::id::{Id, Name, Resource};
use crate::listeners::ResolvedGateway;
use crate::parse::gateway::{Listener, Namespaces};
use crate::parse::route::{Parent, Route};
use crate::{Problem, hostname};

/// Most hostnames of a route, summed over its listeners. Nodes store each of its matches that many times.
pub(crate) const HOSTNAMES_MAX: usize = 256;

/// A Gateway and the name of one of its listeners.
type ListenerName = (Name, String);

/// A route with at least one parent of the built-in controller.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ResolvedRoute {
    pub(crate) spec: Arc<Route>,
    pub(crate) parents: Vec<ParentState>,
    /// The listeners that count the route in `attachedRoutes`, even if they have a problem.
    pub(crate) attached: BTreeSet<ListenerName>,
    /// The hostnames that nodes serve, by listener.
    pub(crate) served: BTreeMap<ListenerName, BTreeSet<String>>,
    /// The backends whose requests fail, as Service and port.
    invalid_backends: BTreeSet<(Name, u32)>,
    /// The problem of the first such backend.
    pub(crate) backend_problem: Option<Problem>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ParentState {
    /// The index in the route's parents.
    pub(crate) index: usize,
    /// The message of the accepted route, or why it is not accepted.
    pub(crate) acceptance: Result<String, Problem>,
}

impl ResolvedRoute {
    /// Returns `None` if all parents belong to other controllers or do not exist.
    pub(crate) fn evaluate(id: &Id, spec: &Arc<Route>, reader: &mut Reader) -> Option<Self> {
        let mut route = Self {
            spec: spec.clone(),
            parents: Vec::new(),
            attached: BTreeSet::new(),
            served: BTreeMap::new(),
            invalid_backends: BTreeSet::new(),
            backend_problem: spec.backend_problem.clone(),
        };
        for (index, parent) in spec.parents.iter().enumerate() {
            if let Some(gateway) = reader.gateway(&parent.gateway) {
                let acceptance = route.attach(id, parent, gateway, reader);
                route.parents.push(ParentState { index, acceptance });
            }
        }
        if route.parents.is_empty() {
            return None;
        }
        for (service, port) in spec.backends() {
            if let Err(problem) = check_backend(id, &service, port, reader) {
                route.backend_problem.get_or_insert(problem);
                route.invalid_backends.insert((service, port));
            }
        }
        Some(route)
    }

    pub(crate) fn view(&self, id: &Id) -> Option<RouteView> {
        if self.served.is_empty() {
            return None;
        }
        let mut rules = self.spec.rules.clone();
        for backend in rules.iter_mut().flat_map(|rule| &mut rule.backends) {
            let target = Name::parse(&backend.service).map(|service| (service, backend.port));
            if target.is_some_and(|target| self.invalid_backends.contains(&target)) {
                (backend.service, backend.port) = (String::new(), 0);
            }
        }
        let attachments = self
            .served
            .iter()
            .map(|((gateway, listener), hostnames)| RouteAttachment {
                gateway: gateway.to_string(),
                listener: listener.clone(),
                hostnames: hostnames.iter().cloned().collect(),
            });
        Some(RouteView {
            kind: id.resource.kind().to_owned(),
            namespace: id.name.namespace.clone(),
            name: id.name.name.clone(),
            created: self.spec.created,
            attachments: attachments.collect(),
            rules,
        })
    }

    /// Attaches the route to the listeners that a parent reference selects, and returns the message for the status.
    fn attach(
        &mut self,
        id: &Id,
        parent: &Parent,
        gateway: &ResolvedGateway,
        reader: &mut Reader,
    ) -> Result<String, Problem> {
        let spec = self.spec.clone();
        if let Some(problem) = &spec.problem {
            return Err(problem.clone());
        }
        let (mut candidates, mut taken) = (Vec::new(), None);
        let mut count: usize = self.served.values().map(BTreeSet::len).sum();
        for (listener, is_accepted) in allowing_listeners(id, parent, gateway, reader)? {
            let common = spec.hostnames.iter();
            let common = common.filter_map(|host| hostname::intersect(&listener.hostname, host));
            let mut hostnames: BTreeSet<String> = common.map(str::to_owned).collect();
            count += hostnames.len();
            if count > HOSTNAMES_MAX {
                let message = format!(
                    "the route has more than {HOSTNAMES_MAX} hostnames on all its listeners; select listeners with sectionName"
                );
                return Err(Problem::new("UnsupportedValue", message));
            }
            if gateway.is_shared() {
                taken = taken.or(remove_ingress_hosts(&mut hostnames, reader));
            }
            if !hostnames.is_empty() {
                candidates.push((
                    (gateway.name.clone(), listener.name.clone()),
                    is_accepted,
                    hostnames,
                ));
            }
        }
        if candidates.is_empty() {
            let message = format!("no listener of Gateway {} matches spec.hostnames", gateway.name);
            let unmatched = Problem::new("NoMatchingListenerHostname", message);
            return Err(taken.map_or(unmatched, |taken| Problem::new("HostnameConflict", taken)));
        }
        // A route whose rules all fail is still sent to nodes, so that its requests do not reach another route.
        for (listener, is_accepted, hostnames) in candidates {
            if is_accepted {
                self.served.insert(listener.clone(), hostnames);
            }
            if spec.rejection().is_none() {
                self.attached.insert(listener);
            }
        }
        let message = taken.unwrap_or_else(|| format!("the route is attached to Gateway {}", gateway.name));
        spec.rejection().cloned().map_or(Ok(message), Err)
    }
}

/// Returns the listeners that a reference selects and that allow the route, each with whether it is accepted.
fn allowing_listeners<'a>(
    id: &Id,
    parent: &Parent,
    gateway: &'a ResolvedGateway,
    reader: &mut Reader,
) -> Result<Vec<(&'a Listener, bool)>, Problem> {
    let selected = gateway.listeners().filter(|(listener, _)| {
        parent.section.as_ref().is_none_or(|name| *name == listener.name)
            && parent.port.is_none_or(|port| port == listener.port)
    });
    let mut listeners: Vec<_> = selected.collect();
    if listeners.is_empty() {
        let message = format!(
            "Gateway {} has no listener with this sectionName and port",
            gateway.name
        );
        return Err(Problem::new("NoMatchingParent", message));
    }
    let namespace = &id.name.namespace;
    listeners.retain(|(listener, _)| {
        listener.kinds.contains(&id.resource)
            && match &listener.namespaces {
                Namespaces::All => true,
                Namespaces::Same => *namespace == gateway.name.namespace,
                Namespaces::Selected(selector) => {
                    let meta = reader.namespace(namespace);
                    meta.is_some_and(|meta| selector.matches(&meta.labels))
                }
            }
    });
    if listeners.is_empty() {
        let message = format!(
            "no listener of Gateway {} allows {}s from namespace {namespace}; check its protocol and allowedRoutes",
            gateway.name,
            id.resource.kind()
        );
        return Err(Problem::new("NotAllowedByListeners", message));
    }
    Ok(listeners)
}

/// Removes the hosts that Ingresses serve, and describes the first. Nodes also prefer an Ingress to a wildcard of a route.
fn remove_ingress_hosts(hostnames: &mut BTreeSet<String>, reader: &mut Reader) -> Option<String> {
    let mut first = None;
    hostnames.retain(|host| {
        let ingress = hostname::is_exact(host).then(|| reader.ingress_for(host)).flatten();
        if let Some(ingress) = ingress {
            first.get_or_insert_with(|| {
                format!("Ingress {ingress} receives the requests for {host} until its rule for that host is removed")
            });
        }
        ingress.is_none()
    });
    first
}

/// The grant is checked before the Service is read, so the status reveals nothing about another namespace.
fn check_backend(route: &Id, name: &Name, port: u32, reader: &mut Reader) -> Result<(), Problem> {
    if !reader.permits(route, "Service", name) {
        return Err(Problem::not_permitted(route, "Service", name));
    }
    let problem = |reason, text: &str| Err(Problem::new(reason, format!("Service {name} {text}")));
    let Some(spec) = reader.backend(name).and_then(|service| service.spec.as_ref()) else {
        return problem("BackendNotFound", "does not exist");
    };
    // `BackendObjectReference.kind`: such a Service could name any address, including those of other namespaces (CVE-2021-25740).
    if spec.r#type == EXTERNAL_NAME {
        return problem(
            "InvalidKind",
            "is of type ExternalName, which routes do not support",
        );
    }
    let mut ports = spec.ports.iter();
    if !ports.any(|it| u32::try_from(it.port) == Ok(port) && it.protocol == "TCP") {
        return problem("BackendNotFound", &format!("has no TCP port {port}"));
    }
    match reader
        .tls_policy(name)
        .filter(|_| route.resource != Resource::TlsRoute)
    {
        Some(policy) => problem(
            "UnsupportedProtocol",
            &format!("needs verified TLS according to BackendTLSPolicy {policy}, which is not supported"),
        ),
        None => Ok(()),
    }
}

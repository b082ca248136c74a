//! The evaluated Gateways and routes of a cluster, updated incrementally.
//!
//! An evaluation is a pure function of one parsed object and the inputs that it reads. A change marks the readers of its input as due, so
//! its cost does not depend on the number of other routes. Gateways are evaluated first, from the oldest to the newest, because a Gateway
//! depends only on older Gateways and a route only on Gateways.

pub(crate) mod inputs;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::{Kind, crd, object};
use proto::node::v1::{GatewayView, RouteView};
use proto::v1::{Ingress, Object, Service};

use self::inputs::{Dependencies, Input, Precedence, Reader, Tables};
use crate::attachment::ResolvedRoute;
use crate::id::{GROUP, Id, Name, Resource};
use crate::listeners::ResolvedGateway;
use crate::parse::gateway::Gateway;
use crate::parse::grant::Grant;
use crate::parse::route::Route;
use crate::parse::{Class, tls_policy_targets};
use crate::{Cluster, Problem, versions};

/// The Gateway API objects of a cluster and their evaluation.
///
/// Pass it every change with [`Graph::observe`], then call [`Graph::refresh`]. The other methods return the results of the last refresh.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Graph {
    /// All parsed Gateways and routes, including those of other controllers.
    gateway_specs: BTreeMap<Name, Arc<Gateway>>,
    route_specs: BTreeMap<Id, Arc<Route>>,
    /// By the name of the CRD.
    unsupported_versions: BTreeMap<String, String>,
    tables: Tables,
    /// The routes with a parent of the built-in controller.
    routes: BTreeMap<Id, ResolvedRoute>,
    /// The number of accepted routes by Gateway and listener.
    attached: BTreeMap<(Name, String), usize>,
    dependencies: Dependencies,
    due_gateways: BTreeSet<Precedence>,
    due_routes: BTreeSet<Id>,
    /// The objects that the next refresh reports.
    affected: BTreeSet<Id>,
}

impl Graph {
    /// Records the creation, update or deletion of an object of any kind.
    pub fn observe(&mut self, before: Option<&Object>, after: Option<&Object>) {
        let Some(object) = after.or(before) else { return };
        let meta = object::meta(object);
        let name = || Name::new(&meta.namespace, &meta.name);
        match object::try_kind(object) {
            Some(Kind::Namespace) => self.invalidate(&Input::Namespace(meta.name.clone())),
            Some(Kind::Secret) => self.invalidate(&Input::Secret(name())),
            Some(Kind::IngressClass) => self.invalidate(&Input::IngressClasses),
            Some(Kind::Ingress) => self.observe_ingress(&name(), before, after),
            Some(Kind::CustomResourceDefinition) if crd::split_plural_and_group(&meta.name).1 == GROUP => {
                if replace(
                    &mut self.unsupported_versions,
                    &meta.name,
                    after.and_then(versions::unsupported_version),
                ) {
                    let classes = self.tables.classes.keys();
                    self.affected
                        .extend(classes.map(|name| Id::new(Resource::GatewayClass, "", name)));
                }
            }
            Some(Kind::Service) => {
                let [old, new] = [before, after].map(|side| Some(&object::of::<Service>(side?)?.spec));
                if old != new {
                    self.invalidate(&Input::Backend(name()));
                }
                self.invalidate(&Input::Service(name()));
            }
            _ => {
                if let Some(id) = Id::from_object(object) {
                    self.observe_resource(id, before, after);
                }
            }
        }
    }

    /// Whether [`Graph::refresh`] has work.
    pub fn is_due(&self) -> bool {
        !(self.affected.is_empty() && self.due_gateways.is_empty() && self.due_routes.is_empty())
    }

    /// Evaluates the objects that the observed changes affect. Returns the classes, Gateways and routes whose results or stored status may
    /// have changed, including deleted ones.
    pub fn refresh(&mut self, cluster: &dyn Cluster) -> BTreeSet<Id> {
        while let Some((_, name)) = self.due_gateways.pop_first() {
            self.evaluate_gateway(cluster, &name);
        }
        while let Some(id) = self.due_routes.pop_first() {
            self.evaluate_route(cluster, id);
        }
        std::mem::take(&mut self.affected)
    }

    /// Returns the Gateways of the built-in controller.
    pub fn gateways(&self) -> impl Iterator<Item = Id> {
        self.tables.gateways.keys().map(Id::gateway)
    }

    /// Returns a Gateway as nodes receive it; `None` if they do not serve it.
    pub fn gateway_view(&self, name: &Name) -> Option<GatewayView> {
        self.gateway(name)?.view()
    }

    /// Returns a route as nodes receive it; `None` if they do not serve it.
    pub fn route_view(&self, id: &Id) -> Option<RouteView> {
        self.route(id)?.view(id)
    }

    /// Returns the hostnames of the listeners at the shared addresses, each with its Gateway.
    pub(crate) fn listener_hostnames(&self) -> impl Iterator<Item = (&str, Id)> {
        let claims = self.tables.claims.iter();
        claims.map(|((_, host), (_, gateway))| (host.as_str(), Id::gateway(gateway)))
    }

    pub(crate) fn version_problem(&self) -> Option<Problem> {
        versions::describe(self.unsupported_versions.values().map(String::as_str).collect())
    }

    pub(crate) fn class(&self, name: &str) -> Option<&Class> {
        self.tables.classes.get(name)
    }

    pub(crate) fn gateway(&self, name: &Name) -> Option<&ResolvedGateway> {
        self.tables.gateways.get(name)
    }

    pub(crate) fn route(&self, id: &Id) -> Option<&ResolvedRoute> {
        self.routes.get(id)
    }

    pub(crate) fn attached_routes(&self, gateway: &Name, listener: &str) -> usize {
        let count = self.attached.get(&(gateway.clone(), listener.to_owned()));
        count.copied().unwrap_or_default()
    }

    fn observe_resource(&mut self, id: Id, before: Option<&Object>, after: Option<&Object>) {
        let name = &id.name;
        match id.resource {
            Resource::ReferenceGrant => {
                replace(&mut self.tables.grants, name, after.map(Grant::parse));
                return self.invalidate(&Input::Grants(name.namespace.clone()));
            }
            Resource::BackendTlsPolicy => return self.observe_tls_policy(name, before, after),
            Resource::GatewayClass => {
                if replace(&mut self.tables.classes, &name.name, after.and_then(Class::parse)) {
                    self.invalidate(&Input::Class(name.name.clone()));
                }
            }
            Resource::Gateway => {
                let gateway = after.map(|object| Arc::new(Gateway::parse(object)));
                if replace(&mut self.gateway_specs, name, gateway) {
                    self.due_gateways.insert(precedence(&self.gateway_specs, name));
                }
            }
            Resource::HttpRoute | Resource::GrpcRoute | Resource::TlsRoute => {
                let route = after.map(|object| Arc::new(Route::parse(id.resource, object)));
                if replace(&mut self.route_specs, &id, route) {
                    self.due_routes.insert(id.clone());
                }
            }
        }
        self.affected.insert(id);
    }

    fn observe_tls_policy(&mut self, policy: &Name, before: Option<&Object>, after: Option<&Object>) {
        for service in before.into_iter().flat_map(tls_policy_targets) {
            self.tables
                .tls_policies
                .remove(&(service.clone(), policy.clone()));
            self.invalidate(&Input::Backend(service));
        }
        for service in after.into_iter().flat_map(tls_policy_targets) {
            self.tables.tls_policies.insert((service.clone(), policy.clone()));
            self.invalidate(&Input::Backend(service));
        }
    }

    fn observe_ingress(&mut self, ingress: &Name, before: Option<&Object>, after: Option<&Object>) {
        for host in ingress_hosts(before) {
            self.tables.ingress_hosts.remove(&(host.clone(), ingress.clone()));
            self.invalidate(&Input::IngressHost(host.clone()));
        }
        for host in ingress_hosts(after) {
            self.tables.ingress_hosts.insert((host.clone(), ingress.clone()));
            self.invalidate(&Input::IngressHost(host.clone()));
        }
    }

    /// Marks the readers of an input as due.
    fn invalidate(&mut self, input: &Input) {
        for id in self.dependencies.readers(input) {
            match id.resource {
                Resource::Gateway => self
                    .due_gateways
                    .insert(precedence(&self.gateway_specs, &id.name)),
                _ => self.due_routes.insert(id.clone()),
            };
        }
    }

    fn evaluate_gateway(&mut self, cluster: &dyn Cluster, name: &Name) {
        let mut reader = Reader::new(cluster, &self.tables);
        let spec = self.gateway_specs.get(name);
        let new = spec.and_then(|spec| ResolvedGateway::evaluate(name, spec, &mut reader));
        let id = Id::gateway(name);
        self.dependencies.replace(&id, reader.into_inputs());
        self.affected.insert(id);
        let sides = [self.tables.gateways.get(name), new.as_ref()];
        let [was, is] = sides.map(|side| side.map(ResolvedGateway::attachment_view));
        let affects_routes = was != is;
        let [was, is] = sides.map(|side| side.map(|gateway| &gateway.shared_with));
        let has_sharing_changed = was != is;
        let [released, claimed] = sides.map(|side| side.map(ResolvedGateway::claims).unwrap_or_default());
        replace(&mut self.tables.gateways, name, new);
        if affects_routes {
            self.invalidate(&Input::Gateway(name.clone()));
        }
        if released != claimed || has_sharing_changed {
            for claim in released {
                self.tables.claims.remove(&claim);
                self.invalidate(&Input::Claim(claim.0));
            }
            for claim in claimed {
                self.invalidate(&Input::Claim(claim.0.clone()));
                self.tables.claims.insert(claim);
            }
        }
    }

    fn evaluate_route(&mut self, cluster: &dyn Cluster, id: Id) {
        let mut reader = Reader::new(cluster, &self.tables);
        let spec = self.route_specs.get(&id);
        let new = spec.and_then(|spec| ResolvedRoute::evaluate(&id, spec, &mut reader));
        self.dependencies.replace(&id, reader.into_inputs());
        let none = BTreeSet::new();
        let [was, is] =
            [self.routes.get(&id), new.as_ref()].map(|side| side.map_or(&none, |it| &it.attached));
        for listener in was.symmetric_difference(is) {
            let count = self.attached.get(listener).copied().unwrap_or_default();
            let count = if is.contains(listener) {
                count + 1
            } else {
                count - 1
            };
            replace(&mut self.attached, listener, (count > 0).then_some(count));
            self.affected.insert(Id::gateway(&listener.0));
        }
        replace(&mut self.routes, &id, new);
        self.affected.insert(id);
    }
}

/// Sets or removes an entry, and returns whether that changed the map.
fn replace<K: Ord + Clone, V: PartialEq>(map: &mut BTreeMap<K, V>, key: &K, value: Option<V>) -> bool {
    if map.get(key) == value.as_ref() {
        return false;
    }
    match value {
        Some(value) => map.insert(key.clone(), value),
        None => map.remove(key),
    };
    true
}

/// A deleted Gateway comes first, so that it releases its hostnames before the others are evaluated.
fn precedence(gateways: &BTreeMap<Name, Arc<Gateway>>, name: &Name) -> Precedence {
    (gateways.get(name).map_or(i64::MIN, |it| it.created), name.clone())
}

fn ingress_hosts(object: Option<&Object>) -> impl Iterator<Item = &String> {
    let spec = object.and_then(|object| object::of::<Ingress>(object)?.spec.as_ref());
    spec.into_iter()
        .flat_map(|spec| &spec.rules)
        .map(|rule| &rule.host)
}

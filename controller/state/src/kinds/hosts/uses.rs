//! The hosts that Ingresses, Gateways and routes name and claim. Raft's apply uses the results, so this file does not call the parser of
//! the `gateway` crate, which may change.
//!
//! A named host is claimed whatever the class and the address of its object: the controller behind a class can change, and a certificate
//! is valid at every address.

use std::collections::BTreeSet;

use gateway::{Id, Resource};
use model::annotations::load_balancer::POOL;
use model::kinds::ingress::SHARE_HOSTS;
use model::kinds::ingress::nginx::www_alias;
use model::{Kind, crd, object};
use proto::v1::{CustomObject, Ingress, IngressSpec, Object};

use super::claims::HostClaims;
use super::pattern::Pattern;
use crate::key::ObjectKey;
use crate::kinds::gateways::whole;
use crate::store::State;

/// The most listeners, hostnames and parents that are read from one object. An object with more is not served.
pub(super) const ITEMS_MAX: usize = 64;

/// A type of object that claims hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Ingress,
    Gateway,
    Route,
}

/// One way in which an object affects the requests for a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HostUse<'a> {
    /// A rule, a listener or the hostname of a route.
    Rule,
    /// The path and its type.
    Path(&'a str, &'a str),
    DefaultBackend,
    Certificate,
}

impl Source {
    pub(super) fn from_object(object: &Object) -> Option<Self> {
        Self::from_stored(object::try_kind(object)?, &object::meta(object).name)
    }

    pub(super) fn from_stored(kind: Kind, name: &str) -> Option<Self> {
        if kind == Kind::Ingress {
            return Some(Self::Ingress);
        }
        match Id::from_stored(kind, "", name)?.resource {
            Resource::Gateway => Some(Self::Gateway),
            Resource::HttpRoute | Resource::GrpcRoute | Resource::TlsRoute => Some(Self::Route),
            Resource::GatewayClass | Resource::ReferenceGrant | Resource::BackendTlsPolicy => None,
        }
    }
}

pub(super) fn host_uses(object: &Object) -> BTreeSet<(Pattern, HostUse<'_>)> {
    if let Some(ingress) = object::of::<Ingress>(object) {
        return ingress.spec.as_ref().map(ingress_uses).unwrap_or_default();
    }
    let body = crd::body(object).unwrap_or_default();
    let items = |field: &str| {
        body["spec"][field]
            .as_array()
            .into_iter()
            .flatten()
            .take(ITEMS_MAX)
    };
    let hosts: Vec<&str> = match Source::from_object(object) == Some(Source::Gateway) {
        true => items("listeners")
            .map(|it| it["hostname"].as_str().unwrap_or_default())
            .collect(),
        false => items("hostnames")
            .filter_map(|it| it.as_str())
            .filter(|host| !host.is_empty())
            .collect(),
    };
    let patterns = hosts.into_iter().filter_map(Pattern::from_gateway_api);
    patterns.map(|host| (host, HostUse::Rule)).collect()
}

pub(super) fn named_hosts(object: &Object) -> BTreeSet<Pattern> {
    host_uses(object).into_iter().map(|(host, _)| host).collect()
}

/// Returns the hosts that an object claims after a write. `held` are its claims before the write.
///
/// A route acquires a host at the latest when a Gateway with a listener for that host accepts the route. It keeps the host whatever its
/// later status, because another namespace can cause a `HostnameConflict`.
pub(super) fn claimed_hosts(state: &State, object: &Object, held: &BTreeSet<Pattern>) -> BTreeSet<Pattern> {
    let mut hosts = named_hosts(object);
    match Source::from_object(object) {
        Some(Source::Gateway) => {
            hosts.retain(|host| !host.is_hostless() || is_at_shared_addresses(state, object))
        }
        Some(Source::Route) if !hosts.is_subset(held) => {
            let parents = accepting_gateways(object);
            let gateways = parents.iter().filter_map(|id| state.gateway_api_object(id));
            let listeners = BTreeSet::from_iter(gateways.flat_map(named_hosts));
            hosts.retain(|host| {
                held.contains(host)
                    || listeners.contains(&Pattern::default())
                    || host.with_wildcards().iter().any(|it| listeners.contains(it))
            });
        }
        Some(Source::Ingress | Source::Route) | None => {}
    }
    hosts
}

/// Returns the hosts that an Ingress redirects with `from-to-www-redirect`. Nodes prefer any rule to that redirect and admission does not
/// check it, so it acquires only the hosts that no other namespace has.
pub(super) fn claimed_aliases(claims: &HostClaims, key: &ObjectKey, object: &Object) -> Vec<Pattern> {
    let flag = object::meta(object)
        .annotations
        .get("nginx.ingress.kubernetes.io/from-to-www-redirect");
    let is_enabled = flag.is_some_and(|flag| ["true", "True", "TRUE", "t", "T", "1"].contains(&flag.trim()));
    let spec = object::of::<Ingress>(object)
        .filter(|_| is_enabled)
        .and_then(|it| it.spec.as_ref());
    let aliases = spec
        .into_iter()
        .flat_map(|spec| &spec.rules)
        .filter_map(|rule| www_alias(&rule.host));
    let is_available = |host: &Pattern| {
        claims
            .in_namespace(host, key.namespace())
            .any(|(_, holder)| holder == key)
            || !host
                .with_wildcards()
                .iter()
                .any(|it| claims.is_foreign(it, key.namespace()))
    };
    aliases
        .map(|alias| Pattern::new(&alias))
        .filter(is_available)
        .collect()
}

/// Whether an object or its namespace allows the namespace `guest` to use the object's hosts. A route also allows the namespaces of its
/// Gateways, which terminate TLS for it.
pub(super) fn is_shared_with(state: &State, key: &ObjectKey, guest: &str) -> bool {
    let Some(object) = state.records.get(key).and_then(whole) else {
        return false;
    };
    let namespace = state
        .namespace(key.namespace())
        .and_then(|it| it.metadata.as_ref());
    let metas = namespace.into_iter().chain([object::meta(object)]);
    let lists = metas.filter_map(|meta| meta.annotations.get(SHARE_HOSTS));
    let mut names = lists.flat_map(|list| list.split(',').map(str::trim));
    names.any(|name| name == "*" || name == guest) || {
        let body = crd::body(object).unwrap_or_default();
        let mut parents = body["spec"]["parentRefs"].as_array().into_iter().flatten();
        parents.any(|parent| parent["namespace"] == guest)
    }
}

fn ingress_uses(spec: &IngressSpec) -> BTreeSet<(Pattern, HostUse<'_>)> {
    let mut uses = BTreeSet::new();
    for rule in &spec.rules {
        let host = Pattern::new(&rule.host);
        let paths = rule.http.iter().flat_map(|http| &http.paths);
        let paths = paths.map(|path| HostUse::Path(&path.path, &path.path_type));
        let default = spec.default_backend.as_ref().map(|_| HostUse::DefaultBackend);
        uses.extend(
            paths
                .chain(default)
                .chain([HostUse::Rule])
                .map(|it| (host.clone(), it)),
        );
    }
    if spec.rules.is_empty() {
        uses.insert((Pattern::default(), HostUse::DefaultBackend));
    }
    let hosts = spec.tls.iter().flat_map(|tls| &tls.hosts);
    uses.extend(hosts.map(|host| (Pattern::new(host), HostUse::Certificate)));
    uses
}

/// A change of the GatewayClass takes effect with the Gateway's next write, usually that of its status.
fn is_at_shared_addresses(state: &State, gateway: &Object) -> bool {
    let body = crd::body(gateway).unwrap_or_default();
    let class = body["spec"]["gatewayClassName"].as_str().unwrap_or_default();
    let class = state.gateway_api_object(&Id::new(Resource::GatewayClass, "", class));
    let has_pool = |object: &Object| object::meta(object).annotations.contains_key(POOL);
    let has_own_address =
        has_pool(gateway) || class.is_some_and(has_pool) || !body["spec"]["addresses"][0].is_null();
    !has_own_address && state.is_built_in_gateway(gateway)
}

fn accepting_gateways(route: &Object) -> BTreeSet<Id> {
    let status = object::of::<CustomObject>(route).and_then(|route| route.status.as_ref()?.value.as_ref());
    let status = status.map(crd::parse_json).unwrap_or_default();
    let parents = status["parents"].as_array().into_iter().flatten().take(ITEMS_MAX);
    let accepting = parents.filter_map(|parent| {
        let mut conditions = parent["conditions"].as_array()?.iter();
        conditions.find(|it| it["type"] == "Accepted" && it["status"] == "True")?;
        let reference = &parent["parentRef"];
        let namespace = reference["namespace"]
            .as_str()
            .unwrap_or(&object::meta(route).namespace);
        Some(Id::new(Resource::Gateway, namespace, reference["name"].as_str()?))
    });
    accepting.collect()
}

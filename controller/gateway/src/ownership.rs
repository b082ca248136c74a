//! The protection of hosts that Gateways serve at the shared addresses. Nodes prefer an Ingress to a route, and an older Gateway to a newer
//! one. A new Ingress, or a new listener of an older Gateway, would therefore take the requests for a host of another namespace.

use std::collections::BTreeSet;

use model::kinds::ingress::SHARE_HOSTS;
use model::{Kind, crd, object};
use proto::v1::Object;

use crate::id::{Id, Resource};
use crate::{Cluster, Graph, hostname};

/// Returns the first of `hosts` that a listener or route outside `namespace` serves without sharing it, and that listener's Gateway or
/// that route. `objects` are the Gateway API objects of the cluster; the cost is proportional to their number.
pub fn host_owner<'a>(
    cluster: &dyn Cluster,
    objects: &mut dyn Iterator<Item = &Object>,
    namespace: &str,
    hosts: &[&'a str],
) -> Option<(&'a str, Id)> {
    let overlapping = |pattern: &str| {
        let mut hosts = hosts.iter().copied();
        hosts.find(|host| hostname::intersect(host, pattern).is_some())
    };
    let is_relevant = |object: &&Object| {
        let body = crd::body(object).unwrap_or_default();
        let hostnames = body["spec"]["hostnames"].as_array();
        hostnames.is_none_or(|all| all.iter().any(|it| it.as_str().and_then(overlapping).is_some()))
    };
    let mut graph = Graph::default();
    for object in objects.filter(is_relevant) {
        graph.observe(None, Some(object));
    }
    graph.refresh(cluster);
    let served = graph.shared_hostnames().into_iter();
    let mut overlaps = served.filter_map(|(pattern, id)| Some((overlapping(pattern)?, id)));
    overlaps.find(|(_, id)| !is_shared_with(cluster, id, namespace))
}

/// Returns a Gateway of another namespace with a listener that overlaps a hostname which an update of a Gateway adds. `objects` are the
/// Gateway API objects before the update, and `updated` has its creation time.
pub fn displaced_gateway(
    cluster: &dyn Cluster,
    objects: &mut dyn Iterator<Item = &Object>,
    updated: &Object,
) -> Option<Id> {
    let own = Id::from_object(updated).filter(|id| id.resource == Resource::Gateway)?;
    let mut before = Graph::default();
    for object in objects.filter(|object| Id::from_object(object).is_some_and(|id| !id.resource.is_route())) {
        before.observe(None, Some(object));
    }
    before.refresh(cluster);
    let mut after = before.clone();
    after.observe(None, Some(updated));
    after.refresh(cluster);
    let [had, has] = [&before, &after].map(|graph| {
        let hostnames = graph.listener_hostnames().filter(|(_, id)| *id == own);
        BTreeSet::from_iter(hostnames.map(|(host, _)| host))
    });
    let overlaps = |host: &str| {
        has.difference(&had)
            .any(|new| hostname::intersect(new, host).is_some())
    };
    let mut others = before
        .listener_hostnames()
        .filter(|(host, _)| overlaps(host))
        .map(|(_, id)| id);
    others.find(|id| !is_shared_with(cluster, id, &own.name.namespace))
}

/// Whether `guest` is the namespace of a Gateway or route, or may share its hosts.
fn is_shared_with(cluster: &dyn Cluster, id: &Id, guest: &str) -> bool {
    let own = cluster.object(id.resource.stored_kind(), &id.name.namespace, &id.stored_name());
    let namespace = cluster.object(Kind::Namespace, "", &id.name.namespace);
    let objects = own.into_iter().chain(namespace);
    let mut lists = objects.filter_map(|object| object::meta(object).annotations.get(SHARE_HOSTS));
    id.name.namespace == guest || lists.any(|list| lists_namespace(list, guest))
}

/// Whether a value of the annotation [`SHARE_HOSTS`] includes a namespace.
pub(crate) fn lists_namespace(list: &str, namespace: &str) -> bool {
    list.split(',')
        .map(str::trim)
        .any(|name| name == "*" || name == namespace)
}

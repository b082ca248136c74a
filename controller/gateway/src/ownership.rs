//! The protection of listeners at the shared addresses. The older of two Gateways wins a conflict, so a new listener of an older Gateway
//! could displace a listener of another namespace. The owners of hosts are in `state::kinds::hosts`.

use std::collections::BTreeSet;

use model::kinds::ingress::SHARE_HOSTS;
use model::{Kind, object};
use proto::v1::Object;

use crate::id::{Id, Resource};
use crate::{Cluster, Graph, hostname};

/// Returns the Gateways of other namespaces with a listener that overlaps a hostname which an update of a Gateway adds. `objects` are the
/// Gateway API objects before the update, and `updated` has its creation time.
pub fn displaced_gateways(
    cluster: &dyn Cluster,
    objects: &mut dyn Iterator<Item = &Object>,
    updated: &Object,
) -> Vec<Id> {
    let Some(own) = Id::from_object(updated).filter(|id| id.resource == Resource::Gateway) else {
        return Vec::new();
    };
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
    let others = before
        .listener_hostnames()
        .filter(|(host, _)| overlaps(host))
        .map(|(_, id)| id);
    others
        .filter(|id| !is_shared_with(cluster, id, &own.name.namespace))
        .collect()
}

/// Whether `guest` is the namespace of a Gateway, or may share its hosts.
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

//! The protection of hosts that Gateways serve at the shared addresses. Nodes prefer an Ingress to a route, so a new Ingress in another
//! namespace would take the requests for such a host.

use model::kinds::ingress::SHARE_HOSTS;
use model::{Kind, crd, object};
use proto::v1::Object;

use crate::id::Id;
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
    let is_shared = |id: &Id| {
        let own = cluster.object(id.resource.stored_kind(), &id.name.namespace, &id.stored_name());
        let objects = own
            .into_iter()
            .chain(cluster.object(Kind::Namespace, "", &id.name.namespace));
        let mut lists = objects.filter_map(|object| object::meta(object).annotations.get(SHARE_HOSTS));
        id.name.namespace == namespace || lists.any(|list| lists_namespace(list, namespace))
    };
    let mut served = graph.shared_hostnames().into_iter();
    served.find_map(|(pattern, id)| Some((overlapping(pattern).filter(|_| !is_shared(&id))?, id)))
}

/// Whether a value of the annotation [`SHARE_HOSTS`] includes a namespace.
pub(crate) fn lists_namespace(list: &str, namespace: &str) -> bool {
    list.split(',')
        .map(str::trim)
        .any(|name| name == "*" || name == namespace)
}

//! The attributes by which Kubernetes authorizes a request (apiserver/pkg/endpoints/request/requestinfo.go).

use std::borrow::Cow;

use http::{Method, Request};
use model::Kind;

use crate::path::Route;
use crate::query::Query;
use crate::{metrics, versions};

/// These subresources open a stream into a pod. A WebSocket starts with a GET, which must not make them readable with the verb `get`.
const STREAMS: [&str; 3] = ["attach", "exec", "portforward"];

/// The permission that a Kubernetes request needs.
///
/// One request may become several gRPC calls: a patch first reads the object. Each call carries this value in its extensions, which a
/// remote client cannot set, and the gRPC API requires this permission in place of the call's own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestPermission {
    /// The RBAC verb.
    pub verb: &'static str,
    /// The API group in the path.
    pub group: Cow<'static, str>,
    /// The API group of the stored objects. It differs from `group` for `events.k8s.io` and `metrics.k8s.io`.
    pub stored_group: Cow<'static, str>,
    /// The plural name of the resource.
    pub resource: Cow<'static, str>,
    /// Empty for the object itself.
    pub subresource: &'static str,
    /// Empty for all namespaces, and for a cluster-scoped resource.
    pub namespace: String,
}

impl RequestPermission {
    /// Adds the permission to the extensions of a request that is about objects.
    pub(crate) fn attach<T>(route: &Route, request: &mut Request<T>) {
        let query = Query::parse(request.uri().query().unwrap_or_default());
        if let Some(permission) = Self::new(route, request.method(), &query) {
            request.extensions_mut().insert(permission);
        }
    }

    fn new(route: &Route, method: &Method, query: &Query) -> Option<Self> {
        let built_in = |kind: Kind, group: &'static str, namespace: &str, verb| Self {
            verb,
            group: group.into(),
            stored_group: kind.group().into(),
            resource: kind.plural().into(),
            subresource: "",
            namespace: namespace.to_owned(),
        };
        let target = match route {
            Route::Objects(target) => target,
            Route::Metrics(target) => {
                let (group, _) = versions::split(metrics::VERSION);
                let verb = verb(method, &target.name, query)?;
                return Some(built_in(target.kind, group, &target.namespace, verb));
            }
            _ => return None,
        };
        let subresource = target.subresource.map_or("", |subresource| subresource.name);
        let verb = match STREAMS.contains(&subresource) {
            true => "create",
            false => verb(method, &target.name, query)?,
        };
        let (group, _) = versions::split(target.built_in_api_version());
        let mut permission = built_in(target.kind, group, &target.namespace, verb);
        permission.subresource = subresource;
        if let Some(crd) = &target.crd {
            permission.group = crd.group().to_owned().into();
            permission.stored_group = permission.group.clone();
            permission.resource = crd.plural().to_owned().into();
        }
        Some(permission)
    }
}

fn verb(method: &Method, name: &str, query: &Query) -> Option<&'static str> {
    Some(match (method, name) {
        (&Method::GET | &Method::HEAD, "") if matches!(query.flag("watch"), Ok(true)) => "watch",
        (&Method::GET | &Method::HEAD, "") => "list",
        (&Method::GET | &Method::HEAD, _) => "get",
        (&Method::POST, _) => "create",
        (&Method::PUT, _) => "update",
        (&Method::PATCH, _) => "patch",
        (&Method::DELETE, "") => "deletecollection",
        (&Method::DELETE, _) => "delete",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn method_and_path_determine_the_permission() {
        for (request, wanted) in [
            ("GET /api/v1/secrets", "list /secrets/"),
            ("GET /api/v1/secrets?watch=1", "watch /secrets/"),
            (
                "DELETE /api/v1/namespaces/a/secrets",
                "deletecollection /secrets/",
            ),
            (
                "PATCH /apis/apps/v1/namespaces/a/deployments/b/scale",
                "patch apps/deployments/scale",
            ),
            ("GET /api/v1/namespaces/a/pods/b/exec", "create /pods/exec"),
            (
                "PUT /apis/events.k8s.io/v1/namespaces/a/events/b",
                "update events.k8s.io/events/",
            ),
            (
                "GET /apis/metrics.k8s.io/v1beta1/nodes/a",
                "get metrics.k8s.io/nodes/",
            ),
        ] {
            let (method, uri) = request.split_once(' ').unwrap();
            let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
            let route = Route::parse(path).unwrap();
            let permission =
                RequestPermission::new(&route, &method.parse().unwrap(), &Query::parse(query)).unwrap();
            let found = format!(
                "{} {}/{}/{}",
                permission.verb, permission.group, permission.resource, permission.subresource
            );
            assert_eq!(found, wanted);
        }
    }
}

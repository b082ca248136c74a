//! Parses paths: `/api/v1/namespaces/NAMESPACE/RESOURCE/NAME/SUBRESOURCE`, `/apis/GROUP/VERSION/...`, and the discovery paths.

use std::sync::Arc;

use model::Kind;
use proto::v1::Object;

use crate::context::RequestContext;
use crate::crd::CrdVersion;
use crate::failure::{self, Failure, Subject};
use crate::metrics::{self, MetricsTarget};
use crate::query::percent_decode;
use crate::review::{self, Review};
use crate::subresource::{self, Subresource};
use crate::{response, versions};

/// The target of a path.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Route {
    /// `/`: the list of paths.
    Root,
    Version,
    Liveness,
    Readiness,
    /// `/metrics`: the metrics of this controller.
    Prometheus,
    /// `/api`: the versions of the core group.
    Core,
    /// `/apis`: all other groups.
    Groups,
    /// One group.
    Group(String),
    /// The resources of a group version such as `apps/v1`.
    Resources(String),
    /// A document of OpenID Connect discovery.
    Oidc(crate::oidc::Document),
    /// OpenAPI 2.
    OpenApiV2,
    /// The index of OpenAPI 3 documents.
    OpenApiV3Index,
    /// The OpenAPI 3 document of a group version.
    OpenApiV3(String),
    Objects(Target),
    /// The predecessor of the subresource `pods/binding`.
    Bindings {
        namespace: String,
    },
    /// The health of one component, or of all if the name is empty.
    ComponentStatuses {
        name: String,
    },
    /// Resource usage of pods or nodes.
    Metrics(MetricsTarget),
    /// An authentication or authorization review.
    Review {
        review: &'static Review,
        namespace: String,
    },
}

/// A collection, an object, or a subresource.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Target {
    pub(crate) kind: Kind,
    /// The CRD, for a custom resource.
    pub(crate) crd: Option<Arc<CrdVersion>>,
    /// Empty for all namespaces, and for a cluster-scoped kind.
    pub(crate) namespace: String,
    /// Empty for a collection.
    pub(crate) name: String,
    pub(crate) subresource: Option<&'static Subresource>,
    /// The path names the kind's second API version ([`versions::other`]).
    pub(crate) is_older_version: bool,
}

impl Target {
    pub(crate) fn subject(&self) -> Subject<'_> {
        Subject {
            kind: self.kind,
            custom: self.crd.as_deref(),
            namespace: &self.namespace,
            name: &self.name,
        }
    }

    /// Returns the `apiVersion` in the path, unless the target is a custom resource.
    pub(crate) fn built_in_api_version(&self) -> &'static str {
        let other = versions::other(self.kind).filter(|_| self.is_older_version);
        other.unwrap_or(self.kind.api_version())
    }

    pub(crate) fn key(&self) -> proto::state::v1::Key {
        match &self.crd {
            Some(custom) => {
                model::object::make_key(self.kind, &self.namespace, &custom.stored_name(&self.name))
            }
            None => model::object::make_key(self.kind, &self.namespace, &self.name),
        }
    }

    /// Serializes an object for the client.
    pub(crate) fn serialize(&self, call: &RequestContext, object: Object) -> Vec<u8> {
        let mut text = Vec::new();
        match &self.crd {
            Some(custom) => {
                response::append_json(&custom.format_object(call.format, &object, call.now()), &mut text)
            }
            None => call.format.write_object(object, call.now(), &mut text),
        }
        text
    }
}

impl Route {
    pub(crate) fn parse(path: &str) -> Result<Self, Failure> {
        let segments: Vec<String> = path.trim_matches('/').split('/').map(percent_decode).collect();
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
        Ok(match segments.as_slice() {
            [""] => Self::Root,
            ["version"] => Self::Version,
            ["healthz" | "livez", ..] => Self::Liveness,
            ["readyz", ..] => Self::Readiness,
            ["metrics"] => Self::Prometheus,
            ["api"] => Self::Core,
            ["apis"] => Self::Groups,
            [".well-known", "openid-configuration"] => Self::Oidc(crate::oidc::Document::Configuration),
            ["openid", "v1", "jwks"] => Self::Oidc(crate::oidc::Document::Keys),
            ["openapi", "v2"] => Self::OpenApiV2,
            ["openapi", "v3"] => Self::OpenApiV3Index,
            ["openapi", "v3", "api", version] => Self::OpenApiV3(version.to_string()),
            ["openapi", "v3", "apis", group, version] => Self::OpenApiV3(format!("{group}/{version}")),
            ["apis", group] => Self::Group(group.to_string()),
            ["api", "v1", "namespaces", namespace, "bindings"] if !namespace.is_empty() => Self::Bindings {
                namespace: namespace.to_string(),
            },
            ["api", "v1", "componentstatuses", name @ ..] if name.len() <= 1 => {
                Self::ComponentStatuses { name: name.concat() }
            }
            ["api", version, rest @ ..] => Self::parse_resource_path(version.to_string(), rest)?,
            ["apis", group, version, rest @ ..] => {
                Self::parse_resource_path(format!("{group}/{version}"), rest)?
            }
            _ => return Err(failure::path_not_found()),
        })
    }

    /// Parses the path after the group version.
    fn parse_resource_path(version: String, segments: &[&str]) -> Result<Self, Failure> {
        let (namespace, segments) = match segments {
            [] => return Ok(Self::Resources(version)),
            // A path below a namespace names a resource in it, unless it names a subresource of the namespace itself.
            ["namespaces", namespace, rest @ ..]
                if !rest.is_empty() && subresource::find(Kind::Namespace, rest[0]).is_none() =>
            {
                (*namespace, rest)
            }
            segments => ("", segments),
        };
        let (resource, rest) = segments.split_first().ok_or_else(failure::path_not_found)?;
        if let (Some(review), []) = (review::find(&version, resource), rest) {
            let namespace = namespace.to_owned();
            return Ok(Self::Review { review, namespace });
        }
        if version == metrics::VERSION {
            let found = metrics::resolve_path(namespace, resource, rest);
            return found.map(Self::Metrics).ok_or_else(failure::path_not_found);
        }
        let mut kinds = response::kinds_in_version(&version).filter(|kind| !kind.is_custom());
        let kind = kinds.find(|kind| kind.plural() == *resource);
        let kind = kind.ok_or_else(failure::path_not_found)?;
        let (name, part) = match rest {
            [] => ("", None),
            [name] => (*name, None),
            ["", _] => return Err(failure::path_not_found()),
            [name, part] => (
                *name,
                Some(subresource::find(kind, part).ok_or_else(failure::path_not_found)?),
            ),
            _ => return Err(failure::path_not_found()),
        };
        // A single object of a namespaced kind needs a namespace, and a cluster-scoped kind has none.
        if kind.namespaced() == namespace.is_empty() && !(kind.namespaced() && name.is_empty()) {
            return Err(failure::path_not_found());
        }
        Ok(Self::Objects(Target {
            kind,
            crd: None,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            subresource: part,
            is_older_version: kind.api_version() != version,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(path: &str) -> (Kind, String, String, &'static str) {
        match Route::parse(path).expect(path) {
            Route::Objects(target) => (
                target.kind,
                target.namespace,
                target.name,
                target.subresource.map_or("", |subresource| subresource.name),
            ),
            other => panic!("{path}: {other:?}"),
        }
    }

    #[test]
    fn paths_resolve_to_kind_namespace_name_and_subresource() {
        let at = |kind, namespace: &str, name: &str, subresource| {
            (kind, namespace.to_owned(), name.to_owned(), subresource)
        };
        for (path, found) in [
            ("/api/v1/pods", at(Kind::Pod, "", "", "")),
            ("/api/v1/namespaces/shop/pods", at(Kind::Pod, "shop", "", "")),
            (
                "/api/v1/namespaces/shop/pods/web-1/log",
                at(Kind::Pod, "shop", "web-1", "log"),
            ),
            (
                "/apis/apps/v1/namespaces/shop/deployments/web/scale",
                at(Kind::Deployment, "shop", "web", "scale"),
            ),
            ("/api/v1/namespaces", at(Kind::Namespace, "", "", "")),
            ("/api/v1/namespaces/shop", at(Kind::Namespace, "", "shop", "")),
            (
                "/api/v1/namespaces/shop/status",
                at(Kind::Namespace, "", "shop", "status"),
            ),
            (
                "/apis/autoscaling/v1/namespaces/shop/horizontalpodautoscalers/web",
                at(Kind::HorizontalPodAutoscaler, "shop", "web", ""),
            ),
            (
                "/apis/rbac.authorization.k8s.io/v1/clusterroles/system%3Aview/",
                at(Kind::ClusterRole, "", "system:view", ""),
            ),
        ] {
            assert_eq!(target(path), found, "{path}");
        }
    }

    #[test]
    fn unknown_paths_return_404() {
        for path in [
            "/logs",
            "/api/v1/pods/web-1",
            "/api/v2/pods",
            "/apis/apps/v1/pods",
            "/api/v1/gadgets",
            "/apis/events.k8s.io/v1/namespaces/shop/pods",
            "/api/v1/namespaces/shop/nodes",
            "/api/v1/nodes/n1/proxy/metrics",
            "/api/v1/namespaces/shop/deployments/web/log",
        ] {
            assert_eq!(Route::parse(path).unwrap_err().code().as_u16(), 404, "{path}");
        }
        assert_eq!(Route::parse("/version/").unwrap(), Route::Version);
        assert_eq!(
            Route::parse("/apis/apps/v1").unwrap(),
            Route::Resources("apps/v1".to_owned())
        );
    }
}

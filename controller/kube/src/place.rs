//! Parses paths: `/api/v1/namespaces/NAMESPACE/RESOURCE/NAME/SUBRESOURCE`, `/apis/GROUP/VERSION/...`, and the discovery paths.

use std::sync::Arc;

use model::Kind;
use proto::v1::Object;

use crate::call::Call;
use crate::custom::Custom;
use crate::failure::{self, Failure, Subject};
use crate::metrics::{self, Measurements};
use crate::part::{self, Part};
use crate::query::decode;
use crate::review::{self, Review};
use crate::{event, shown};

/// The target of a path.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Place {
    /// `/`: the list of paths.
    Root,
    Version,
    Alive,
    Ready,
    /// `/api`: the versions of the core group.
    Core,
    /// `/apis`: all other groups.
    Groups,
    /// One group.
    Group(String),
    /// The resources of a group version such as `apps/v1`.
    Resources(String),
    /// OpenAPI 2.
    OldSchema,
    /// The index of OpenAPI 3 documents.
    Schemas,
    /// The OpenAPI 3 document of a group version.
    Schema(String),
    Objects(Target),
    /// Events in the group `events.k8s.io`.
    NewerEvents(Target),
    /// Resource usage of pods or nodes.
    Metrics(Measurements),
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
    pub(crate) custom: Option<Arc<Custom>>,
    /// Empty for all namespaces, and for a cluster-scoped kind.
    pub(crate) namespace: String,
    /// Empty for a collection.
    pub(crate) name: String,
    pub(crate) part: Option<&'static Part>,
    /// The path names the earlier API version of the kind.
    pub(crate) older: bool,
}

impl Target {
    pub(crate) fn subject(&self) -> Subject<'_> {
        Subject {
            kind: self.kind,
            custom: self.custom.as_deref(),
            namespace: &self.namespace,
            name: &self.name,
        }
    }

    pub(crate) fn key(&self) -> proto::state::v1::Key {
        match &self.custom {
            Some(custom) => model::object::key_of(self.kind, &self.namespace, &custom.name(&self.name)),
            None => model::object::key_of(self.kind, &self.namespace, &self.name),
        }
    }

    /// Serializes an object for the client.
    pub(crate) fn shown(&self, call: &Call, object: Object) -> Vec<u8> {
        let mut text = Vec::new();
        match &self.custom {
            Some(custom) => shown::append(&custom.object(call.form, &object, call.now()), &mut text),
            None => call.form.object(object, call.now(), &mut text),
        }
        text
    }
}

impl Place {
    pub(crate) fn parse(path: &str) -> Result<Self, Failure> {
        let steps: Vec<String> = path.trim_matches('/').split('/').map(decode).collect();
        let steps: Vec<&str> = steps.iter().map(String::as_str).collect();
        Ok(match steps.as_slice() {
            [""] => Self::Root,
            ["version"] => Self::Version,
            ["healthz" | "livez", ..] => Self::Alive,
            ["readyz", ..] => Self::Ready,
            ["api"] => Self::Core,
            ["apis"] => Self::Groups,
            ["openapi", "v2"] => Self::OldSchema,
            ["openapi", "v3"] => Self::Schemas,
            ["openapi", "v3", "api", version] => Self::Schema(version.to_string()),
            ["openapi", "v3", "apis", group, version] => Self::Schema(format!("{group}/{version}")),
            ["apis", group] => Self::Group(group.to_string()),
            ["api", version, rest @ ..] => Self::below(version.to_string(), rest)?,
            ["apis", group, version, rest @ ..] if event::NEWER.split_once('/') == Some((group, version)) => {
                match Self::below(Kind::Event.api_version().to_owned(), rest)? {
                    Self::Objects(target) if target.kind == Kind::Event => Self::NewerEvents(target),
                    _ => return Err(failure::no_path()),
                }
            }
            ["apis", group, version, rest @ ..] => Self::below(format!("{group}/{version}"), rest)?,
            _ => return Err(failure::no_path()),
        })
    }

    /// Parses the path after the group version.
    fn below(version: String, steps: &[&str]) -> Result<Self, Failure> {
        let (namespace, steps) = match steps {
            [] => return Ok(Self::Resources(version)),
            // A path below a namespace names a resource in it, unless it names a subresource of the namespace itself.
            ["namespaces", namespace, rest @ ..]
                if !rest.is_empty() && part::find(Kind::Namespace, rest[0]).is_none() =>
            {
                (*namespace, rest)
            }
            steps => ("", steps),
        };
        let (resource, rest) = steps.split_first().ok_or_else(failure::no_path)?;
        if let (Some(review), []) = (review::find(&version, resource), rest) {
            let namespace = namespace.to_owned();
            return Ok(Self::Review { review, namespace });
        }
        if version == metrics::VERSION {
            let found = metrics::find(namespace, resource, rest);
            return found.map(Self::Metrics).ok_or_else(failure::no_path);
        }
        let mut kinds = shown::kinds(&version).filter(|kind| !kind.is_custom());
        let kind = kinds.find(|kind| kind.plural() == *resource);
        let kind = kind.ok_or_else(failure::no_path)?;
        let (name, part) = match rest {
            [] => ("", None),
            [name] => (*name, None),
            [name, part] => (*name, Some(part::find(kind, part).ok_or_else(failure::no_path)?)),
            _ => return Err(failure::no_path()),
        };
        // A single object of a namespaced kind needs a namespace, and a cluster-scoped kind has none.
        if kind.namespaced() == namespace.is_empty() && !(kind.namespaced() && name.is_empty()) {
            return Err(failure::no_path());
        }
        Ok(Self::Objects(Target {
            kind,
            custom: None,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            part,
            older: kind.api_version() != version,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(path: &str) -> (Kind, String, String, &'static str) {
        match Place::parse(path).expect(path) {
            Place::Objects(target) => (
                target.kind,
                target.namespace,
                target.name,
                target.part.map_or("", |part| part.name),
            ),
            other => panic!("{path}: {other:?}"),
        }
    }

    #[test]
    fn a_path_leads_to_objects() {
        let at =
            |kind, namespace: &str, name: &str, part| (kind, namespace.to_owned(), name.to_owned(), part);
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
    fn what_is_not_there_is_not_found() {
        for path in [
            "/logs",
            "/api/v1/pods/web-1",
            "/api/v2/pods",
            "/apis/apps/v1/pods",
            "/api/v1/gadgets",
            "/apis/events.k8s.io/v1",
            "/apis/events.k8s.io/v1/namespaces/shop/pods",
            "/api/v1/namespaces/shop/nodes",
            "/api/v1/namespaces/shop/pods/web-1/proxy",
            "/api/v1/nodes/n1/proxy/metrics",
            "/api/v1/namespaces/shop/deployments/web/log",
        ] {
            assert_eq!(Place::parse(path).unwrap_err().code().as_u16(), 404, "{path}");
        }
        assert_eq!(Place::parse("/version/").unwrap(), Place::Version);
        assert_eq!(
            Place::parse("/apis/apps/v1").unwrap(),
            Place::Resources("apps/v1".to_owned())
        );
    }
}

//! Derives the RBAC attributes of a request to an aggregated API from its method and URI, as Kubernetes does
//! (apiserver, pkg/endpoints/request/requestinfo.go). The server of that API derives the same attributes.

use http::{Method, Uri};
use model::InvalidValue;
use model::selector::Fields;

use crate::query::{Query, percent_decode};

/// The attributes of a request below `/apis/GROUP/VERSION`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestInfo {
    /// The RBAC verb.
    pub verb: String,
    /// The API group.
    pub group: String,
    /// The API version.
    pub version: String,
    /// Empty for all namespaces, or for a cluster-scoped resource.
    pub namespace: String,
    /// `RESOURCE` or `RESOURCE/SUBRESOURCE`. Empty for the discovery document.
    pub resource: String,
    /// Empty for a collection.
    pub name: String,
}

impl RequestInfo {
    /// Rejects a path that the server could normalize to another resource than the authorized one.
    pub fn parse(method: &Method, uri: &Uri) -> Result<Self, InvalidValue> {
        let path = percent_decode(uri.path());
        let path = path.strip_prefix('/').unwrap_or(&path);
        let segments: Vec<&str> = path.strip_suffix('/').unwrap_or(path).split('/').collect();
        if segments.iter().any(|segment| matches!(*segment, "" | "." | "..")) {
            return Err("the path must not have the segments `.` and `..`, or an empty segment".into());
        }
        let ["apis", group, version, rest @ ..] = segments.as_slice() else {
            return Err("the path must begin with /apis/GROUP/VERSION".into());
        };
        let (mut verb, rest) = match rest {
            ["watch" | "proxy"] => return Err("the path has no resource".into()),
            [verb @ ("watch" | "proxy"), rest @ ..] => ((*verb).to_owned(), rest),
            rest => (verb_of(method), rest),
        };
        let (namespace, rest) = match rest {
            ["namespaces", namespace] | ["namespaces", namespace, "status" | "finalize", ..] => {
                (*namespace, rest)
            }
            ["namespaces", namespace, rest @ ..] => (*namespace, rest),
            rest => ("", rest),
        };
        let resource = match rest {
            [resource, _, subresource, ..] if verb != "proxy" => format!("{resource}/{subresource}"),
            _ => rest.first().copied().unwrap_or_default().to_owned(),
        };
        let mut name = rest.get(1).copied().unwrap_or_default().to_owned();
        if name.is_empty() && verb == "delete" {
            "deletecollection".clone_into(&mut verb);
        } else if name.is_empty() && verb == "get" && !resource.is_empty() {
            let query = Query::parse(uri.query().unwrap_or_default());
            let watch = query.all("watch").next();
            let is_watch = watch.is_some_and(|value| value != "0" && !value.eq_ignore_ascii_case("false"));
            verb = if is_watch { "watch" } else { "list" }.to_owned();
            let fields = Fields::parse(query.text("fieldSelector")).unwrap_or_default();
            fields.name().unwrap_or_default().clone_into(&mut name);
        }
        Ok(Self {
            verb,
            group: (*group).to_owned(),
            version: (*version).to_owned(),
            namespace: namespace.to_owned(),
            resource,
            name,
        })
    }
}

/// Returns the RBAC verb of an HTTP method. As in Kubernetes, only a rule with the verb `*` allows other methods, such as OPTIONS.
pub fn verb_of(method: &Method) -> String {
    match *method {
        Method::GET | Method::HEAD => "get",
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "*",
    }
    .to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(method: &str, path: &str) -> Result<String, InvalidValue> {
        let uri = format!("/apis/shop.example.com/v1{path}").parse().unwrap();
        let info = RequestInfo::parse(&method.parse().unwrap(), &uri)?;
        Ok([info.verb, info.namespace, info.resource, info.name].join(" "))
    }

    #[test]
    fn method_and_path_determine_the_rbac_attributes() {
        for (method, path, expected) in [
            ("GET", "", "get   "),
            ("GET", "/carts", "list  carts "),
            ("GET", "/namespaces/a/carts?watch=1", "watch a carts "),
            ("GET", "/namespaces/a/carts?watch=False", "list a carts "),
            ("GET", "/watch/namespaces/a/carts/b", "watch a carts b"),
            ("GET", "/carts?fieldSelector=metadata.name%3Db", "list  carts b"),
            ("GET", "/namespaces/a/pods/%2A/requests", "get a pods/requests *"),
            ("GET", "/namespaces/a%2Fcarts/b", "get a carts b"),
            ("GET", "/namespaces/a/status", "get a namespaces/status a"),
            ("POST", "/namespaces/a/carts/", "create a carts "),
            ("PUT", "/namespaces/a/carts/b/status", "update a carts/status b"),
            ("DELETE", "/namespaces/a/carts", "deletecollection a carts "),
            ("LIST", "/carts", "*  carts "),
        ] {
            assert_eq!(describe(method, path).as_deref(), Ok(expected), "{method} {path}");
        }
    }

    #[test]
    fn ambiguous_paths_are_rejected() {
        for path in [
            "/namespaces/a/../b/carts",
            "/namespaces/a/%2e%2e/carts",
            "//carts",
            "/watch",
        ] {
            assert!(describe("GET", path).is_err(), "{path}");
        }
    }
}

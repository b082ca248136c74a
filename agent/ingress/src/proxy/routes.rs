//! Selects the Ingress rule for a request by host and path. Pure.
//!
//! The order is that of Kubernetes' documentation ("Path types", "Multiple matches", "Hostname wildcards"). A host matches an exact
//! name, else a wildcard, else the rules without a host. The longest matching path of that host wins, and `Exact` wins over `Prefix`.
//! If two Ingresses define the same path, the older one wins.
//!
//! A host belongs to the namespace of its oldest Ingress. An unmatched request, with its cookies, never goes to a `defaultBackend` of
//! another namespace.

use std::sync::Arc;

use model::kinds::ingress::pattern::{Pattern, split_rewrite_target};
use model::kinds::ingress::{EXACT, IngressOptions, certificates, host_matches};
use proto::v1::{Ingress, IngressBackend, ServiceBackendPort};

use super::path::{normalize, remainder};
use super::ranked::{IngressEdit, RankedMap};
use crate::references::service_key;

/// The backend and settings of one rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Route {
    /// NAMESPACE/NAME of the Ingress.
    pub(super) ingress: Arc<str>,
    /// The key of the Service's item.
    pub(super) service: String,
    pub(super) port: PortReference,
    /// The path of the rule; for a pattern, its literal prefix.
    pub(super) path: String,
    pub(super) annotations: Arc<IngressOptions>,
    /// The hosts for which the Ingress has a certificate; `None` for all hosts.
    pub(super) tls_hosts: Option<Arc<[String]>>,
}

/// A Service port, as an Ingress references it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PortReference {
    Name(String),
    Number(u32),
}

impl Route {
    /// Returns the path for the backend, if `rewrite-target` changes it.
    pub(super) fn rewrite_path(&self, request_path: &str) -> Option<String> {
        let target = self.annotations.rewrite.as_deref()?;
        match split_rewrite_target(target) {
            // A target that equals the rule's path rewrites nothing (ingress-nginx, buildProxyPass).
            None => (target != self.path).then(|| target.to_owned()),
            Some((before, _)) => Some(format!("{before}{}", remainder(request_path, &self.path))),
        }
    }

    fn namespace(&self) -> &str {
        self.ingress.split('/').next().unwrap_or_default()
    }

    /// Returns whether the Ingress has a certificate for a host.
    pub(super) fn has_tls_for(&self, host: &str) -> bool {
        let hosts = self.tls_hosts.as_ref();
        hosts.is_none_or(|hosts| hosts.iter().any(|pattern| host_matches(pattern, host)))
    }
}

/// The routes of all Ingresses. A clone shares its memory with the original.
#[derive(Clone, Debug, Default)]
pub(super) struct Routes {
    /// The namespaces that have rules for each host or wildcard.
    hosts: RankedMap<Arc<str>>,
    /// The rules with the path type `Exact`, keyed by the concatenation of host and normalized path. Rules without a host have the empty
    /// host.
    exact: RankedMap<Arc<Route>>,
    /// The prefix rules, keyed like `exact` but without a trailing slash.
    prefixes: RankedMap<Arc<Route>>,
    /// An upper bound for the length of the paths in `prefixes`. It limits the lookups for one request.
    longest_prefix: usize,
    /// The default backends of Ingresses with rules, by `NAMESPACE/HOST`; for a rule without a host by the empty key.
    host_defaults: RankedMap<Arc<Route>>,
    /// The default backends of Ingresses without rules, by namespace and also by the empty key.
    catch_alls: RankedMap<Arc<Route>>,
    /// The default backends of Ingresses without rules, by each host or wildcard in their `tls`.
    tls_defaults: RankedMap<Arc<Route>>,
}

impl Routes {
    /// Adds or removes the routes of an Ingress.
    pub(super) fn edit(&mut self, edit: &mut IngressEdit, ingress: &Ingress) {
        let (Some(meta), Some(spec)) = (&ingress.metadata, &ingress.spec) else {
            return;
        };
        let named: Vec<(&str, Vec<&str>)> = certificates(spec).collect();
        let hosts = named.iter().flat_map(|(_, hosts)| hosts);
        let is_for_all = named.iter().any(|(_, hosts)| hosts.is_empty());
        let secured = (!is_for_all).then(|| hosts.map(|host| (*host).to_owned()).collect());
        let annotations = Arc::new(IngressOptions::from_annotations(&meta.annotations));
        let name: Arc<str> = format!("{}/{}", meta.namespace, meta.name).into();
        let namespace: Arc<str> = meta.namespace.as_str().into();
        let route = |backend: Option<&IngressBackend>, path: &str| {
            let service = backend?.service.as_ref()?;
            Some(Arc::new(Route {
                ingress: name.clone(),
                service: service_key(&meta.namespace, &service.name),
                port: port_reference(service.port.as_ref()?),
                path: path.to_owned(),
                annotations: annotations.clone(),
                tls_hosts: secured.clone(),
            }))
        };
        let default = route(spec.default_backend.as_ref(), "/");
        if let Some(default) = default.as_ref().filter(|_| spec.rules.is_empty()) {
            for key in [&*namespace, ""] {
                self.catch_alls.edit(edit, key.into(), default.clone());
            }
            for host in spec.tls.iter().flat_map(|tls| &tls.hosts) {
                self.tls_defaults
                    .edit(edit, host.as_str().into(), default.clone());
            }
        }
        for rule in &spec.rules {
            let host = rule.host.as_str();
            let mut default_key = String::new();
            if !host.is_empty() {
                self.hosts.edit(edit, host.into(), namespace.clone());
                default_key = format!("{namespace}/{host}");
            }
            if let Some(default) = &default {
                self.host_defaults.edit(edit, default_key.into(), default.clone());
            }
            for path in rule.http.iter().flat_map(|http| &http.paths) {
                let pattern = Pattern::parse(&path.path).filter(|_| annotations.has_patterns);
                let text = pattern.map_or(path.path.as_str(), |pattern| pattern.prefix);
                let Some(route) = route(path.backend.as_ref(), text) else {
                    continue;
                };
                let mut key = path_key(host, text);
                if path.path_type == EXACT {
                    self.exact.edit(edit, key, route);
                } else {
                    key.pop_if(|last| *last == b'/');
                    self.longest_prefix = self.longest_prefix.max(key.len() - host.len());
                    self.prefixes.edit(edit, key, route);
                }
            }
        }
    }

    /// Returns the route for a lower-case host without a port, and a path as the client sent it.
    pub(super) fn find(&self, host: &str, path: &str) -> Option<&Arc<Route>> {
        let requested = host;
        let wildcard;
        let (host, owner) = match (self.hosts.first(host.as_bytes()), host.split_once('.')) {
            (Some(owner), _) => (host, Some(owner)),
            (None, Some((_, parent))) => {
                wildcard = format!("*.{parent}");
                let owner = self.hosts.first(wildcard.as_bytes());
                (owner.map_or("", |_| wildcard.as_str()), owner)
            }
            (None, None) => ("", None),
        };
        // A host in the `tls` section of an Ingress without rules selects that Ingress's default backend, but only if no rule names the
        // host. A rule without a host wins over that backend only if it is in the same namespace.
        if owner.is_none()
            && let Some(default) = self.find_tls_default(requested)
        {
            let rule = self.find_path("", path);
            return rule
                .filter(|rule| rule.namespace() == default.namespace())
                .or(Some(default));
        }
        self.find_path(host, path).or_else(|| {
            let key = owner.map(|owner| format!("{owner}/{host}"));
            let default = self.host_defaults.first(key.unwrap_or_default().as_bytes());
            default.or_else(|| {
                self.catch_alls
                    .first(owner.map_or("", |owner| &**owner).as_bytes())
            })
        })
    }

    fn find_tls_default(&self, host: &str) -> Option<&Arc<Route>> {
        let exact = self.tls_defaults.first(host.as_bytes());
        exact.or_else(|| {
            let wildcard = format!("*.{}", host.split_once('.')?.1);
            self.tls_defaults.first(wildcard.as_bytes())
        })
    }

    fn find_path(&self, host: &str, path: &str) -> Option<&Arc<Route>> {
        // Only a path can match. Another request target, such as `*`, would become a part of the host in the lookup key.
        if !path.starts_with('/') {
            return None;
        }
        let key = path_key(host, path);
        let ends = (host.len()..=key.len().min(host.len() + self.longest_prefix)).rev();
        let mut ends = ends.filter(|end| key.get(*end).is_none_or(|next| *next == b'/'));
        let exact = self.exact.first(&key);
        exact.or_else(|| ends.find_map(|end| self.prefixes.first(&key[..end])))
    }
}

fn path_key(host: &str, path: &str) -> Vec<u8> {
    let mut key = Vec::with_capacity(host.len() + path.len());
    key.extend_from_slice(host.as_bytes());
    normalize(path, &mut key);
    key
}

fn port_reference(port: &ServiceBackendPort) -> PortReference {
    match port.name.as_str() {
        "" => PortReference::Number(u32::try_from(port.number).unwrap_or(0)),
        name => PortReference::Name(name.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proto::v1::{HttpIngressPath, HttpIngressRuleValue, IngressRule};

    use super::*;
    use crate::proxy::table::tests::{backend, empty_ingress, ingress};

    /// Returns an Ingress without a host. Each path routes to a Service that is named after its index.
    fn with_paths(paths: &[(&str, &str)]) -> Ingress {
        let paths = paths
            .iter()
            .enumerate()
            .map(|(index, (kind, path))| HttpIngressPath {
                path: (*path).to_owned(),
                path_type: (*kind).to_owned(),
                backend: Some(backend(&index.to_string())),
            });
        let mut ingress = empty_ingress("paths");
        ingress.spec.get_or_insert_default().rules.push(IngressRule {
            host: String::new(),
            http: Some(HttpIngressRuleValue {
                paths: paths.collect(),
            }),
        });
        ingress
    }

    fn routes(ingresses: &[Ingress]) -> Routes {
        let mut routes = Routes::default();
        for ingress in ingresses {
            routes.edit(&mut IngressEdit::insert(ingress), ingress);
        }
        routes
    }

    fn matched_service(ingresses: &[Ingress], host: &str, path: &str) -> Option<String> {
        let routes = routes(ingresses);
        let route = routes.find(host, path)?;
        Some(route.service.trim_start_matches("Service/default/").to_owned())
    }

    /// The types and paths of the rules, the path of the request, and the matching rule.
    type Example = (
        &'static [(&'static str, &'static str)],
        &'static str,
        Option<&'static str>,
    );

    /// Kubernetes' documentation of Ingress, "Examples".
    const EXAMPLES: &[Example] = &[
        (&[("Prefix", "/")], "/any/path", Some("0")),
        (&[("Exact", "/foo")], "/foo", Some("0")),
        (&[("Exact", "/foo")], "/bar", None),
        (&[("Exact", "/foo")], "/foo/", None),
        (&[("Exact", "/foo/")], "/foo", None),
        (&[("Prefix", "/foo")], "/foo", Some("0")),
        (&[("Prefix", "/foo")], "/foo/", Some("0")),
        (&[("Prefix", "/foo/")], "/foo", Some("0")),
        (&[("Prefix", "/foo/")], "/foo/", Some("0")),
        (&[("Prefix", "/aaa/bb")], "/aaa/bbb", None),
        (&[("Prefix", "/aaa/bbb")], "/aaa/bbb", Some("0")),
        (&[("Prefix", "/aaa/bbb/")], "/aaa/bbb", Some("0")),
        (&[("Prefix", "/aaa/bbb")], "/aaa/bbb/", Some("0")),
        (&[("Prefix", "/aaa/bbb")], "/aaa/bbb/ccc", Some("0")),
        (&[("Prefix", "/aaa/bbb")], "/aaa/bbbxyz", None),
        (&[("Prefix", "/"), ("Prefix", "/aaa")], "/aaa/ccc", Some("1")),
        (
            &[("Prefix", "/"), ("Prefix", "/aaa"), ("Prefix", "/aaa/bbb")],
            "/aaa/bbb",
            Some("2"),
        ),
        (
            &[("Prefix", "/"), ("Prefix", "/aaa"), ("Prefix", "/aaa/bbb")],
            "/ccc",
            Some("0"),
        ),
        (&[("Prefix", "/aaa")], "/ccc", None),
        (&[("Prefix", "/foo"), ("Exact", "/foo")], "/foo", Some("1")),
        (&[("ImplementationSpecific", "")], "/any", Some("0")),
    ];

    #[test]
    fn paths_match_as_kubernetes_documents() {
        for (paths, path, wanted) in EXAMPLES {
            let ingress = with_paths(paths);
            assert_eq!(
                matched_service(&[ingress], "", path).as_deref(),
                *wanted,
                "{paths:?} {path}"
            );
        }
    }

    #[test]
    fn exact_host_wins_over_wildcard_and_wildcard_over_no_host() {
        let mut all = [
            ingress("any", "", "/", "any"),
            ingress("star", "*.foo.com", "/", "star"),
            ingress("whole", "bar.foo.com", "/only", "whole"),
        ];
        for (host, path, wanted) in [
            ("bar.foo.com", "/only", Some("whole")),
            // Unmatched requests for an exact host do not fall through to the wildcard.
            ("bar.foo.com", "/", None),
            ("baz.foo.com", "/", Some("star")),
            ("baz.bar.foo.com", "/", Some("any")),
            ("foo.com", "/", Some("any")),
        ] {
            assert_eq!(
                matched_service(&all, host, path).as_deref(),
                wanted,
                "{host}{path}"
            );
        }
        let spec = all[2].spec.as_mut().unwrap();
        spec.default_backend = Some(backend("rest"));
        assert_eq!(matched_service(&all, "bar.foo.com", "/").as_deref(), Some("rest"));
    }

    #[test]
    fn first_ingress_wins_a_conflict() {
        let all = [
            ingress("a", "x.com", "/", "one"),
            ingress("b", "x.com", "/", "two"),
        ];
        assert_eq!(matched_service(&all, "x.com", "/").as_deref(), Some("one"));
    }

    #[test]
    fn default_backend_gets_no_request_for_a_host_of_another_namespace() {
        let with_default = |mut ingress: Ingress, namespace: &str| {
            let meta = ingress.metadata.as_mut().unwrap();
            meta.namespace = namespace.to_owned();
            meta.creation_timestamp = Some(proto::Timestamp { seconds: 1, nanos: 0 });
            ingress.spec.get_or_insert_default().default_backend = Some(backend(&meta.name));
            ingress
        };
        let mut all = vec![
            ingress("shop", "shop.test", "/api", "api"),
            with_default(ingress("blog", "blog.test", "/blog", "x"), "other"),
            with_default(ingress("guest", "shop.test", "/guest", "x"), "other"),
        ];
        assert_eq!(
            matched_service(&all, "blog.test", "/").unwrap(),
            "Service/other/blog"
        );
        assert_eq!(matched_service(&all, "unknown.test", "/"), None);
        all.push(with_default(empty_ingress("rest"), "other"));
        assert_eq!(
            matched_service(&all, "unknown.test", "/").unwrap(),
            "Service/other/rest"
        );
        all.push(with_default(ingress("hostless", "", "/x", "x"), "other"));
        assert_eq!(
            matched_service(&all, "unknown.test", "/").unwrap(),
            "Service/other/hostless"
        );
        assert_eq!(matched_service(&all, "shop.test", "/login"), None);
        let mut secured = with_default(empty_ingress("secured"), "third");
        secured.spec.as_mut().unwrap().tls.push(proto::v1::IngressTls {
            hosts: vec!["tls.test".to_owned(), "shop.test".to_owned()],
            secret_name: "tls".to_owned(),
        });
        all.push(secured);
        for path in ["/", "/x"] {
            assert_eq!(
                matched_service(&all, "tls.test", path).unwrap(),
                "Service/third/secured"
            );
        }
        all.push(with_default(empty_ingress("own"), "default"));
        assert_eq!(matched_service(&all, "shop.test", "/login").unwrap(), "own");
    }

    #[test]
    fn paths_match_with_merged_slashes_and_decoded_escapes() {
        let rules = ["/", "/api/v1", "/~team", "/café", "/a%20b", "/100%"].map(|path| ("Prefix", path));
        let all = [with_paths(&[&rules[..], &[("Exact", "/x/y")]].concat())];
        for (path, rule) in [
            ("//api///v1/users", "1"),
            ("/%61pi/v1", "1"),
            ("/%7Eteam", "2"),
            ("/%7eteam/", "2"),
            ("/caf%C3%A9", "3"),
            ("/a%20b", "4"),
            ("/100%25", "5"),
            ("/x//%79", "6"),
            ("/api%2Fv1", "0"),
            ("/%2561pi/v1", "0"),
            ("/%ff%", "0"),
        ] {
            assert_eq!(matched_service(&all, "", path).as_deref(), Some(rule), "{path}");
        }
    }

    #[test]
    fn removing_an_ingress_restores_the_routes_that_it_shadowed() {
        let all = [
            ingress("a", "x.com", "/", "one"),
            ingress("b", "x.com", "/", "two"),
            ingress("c", "", "/", "any"),
        ];
        let mut routes = routes(&all);
        for (removed, next) in all.iter().zip([Some("default/b"), Some("default/c"), None]) {
            routes.edit(&mut IngressEdit::remove(removed), removed);
            assert_eq!(routes.find("x.com", "/").map(|route| &*route.ingress), next);
        }
    }

    /// ingress-nginx, docs/examples/rewrite, "Rewrite Target".
    #[test]
    fn rewrite_target_keeps_the_captured_remainder() {
        let all = |target: &str| {
            let mut all = [
                with_paths(&[
                    ("ImplementationSpecific", "/something(/|$)(.*)"),
                    ("Prefix", "/()(.*)"),
                ]),
                ingress("plain", "", "/plain", "web"),
            ];
            let key = "nginx.ingress.kubernetes.io/rewrite-target".to_owned();
            let meta = all[0].metadata.as_mut().unwrap();
            meta.annotations.insert(key, target.to_owned());
            routes(&all)
        };
        for (target, request_path, wanted) in [
            ("/$2", "/something", Some("/")),
            ("/$2", "/something/", Some("/")),
            ("/$2", "/something/new", Some("/new")),
            ("/v1/$2", "/something/new/", Some("/v1/new/")),
            ("/$2", "/somethingelse", Some("/somethingelse")),
            ("/$2", "//%73omething//a%20b", Some("/a%20b")),
            ("/$2", "/plain/a", None),
        ] {
            let routes = all(target);
            let route = routes.find("", request_path).unwrap();
            assert_eq!(
                route.rewrite_path(request_path).as_deref(),
                wanted,
                "{request_path}"
            );
        }
    }

    /// The documented rule: the path begins with all segments of the rule.
    fn is_prefix(rule: &str, path: &str) -> bool {
        let elements = |text: &str| -> Vec<String> {
            let text = text.strip_suffix('/').unwrap_or(text);
            text.split('/').map(str::to_owned).collect()
        };
        elements(path).starts_with(&elements(rule))
    }

    proptest! {
        #[test]
        fn longest_matching_prefix_wins(
            rules in prop::collection::btree_set("(/[ab]{1,2}){0,3}/?", 1..8),
            path in "(/[ab]{1,2}){1,4}/?",
        ) {
            let rules: Vec<String> = rules.into_iter().map(|rule| format!("/{}", rule.trim_start_matches('/'))).collect();
            let paths: Vec<(&str, &str)> = rules.iter().map(|rule| ("Prefix", rule.as_str())).collect();
            let matched = matched_service(&[with_paths(&paths)], "", &path);
            let matched = matched.map(|index| rules[index.parse::<usize>().unwrap()].trim_end_matches('/').len());
            let fitting = rules.iter().filter(|rule| is_prefix(rule, &path));
            prop_assert_eq!(matched, fitting.map(|rule| rule.trim_end_matches('/').len()).max());
        }
    }
}

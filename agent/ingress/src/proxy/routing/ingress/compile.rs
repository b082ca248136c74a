//! Translates the paths and annotations of one Ingress into routes. Pure.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::StatusCode;
use model::kinds::ingress::nginx::{Canary, NginxOptions};
use model::kinds::ingress::retry::RetryPolicy;
use model::kinds::ingress::support::NO_SERVICE;
use model::kinds::ingress::{
    EXACT, IMPLEMENTATION_SPECIFIC, IngressOptions, Redirect, backends, certificates, pattern,
};
use proto::v1::{HttpIngressPath, IngressBackend, IngressRule, IngressSpec, ObjectMeta};
use rpc::v1::{HeaderChanges, NameValue, RouteRedirect};

use super::guarded_paths::GuardedPath;
use crate::proxy::guards::Guards;
use crate::proxy::reports::Label;
use crate::proxy::routing::canary::CanaryRoute;
use crate::proxy::routing::matching::{PathMatch, Route};
use crate::proxy::routing::path::normalize;
use crate::proxy::routing::rewrite::PathRewrite;
use crate::proxy::routing::rule::{Backend, HeaderFilters, HttpsRedirect, Rule, Split, Transport};
use crate::proxy::routing::services::PortReference;
use crate::references::service_key;

/// An Ingress with its parsed annotations.
pub(super) struct Compiler<'i> {
    meta: &'i ObjectMeta,
    spec: &'i IngressSpec,
    label: Arc<Label>,
    options: IngressOptions,
    /// The redirect that the `tls` section implies.
    tls_hosts: HttpsRedirect,
    guards: Option<Arc<Guards>>,
    canary: Option<Arc<Canary>>,
    redirects_www: bool,
    /// False if this version cannot parse the annotations. They may restrict access, so no request is forwarded.
    is_valid: bool,
    /// The Ingress restricts access, or it is blocked because it may do so.
    is_guarded: bool,
}

impl<'i> Compiler<'i> {
    pub(super) fn new(meta: &'i ObjectMeta, spec: &'i IngressSpec) -> Self {
        let options = IngressOptions::from_annotations(&meta.annotations);
        let parsed = NginxOptions::parse(meta);
        let is_valid = parsed.is_ok();
        let mut nginx = parsed.ok().flatten();
        let is_guarded = !is_valid
            || nginx.as_ref().is_some_and(NginxOptions::restricts_access)
            || backends(spec).any(|backend| backend.name == NO_SERVICE);
        Self {
            meta,
            spec,
            label: Label::new("Ingress", &meta.namespace, &meta.name),
            tls_hosts: tls_hosts(spec),
            options,
            canary: nginx.as_mut().and_then(|nginx| nginx.canary.take()).map(Arc::new),
            redirects_www: nginx.as_ref().is_some_and(|nginx| nginx.redirects_www),
            guards: nginx.and_then(|nginx| Guards::new(nginx, meta)).map(Arc::new),
            is_valid,
            is_guarded,
        }
    }

    pub(super) fn namespace(&self) -> &str {
        &self.meta.namespace
    }

    pub(super) fn is_canary(&self) -> bool {
        self.canary.is_some()
    }

    pub(super) fn redirects_www(&self) -> bool {
        self.redirects_www
    }

    pub(super) fn is_tls_host(&self, host: &str) -> bool {
        self.options.redirect != Redirect::Never && self.tls_hosts.applies_to(host, || false)
    }

    /// Returns whether ingress-nginx would treat all paths of the rule's host as regular expressions (template.go, `needsRewrite`).
    pub(super) fn enables_regexes(&self, rule: &IngressRule) -> bool {
        let target = self.options.rewrite.as_ref();
        self.options.has_patterns || target.is_some_and(|target| paths(rule).any(|path| path.path != *target))
    }

    pub(super) fn routes(
        &self,
        rule: &IngressRule,
    ) -> impl Iterator<Item = (Arc<Route>, Option<GuardedPath>)> {
        paths(rule).filter_map(|path| {
            let route = Arc::new(Route {
                path: match pattern::path_match(path, &self.options) {
                    pattern::PathMatch::Regex(text) => PathMatch::Regex(text.to_owned(), OnceLock::new()),
                    pattern::PathMatch::Literal(text) if path.path_type == EXACT => {
                        PathMatch::Exact(text.to_owned())
                    }
                    pattern::PathMatch::Literal(text) => PathMatch::Prefix(text.to_owned()),
                },
                written_bytes: path.path.len(),
                conditions: None,
                canary_key: Some(self.canary_key(&rule.host, path)),
                rule: self.rule(path.backend.as_ref())?,
            });
            let guarded = self.guarded_path(path, &route);
            Some((route, guarded))
        })
    }

    /// Returns `None` if the path is open, or has no other spellings.
    fn guarded_path(&self, path: &HttpIngressPath, route: &Arc<Route>) -> Option<GuardedPath> {
        let prefix = route.prefix();
        let is_root_pattern = matches!(route.path, PathMatch::Prefix(_)) && path.path.len() > 1;
        (self.is_guarded && (prefix != "/" || is_root_pattern)).then(|| GuardedPath {
            text: normalize(prefix).into(),
            is_text_prefix: path.path_type == IMPLEMENTATION_SPECIFIC,
            route: match prefix == path.path {
                true => route.clone(),
                // The route has only the prefix of a regular expression.
                false => Arc::new(Route {
                    path: PathMatch::Regex(path.path.clone(), OnceLock::new()),
                    written_bytes: route.written_bytes,
                    conditions: None,
                    canary_key: route.canary_key.clone(),
                    rule: route.rule.clone(),
                }),
            },
        })
    }

    pub(super) fn default_route(&self) -> Option<Arc<Route>> {
        let rule = self.rule(self.spec.default_backend.as_ref())?;
        Some(route_without_path(rule, Some(self.namespace().into())))
    }

    /// Returns a route that redirects every request to the same URL at another host.
    pub(super) fn redirect_route(&self, host: &str, status: StatusCode) -> Arc<Route> {
        let redirect = RouteRedirect {
            hostname: host.to_owned(),
            status: status.as_u16().into(),
            ..RouteRedirect::default()
        };
        let rule = Rule {
            label: self.label.clone(),
            redirect: Some(Box::new(redirect)),
            omits_access_log: self.options.omits_access_log,
            ..Rule::default()
        };
        route_without_path(Arc::new(rule), None)
    }

    /// Returns the backends of a canary Ingress, each with the [`Route::canary_key`] of the routes that it takes requests from.
    pub(super) fn canaries(&self) -> impl Iterator<Item = (Arc<str>, Arc<CanaryRoute>)> {
        let rules = self.spec.rules.iter();
        let named = rules.flat_map(move |rule| {
            paths(rule).map(move |path| (self.canary_key(&rule.host, path), &path.backend))
        });
        let all = named.chain([(self.namespace().into(), &self.spec.default_backend)]);
        all.filter_map(|(key, backend)| {
            let canary = CanaryRoute {
                settings: self.canary.clone()?,
                backend: self.backend(backend.as_ref())?,
                split: Split::default(),
            };
            Some((key, Arc::new(canary)))
        })
    }

    /// The key includes the namespace, so that a canary cannot take requests from another tenant. That of a default backend is only the
    /// namespace.
    fn canary_key(&self, host: &str, path: &HttpIngressPath) -> Arc<str> {
        let separator = if path.path_type == EXACT { '=' } else { ' ' };
        format!("{} {host}{separator}{}", self.namespace(), path.path).into()
    }

    fn rule(&self, backend: Option<&IngressBackend>) -> Option<Arc<Rule>> {
        let options = &self.options;
        let idle_timeout = options.backend_timeout_seconds;
        Some(Arc::new(Rule {
            label: self.label.clone(),
            backends: vec![self.backend(backend)?],
            https_redirect: match options.redirect {
                Redirect::Never => HttpsRedirect::Never,
                Redirect::Always => HttpsRedirect::Always,
                Redirect::IfCertificate => self.tls_hosts.clone(),
            },
            drops_ambiguous_fields: true,
            guards: self.guards.clone(),
            is_guarded: self.is_guarded,
            path_rewrite: options.rewrite.clone().map(PathRewrite::Target),
            headers: self.prefix_header(),
            transport: Transport {
                uses_http2: options.is_grpc,
                uses_tls: options.uses_backend_tls,
                body_bytes_max: options.body_bytes_max,
                buffers_requests: !options.streams_requests,
                retries: RetryPolicy::from_annotations(&self.meta.annotations),
                idle_timeout: idle_timeout.map(|seconds| Duration::from_secs(seconds.into())),
                ..Transport::default()
            },
            omits_access_log: options.omits_access_log,
            ..Rule::default()
        }))
    }

    /// ingress-nginx sets the field only together with a rewrite (template.go, `buildProxyPass`).
    fn prefix_header(&self) -> Option<Box<HeaderFilters>> {
        let value = self
            .options
            .rewrite
            .as_ref()
            .and(self.options.forwarded_prefix.clone())?;
        let set = vec![NameValue {
            name: "X-Forwarded-Prefix".to_owned(),
            value,
        }];
        HeaderFilters::new(
            Some(&HeaderChanges {
                set,
                ..HeaderChanges::default()
            }),
            None,
        )
    }

    fn backend(&self, backend: Option<&IngressBackend>) -> Option<Arc<Backend>> {
        let service = backend?.service.as_ref()?;
        let port = service.port.as_ref()?;
        let port = match port.name.as_str() {
            "" => PortReference::Number(u32::try_from(port.number).unwrap_or(0)),
            name => PortReference::Name(name.to_owned()),
        };
        Some(Arc::new(Backend {
            label: self
                .label
                .with_service(format!("{}/{}", self.namespace(), service.name)),
            service: self
                .is_valid
                .then(|| (service_key(self.namespace(), &service.name), port)),
            weight: 1,
            headers: None,
        }))
    }
}

fn paths(rule: &IngressRule) -> impl Iterator<Item = &HttpIngressPath> {
    rule.http.iter().flat_map(|http| &http.paths)
}

fn route_without_path(rule: Arc<Rule>, canary_key: Option<Arc<str>>) -> Arc<Route> {
    Arc::new(Route {
        path: PathMatch::Default,
        written_bytes: 0,
        conditions: None,
        canary_key,
        rule,
    })
}

fn tls_hosts(spec: &IngressSpec) -> HttpsRedirect {
    if certificates(spec).any(|(_, hosts)| hosts.is_empty()) {
        return HttpsRedirect::Always;
    }
    let with_secret = certificates(spec).flat_map(|(_, hosts)| hosts).map(str::to_owned);
    let without_secret = spec.tls.iter().filter(|tls| tls.secret_name.is_empty());
    HttpsRedirect::TlsHosts(
        with_secret
            .chain(without_secret.flat_map(|tls| tls.hosts.clone()))
            .collect(),
    )
}

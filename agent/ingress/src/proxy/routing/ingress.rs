//! Compiles Ingresses, and selects their routes and certificates by host. Pure.
//!
//! A host matches an exact name, else a wildcard, else the rules without a host (Kubernetes, Ingress, "Hostname wildcards"). If two
//! Ingresses define the same path, the older one wins.
//!
//! A host belongs to the namespace of its oldest Ingress. An unmatched request, with its cookies, never goes to a `defaultBackend` of
//! another namespace.

mod compile;
mod guarded_paths;

use std::sync::Arc;

use http::StatusCode;
use model::kinds::ingress::certificates;
use model::kinds::ingress::nginx::www_alias;
use model::kinds::ingress::support::served_spec;
use proto::v1::{Ingress, IngressRule, IngressSpec};
use rustls::sign::CertifiedKey;

use super::canary::CanaryRoute;
use super::index::{Collection, Edit, HostIndex, Index, Operation, Ranked};
use super::matching::{PathRoutes, Route, Search};
use super::secrets::Secrets;
use compile::Compiler;
use guarded_paths::GuardedPaths;

/// The routes of all Ingresses. A clone shares its memory with the original.
#[derive(Clone, Default)]
pub(super) struct Ingresses {
    hosts: HostIndex<HostRoutes>,
    /// The default backends of Ingresses without rules, by namespace and also by the empty key.
    catch_alls: Defaults,
    /// The default backends of Ingresses without rules, by each host or wildcard in their `tls`.
    tls_defaults: HostIndex<Ranked<Arc<Route>>>,
    /// The redirects of `from-to-www-redirect`, by the host that is redirected.
    aliases: Index<Arc<str>, Ranked<Arc<Route>>>,
    /// By [`Route::canary_key`].
    canaries: Index<Arc<str>, Ranked<Arc<CanaryRoute>>>,
    /// NAMESPACE/NAME of the TLS Secrets.
    certificates: HostIndex<Ranked<Arc<str>>>,
    /// The hosts that have a rule whose Ingress redirects them to HTTPS because of its `tls` section.
    tls_hosts: Index<Arc<str>, Ranked<()>>,
}

/// Default backends by namespace.
type Defaults = Index<Arc<str>, Ranked<Arc<Route>>>;

#[derive(Clone, Default)]
struct HostRoutes {
    /// The namespace of each rule for the host. For rules without a host it is empty, because they belong to no namespace.
    owners: Ranked<Arc<str>>,
    paths: PathRoutes,
    guarded: GuardedPaths,
    defaults: Defaults,
}

impl Ingresses {
    /// Adds or removes the routes of an Ingress.
    pub(super) fn edit(&mut self, operation: Operation, ingress: &Ingress) {
        let (Some(meta), Some(spec)) = (&ingress.metadata, served_spec(ingress)) else {
            return;
        };
        let created = meta.creation_timestamp.unwrap_or_default();
        let age = (
            (created.seconds, created.nanos),
            meta.namespace.clone(),
            meta.name.clone(),
        );
        let edit = &mut Edit::new(operation, age);
        let compiler = Compiler::new(meta, &spec);
        if compiler.is_canary() {
            for (key, canary) in compiler.canaries() {
                self.canaries.edit(key, |all| all.edit(edit, canary));
            }
            return;
        }
        self.edit_certificates(edit, &meta.namespace, &spec);
        let default = compiler.default_route();
        for rule in &spec.rules {
            self.edit_rule(edit, &compiler, rule, default.as_ref());
        }
        if let Some(default) = default.filter(|_| spec.rules.is_empty()) {
            for key in [meta.namespace.as_str(), ""] {
                self.catch_alls
                    .edit(key.into(), |all| all.edit(edit, default.clone()));
            }
            for host in spec.tls.iter().flat_map(|tls| &tls.hosts) {
                self.tls_defaults
                    .edit(host, |all| all.edit(edit, default.clone()));
            }
        }
    }

    fn edit_rule(
        &mut self,
        edit: &mut Edit,
        compiler: &Compiler<'_>,
        rule: &IngressRule,
        default: Option<&Arc<Route>>,
    ) {
        let owner: Arc<str> = if rule.host.is_empty() {
            ""
        } else {
            compiler.namespace()
        }
        .into();
        self.hosts.edit(&rule.host, |host| {
            host.owners.edit(edit, owner.clone());
            if let Some(default) = default {
                host.defaults.edit(owner, |all| all.edit(edit, default.clone()));
            }
            if compiler.enables_regexes(rule) {
                host.guarded.regex_rules.edit(edit, ());
            }
            for (route, guarded) in compiler.routes(rule) {
                host.paths.edit(edit, &route);
                if let Some(guarded) = guarded {
                    host.guarded.edit(edit, guarded);
                }
            }
        });
        if compiler.is_tls_host(&rule.host) {
            self.tls_hosts
                .edit(rule.host.as_str().into(), |all| all.edit(edit, ()));
        }
        if compiler.redirects_www()
            && let Some(alias) = www_alias(&rule.host)
        {
            let route = compiler.redirect_route(&rule.host, StatusCode::PERMANENT_REDIRECT);
            self.aliases.edit(alias.into(), |all| all.edit(edit, route));
        }
    }

    fn edit_certificates(&mut self, edit: &mut Edit, namespace: &str, spec: &IngressSpec) {
        for (name, hosts) in certificates(spec) {
            let secret: Arc<str> = format!("{namespace}/{name}").into();
            let any = hosts.is_empty().then_some("");
            for host in hosts.into_iter().chain(any) {
                self.certificates.edit(host, |all| all.edit(edit, secret.clone()));
            }
        }
    }

    /// Returns whether an Ingress names a host, exactly or by a wildcard.
    pub(super) fn has_host(&self, host: &str) -> bool {
        self.hosts.one_label(host).next().is_some() || self.tls_defaults.one_label(host).next().is_some()
    }

    /// Returns whether an Ingress with a rule for exactly this host redirects it to HTTPS because of its `tls` section.
    pub(super) fn is_tls_host(&self, host: &str) -> bool {
        self.tls_hosts.contains_key(host)
    }

    /// Returns whether an Ingress serves hosts that no Ingress names.
    pub(super) fn serves_any_host(&self) -> bool {
        self.hosts.any().is_some() || !self.catch_alls.is_empty()
    }

    /// Returns the route for a lower-case host without a port.
    pub(super) fn find(&self, host: &str, search: &Search<'_>) -> Option<&Arc<Route>> {
        if let Some(routes) = self.hosts.one_label(host).next() {
            return routes.find(search).or_else(|| self.default_route(Some(routes)));
        }
        let tls_default = self.tls_defaults.one_label(host).next().and_then(Ranked::first);
        // Admission does not check the owner of an alias.
        if let Some(redirect) = self.aliases.get(host).and_then(Ranked::first)
            && tls_default.is_none_or(|default| default.rule.label.namespace == redirect.rule.label.namespace)
        {
            return Some(redirect);
        }
        let hostless = self.hosts.any();
        let route = hostless.and_then(|routes| routes.find(search));
        // A host in the `tls` section of an Ingress without rules selects that Ingress's default backend. A rule without a host wins over
        // that backend only if it is in the same namespace.
        match tls_default {
            Some(default) => route
                .filter(|route| route.rule.label.namespace == default.rule.label.namespace)
                .or(Some(default)),
            None => route.or_else(|| self.default_route(hostless)),
        }
    }

    fn default_route<'t>(&'t self, routes: Option<&'t HostRoutes>) -> Option<&'t Arc<Route>> {
        let owner = routes
            .and_then(|routes| routes.owners.first())
            .map_or("", |owner| owner);
        let own = routes.and_then(|routes| routes.defaults.get(owner));
        own.or_else(|| self.catch_alls.get(owner))?.first()
    }

    /// Returns the oldest canary of a route. ingress-nginx also applies only one.
    pub(super) fn canary(&self, route: &Route) -> Option<&Arc<CanaryRoute>> {
        self.canaries.get(route.canary_key.as_deref()?)?.first()
    }

    /// Returns the usable certificate of the oldest Ingress that names a host in its `tls` section.
    pub(super) fn certificate<'t>(&self, secrets: &'t Secrets, host: &str) -> Option<&'t Arc<CertifiedKey>> {
        self.certificates
            .one_label(host)
            .find_map(|keys| first_usable(secrets, keys))
    }

    /// Returns the usable certificate of the oldest Ingress that names no host.
    pub(super) fn fallback_certificate<'t>(&self, secrets: &'t Secrets) -> Option<&'t Arc<CertifiedKey>> {
        first_usable(secrets, self.certificates.any()?)
    }
}

fn first_usable<'t>(secrets: &'t Secrets, keys: &Ranked<Arc<str>>) -> Option<&'t Arc<CertifiedKey>> {
    let (_, key) = keys.find(|key| secrets.certificate(key).is_some())?;
    secrets.certificate(key)
}

impl HostRoutes {
    fn find(&self, search: &Search<'_>) -> Option<&Arc<Route>> {
        let route = self.paths.find(search);
        self.guarded.find(search, route).or(route)
    }
}

impl Collection for HostRoutes {
    fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }
}

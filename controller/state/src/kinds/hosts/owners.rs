//! Decides whether a namespace may route a host or obtain its certificate.
//!
//! Nodes merge all rules for a host, so a longer path from another namespace would receive the host's requests and cookies. Every node
//! answers every ACME challenge, so a CA cannot distinguish namespaces.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use gateway::Id;
use gateway::diagnosis::RouteReferences;
use model::kinds::ingress::SHARE_HOSTS;
use model::pod_security::Level;
use model::validate::{Cause, FieldError};
use model::{Kind, crd, object};
use proto::Feature;
use proto::v1::{Ingress, Object};

use super::claims::HostClaims;
use super::paths::PathScope;
use super::pattern::Pattern;
use super::routes::named_gateways;
use super::uses::{HostUse, Source, host_uses, is_shared_with, named_hosts};
use crate::key::ObjectKey;
use crate::kinds::gateways::whole;
use crate::kinds::ingress::matched_paths;
use crate::record::{Record, millis};
use crate::store::State;

/// No organization owns these top-level domains, nor those of two letters. Any other can be the domain of a private network.
const PUBLIC_DOMAINS: [&str; 3] = ["com", "net", "org"];
/// The most claims that [`HostOwners::uninvited_guest`] visits.
const DIAGNOSED_CLAIMS_MAX: usize = 10_000;

/// A rule below this path can obtain a certificate for its host (RFC 8555, 8.3).
const ACME_PATH: &str = "/.well-known/acme-challenge";

/// The owners of all hosts in a state.
pub struct HostOwners<'a> {
    state: &'a State,
    derived: OnceCell<HostClaims>,
}

impl<'a> HostOwners<'a> {
    /// Until the schema level allows stored claims, the first query derives them from all objects.
    pub fn new(state: &'a State) -> Self {
        Self {
            state,
            derived: OnceCell::new(),
        }
    }

    /// Returns the first host of another namespace for which `new` has a rule, path, listener or certificate that `old` lacks.
    pub fn conflict(&self, old: Option<&Object>, new: &Object) -> Option<FieldError> {
        self.conflict_unless(old, new, &|_| false)
    }

    /// As [`Self::conflict`], for a writer who can consent on behalf of some objects.
    pub fn conflict_unless(
        &self,
        old: Option<&Object>,
        new: &Object,
        may_consent: &dyn Fn(&ObjectKey) -> bool,
    ) -> Option<FieldError> {
        let (source, key, parents) = (
            Source::from_object(new)?,
            ObjectKey::from_object(new)?,
            parent_gateways(new),
        );
        // A route that no Gateway has accepted must not keep a host in reserve for another parent.
        let old = old.filter(|old| parent_gateways(old) == parents);
        let (before, after) = (old.map(host_uses).unwrap_or_default(), host_uses(new));
        let mut hosts = BTreeSet::from_iter(after.difference(&before).map(|(host, _)| host));
        // Nodes prefer every Ingress to a listener without a hostname, and `gateway_listener_conflict` protects other Gateways from it.
        hosts.retain(|host| source == Source::Ingress || !host.is_hostless());
        let is_delegated = is_written_by_operator(new);
        hosts.into_iter().find_map(|host| {
            // An operator's permissions must not bring a host into a namespace. They do renew the certificate of a host that is there.
            let is_writer_trusted = !is_delegated
                || self
                    .claims()
                    .in_namespace(host, key.namespace())
                    .any(|(_, own)| is_checked(own));
            let may_consent = &|owner: &ObjectKey| {
                (is_writer_trusted && may_consent(owner)) || self.is_inherited(&key, host, owner)
            };
            let owner = match source {
                Source::Ingress if self.is_open_to(key.namespace(), host) => self.displaced_ingress(
                    key.namespace(),
                    &hostless_paths(after.difference(&before)),
                    may_consent,
                ),
                Source::Ingress | Source::Gateway => self.blocking_object(key.namespace(), host, may_consent),
                // Any route can name the owner's Gateway as a further parent, so that must not excuse the other parents.
                Source::Route => parents
                    .chunk_by(|one, other| one.name.namespace == other.name.namespace)
                    .find_map(|parents| self.object_blocking_route(&key, parents, host, may_consent)),
            };
            match owner {
                Some(owner) => Some(describe_conflict(source, key.namespace(), host, &owner)),
                None => self.overridden_path(old?, new, host, may_consent),
            }
        })
    }

    /// Returns the first host that a stored object uses without the consent of its owner. Such an object predates the check or the
    /// owner's revocation, or its writer was exempt.
    pub fn unshared_host(&self, stored: &Object) -> Option<FieldError> {
        let (source, key) = (Source::from_object(stored)?, ObjectKey::from_object(stored)?);
        let mut hosts = self.claims().held_by(&key);
        hosts.find_map(|(host, _)| {
            Some(describe_conflict(
                source,
                key.namespace(),
                host,
                &self.bypassed_owner(&key, host)?,
            ))
        })
    }

    /// Returns a namespace that uses a host of a stored object without the consent of the object's namespace, and that host.
    pub fn uninvited_guest(&self, stored: &Object) -> Option<(String, String)> {
        let (claims, key) = (
            Source::from_object(stored).map(|_| self.claims())?,
            ObjectKey::from_object(stored)?,
        );
        let hosts = Vec::from_iter(
            claims
                .held_by(&key)
                .flat_map(|(host, _)| claims.overlapping(host))
                .take(DIAGNOSED_CLAIMS_MAX),
        );
        let users = hosts
            .iter()
            .flat_map(|host| claims.in_order(host).map(move |(_, user)| (user, host)));
        let (guest, host) = users.take(DIAGNOSED_CLAIMS_MAX).find(|(user, host)| {
            self.bypassed_owner(user, host)
                .is_some_and(|owner| owner.namespace() == key.namespace())
        })?;
        Some((guest.namespace().to_owned(), host.to_string()))
    }

    /// Returns [`Self::unshared_host`] for the objects of a cluster that does not store the owners of hosts yet.
    pub fn unshared_hosts_before_upgrade(objects: &[Object]) -> Vec<(&Object, FieldError)> {
        let mut state = State::new();
        state.level = Feature::HostOwners.level() - 1;
        let is_read =
            |key: &ObjectKey| key.kind.is_custom() || [Kind::Ingress, Kind::Namespace].contains(&key.kind);
        for object in objects {
            if let Some(key) = ObjectKey::from_object(object).filter(is_read) {
                state.records.insert(key, Record::Whole(Arc::new(object.clone())));
            }
        }
        let owners = HostOwners::new(&state);
        objects
            .iter()
            .filter_map(|object| Some((object, owners.unshared_host(object)?)))
            .collect()
    }

    /// Returns the owner of an exact host, unless that is `namespace` or shares the host with it.
    pub fn foreign_owner(&self, namespace: &str, host: &str) -> Option<String> {
        let owner = self.unwilling_owner(namespace, &self.covering(&Pattern::new(host)))?;
        Some(owner.namespace().to_owned())
    }

    /// Returns the objects that claim exactly this host of an Ingress rule.
    pub(crate) fn claimants(&self, host: &str) -> Vec<ObjectKey> {
        let pattern = Pattern::new(host);
        self.claims()
            .in_order(&pattern)
            .map(|(_, key)| key.clone())
            .collect()
    }

    /// Returns the owner that has not shared a host which `user` claims.
    fn bypassed_owner(&self, user: &ObjectKey, host: &Pattern) -> Option<ObjectKey> {
        let owner = self.unwilling_owner(user.namespace(), &self.covering(host))?;
        let parents = self
            .state
            .records
            .get(user)
            .and_then(whole)
            .map(parent_gateways)
            .unwrap_or_default();
        let listeners = self.listener_hosts(&parents);
        match host.with_wildcards().iter().position(|it| listeners.contains(it)) {
            None => Some(owner),
            Some(0) => None,
            Some(_) => self.unwilling_owner(user.namespace(), std::slice::from_ref(host)),
        }
    }

    /// A listener shares its hostname with the routes that it allows. A host below its wildcard belongs to the first of them.
    fn object_blocking_route(
        &self,
        route: &ObjectKey,
        parents: &[Id],
        host: &Pattern,
        may_consent: &dyn Fn(&ObjectKey) -> bool,
    ) -> Option<ObjectKey> {
        let (claims, listeners) = (self.claims(), self.listener_hosts(parents));
        let can_attach = listeners.is_empty()
            || listeners
                .iter()
                .any(|it| it.is_hostless() || it == host || it.reaches(host) || host.reaches(it));
        if !can_attach {
            return None;
        }
        let is_settled = claims.in_namespace(host, route.namespace()).next().is_some()
            || host.with_wildcards().iter().any(|it| listeners.contains(it));
        let rivals = if is_settled {
            vec![host.clone()]
        } else {
            self.overlapping(host)
        };
        let rivals = rivals.into_iter().filter(|other| !listeners.contains(other));
        rivals
            .filter_map(|other| self.unwilling_owner(route.namespace(), &[other]))
            .find(|owner| !may_consent(owner))
    }

    fn listener_hosts(&self, gateways: &[Id]) -> BTreeSet<Pattern> {
        gateways
            .iter()
            .filter_map(|id| self.state.gateway_api_object(id))
            .flat_map(named_hosts)
            .collect()
    }

    /// Returns a pattern and the wildcards that reserve it.
    fn covering(&self, host: &Pattern) -> Vec<Pattern> {
        let all = host.with_wildcards().into_iter();
        all.filter(|other| other == host || self.reserves_hosts(other))
            .collect()
    }

    /// Returns [`Self::covering`], and the claimed patterns that `host` reaches.
    fn overlapping(&self, host: &Pattern) -> Vec<Pattern> {
        let all = self.claims().overlapping(host).into_iter();
        all.filter(|other| other == host || host.reaches(other) || self.reserves_hosts(other))
            .collect()
    }

    /// A wildcard such as `*.com` would lock out all other namespaces. Like a rule without a host, it gets only the hosts that remain.
    fn reserves_hosts(&self, pattern: &Pattern) -> bool {
        pattern.whole_top_level_domain().is_none_or(|domain| {
            domain.len() > 2
                && !PUBLIC_DOMAINS.contains(&domain)
                && self.claims().in_order(pattern).any(|(_, key)| is_checked(key))
        })
    }

    /// Finds an object that keeps `namespace` from routing `host`. A new host also needs the consent of the wildcards that cover it, and a
    /// new wildcard needs the consent of every host that it covers.
    fn blocking_object(
        &self,
        namespace: &str,
        host: &Pattern,
        may_consent: &dyn Fn(&ObjectKey) -> bool,
    ) -> Option<ObjectKey> {
        let claims = self.claims();
        let checked_since = |pattern: &Pattern| {
            let mut own = claims.in_namespace(pattern, namespace);
            own.find_map(|(since, key)| is_checked(key).then_some(since))
        };
        let covering = if host.wildcard_prefix().is_some() {
            vec![host.clone()]
        } else {
            self.covering(host)
        };
        let owned_since = covering.iter().filter_map(checked_since).min();
        let blocking = |other: &Pattern| {
            let owner = self.unwilling_owner(namespace, std::slice::from_ref(other))?;
            // A later route of a namespace that is no guest must not lock the owner out of its own hosts.
            let mut foreign = claims
                .in_order(other)
                .filter(|(_, key)| key.namespace() != namespace);
            let has_only_later_routes =
                owned_since.is_some_and(|own| foreign.all(|(since, key)| since > own && !is_checked(key)));
            let is_void = has_only_later_routes
                && self
                    .unwilling_owner(owner.namespace(), &covering)
                    .is_some_and(|it| it.namespace() == namespace);
            (!is_void && !may_consent(&owner)).then_some(owner)
        };
        if checked_since(host).is_some() {
            return blocking(host);
        }
        self.overlapping(host).iter().find_map(blocking)
    }

    /// Returns the object with the earliest claim to any of `hosts`, unless its namespace is `guest` or shares one of them with `guest`.
    fn unwilling_owner(&self, guest: &str, hosts: &[Pattern]) -> Option<ObjectKey> {
        if hosts.iter().all(|host| self.is_open_to(guest, host)) {
            return None;
        }
        let claims = self.claims();
        let (earliest, owner) = hosts
            .iter()
            .filter_map(|host| claims.in_order(host).next())
            .min()?;
        let mut own = hosts
            .iter()
            .filter_map(|host| claims.in_namespace(host, guest).next());
        if own.any(|(since, _)| since == earliest) {
            return None;
        }
        // Migrated claims of several namespaces can be equally early.
        let first = hosts
            .iter()
            .flat_map(|host| claims.in_order(host).take_while(|(since, _)| *since == earliest));
        let later = hosts
            .iter()
            .flat_map(|host| claims.in_namespace(host, owner.namespace()));
        let is_shared = first
            .chain(later)
            .any(|(_, key)| is_shared_with(self.state, key, guest));
        (!is_shared).then(|| owner.clone())
    }

    /// In a cluster without DNS names, the Ingresses of all namespaces divide the paths of one address among them. So their rules
    /// without a host exclude only confined namespaces.
    fn is_open_to(&self, guest: &str, host: &Pattern) -> bool {
        host.is_hostless()
            && self.state.pod_security(guest).enforce.level == Level::Privileged
            && self
                .claims()
                .in_order(host)
                .all(|(_, key)| key.kind == Kind::Ingress)
    }

    /// Finds an Ingress of another namespace whose rules without a host would lose requests to the `added` paths.
    fn displaced_ingress(
        &self,
        guest: &str,
        added: &[PathScope],
        may_consent: &dyn Fn(&ObjectKey) -> bool,
    ) -> Option<ObjectKey> {
        let (mut own, mut foreign) = (Vec::new(), Vec::new());
        for key in self.claimants("") {
            let uses = self
                .state
                .records
                .get(&key)
                .and_then(whole)
                .map(host_uses)
                .unwrap_or_default();
            let paths = hostless_paths(uses.iter())
                .into_iter()
                .map(|path| (path, key.clone()));
            if key.namespace() == guest {
                own.extend(paths);
            } else if !is_shared_with(self.state, &key, guest) && !may_consent(&key) {
                foreign.extend(paths);
            }
        }
        added
            .iter()
            .find_map(|path| path.displaced(&own, &foreign))
            .cloned()
    }

    /// Whether the namespaces of two objects shared a host below `Feature::HostOwners`, where routes and unconfined namespaces needed no consent.
    /// Each of them can still change and recreate its rules.
    fn is_inherited(&self, guest: &ObjectKey, host: &Pattern, owner: &ObjectKey) -> bool {
        let claims = self.claims();
        let is_unconfined = self.state.pod_security(guest.namespace()).enforce.level == Level::Privileged;
        (is_unconfined || !is_checked(guest))
            && claims.inherited_by(guest.namespace()).any(|it| it == host)
            && claims
                .inherited_by(owner.namespace())
                .any(|it| it == host || it.reaches(host) || host.reaches(it))
    }

    /// Nodes give a path to the oldest Ingress that has it. A guest must not use an old Ingress to replace the rule of another namespace.
    fn overridden_path(
        &self,
        old: &Object,
        new: &Object,
        host: &Pattern,
        may_consent: &dyn Fn(&ObjectKey) -> bool,
    ) -> Option<FieldError> {
        let (claims, guest) = (self.claims(), object::meta(new).namespace.as_str());
        if !claims.is_foreign(host, guest) {
            return None;
        }
        let created = |it: &Object| millis(object::meta(it).creation_timestamp.as_ref());
        let (name, before) = (
            host.to_string(),
            BTreeSet::from_iter(matched_paths(object::of::<Ingress>(old)?)),
        );
        let added = BTreeSet::from_iter(
            matched_paths(object::of::<Ingress>(new)?).filter(|it| it.0 == name && !before.contains(it)),
        );
        claims.in_order(host).find_map(|(_, key)| {
            let other = self.state.records.get(key).and_then(whole)?;
            let (_, path, _) = matched_paths(object::of::<Ingress>(other)?).find(|it| added.contains(it))?;
            (key.namespace() != guest && created(other) >= created(old) && !may_consent(key)).then(|| {
                let message = format!(
                    "{name}/{} is served by namespace {}; use another path",
                    path.trim_start_matches('/'),
                    key.namespace()
                );
                FieldError::with_cause(Cause::Forbidden, "spec.rules", message)
            })
        })
    }

    fn claims(&self) -> &HostClaims {
        match self.state.supports(Feature::HostOwners) {
            true => &self.state.hosts,
            false => self.derived.get_or_init(|| self.state.host_claims_by_age()),
        }
    }
}

/// The claim of a route may rest only on the consent of its Gateway, so it permits no Ingress or listener.
fn is_checked(key: &ObjectKey) -> bool {
    Source::from_stored(key.kind, key.name()) != Some(Source::Route)
}

/// Whether an operator may be writing an object on a tenant's request. cert-manager creates a solver with an owner reference, or adds the
/// solver's path to an existing object (pkg/issuer/acme/http/ingress.go, `addChallengePathToIngress`).
fn is_written_by_operator(written: &Object) -> bool {
    !object::meta(written).owner_references.is_empty()
        || host_uses(written)
            .iter()
            .any(|(_, it)| matches!(it, HostUse::Path(path, _) if path.starts_with(ACME_PATH)))
        || crd::body(written).is_some_and(|body| body["spec"]["rules"].to_string().contains(ACME_PATH))
}

fn hostless_paths<'u>(uses: impl Iterator<Item = &'u (Pattern, HostUse<'u>)>) -> Vec<PathScope> {
    let paths = uses.filter_map(|(host, it)| match it {
        HostUse::Path(path, _) if host.is_hostless() => Some(PathScope::new(path)),
        _ => None,
    });
    paths.collect()
}

/// Returns no Gateways for an object that is not a route.
fn parent_gateways(object: &Object) -> Vec<Id> {
    let route = Id::from_object(object).filter(|id| id.resource.is_route());
    let parsed = route
        .into_iter()
        .flat_map(|id| RouteReferences::from_route(&id, object).gateways);
    // The parser stops at an invalid reference, through which the route can still reserve hosts.
    Vec::from_iter(BTreeSet::from_iter(parsed.chain(named_gateways(object))))
}

fn describe_conflict(source: Source, namespace: &str, host: &Pattern, owner: &ObjectKey) -> FieldError {
    let subject = match host.is_hostless() {
        true => "requests without a matching host are".to_owned(),
        false => format!("host {host} is"),
    };
    let kind = Id::from_stored(owner.kind, "", owner.name()).map_or("Ingress", |id| id.resource.kind());
    let message = format!(
        "{subject} served by namespace {}; to share, annotate that namespace or its {kind} with {SHARE_HOSTS}={namespace}",
        owner.namespace()
    );
    let path = match source {
        Source::Ingress => "spec.rules",
        Source::Gateway => "spec.listeners",
        Source::Route => "spec.hostnames",
    };
    FieldError::with_cause(Cause::Forbidden, path, message)
}

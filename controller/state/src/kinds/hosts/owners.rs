//! Decides whether a namespace may route a host or obtain its certificate.
//!
//! Nodes merge all rules for a host, so a longer path from another namespace would receive the host's requests and cookies. Every node
//! answers every ACME challenge, so a CA cannot distinguish namespaces.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use gateway::Id;
use model::kinds::ingress::SHARE_HOSTS;
use model::validate::{Cause, FieldError};
use model::{Kind, object};
use proto::v1::Object;

use super::claims::HostClaims;
use super::pattern::Pattern;
use super::uses::{Source, host_uses, is_shared_with};
use crate::key::ObjectKey;
use crate::schema_level::HOST_OWNERS;
use crate::store::State;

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
        if !Source::is_checked(new) {
            return None;
        }
        let (namespace, is_ingress) = (&object::meta(new).namespace, object::kind(new) == Kind::Ingress);
        let (before, after) = (old.map(host_uses).unwrap_or_default(), host_uses(new));
        let mut hosts = BTreeSet::from_iter(after.difference(&before).map(|(host, _)| host));
        // Nodes prefer every Ingress to a listener without a hostname, and `gateway_listener_conflict` protects other Gateways from it.
        hosts.retain(|host| is_ingress || !host.is_hostless());
        let (host, owner) = hosts
            .into_iter()
            .find_map(|host| Some((host, self.blocking_object(namespace, host)?)))?;
        let subject = match host.is_hostless() {
            true => "requests without a matching host are".to_owned(),
            false => format!("host {host} is"),
        };
        let kind = Id::from_stored(owner.kind, "", owner.name()).map_or("Ingress", |id| id.resource.kind());
        let message = format!(
            "{subject} served by namespace {}; to share, annotate that namespace or its {kind} with {SHARE_HOSTS}={namespace}",
            owner.namespace()
        );
        let path = if is_ingress {
            "spec.rules"
        } else {
            "spec.listeners"
        };
        Some(FieldError::with_cause(Cause::Forbidden, path, message))
    }

    /// Returns the owner of an exact host, unless that is `namespace` or shares the host with it.
    pub fn foreign_owner(&self, namespace: &str, host: &str) -> Option<String> {
        let owner = self.unwilling_owner(namespace, &Pattern::new(host).with_wildcards())?;
        Some(owner.namespace().to_owned())
    }

    /// Finds an object that keeps `namespace` from routing `host`. A new host also needs the consent of the wildcards that cover it, and a
    /// new wildcard needs the consent of every host that it covers.
    fn blocking_object(&self, namespace: &str, host: &Pattern) -> Option<ObjectKey> {
        let claims = self.claims();
        // The claim of a route has not passed this check, so it proves no earlier consent.
        let is_checked = |key: &ObjectKey| Source::from_stored(key.kind, key.name()) != Some(Source::Route);
        let checked_since = |pattern: &Pattern| {
            let mut own = claims.in_namespace(pattern, namespace);
            own.find_map(|(since, key)| is_checked(key).then_some(since))
        };
        let covering = if host.wildcard_prefix().is_some() {
            vec![host.clone()]
        } else {
            host.with_wildcards()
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
            (!is_void).then_some(owner)
        };
        if checked_since(host).is_some() {
            return blocking(host);
        }
        claims.overlapping(host).iter().find_map(blocking)
    }

    /// Returns the object with the earliest claim to any of `hosts`, unless its namespace is `guest` or shares one of them with `guest`.
    fn unwilling_owner(&self, guest: &str, hosts: &[Pattern]) -> Option<ObjectKey> {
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

    fn claims(&self) -> &HostClaims {
        match self.state.level() >= HOST_OWNERS {
            true => &self.state.hosts,
            false => self.derived.get_or_init(|| self.state.host_claims_by_age()),
        }
    }
}

//! The namespace that owns each host of Ingresses, Gateways, routes and automatic certificates.
//!
//! Apply stores a claim for each host that an object names, with the revision since which the object's namespace has named that host
//! without interruption. The earliest claim owns the host, so Raft's order decides, and neither the age nor the kind of an object does.
//!
//! The permissions of other namespaces are checked outside apply. [`State::newly_owned_host`] makes that check atomic with the write.
//!
//! | file | job |
//! |---|---|
//! | `pattern.rs` | hosts and wildcards, and their overlaps |
//! | `uses.rs` | the hosts that an object names and claims |
//! | `routes.rs` | the hosts that a route claims before it is accepted |
//! | `claims.rs` | the stored claims and their indices |
//! | `owners.rs`, `paths.rs` | the rules for other namespaces. Only these files may change without a new schema level |

mod claims;
mod owners;
mod paths;
mod pattern;
mod routes;
mod uses;

use std::collections::BTreeSet;

use model::{Kind, object};
use proto::Feature;
use proto::state::v1::Transaction;
use proto::state::v1::operation::Operation as Op;
use proto::v1::Object;

pub(crate) use claims::HostClaims;
pub use owners::HostOwners;

use self::uses::Source;
use super::gateways::whole;
use crate::change::{Change, ChangeType};
use crate::key::ObjectKey;
use crate::record::millis;
use crate::store::State;

impl State {
    /// Returns `Transaction.hostsRevision` for a write of these objects that is admitted against this state.
    pub fn hosts_revision<'a>(&self, mut objects: impl Iterator<Item = &'a Object>) -> u64 {
        match self.supports(Feature::HostOwners)
            && objects.any(|object| Source::from_object(object).is_some())
        {
            true => self.revision,
            false => 0,
        }
    }

    /// Returns a host that overlaps a host of a transaction, and that another namespace has acquired since the transaction was admitted.
    /// Only the earliest claim of a host counts, so concurrent writers of a shared host do not keep invalidating each other.
    pub(crate) fn newly_owned_host(&self, transaction: &Transaction) -> Option<String> {
        if transaction.hosts_revision == 0 {
            return None;
        }
        let operations = transaction.operations.iter();
        let written = operations.filter_map(|operation| match operation.operation.as_ref()? {
            Op::Put(put) => put.object.as_ref(),
            Op::Apply(apply) => apply.object.as_ref(),
            Op::Undo(undo) => undo.object.as_ref(),
            _ => None,
        });
        written
            .filter(|object| Source::from_object(object).is_some())
            .find_map(|object| {
                let namespace = object::meta(object).namespace.as_str();
                let named = uses::named_hosts(object);
                let mut overlapping = named.iter().flat_map(|host| self.hosts.overlapping(host));
                let taken = overlapping.find(|host| {
                    let first = self.hosts.in_order(host).next();
                    first.is_some_and(|(since, key)| {
                        since > transaction.hosts_revision && key.namespace() != namespace
                    })
                });
                taken.map(|host| host.to_string())
            })
    }

    /// Updates the claims after the changes of one command. Claims are released last, so a namespace keeps a host that the command moves
    /// between two of its objects.
    pub(crate) fn update_host_claims(&mut self, changes: &[Change]) {
        if !self.supports(Feature::HostOwners) {
            return;
        }
        let mut released = Vec::new();
        for change in changes {
            if change.change_type == ChangeType::Deleted && change.kind() == Some(Kind::Namespace) {
                self.hosts.forget_namespace(&object::meta(change.object()).name);
            }
            let is_source = matches!(change.kind(), Some(Kind::Ingress | Kind::CustomObject))
                && Source::from_object(change.object()).is_some();
            let Some(key) = is_source
                .then(|| ObjectKey::from_object(change.object()))
                .flatten()
            else {
                continue;
            };
            let held = self.hosts.held_by(&key).map(|(host, _)| host.clone()).collect();
            let object = self.records.get(&key).and_then(whole);
            let claimed = object.map(|object| uses::claimed_hosts(self, object, &held));
            let mut claimed = claimed.unwrap_or_default();
            claimed.extend(
                object
                    .into_iter()
                    .flat_map(|object| uses::claimed_aliases(&self.hosts, &key, object)),
            );
            claimed.extend(
                object
                    .into_iter()
                    .flat_map(|object| routes::reserved_hosts(self, object)),
            );
            for host in claimed.difference(&held) {
                self.hosts.acquire(host, &key, change.revision);
            }
            released.extend(held.difference(&claimed).map(|host| (host.clone(), key.clone())));
        }
        for (host, key) in released {
            self.hosts.release(&host, &key);
        }
    }

    /// Creates the claims of a state or a backup whose level has been raised from `previous_level`.
    pub(crate) fn migrate_host_claims(&mut self, previous_level: u32) {
        if !Feature::HostOwners.is_in(previous_level) && self.supports(Feature::HostOwners) {
            self.hosts = self.host_claims_by_age();
        }
    }

    /// Returns the claims that give each host the owner that it has below `Feature::HostOwners`: the namespace of its oldest Ingress, or else of
    /// its oldest Gateway or route. Objects of equal age own a host together. Ranks stand in for revisions, and never exceed the current one.
    fn host_claims_by_age(&self) -> HostClaims {
        let kinds = [Kind::Ingress, Kind::CustomObject].into_iter();
        let records = kinds.flat_map(|kind| self.entries(kind, None, None));
        let mut sources = Vec::from_iter(records.filter_map(|(key, record)| {
            let object = whole(record)?;
            let created = millis(object::meta(object).creation_timestamp.as_ref());
            Some((
                (Source::from_object(object)? != Source::Ingress, created),
                key,
                object,
            ))
        }));
        sources.sort_by_key(|(age, ..)| *age);
        let mut claims = HostClaims::default();
        for (rank, peers) in (1..).zip(sources.chunk_by(|one, other| one.0 == other.0)) {
            for (_, key, object) in peers {
                for host in uses::claimed_hosts(self, object, &Default::default()) {
                    // A guest may have added the host to an Ingress that is older than the owner's. That must not lock the owner out.
                    let guest = claims.in_order(&host).next().filter(|(_, first)| {
                        key.kind == Kind::Ingress
                            && uses::is_shared_with(self, key, first.namespace())
                            && !uses::is_shared_with(self, first, key.namespace())
                    });
                    let guest_since = guest.map(|(since, _)| since);
                    claims.acquire(&host, key, rank);
                    if let Some(since) = guest_since {
                        claims.backdate(&host, key.namespace(), since);
                    }
                }
            }
        }
        self.inherit_shared_hosts(&mut claims);
        for (_, key, object) in &sources {
            for alias in uses::claimed_aliases(&claims, key, object) {
                claims.acquire(&alias, key, self.revision);
            }
        }
        claims
    }

    /// Records the hosts that overlap a host of another namespace. A route and a listener do not count: `allowedRoutes` relates them.
    fn inherit_shared_hosts(&self, claims: &mut HostClaims) {
        let before = claims.clone();
        let source = |key: &ObjectKey| Source::from_stored(key.kind, key.name());
        let keys = BTreeSet::from_iter(before.all().map(|(key, _)| key));
        let users = keys.into_iter().flat_map(|key| {
            before
                .held_by(key)
                .map(move |(host, _)| (key.namespace(), source(key), host))
        });
        for (namespace, own, host) in BTreeSet::from_iter(users) {
            let is_peer = |other: &ObjectKey| {
                let pair = [own, source(other)];
                let is_attachment =
                    pair.contains(&Some(Source::Route)) && pair.contains(&Some(Source::Gateway));
                other.namespace() != namespace && !is_attachment
            };
            let is_shared = before
                .overlapping(host)
                .iter()
                .any(|it| before.in_order(it).any(|(_, other)| is_peer(other)));
            if is_shared && self.namespace(namespace).is_some() {
                claims.inherit(namespace, host.clone());
            }
        }
    }
}

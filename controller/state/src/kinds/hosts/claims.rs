//! The stored claims of hosts. Each lookup is logarithmic in their number, except that a wildcard visits the hosts of its domain.

use std::ops::Bound;

use imbl::{OrdMap, OrdSet};
use model::Kind;
use proto::state::v1::HostClaim;
use smol_str::SmolStr;

use super::pattern::Pattern;
use crate::key::ObjectKey;

/// All claims. A clone shares everything with the original.
///
/// The keys in the indices are never `None`; that value is the lower bound of a range.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostClaims {
    /// The revision of each claim. All claims of one namespace to one host have the same.
    by_object: OrdMap<(ObjectKey, Pattern), u64>,
    by_revision: OrdSet<(Pattern, u64, Option<ObjectKey>)>,
    by_namespace: OrdMap<(Pattern, SmolStr, Option<ObjectKey>), u64>,
    /// The hosts that a namespace used together with another one before claims were stored. They outlast the objects that name them, and
    /// own nothing. A snapshot stores them as claims of the Namespace.
    inherited: OrdMap<SmolStr, OrdSet<Pattern>>,
}

impl HostClaims {
    /// Returns the claims of an object for a snapshot.
    pub(crate) fn to_stored(&self, key: &ObjectKey) -> Vec<HostClaim> {
        let inherited = (key.kind == Kind::Namespace).then(|| self.inherited_by(key.name()));
        let inherited = inherited.into_iter().flatten().map(|host| (host, 0));
        let claims = self.held_by(key).chain(inherited).map(|(host, since)| HostClaim {
            pattern: host.0.to_string(),
            since,
        });
        claims.collect()
    }

    /// Adds a claim from a snapshot.
    pub(crate) fn load(&mut self, key: &ObjectKey, claim: &HostClaim) {
        let host = Pattern(claim.pattern.as_str().into());
        match key.kind == Kind::Namespace {
            true => self.inherit(key.name(), host),
            false => self.acquire(&host, key, claim.since),
        }
    }

    pub(super) fn inherit(&mut self, namespace: &str, host: Pattern) {
        self.inherited.entry(namespace.into()).or_default().insert(host);
    }

    pub(super) fn inherited_by(&self, namespace: &str) -> impl Iterator<Item = &Pattern> {
        self.inherited.get(&SmolStr::new(namespace)).into_iter().flatten()
    }

    pub(super) fn forget_namespace(&mut self, namespace: &str) {
        self.inherited.remove(&SmolStr::new(namespace));
    }

    /// Returns the object and the revision of every claim.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&ObjectKey, u64)> {
        self.by_object.iter().map(|((key, _), since)| (key, *since))
    }

    /// Adds a claim. It gets `revision` unless its namespace has a claim to the host already.
    pub(super) fn acquire(&mut self, host: &Pattern, key: &ObjectKey, revision: u64) {
        let sibling = self.in_namespace(host, key.namespace()).next();
        let since = sibling.map_or(revision, |(since, _)| since);
        self.by_object.insert((key.clone(), host.clone()), since);
        self.by_revision.insert((host.clone(), since, Some(key.clone())));
        self.by_namespace
            .insert((host.clone(), key.namespace().into(), Some(key.clone())), since);
    }

    pub(super) fn release(&mut self, host: &Pattern, key: &ObjectKey) {
        if let Some(since) = self.by_object.remove(&(key.clone(), host.clone())) {
            self.by_revision.remove(&(host.clone(), since, Some(key.clone())));
            self.by_namespace
                .remove(&(host.clone(), SmolStr::new(key.namespace()), Some(key.clone())));
        }
    }

    /// Gives all claims of a namespace to a host an earlier revision.
    pub(super) fn backdate(&mut self, host: &Pattern, namespace: &str, revision: u64) {
        let later = self
            .in_namespace(host, namespace)
            .take_while(|(since, _)| *since > revision);
        let keys = Vec::from_iter(later.map(|(_, key)| key.clone()));
        keys.iter().for_each(|key| self.release(host, key));
        keys.iter().for_each(|key| self.acquire(host, key, revision));
    }

    pub(super) fn held_by(&self, key: &ObjectKey) -> impl Iterator<Item = (&Pattern, u64)> {
        let claims = self.by_object.range((key.clone(), Pattern::default())..);
        claims.map_while(move |((holder, host), since)| (holder == key).then_some((host, *since)))
    }

    /// Returns the claims to exactly this pattern, earliest first.
    pub(super) fn in_order(&self, host: &Pattern) -> impl Iterator<Item = (u64, &ObjectKey)> {
        let claims = self.by_revision.range((host.clone(), 0_u64, None::<ObjectKey>)..);
        claims.map_while(move |(other, since, key)| Some((*since, key.as_ref().filter(|_| other == host)?)))
    }

    /// Whether another namespace has the earliest claim to exactly this pattern.
    pub(super) fn is_foreign(&self, host: &Pattern, namespace: &str) -> bool {
        self.in_order(host)
            .next()
            .is_some_and(|(_, first)| first.namespace() != namespace)
    }

    /// Returns the claims of one namespace to exactly this pattern.
    pub(super) fn in_namespace(
        &self,
        host: &Pattern,
        namespace: &str,
    ) -> impl Iterator<Item = (u64, &ObjectKey)> {
        let claims = self
            .by_namespace
            .range((host.clone(), SmolStr::new(namespace), None::<ObjectKey>)..);
        claims.map_while(move |((other, place, key), since)| {
            Some((
                *since,
                key.as_ref().filter(|_| other == host && place == namespace)?,
            ))
        })
    }

    /// Returns a pattern, the wildcards that reach it, and the claimed patterns that it reaches.
    pub(super) fn overlapping(&self, host: &Pattern) -> Vec<Pattern> {
        let mut all = host.with_wildcards();
        if let Some(prefix) = host.wildcard_prefix() {
            let first = self.next_pattern(&Pattern(prefix.into()));
            let following = std::iter::successors(first, |previous| self.next_pattern(previous));
            let domain = following.take_while(|other| other.0.starts_with(prefix));
            all.extend(domain.filter(|other| host.reaches(other)).cloned());
        }
        all
    }

    fn next_pattern(&self, previous: &Pattern) -> Option<&Pattern> {
        let start = Bound::Excluded((previous.clone(), u64::MAX, None::<ObjectKey>));
        let mut following = self.by_revision.range((start, Bound::Unbounded));
        following.next().map(|(host, ..)| host)
    }
}

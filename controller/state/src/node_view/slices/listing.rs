//! Lists EndpointSlices and Endpoints in key order, and generates only the objects that the reader consumes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use model::name::GENERATED_PREFIX_MAX;
use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::Object;

use super::SliceGenerator;
use crate::key::ObjectKey;
use crate::kinds::services::kubernetes_key;
use crate::select::{NameFilter, Scope};
use crate::store::State;

/// The name of a generated object always begins with so many bytes of its Service's name. A longer name may be truncated.
const SHARED_PREFIX_BYTES: usize = GENERATED_PREFIX_MAX - 1;
/// The length of the suffix that follows the prefix in the name of a generated EndpointSlice.
const SUFFIX_BYTES: usize = model::name::SUFFIX_LEN;

/// The pods of each Service in one namespace.
type PodsByService = BTreeMap<ObjectKey, BTreeSet<ObjectKey>>;

/// Caches the pods behind the Services of one state, by namespace. All pages of a list share one scan of the pods.
#[derive(Debug, Default)]
pub struct PodCache(Mutex<BTreeMap<String, Arc<PodsByService>>>);

impl PodCache {
    fn get_or_scan(&self, state: &State, namespace: &str) -> Arc<PodsByService> {
        let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let pods = cache.entry(namespace.to_owned()).or_insert_with(|| {
            let mut pods = PodsByService::new();
            for (key, record) in state.entries(Kind::Pod, Some(namespace), None) {
                let Some(pod) = record.pod().filter(|pod| pod.status.address.is_some()) else {
                    continue;
                };
                for service in state.services().selectors.matching(namespace, &pod.labels(key)) {
                    pods.entry(service.clone()).or_default().insert(key.clone());
                }
            }
            Arc::new(pods)
        });
        pods.clone()
    }
}

impl<'a> SliceGenerator<'a> {
    /// Returns all stored and generated objects of a kind in one namespace, or in all.
    pub fn list(&self, kind: Kind, namespace: Option<&str>) -> Vec<Object> {
        let (scope, pods) = (Scope::all(kind, namespace), PodCache::default());
        self.select(scope, None, None, &pods).collect()
    }

    /// Returns the stored or generated object with this key.
    pub fn get(&self, kind: Kind, key: &Key) -> Option<Object> {
        let scope = Scope {
            names: NameFilter::Exact(&key.name),
            ..Scope::all(kind, Some(&key.namespace))
        };
        let generated = || self.generated(scope, None, None, &PodCache::default()).next();
        self.state.get(key).or_else(generated)
    }

    /// Returns the stored and generated objects in a scope whose keys follow `after`, in key order. `service` restricts the generated ones.
    pub fn select(
        self,
        scope: Scope<'a>,
        service: Option<&'a str>,
        after: Option<&Key>,
        pods: &'a PodCache,
    ) -> impl Iterator<Item = Object> + use<'a> {
        let stored = self
            .state
            .select(scope, after)
            .map(|stored| stored.object().into_owned());
        merge_sorted(
            stored,
            self.generated(scope, service, after, pods),
            ObjectKey::from_object,
        )
    }

    /// Like [`SliceGenerator::select`], without the stored objects.
    ///
    /// The order of the objects differs from that of their Services: `a-b-xxxxx` precedes `a-xxxxx`. So an object waits in `pending`
    /// until the next Service can only generate later names.
    pub fn generated(
        self,
        scope: Scope<'a>,
        service: Option<&'a str>,
        after: Option<&Key>,
        pods: &'a PodCache,
    ) -> impl Iterator<Item = Object> + use<'a> {
        let kind = scope.kind;
        let services = Scope {
            names: service.map_or_else(|| service_names(scope), NameFilter::Exact),
            ..Scope::all(Kind::Service, scope.namespace)
        };
        let start =
            after.map(|after| object::make_key(Kind::Service, &after.namespace, shared_prefix(&after.name)));
        // Collect the Services that a scan after `start` would miss: the `kubernetes` Service, even if not stored, and Services whose name
        // is a prefix of `start`. No other Service up to `start` generates later names.
        let mut first = BTreeSet::from([kubernetes_key()]);
        if let Some(Key { namespace, name, .. }) = &start {
            let prefixes = (1..=name.len()).filter_map(|length| name.get(..length));
            first.extend(prefixes.map(|name| ObjectKey::new(Kind::Service, namespace, name)));
        }
        first.retain(|key| services.contains(key));
        let after = after.map(|after| ObjectKey::new(kind, &after.namespace, &after.name));
        let generate = move |service: &ObjectKey| {
            let objects = match services.names {
                NameFilter::All => {
                    let pods = pods.get_or_scan(self.state, service.namespace());
                    self.generate(kind, service, pods.get(service).unwrap_or(&BTreeSet::new()))
                }
                NameFilter::Exact(_) | NameFilter::Prefix(_) => self.generate_for_key(kind, service),
            };
            let keyed = objects
                .into_iter()
                .filter_map(|object| Some((ObjectKey::from_object(&object)?, object)));
            let wanted = keyed.filter(|(key, _)| scope.contains(key) && Some(key) > after.as_ref());
            wanted.collect::<Vec<_>>()
        };
        let mut pending: BTreeMap<ObjectKey, Object> = first.iter().flat_map(&generate).collect();
        let rest = self
            .state
            .select(services, start.as_ref())
            .map(|service| service.key);
        let mut rest = rest.filter(move |key| !first.contains(key)).peekable();
        std::iter::from_fn(move || {
            loop {
                let next = rest.peek();
                let earliest =
                    next.map(|key| ObjectKey::new(kind, key.namespace(), shared_prefix(key.name())));
                if let Some(entry) = pending.first_entry()
                    && earliest.is_none_or(|earliest| *entry.key() < earliest)
                {
                    return Some(entry.remove());
                }
                pending.extend(generate(&rest.next()?));
            }
        })
    }
}

/// Returns the names of the Services that can generate an object in this scope.
fn service_names(scope: Scope<'_>) -> NameFilter<'_> {
    match (scope.kind, scope.names) {
        (Kind::Endpoints, names) => names,
        (_, NameFilter::Exact(name)) if name.len() >= GENERATED_PREFIX_MAX + SUFFIX_BYTES => {
            NameFilter::Prefix(shared_prefix(name))
        }
        (_, NameFilter::Exact(name)) => {
            NameFilter::Exact(name.rsplit_once('-').map_or(name, |(service, _)| service))
        }
        (_, NameFilter::All | NameFilter::Prefix(_)) => NameFilter::All,
    }
}

fn shared_prefix(name: &str) -> &str {
    &name[..name.floor_char_boundary(SHARED_PREFIX_BYTES)]
}

/// Merges two iterators that are both sorted by `key`.
pub(crate) fn merge_sorted<T, K: Ord>(
    left: impl Iterator<Item = T>,
    right: impl Iterator<Item = T>,
    key: impl Fn(&T) -> K,
) -> impl Iterator<Item = T> {
    let (mut left, mut right) = (left.peekable(), right.peekable());
    std::iter::from_fn(move || match (left.peek(), right.peek()) {
        (Some(first), Some(second)) if key(second) < key(first) => right.next(),
        (Some(_), _) => left.next(),
        (None, _) => right.next(),
    })
}

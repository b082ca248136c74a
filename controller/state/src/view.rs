//! The cluster data that nodes receive besides their pods and the objects that those reference: Services, policies, Ingresses and more.
//!
//! [`items`] computes it from the whole state. A member keeps a [`View`] instead, which computes the same result incrementally. Sessions
//! compare its [`Items`] with their agents' copies.

mod certificates;
mod ending;
pub mod endpoints;
mod ingress;
pub(crate) mod policies;
pub(crate) mod selectors;
pub mod slices;
mod tunnels;
mod zones;

pub use certificates::Certificates;
pub use endpoints::selected;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddrV4;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use model::Kind;
use model::kinds::network_policy::selects;
use model::kinds::persistent_volume::home;
use proto::Message;
use proto::node::v1::{Item, ServiceView, VolumeRemoval, item};
use proto::v1::PersistentVolume;

use crate::change::Change;
use crate::key::ObjectKey;
use crate::storage;
use crate::store::State;
use ending::Ending;
use endpoints::Endpoints;
use ingress::Ingresses;
use policies::Policies;
use tunnels::Tunnels;
use zones::Zones;

/// Most tombstones of removed items. An agent that missed an evicted one receives all items again.
const GONE_MAX: usize = 10_000;

/// Returns all items for a node, ordered by key; none for an unknown node.
pub fn items(state: &State, node: &str) -> Vec<Item> {
    match state.node(node) {
        Some(_) => View::of(state).items.all().cloned().collect(),
        None => Vec::new(),
    }
}

/// Returns the items of the NetworkPolicies that changed after a revision. A node must receive them before a new pod, which would otherwise
/// be unprotected until they arrive.
pub fn policies_after(state: &State, revision: u64) -> Vec<Item> {
    let all = state.entries(Kind::NetworkPolicy, None, None);
    let newer = all.filter(|(_, record)| record.resource_version() > revision);
    let told = newer.filter_map(|(key, record)| {
        let view = policies::view(key, policies::policy(record)?, &mut Vec::new());
        Some(made(name(key), item::Item::Policy(view)))
    });
    told.collect()
}

/// Returns the names of the NetworkPolicies that select a pod with these labels.
pub fn holding(state: &State, namespace: &str, labels: &BTreeMap<String, String>) -> Vec<String> {
    let all = state.entries(Kind::NetworkPolicy, Some(namespace), None);
    let holding = all.filter(|(_, record)| {
        let policy = policies::policy(record);
        policy.is_some_and(|policy| selects(policy, labels))
    });
    holding.map(|(key, _)| key.name().to_owned()).collect()
}

/// Whether this is the key of a selection's pods on this node.
pub fn is_selected_on(key: &str, node: &str) -> bool {
    key.starts_with(policies::SELECTION) && key.rsplit_once('/').is_some_and(|(_, last)| last == node)
}

impl State {
    /// For a ready pod behind a Service that is terminating with a grace period, returns the revision from which no node routes to it.
    pub fn leaves_at(&self, uid: &str) -> Option<u64> {
        let key = self.by_uid.get(uid)?;
        let pod = self.records.get(key)?.pod()?;
        let leaves = pod.deleted.is_some() && pod.grace != Some(0) && pod.status.ready;
        (leaves && endpoints::is_served(self, key, pod)).then_some(pod.turned_revision)
    }
}

/// Maintains the items incrementally as the state changes.
#[derive(Debug)]
pub struct View {
    endpoints: Endpoints,
    /// Services whose items must be recomputed.
    services: BTreeSet<ObjectKey>,
    /// Volumes whose items must be recomputed.
    volumes: BTreeSet<ObjectKey>,
    ending: Ending,
    ingresses: Ingresses,
    policies: Policies,
    zones: Zones,
    tunnels: Tunnels,
    /// The revision of the last observed change.
    revision: u64,
    items: Items,
}

impl View {
    /// Builds the view of a whole state. Earlier changes are unknown to it.
    pub fn of(state: &State) -> Self {
        let endpoints = Endpoints::of(state);
        let mut view = Self {
            services: endpoints.services().collect(),
            volumes: state
                .entries(Kind::PersistentVolume, None, None)
                .map(|(key, _)| key.clone())
                .collect(),
            ingresses: Ingresses::of(state),
            endpoints,
            ending: Ending::of(state),
            policies: Policies::of(state),
            zones: Zones::of(state),
            tunnels: Tunnels::new(),
            revision: state.revision(),
            items: Items {
                since: state.revision(),
                ..Items::default()
            },
        };
        view.renew(state);
        view
    }

    /// Sets the members' addresses, which are the endpoints of `kubernetes.default` and not part of the state. It takes effect at the next
    /// `renew`.
    pub fn lead_to(&mut self, controllers: Vec<SocketAddrV4>) {
        self.services.insert(self.endpoints.lead_to(controllers));
    }

    /// Records one change; changes must arrive in order. Returns whether a `renew` is needed.
    pub fn follow(&mut self, change: &Change) -> bool {
        // The initial state already contains earlier changes.
        if change.revision > self.revision {
            self.revision = change.revision;
            self.services.extend(self.endpoints.follow(change));
            self.ending.follow(change);
            if change.kind() == Some(Kind::PersistentVolume) {
                self.volumes.extend(ObjectKey::of(change.object()));
            }
            self.ingresses.follow(change);
            self.policies.follow(change);
            self.zones.follow(change);
            self.tunnels.follow(change);
        }
        !(self.services.is_empty() && self.volumes.is_empty())
            || self.ending.is_due()
            || self.zones.is_due()
            || self.ingresses.is_due()
            || self.policies.is_due()
            || self.tunnels.is_due()
    }

    /// Returns the revision of the last observed change.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Recomputes the items that the observed changes affect, and returns whether any changed. `state` must contain exactly the observed
    /// changes, because readers rely on every later change having a later revision.
    pub fn renew(&mut self, state: &State) -> bool {
        self.items.revision = self.revision;
        let mut news = false;
        for service in std::mem::take(&mut self.services) {
            let view = self.endpoints.view(state, &service);
            let item = view.map(|view| served(state, &service, view));
            news |= self.items.put(&name(&service), item);
        }
        for volume in std::mem::take(&mut self.volumes) {
            let key = format!("{}/{}", volume.kind.as_str(), volume.name());
            let item = state
                .volume(volume.name())
                .and_then(|volume| removal(&key, volume));
            news |= self.items.put(&key, item);
        }
        for (key, item) in self
            .ending
            .renew(state)
            .into_iter()
            .chain(self.zones.renew(state))
        {
            news |= self.items.put(&key, item);
        }
        let tunnels = self.tunnels.renew(state);
        for (key, told) in self.policies.renew(state).into_iter().chain(tunnels) {
            let item = told.map(|told| made(key.clone(), told));
            news |= self.items.put(&key, item);
        }
        self.ingresses.renew(state, &mut self.items) | news
    }

    /// Returns the items as of the last `renew`.
    pub fn items(&self) -> &Items {
        &self.items
    }
}

/// Formats an item key as KIND/NAMESPACE/NAME.
fn name(key: &ObjectKey) -> String {
    format!("{}/{}/{}", key.kind.as_str(), key.namespace(), key.name())
}

/// Returns the item that tells a node to delete a volume's data, if that is due.
fn removal(key: &str, volume: &PersistentVolume) -> Option<Item> {
    let uid = volume.metadata.as_ref()?.uid.clone();
    storage::is_to_be_removed(volume).then(|| Item {
        key: key.to_owned(),
        uid: uid.clone(),
        version: "1".to_owned(), // it never changes
        item: Some(item::Item::Removal(VolumeRemoval {
            uid,
            node: home(volume).unwrap_or_default().to_owned(),
        })),
    })
}

fn served(state: &State, service: &ObjectKey, view: ServiceView) -> Item {
    let record = state.records.get(service);
    Item {
        key: name(service),
        uid: record.map(|record| record.uid().to_owned()).unwrap_or_default(),
        version: version(&view.encode_to_vec()),
        item: Some(item::Item::Service(view)),
    }
}

fn made(key: String, told: item::Item) -> Item {
    let mut item = Item {
        item: Some(told),
        ..Item::default()
    };
    item.version = version(&item.encode_to_vec());
    item.key = key;
    item
}

/// Hashes the content, so that all members compute the same version.
fn version(content: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    content.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

/// All items as of a revision, and their recent changes. A clone shares all data with the original.
#[derive(Clone, Debug, Default)]
pub struct Items {
    revision: u64,
    /// All changes after this revision are recorded.
    since: u64,
    by_key: OrdMap<Arc<str>, Entry>,
    /// Keys of items and tombstones, by the revision of their last change.
    changes: OrdSet<(u64, Arc<str>)>,
    gone: usize,
    /// The Secrets with the certificates of Ingresses.
    certificates: Certificates,
}

#[derive(Clone, Debug)]
struct Entry {
    changed: u64,
    /// `None` for a tombstone.
    item: Option<Arc<Item>>,
}

impl Items {
    /// Returns the revision that the items reflect.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the revision of the last change of an item. An agent that has reached it is up to date.
    pub fn changed(&self) -> u64 {
        self.changes.get_max().map_or(0, |(changed, _)| *changed)
    }

    /// Returns all items, ordered by key.
    pub fn all(&self) -> impl Iterator<Item = &Item> {
        self.by_key.values().filter_map(|entry| entry.item.as_deref())
    }

    /// Returns the Secrets that a node needs to serve Ingresses; none if the node is excluded from that.
    pub fn certificates(&self, node: &str) -> Certificates {
        let excluded = self.by_key.get(format!("Node/{node}").as_str());
        match excluded.is_some_and(|entry| entry.item.is_some()) {
            true => Certificates::default(),
            false => self.certificates.clone(),
        }
    }

    /// Whether [`Items::after`] has everything that changed after this revision.
    pub fn reach(&self, revision: u64) -> bool {
        revision >= self.since
    }

    /// Returns the keys that changed after a revision, each with its item or `None` if it was removed.
    pub fn after(&self, revision: u64) -> impl Iterator<Item = (&str, Option<&Item>)> {
        let first = (revision.saturating_add(1), Arc::from(""));
        self.changes.range(first..).map(|(_, key)| {
            let item = self.by_key.get(key).and_then(|entry| entry.item.as_deref());
            (key.as_ref(), item)
        })
    }

    /// Sets or removes an item. Returns whether that changed it.
    fn put(&mut self, key: &str, item: Option<Item>) -> bool {
        let before = self.by_key.get(key);
        let known = before.and_then(|entry| entry.item.as_deref());
        if known == item.as_ref() {
            return false;
        }
        let key: Arc<str> = key.into();
        if let Some(before) = before {
            self.gone -= usize::from(before.item.is_none());
            self.changes.remove(&(before.changed, key.clone()));
        }
        self.gone += usize::from(item.is_none());
        self.changes.insert((self.revision, key.clone()));
        let entry = Entry {
            changed: self.revision,
            item: item.map(Arc::new),
        };
        self.by_key.insert(key, entry);
        if self.gone > GONE_MAX {
            self.forget();
        }
        true
    }

    /// Evicts the older half of the tombstones.
    fn forget(&mut self) {
        let gone =
            |(_, key): &&(u64, Arc<str>)| self.by_key.get(key).is_none_or(|entry| entry.item.is_none());
        let old: Vec<_> = self
            .changes
            .iter()
            .filter(gone)
            .take(GONE_MAX / 2)
            .cloned()
            .collect();
        for (changed, key) in old {
            self.since = self.since.max(changed);
            self.gone -= 1;
            self.by_key.remove(&key);
            self.changes.remove(&(changed, key));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn item(key: &str, version: u8) -> Item {
        Item {
            key: key.to_owned(),
            version: version.to_string(),
            ..Item::default()
        }
    }

    /// A simulated agent. It receives the changes since its last sync, or all items if those are no longer recorded.
    #[derive(Default)]
    struct Agent {
        revision: u64,
        items: BTreeMap<String, Item>,
    }

    impl Agent {
        fn hear(&mut self, items: &Items) {
            if !items.reach(self.revision) {
                self.items.clear();
                self.items
                    .extend(items.all().map(|item| (item.key.clone(), item.clone())));
            }
            for (key, item) in items.after(self.revision) {
                match item {
                    Some(item) => drop(self.items.insert(key.to_owned(), item.clone())),
                    None => drop(self.items.remove(key)),
                }
            }
            self.revision = items.revision();
            assert!(items.all().eq(self.items.values()));
        }
    }

    proptest! {
        #[test]
        fn who_hears_what_has_changed_knows_what_there_is(
            steps in prop::collection::vec((0_u8..12, 0_u8..4, 0_u8..4), 1..100),
        ) {
            let mut items = Items::default();
            let mut agents = [Agent::default(), Agent::default()];
            for (key, version, hears) in steps {
                items.revision += 1;
                let key = key.to_string();
                let before = items.changed();
                let news = items.put(&key, (version > 0).then(|| item(&key, version)));
                prop_assert_eq!(items.changed(), if news { items.revision() } else { before });
                if let Some(agent) = agents.get_mut(usize::from(hears)) {
                    agent.hear(&items);
                }
            }
        }
    }

    #[test]
    fn what_is_gone_is_forgotten_in_the_end_and_who_does_not_know_of_it_hears_everything() {
        let mut items = Items::default();
        let mut agent = Agent::default();
        let mut late = Agent::default();
        for number in 0..=GONE_MAX {
            let key = number.to_string();
            for item in [Some(item(&key, 1)), None] {
                items.revision += 1;
                items.put(&key, item);
            }
            if number == 7 {
                late.hear(&items);
            }
        }
        assert!(!items.reach(late.revision));
        assert!(items.gone <= GONE_MAX && items.by_key.len() == items.changes.len());
        items.put("stays", Some(item("stays", 1)));
        agent.hear(&items);
        late.hear(&items);
        assert_eq!(late.items.len(), 1);
    }
}

//! The cluster data that nodes receive besides their pods and the objects that those reference: Services, policies, Ingresses and more.
//!
//! [`items`] computes it from the whole state. A member keeps a [`NodeView`] instead, which computes the same result incrementally. Sessions
//! compare its [`Items`] with their agents' copies.

mod certificates;
mod challenges;
pub mod endpoints;
mod ingress;
pub mod node_leases;
pub(crate) mod policies;
pub(crate) mod selectors;
pub mod slices;
mod terminating_pods;
mod tunnels;
mod zones;

pub use certificates::Certificates;
pub use endpoints::selected_pods;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddrV4;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use model::Kind;
use model::kinds::network_policy::selects;
use model::kinds::persistent_volume::node_name;
use proto::Message;
use proto::node::v1::{Item, ServiceView, VolumeRemoval, item};
use proto::v1::PersistentVolume;

use crate::change::Change;
use crate::key::ObjectKey;
use crate::kinds::storage;
use crate::store::State;
use challenges::ChallengeTracker;
use endpoints::EndpointTracker;
use ingress::IngressTracker;
use policies::PolicyTracker;
use terminating_pods::TerminatingPods;
use tunnels::TunnelTracker;
use zones::ZoneTracker;

/// Most tombstones of removed items. An agent that missed an evicted one receives all items again.
const TOMBSTONES_MAX: usize = 10_000;

/// Returns all items for a node, ordered by key; none for an unknown node.
pub fn items(state: &State, node: &str) -> Vec<Item> {
    match state.node(node) {
        Some(_) => NodeView::from_state(state).items.all().cloned().collect(),
        None => Vec::new(),
    }
}

/// Returns the items of the NetworkPolicies that changed after a revision. A node must receive them before a new pod, which would otherwise
/// be unprotected until they arrive.
pub fn policies_after(state: &State, revision: u64) -> Vec<Item> {
    let all = state.entries(Kind::NetworkPolicy, None, None);
    let newer = all.filter(|(_, record)| record.resource_version() > revision);
    let content = newer.filter_map(|(key, record)| {
        let view = policies::policy_view(key, policies::as_policy(record)?, &mut Vec::new());
        Some(versioned_item(item_key(key), item::Item::Policy(view)))
    });
    content.collect()
}

/// Returns the names of the NetworkPolicies that select a pod with these labels.
pub fn policies_selecting(state: &State, namespace: &str, labels: &BTreeMap<String, String>) -> Vec<String> {
    let all = state.entries(Kind::NetworkPolicy, Some(namespace), None);
    let holding = all.filter(|(_, record)| {
        let policy = policies::as_policy(record);
        policy.is_some_and(|policy| selects(policy, labels))
    });
    holding.map(|(key, _)| key.name().to_owned()).collect()
}

/// Whether this item key belongs to the pods on `node` that a NetworkPolicy rule selects.
pub fn is_selection_key_for_node(key: &str, node: &str) -> bool {
    key.starts_with(policies::SELECTION) && key.rsplit_once('/').is_some_and(|(_, last)| last == node)
}

impl State {
    /// Returns the revision from which nodes no longer route to a terminating pod. `None` unless the pod is ready, is selected by a Service
    /// and has a grace period.
    pub fn unrouted_revision(&self, uid: &str) -> Option<u64> {
        let key = self.by_uid.get(uid)?;
        let pod = self.records.get(key)?.pod()?;
        let leaves = pod.deleted.is_some() && pod.grace_seconds != Some(0) && pod.status.ready;
        (leaves && endpoints::is_selected_by_service(self, key, pod)).then_some(pod.routing_revision)
    }
}

/// Maintains the items incrementally as the state changes.
#[derive(Debug)]
pub struct NodeView {
    endpoints: EndpointTracker,
    /// Services whose items must be recomputed.
    services: BTreeSet<ObjectKey>,
    /// Volumes whose items must be recomputed.
    volumes: BTreeSet<ObjectKey>,
    terminating: TerminatingPods,
    ingresses: IngressTracker,
    policies: PolicyTracker,
    zones: ZoneTracker,
    challenges: ChallengeTracker,
    tunnels: TunnelTracker,
    /// The revision of the last observed change.
    revision: u64,
    items: Items,
}

impl NodeView {
    /// Builds the view of a whole state. Earlier changes are unknown to it.
    pub fn from_state(state: &State) -> Self {
        let endpoints = EndpointTracker::from_state(state);
        let mut view = Self {
            services: endpoints.services().collect(),
            volumes: state
                .entries(Kind::PersistentVolume, None, None)
                .map(|(key, _)| key.clone())
                .collect(),
            ingresses: IngressTracker::from_state(state),
            endpoints,
            terminating: TerminatingPods::from_state(state),
            policies: PolicyTracker::from_state(state),
            zones: ZoneTracker::from_state(state),
            challenges: ChallengeTracker::from_state(state),
            tunnels: TunnelTracker::new(),
            revision: state.revision(),
            items: Items {
                since: state.revision(),
                ..Items::default()
            },
        };
        view.refresh(state);
        view
    }

    /// Sets the members' addresses, which are the endpoints of `kubernetes.default` and not part of the state. It takes effect at the next
    /// `refresh`.
    pub fn set_api_endpoints(&mut self, controllers: Vec<SocketAddrV4>) {
        self.services
            .insert(self.endpoints.set_api_endpoints(controllers));
        self.services.extend(self.endpoints.system_services());
    }

    /// Records one change; changes must arrive in order. Returns whether a `refresh` is needed.
    pub fn observe(&mut self, change: &Change) -> bool {
        // The initial state already contains earlier changes.
        if change.revision > self.revision {
            self.revision = change.revision;
            self.services.extend(self.endpoints.observe(change));
            self.terminating.observe(change);
            if change.kind() == Some(Kind::PersistentVolume) {
                self.volumes.extend(ObjectKey::from_object(change.object()));
            }
            self.ingresses.observe(change);
            self.policies.observe(change);
            self.zones.observe(change);
            self.challenges.observe(change);
            self.tunnels.observe(change);
        }
        !(self.services.is_empty() && self.volumes.is_empty())
            || self.terminating.is_due()
            || self.zones.is_due()
            || self.challenges.is_due()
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
    pub fn refresh(&mut self, state: &State) -> bool {
        self.items.revision = self.revision;
        let mut has_changed = false;
        for service in std::mem::take(&mut self.services) {
            let view = self.endpoints.service_view(state, &service);
            let item = view.map(|view| service_item(state, &service, view));
            has_changed |= self.items.put(&item_key(&service), item);
        }
        for volume in std::mem::take(&mut self.volumes) {
            let key = format!("{}/{}", volume.kind.as_str(), volume.name());
            let item = state
                .volume(volume.name())
                .and_then(|volume| volume_removal_item(&key, volume));
            has_changed |= self.items.put(&key, item);
        }
        for (key, item) in self
            .terminating
            .refresh(state)
            .into_iter()
            .chain(self.zones.refresh(state))
        {
            has_changed |= self.items.put(&key, item);
        }
        has_changed |= self.challenges.refresh(state, &mut self.items);
        let tunnels = self.tunnels.refresh(state);
        for (key, content) in self.policies.refresh(state).into_iter().chain(tunnels) {
            let item = content.map(|content| versioned_item(key.clone(), content));
            has_changed |= self.items.put(&key, item);
        }
        self.ingresses.refresh(state, &mut self.items) | has_changed
    }

    /// Returns the items as of the last `refresh`.
    pub fn items(&self) -> &Items {
        &self.items
    }
}

/// Formats an item key as KIND/NAMESPACE/NAME.
fn item_key(key: &ObjectKey) -> String {
    format!("{}/{}/{}", key.kind.as_str(), key.namespace(), key.name())
}

/// Returns the item that tells a node to delete a volume's data, if that is due.
fn volume_removal_item(key: &str, volume: &PersistentVolume) -> Option<Item> {
    let uid = volume.metadata.as_ref()?.uid.clone();
    storage::needs_data_deletion(volume).then(|| Item {
        key: key.to_owned(),
        uid: uid.clone(),
        version: "1".to_owned(), // it never changes
        item: Some(item::Item::Removal(VolumeRemoval {
            uid,
            node: node_name(volume).unwrap_or_default().to_owned(),
        })),
    })
}

fn service_item(state: &State, service: &ObjectKey, view: ServiceView) -> Item {
    let record = state.records.get(service);
    Item {
        key: item_key(service),
        uid: record.map(|record| record.uid().to_owned()).unwrap_or_default(),
        version: version(&view.encode_to_vec()),
        item: Some(item::Item::Service(view)),
    }
}

fn versioned_item(key: String, content: item::Item) -> Item {
    let mut item = Item {
        item: Some(content),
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
    tombstones: usize,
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
    pub fn last_change(&self) -> u64 {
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

    /// Whether [`Items::changes_after`] has everything that changed after this revision.
    pub fn covers_changes_since(&self, revision: u64) -> bool {
        revision >= self.since
    }

    /// Returns the keys that changed after a revision, each with its item or `None` if it was removed.
    pub fn changes_after(&self, revision: u64) -> impl Iterator<Item = (&str, Option<&Item>)> {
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
            self.tombstones -= usize::from(before.item.is_none());
            self.changes.remove(&(before.changed, key.clone()));
        }
        self.tombstones += usize::from(item.is_none());
        self.changes.insert((self.revision, key.clone()));
        let entry = Entry {
            changed: self.revision,
            item: item.map(Arc::new),
        };
        self.by_key.insert(key, entry);
        if self.tombstones > TOMBSTONES_MAX {
            self.evict_tombstones();
        }
        true
    }

    /// Evicts the older half of the tombstones.
    fn evict_tombstones(&mut self) {
        let gone =
            |(_, key): &&(u64, Arc<str>)| self.by_key.get(key).is_none_or(|entry| entry.item.is_none());
        let old: Vec<_> = self
            .changes
            .iter()
            .filter(gone)
            .take(TOMBSTONES_MAX / 2)
            .cloned()
            .collect();
        for (changed, key) in old {
            self.since = self.since.max(changed);
            self.tombstones -= 1;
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
        fn sync(&mut self, items: &Items) {
            if !items.covers_changes_since(self.revision) {
                self.items.clear();
                self.items
                    .extend(items.all().map(|item| (item.key.clone(), item.clone())));
            }
            for (key, item) in items.changes_after(self.revision) {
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
        fn incremental_sync_yields_all_items(
            steps in prop::collection::vec((0_u8..12, 0_u8..4, 0_u8..4), 1..100),
        ) {
            let mut items = Items::default();
            let mut agents = [Agent::default(), Agent::default()];
            for (key, version, hears) in steps {
                items.revision += 1;
                let key = key.to_string();
                let before = items.last_change();
                let has_changed = items.put(&key, (version > 0).then(|| item(&key, version)));
                prop_assert_eq!(items.last_change(), if has_changed { items.revision() } else { before });
                if let Some(agent) = agents.get_mut(usize::from(hears)) {
                    agent.sync(&items);
                }
            }
        }
    }

    #[test]
    fn evicted_tombstones_force_a_full_sync() {
        let mut items = Items::default();
        let mut agent = Agent::default();
        let mut late = Agent::default();
        for number in 0..=TOMBSTONES_MAX {
            let key = number.to_string();
            for item in [Some(item(&key, 1)), None] {
                items.revision += 1;
                items.put(&key, item);
            }
            if number == 7 {
                late.sync(&items);
            }
        }
        assert!(!items.covers_changes_since(late.revision));
        assert!(items.tombstones <= TOMBSTONES_MAX && items.by_key.len() == items.changes.len());
        items.put("stays", Some(item("stays", 1)));
        agent.sync(&items);
        late.sync(&items);
        assert_eq!(late.items.len(), 1);
    }
}

//! The cluster-wide items that this node has received: Services, NetworkPolicies, Ingresses and more, in one table that the subsystems
//! watch.
//!
//! A change is written to the ledger before any subsystem sees it. A node without a controller, also after a restart, therefore keeps
//! serving its last state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use agent_ingress::references::secret_keys;
use imbl::OrdMap;
use model::Kind;
use model::kinds::ingress::support::is_proxy_secret;
use model::pod_spec::references::ObjectRef;
use proto::node::v1::{Encryption, Tunnel, VolumeRemoval};
use proto::v1::Secret;
use proto::v1::object::Object as Any;
use rpc::v1::{Desired, Item, PolicyView, SelectedPods, Selection, ServiceView, item};
use tokio::sync::watch;

use crate::ledger::{ItemChanges, Ledger, LedgerError, StoredItems, key_of};

/// A snapshot of the cluster-wide items: Services, policies, Ingresses, tunnels and volume removals.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterItems {
    /// The items reflect all changes up to this revision. It is 0 until a controller has sent them.
    pub revision: u64,
    /// Services by item key, `Service/NAMESPACE/NAME`. Copies share unchanged entries, so that with ten thousand Services the cost of
    /// creating and comparing snapshots depends only on the changes.
    pub services: OrdMap<String, Arc<ServiceView>>,
    /// The volume removal orders of all nodes, by item key.
    pub removals: BTreeMap<String, VolumeRemoval>,
    /// The addresses of terminating pods on all nodes, by item key. An entry disappears when its pod is deleted.
    pub terminating_pods: BTreeMap<String, Ipv4Addr>,
    /// The addresses and uids of pods that were deleted without a grace period, by item key.
    pub deleted_pods: BTreeMap<String, (Ipv4Addr, String)>,
    /// The zones of the nodes that have one, by item key, `Zone/NODE`.
    pub zones: Arc<BTreeMap<String, String>>,
    /// The items that the ingress proxy receives unchanged, by item key: Ingresses, Gateways, routes, ACME challenges, and the IngressClass
    /// with its settings.
    pub proxy_items: OrdMap<String, Arc<item::Item>>,
    /// `Node/NAME` of the nodes that serve no Ingress.
    pub excluded_nodes: BTreeSet<String>,
    /// Certificates and password files, by NAMESPACE/NAME. `None` means that no such Secret exists; a missing key means that nothing was received about it since
    /// the agent started. They are kept only in memory.
    pub certificates: OrdMap<String, Option<Arc<Secret>>>,
    /// NetworkPolicies. A policy may arrive before `revision` includes it, because pods that are sent after it need it at once.
    pub policies: Arc<Policies>,
    /// The encryption settings for pod traffic between nodes, or `None` if encryption is off.
    pub encryption: Option<Encryption>,
    /// The encrypted tunnel to each node, by item key, `Tunnel/NAME`.
    pub tunnels: BTreeMap<String, Arc<Tunnel>>,
}

/// The item key of the cluster's encryption settings.
const ENCRYPTION: &str = "Encryption";

impl ClusterItems {
    /// NAMESPACE/NAME of the Secrets that Ingresses and Gateways name.
    pub fn secrets(&self) -> impl Iterator<Item = String> {
        self.proxy_items.values().flat_map(|item| secret_keys(item))
    }

    /// Whether the ingress proxy has anything to serve. Its settings alone must not occupy the node's ports.
    pub fn needs_proxy(&self) -> bool {
        self.proxy_items
            .keys()
            .any(|key| !key.starts_with("IngressClass/"))
    }
}

/// NetworkPolicies, and the pods that their rules select.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Policies {
    /// By `NetworkPolicy/NAMESPACE/NAME`.
    pub by_key: BTreeMap<String, Arc<PolicyView>>,
    /// By `Selection/ID`.
    pub selections: BTreeMap<String, Arc<Selection>>,
    /// By `Selection/ID/NODE`.
    pub selected: BTreeMap<String, Arc<SelectedPods>>,
}

impl Policies {
    fn keys(&self) -> impl Iterator<Item = &String> {
        let selections = self.selections.keys().chain(self.selected.keys());
        self.by_key.keys().chain(selections)
    }

    fn has(&self, key: &str) -> bool {
        self.by_key.contains_key(key) || self.selections.contains_key(key) || self.selected.contains_key(key)
    }

    fn remove(&mut self, key: &str) {
        self.by_key.remove(key);
        self.selections.remove(key);
        self.selected.remove(key);
    }

    /// The pods of a selection that are on one node.
    pub fn selected_on(&self, id: &str, node: &str) -> Option<&Arc<SelectedPods>> {
        self.selected.get(&format!("Selection/{id}/{node}"))
    }

    /// Returns the pods on one node, for each selection that matches any.
    pub fn pods_on_node<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a Arc<SelectedPods>> + 'a {
        let selections = self.selections.keys();
        selections.filter_map(move |key| self.selected.get(&format!("{key}/{node}")))
    }

    /// Returns the pods of a selection, grouped by node.
    pub fn pods_of<'a>(&'a self, id: &str) -> impl Iterator<Item = &'a Arc<SelectedPods>> + 'a {
        let first = format!("Selection/{id}/");
        let rest = self.selected.range(first.clone()..);
        rest.take_while(move |(key, _)| key.starts_with(&first))
            .map(|(_, pods)| pods)
    }
}

/// The table of cluster-wide items. Only the current session writes to it.
#[derive(Debug)]
pub(crate) struct ItemTable {
    snapshot: watch::Sender<Arc<ClusterItems>>,
    /// The revision up to which no item is missing, or 0 if a controller must resend all items.
    complete_revision: AtomicU64,
}

impl ItemTable {
    /// Loads the table from the ledger.
    pub(crate) fn load(ledger: &Ledger) -> Result<Self, LedgerError> {
        let StoredItems {
            revision,
            is_complete: whole,
            items,
        } = ledger.items()?;
        let mut services = ClusterItems {
            revision,
            ..ClusterItems::default()
        };
        for item in items {
            insert_item(&mut services, item);
        }
        Ok(Self {
            snapshot: watch::Sender::new(Arc::new(services)),
            complete_revision: AtomicU64::new(if whole { revision } else { 0 }),
        })
    }

    /// Returns the revision up to which a controller need not resend items.
    pub(crate) fn revision(&self) -> u64 {
        self.complete_revision.load(Ordering::Relaxed)
    }

    /// Returns a receiver of the table's snapshots.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<ClusterItems>> {
        self.snapshot.subscribe()
    }

    /// Moves the item changes out of a message.
    pub(crate) fn extract_changes(&self, message: &mut Desired) -> ItemChanges {
        let mut change = ItemChanges {
            revision: Some(message.items_revision).filter(|revision| *revision > 0),
            items: std::mem::take(&mut message.items)
                .into_iter()
                .filter(is_used_by_agent)
                .collect(),
            removed: std::mem::take(&mut message.removed_items),
        };
        if message.items_complete {
            let listed: BTreeSet<String> = std::mem::take(&mut message.item_keys).into_iter().collect();
            let services = self.snapshot.borrow();
            let existing = services.services.keys().chain(services.removals.keys());
            let existing = existing.chain(services.terminating_pods.keys());
            let existing = existing
                .chain(services.deleted_pods.keys())
                .chain(services.zones.keys());
            let existing = existing
                .chain(services.proxy_items.keys())
                .chain(&services.excluded_nodes);
            let existing = existing
                .chain(services.policies.keys())
                .chain(services.tunnels.keys());
            let encryption = services.encryption.as_ref().map(|_| ENCRYPTION.to_owned());
            let existing = existing.chain(&encryption);
            let existing = existing.filter(|key| !listed.contains(*key));
            change.removed.extend(existing.cloned());
        }
        change
    }

    /// Applies a committed change. Subsystems are notified only when a revision is complete, so that a message in several parts causes one
    /// kernel transaction.
    pub(crate) fn apply(&self, change: ItemChanges) {
        if change.is_empty() {
            return;
        }
        if let Some(revision) = change.revision {
            self.complete_revision.store(revision, Ordering::Relaxed);
        }
        self.snapshot.send_if_modified(|services| {
            let services = Arc::make_mut(services);
            for key in &change.removed {
                services.services.remove(key);
                services.removals.remove(key);
                services.terminating_pods.remove(key);
                services.deleted_pods.remove(key);
                if services.zones.contains_key(key) {
                    Arc::make_mut(&mut services.zones).remove(key);
                }
                services.proxy_items.remove(key);
                services.excluded_nodes.remove(key);
                services.tunnels.remove(key);
                services.encryption.take_if(|_| key == ENCRYPTION);
                if services.policies.has(key) {
                    Arc::make_mut(&mut services.policies).remove(key);
                }
            }
            for item in change.items {
                insert_item(services, item);
            }
            if let Some(revision) = change.revision {
                services.revision = revision;
            }
            change.revision.is_some()
        });
    }

    /// Returns the Secrets that Ingresses and Gateways reference. They are kept although no pod uses them.
    pub(crate) fn ingress_secrets(&self) -> BTreeSet<ObjectRef> {
        let services = self.snapshot.borrow();
        services.secrets().map(|secret| (Kind::Secret, secret)).collect()
    }

    /// Updates the certificates and password files from new and removed Secrets.
    pub(crate) fn update_certificates(&self, new: &[Secret], gone: &[String]) {
        let new = new.iter().map(|secret| {
            let certificate = is_proxy_secret(secret).then(|| Arc::new(secret.clone()));
            (key_of(secret.metadata.as_ref()), certificate)
        });
        let mut updates: BTreeMap<_, _> = gone.iter().map(|key| (key.clone(), None)).collect();
        // Any other Secret matters only if it replaces one of those.
        let known = self.snapshot.borrow().certificates.clone();
        updates.extend(new.filter(|(key, certificate)| certificate.is_some() || known.contains_key(key)));
        self.snapshot.send_if_modified(|services| {
            let has_changed = updates
                .iter()
                .any(|(key, secret)| services.certificates.get(key) != Some(secret));
            if has_changed {
                Arc::make_mut(services).certificates.extend(updates);
            }
            has_changed
        });
    }
}

/// Whether a subsystem of this version uses an item. Other items are neither kept nor stored; a newer version requests them again
/// (`Ledger::items`).
fn is_used_by_agent(item: &Item) -> bool {
    match item.item {
        Some(item::Item::Service(_) | item::Item::Removal(_) | item::Item::Ending(_)) => true,
        Some(item::Item::Policy(_) | item::Item::Selection(_) | item::Item::Selected(_)) => true,
        Some(item::Item::Gone(_) | item::Item::Zone(_)) => true,
        Some(item::Item::Encryption(_) | item::Item::Tunnel(_)) => true,
        Some(item::Item::Gateway(_) | item::Item::Route(_) | item::Item::Challenges(_)) => true,
        // Pods and the objects that they reference arrive in separate fields. Secrets must never be written to the ledger.
        Some(item::Item::Object(ref object)) => {
            matches!(
                object.object,
                Some(Any::Ingress(_) | Any::IngressClass(_) | Any::Node(_))
            )
        }
        None => false,
    }
}

fn insert_item(services: &mut ClusterItems, item: Item) {
    match item.item {
        Some(item::Item::Service(service)) => drop(services.services.insert(item.key, service.into())),
        Some(item::Item::Removal(removal)) => drop(services.removals.insert(item.key, removal)),
        Some(item::Item::Encryption(encryption)) => services.encryption = Some(encryption),
        Some(item::Item::Tunnel(tunnel)) => drop(services.tunnels.insert(item.key, Arc::new(tunnel))),
        Some(item::Item::Policy(policy)) => {
            let policies = Arc::make_mut(&mut services.policies);
            policies.by_key.insert(item.key, Arc::new(policy));
        }
        Some(item::Item::Selection(selection)) => {
            let policies = Arc::make_mut(&mut services.policies);
            policies.selections.insert(item.key, Arc::new(selection));
        }
        Some(item::Item::Selected(pods)) => {
            let policies = Arc::make_mut(&mut services.policies);
            policies.selected.insert(item.key, Arc::new(pods));
        }
        Some(item::Item::Ending(pod)) => match pod.address.parse() {
            Ok(address) => drop(services.terminating_pods.insert(item.key, address)),
            Err(error) => {
                tracing::warn!(%error, pod.address, "a terminating pod has an invalid address")
            }
        },
        Some(item::Item::Gone(pod)) => match pod.address.parse() {
            Ok(address) => drop(services.deleted_pods.insert(item.key, (address, item.uid))),
            Err(error) => {
                tracing::warn!(%error, pod.address, "a deleted pod has an invalid address")
            }
        },
        Some(content @ (item::Item::Gateway(_) | item::Item::Route(_) | item::Item::Challenges(_))) => {
            services.proxy_items.insert(item.key, Arc::new(content));
        }
        Some(item::Item::Zone(place)) => {
            Arc::make_mut(&mut services.zones).insert(item.key, place.zone);
        }
        Some(item::Item::Object(object)) => match object.object {
            Some(Any::Ingress(_) | Any::IngressClass(_)) => {
                services
                    .proxy_items
                    .insert(item.key, Arc::new(item::Item::Object(object)));
            }
            Some(Any::Node(_)) => drop(services.excluded_nodes.insert(item.key)),
            _ => {}
        },
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::Object;

    use super::*;

    fn service(name: &str, address: &str) -> Item {
        Item {
            key: format!("Service/default/{name}"),
            item: Some(item::Item::Service(ServiceView {
                name: name.to_owned(),
                cluster_ip: address.to_owned(),
                ..ServiceView::default()
            })),
            ..Item::default()
        }
    }

    fn secret() -> Item {
        let secret = proto::v1::object::Object::Secret(Box::default());
        Item {
            key: "Secret/default/x".to_owned(),
            item: Some(item::Item::Object(Box::new(Object { object: Some(secret) }))),
            ..Item::default()
        }
    }

    /// The table with its ledger, as a session uses them.
    struct Table {
        top: tempfile::TempDir,
        ledger: Ledger,
        objects: ItemTable,
    }

    impl Table {
        fn open(top: tempfile::TempDir) -> Self {
            let ledger = Ledger::open(&top.path().join("ledger"), &top.path().join("claims")).unwrap();
            let objects = ItemTable::load(&ledger).unwrap();
            Self { top, ledger, objects }
        }

        fn receive(&self, mut message: Desired) {
            let objects = self.objects.extract_changes(&mut message);
            let change = crate::ledger::Change {
                objects,
                ..Default::default()
            };
            self.ledger.commit(&change).unwrap();
            self.objects.apply(change.objects);
        }

        fn restart(self) -> Self {
            let Self { top, ledger, objects } = self;
            drop((ledger, objects));
            Self::open(top)
        }

        fn names(&self) -> Vec<String> {
            let services = self.objects.subscribe();
            let services = services.borrow();
            services
                .services
                .values()
                .map(|service| service.name.clone())
                .collect()
        }
    }

    #[test]
    fn items_survive_a_restart() {
        let table = Table::open(tempfile::tempdir().unwrap());
        let mut services = table.objects.subscribe();
        table.receive(Desired {
            items: vec![service("a", "10.96.0.1"), secret()],
            ..Desired::default()
        });
        assert!(!services.has_changed().unwrap(), "another part follows");
        table.receive(Desired {
            items: vec![service("b", "10.96.0.2")],
            items_revision: 7,
            items_complete: true,
            item_keys: vec!["Service/default/a".to_owned(), "Service/default/b".to_owned()],
            ..Desired::default()
        });
        assert!(services.has_changed().unwrap());
        let before = services.borrow_and_update().clone();
        assert_eq!((before.revision, before.services.len()), (7, 2));
        let table = table.restart();
        assert_eq!(*table.objects.subscribe().borrow(), before);
        assert_eq!(
            table.ledger.items().unwrap().items.len(),
            2,
            "no Secret is on the disk"
        );
    }

    #[test]
    fn removed_and_unlisted_items_are_deleted() {
        let table = Table::open(tempfile::tempdir().unwrap());
        table.receive(Desired {
            items: ["a", "b", "c"].map(|name| service(name, "")).into(),
            items_revision: 7,
            ..Desired::default()
        });
        table.receive(Desired {
            removed_items: vec!["Service/default/a".to_owned()],
            items_revision: 8,
            ..Desired::default()
        });
        assert_eq!(table.names(), ["b", "c"]);
        // A message with only pods leaves the items unchanged.
        table.receive(Desired {
            complete: true,
            ..Desired::default()
        });
        table.receive(Desired {
            items_complete: true,
            item_keys: vec!["Service/default/c".to_owned()],
            items_revision: 9,
            ..Desired::default()
        });
        assert_eq!(table.names(), ["c"]);
        assert_eq!(table.restart().names(), ["c"]);
    }

    #[test]
    fn joining_another_cluster_clears_the_items() {
        let table = Table::open(tempfile::tempdir().unwrap());
        table.ledger.enter_cluster("one").unwrap();
        table.receive(Desired {
            items: vec![service("a", "")],
            items_revision: 7,
            ..Desired::default()
        });
        table.ledger.enter_cluster("two").unwrap();
        let table = table.restart();
        assert_eq!(table.names(), Vec::<String>::new());
        assert_eq!(table.objects.subscribe().borrow().revision, 0);
    }
}

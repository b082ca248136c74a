//! Notifies nodes of terminating pods, so that they drop the connection state for a pod once it is deleted. A force-deleted pod was never
//! announced as terminating, so nodes receive a separate item for it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv4Addr;

use model::Kind;
use proto::node::v1::{EndingPod, GonePod, Item, item};

use super::endpoints::is_selected_by_service;
use super::item_key;
use crate::change::Change;
use crate::key::ObjectKey;
use crate::record::PodRecord;
use crate::store::State;

/// Most force-deleted pods that are announced at a time. A node that misses an announcement during this many later deletions no longer has
/// connections to that pod.
const FORCE_DELETED_MAX: usize = 1_000;

/// Tracks terminating and force-deleted pods.
#[derive(Debug, Default)]
pub(super) struct TerminatingPods {
    all: BTreeSet<ObjectKey>,
    /// Pods whose items must be updated; some are deleted.
    due: BTreeSet<ObjectKey>,
    /// Force-deleted pods that have not been processed.
    force_deleted: Vec<(ObjectKey, PodRecord)>,
    freed: FreedAddresses,
}

/// Addresses of force-deleted pods that no other pod has reused.
#[derive(Debug, Default)]
struct FreedAddresses {
    all: BTreeSet<Ipv4Addr>,
    /// In order of deletion.
    order: VecDeque<Ipv4Addr>,
    /// Addresses that another pod has reused.
    reused: BTreeSet<Ipv4Addr>,
}

fn is_terminating(pod: &PodRecord) -> bool {
    pod.deleted.is_some()
}

fn has_pod_network(pod: &PodRecord) -> bool {
    pod.template.spec().is_some_and(|spec| !spec.host_network)
}

impl TerminatingPods {
    /// Collects the terminating pods of a state.
    pub(super) fn from_state(state: &State) -> Self {
        let pods = state.entries(Kind::Pod, None, None);
        let all = pods.filter(|(_, record)| record.pod().is_some_and(|pod| is_terminating(pod)));
        let all: BTreeSet<ObjectKey> = all.map(|(key, _)| key.clone()).collect();
        Self {
            due: all.clone(),
            all,
            ..Self::default()
        }
    }

    pub(super) fn is_due(&self) -> bool {
        !(self.due.is_empty() && self.force_deleted.is_empty() && self.freed.reused.is_empty())
    }

    pub(super) fn observe(&mut self, change: &Change) {
        if let Some((key, before, after)) = change.pod() {
            let was = before.is_some_and(is_terminating);
            let is = after.is_some_and(is_terminating);
            if is {
                self.all.insert(key.clone());
            } else if was {
                self.all.remove(key);
            }
            if is || was {
                self.due.insert(key.clone());
            }
            match (before, after) {
                (Some(before), None)
                    if !was && before.status.address.is_some() && has_pod_network(before) =>
                {
                    self.force_deleted.push((key.clone(), before.clone()));
                }
                (_, Some(after)) => self.freed.mark_reused(after.status.address),
                _ => {}
            }
        } else if change.kind() == Some(Kind::Service)
            && let Some(service) = ObjectKey::from_object(change.object())
        {
            let beside = self
                .all
                .iter()
                .filter(|pod| pod.namespace() == service.namespace());
            self.due.extend(beside.cloned());
        }
    }

    /// Returns the items that may have changed.
    pub(super) fn refresh(&mut self, state: &State) -> Vec<(String, Option<Item>)> {
        let due = std::mem::take(&mut self.due).into_iter();
        let ending = due.map(|pod| {
            let key = item_key(&pod);
            let item = terminating_item(state, &pod, &key);
            (key, item)
        });
        let mut items: BTreeMap<String, Option<Item>> = ending.collect();
        for address in std::mem::take(&mut self.freed.reused) {
            items.insert(force_deleted_key(address), None);
        }
        for (key, pod) in std::mem::take(&mut self.force_deleted) {
            let served = pod
                .status
                .address
                .filter(|_| is_selected_by_service(state, &key, &pod));
            let Some(address) = served else { continue };
            items.insert(
                force_deleted_key(address),
                Some(force_deleted_item(address, &pod)),
            );
            let old = self.freed.add(address);
            items.extend(old.map(|old| (force_deleted_key(old), None)));
        }
        items.into_iter().collect()
    }
}

impl FreedAddresses {
    fn mark_reused(&mut self, address: Option<Ipv4Addr>) {
        let Some(address) = address.filter(|address| self.all.remove(address)) else {
            return;
        };
        self.order.retain(|other| *other != address);
        self.reused.insert(address);
    }

    /// Adds an address. Returns the oldest one if the limit evicts it.
    fn add(&mut self, address: Ipv4Addr) -> Option<Ipv4Addr> {
        if self.all.insert(address) {
            self.order.push_back(address);
        }
        if self.order.len() <= FORCE_DELETED_MAX {
            return None;
        }
        let old = self.order.pop_front()?;
        self.all.remove(&old);
        Some(old)
    }
}

fn force_deleted_key(address: Ipv4Addr) -> String {
    format!("Gone/{address}")
}

fn force_deleted_item(address: Ipv4Addr, pod: &PodRecord) -> Item {
    let uid = pod.uid.as_ref().to_owned();
    Item {
        key: force_deleted_key(address),
        version: uid.clone(),
        uid,
        item: Some(item::Item::Gone(GonePod {
            address: address.to_string(),
        })),
    }
}

/// Returns the item for a terminating pod; `None` if it is deleted or no Service routed to it. A host-network pod has no connections of
/// its own.
fn terminating_item(state: &State, key: &ObjectKey, name: &str) -> Option<Item> {
    let pod = state.records.get(key)?.pod()?;
    if !is_terminating(pod) || !has_pod_network(pod) || !is_selected_by_service(state, key, pod) {
        return None;
    }
    let address = pod.status.address?.to_string();
    Some(Item {
        key: name.to_owned(),
        uid: pod.uid.as_ref().to_owned(),
        version: address.clone(),
        item: Some(item::Item::Ending(EndingPod { address })),
    })
}

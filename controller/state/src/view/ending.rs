//! Notifies nodes of terminating pods, so that they drop the connection state for a pod once it is deleted. A force-deleted pod was never
//! announced as terminating, so nodes receive a separate item for it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv4Addr;

use model::Kind;
use proto::node::v1::{EndingPod, GonePod, Item, item};

use super::endpoints::is_served;
use super::name;
use crate::change::Change;
use crate::key::ObjectKey;
use crate::record::PodRecord;
use crate::store::State;

/// Force-deleted pods that are announced. A node that missed one during this many later deletions has no connections to it any more.
const GONE_MAX: usize = 1_000;

/// Tracks terminating and force-deleted pods.
#[derive(Debug, Default)]
pub(super) struct Ending {
    all: BTreeSet<ObjectKey>,
    /// Pods whose items must be updated; some are deleted.
    due: BTreeSet<ObjectKey>,
    /// Force-deleted pods that have not been processed.
    went: Vec<(ObjectKey, PodRecord)>,
    gone: Gone,
}

/// Addresses of force-deleted pods that no other pod has reused.
#[derive(Debug, Default)]
struct Gone {
    all: BTreeSet<Ipv4Addr>,
    /// In order of deletion.
    order: VecDeque<Ipv4Addr>,
    /// Addresses that another pod has reused.
    again: BTreeSet<Ipv4Addr>,
}

fn ends(pod: &PodRecord) -> bool {
    pod.deleted.is_some()
}

fn has_network(pod: &PodRecord) -> bool {
    pod.template.spec().is_some_and(|spec| !spec.host_network)
}

impl Ending {
    /// Collects the terminating pods of a state.
    pub(super) fn of(state: &State) -> Self {
        let pods = state.entries(Kind::Pod, None, None);
        let all = pods.filter(|(_, record)| record.pod().is_some_and(|pod| ends(pod)));
        let all: BTreeSet<ObjectKey> = all.map(|(key, _)| key.clone()).collect();
        Self {
            due: all.clone(),
            all,
            ..Self::default()
        }
    }

    pub(super) fn is_due(&self) -> bool {
        !(self.due.is_empty() && self.went.is_empty() && self.gone.again.is_empty())
    }

    pub(super) fn follow(&mut self, change: &Change) {
        if let Some((key, before, after)) = change.pod() {
            let was = before.is_some_and(ends);
            let is = after.is_some_and(ends);
            if is {
                self.all.insert(key.clone());
            } else if was {
                self.all.remove(key);
            }
            if is || was {
                self.due.insert(key.clone());
            }
            match (before, after) {
                (Some(before), None) if !was && before.status.address.is_some() && has_network(before) => {
                    self.went.push((key.clone(), before.clone()));
                }
                (_, Some(after)) => self.gone.has_again(after.status.address),
                _ => {}
            }
        } else if change.kind() == Some(Kind::Service)
            && let Some(service) = ObjectKey::of(change.object())
        {
            let beside = self
                .all
                .iter()
                .filter(|pod| pod.namespace() == service.namespace());
            self.due.extend(beside.cloned());
        }
    }

    /// Returns the items that may have changed.
    pub(super) fn renew(&mut self, state: &State) -> Vec<(String, Option<Item>)> {
        let due = std::mem::take(&mut self.due).into_iter();
        let ending = due.map(|pod| {
            let key = name(&pod);
            let item = ending(state, &pod, &key);
            (key, item)
        });
        let mut items: BTreeMap<String, Option<Item>> = ending.collect();
        for address in std::mem::take(&mut self.gone.again) {
            items.insert(gone_name(address), None);
        }
        for (key, pod) in std::mem::take(&mut self.went) {
            let served = pod.status.address.filter(|_| is_served(state, &key, &pod));
            let Some(address) = served else { continue };
            items.insert(gone_name(address), Some(gone(address, &pod)));
            let old = self.gone.add(address);
            items.extend(old.map(|old| (gone_name(old), None)));
        }
        items.into_iter().collect()
    }
}

impl Gone {
    fn has_again(&mut self, address: Option<Ipv4Addr>) {
        let Some(address) = address.filter(|address| self.all.remove(address)) else {
            return;
        };
        self.order.retain(|other| *other != address);
        self.again.insert(address);
    }

    /// Adds an address. Returns the oldest one if the limit evicts it.
    fn add(&mut self, address: Ipv4Addr) -> Option<Ipv4Addr> {
        if self.all.insert(address) {
            self.order.push_back(address);
        }
        if self.order.len() <= GONE_MAX {
            return None;
        }
        let old = self.order.pop_front()?;
        self.all.remove(&old);
        Some(old)
    }
}

fn gone_name(address: Ipv4Addr) -> String {
    format!("Gone/{address}")
}

fn gone(address: Ipv4Addr, pod: &PodRecord) -> Item {
    let uid = pod.uid.as_ref().to_owned();
    Item {
        key: gone_name(address),
        version: uid.clone(),
        uid,
        item: Some(item::Item::Gone(GonePod {
            address: address.to_string(),
        })),
    }
}

/// Returns the item for a terminating pod; `None` if it is deleted or no Service routed to it. A host-network pod has no connections of
/// its own.
fn ending(state: &State, key: &ObjectKey, name: &str) -> Option<Item> {
    let pod = state.records.get(key)?.pod()?;
    if !ends(pod) || !has_network(pod) || !is_served(state, key, pod) {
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

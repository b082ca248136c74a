//! Secondary indices and aggregates, all derived from the records. Changing an index copies part of it while a reader holds a snapshot, so
//! a change touches only the indices in which the object moves.

mod finished;

pub(crate) use finished::KeysByPhase;
pub use finished::PodVersions;

use std::mem::swap;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use model::Kind;
use model::custom::Definitions;
use proto::v1::OwnerReference;

use self::finished::Phase;
use crate::budgets::Budgets;
use crate::cidr::first_address;
use crate::definitions;
use crate::fit::Slots;
use crate::key::ObjectKey;
use crate::level;
use crate::load::Load;
use crate::quota::Quotas;
use crate::record::{PodRecord, Record, Template, controller};
use crate::select::RequestedNodes;
use crate::services::Services;
use crate::store::State;

/// The pods of one node.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Tenants {
    pub(crate) pods: KeysByPhase,
    /// The desired revision of each finished pod, by uid.
    finished_versions: OrdMap<Arc<str>, u64>,
    /// Their total requests.
    pub(crate) load: Load,
}

/// Indices of individual kinds. **To add one**, add its field here and its line in `exchange`, which the compiler enforces. Restores,
/// rollbacks and the invariants then cover it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Indices {
    /// The addresses, ports and selectors of Services.
    pub(crate) services: Services,
    /// Unbound pods by the node in their spec.
    pub(crate) requested_nodes: RequestedNodes,
    /// The counts of PodDisruptionBudgets.
    pub(crate) budgets: Budgets,
    /// The usage of ResourceQuotas, and the LimitRanges.
    pub(crate) quotas: Quotas,
    /// CustomResourceDefinitions.
    pub(crate) definitions: Definitions,
    /// The capacity of each node.
    pub(crate) slots: Slots,
}

impl Indices {
    /// Updates the indices after an object was created, changed or removed. `records` already has the change.
    fn exchange(
        &mut self,
        records: &OrdMap<ObjectKey, Record>,
        key: &ObjectKey,
        old: Option<&Record>,
        new: Option<&Record>,
    ) {
        let Indices {
            services,
            requested_nodes,
            budgets,
            quotas,
            definitions,
            slots,
        } = self;
        services.exchange(key, old, new);
        requested_nodes.exchange(key, old, new);
        budgets.exchange(records, key, old, new);
        quotas.exchange(records, key, old, new);
        definitions::exchange(definitions, key, new);
        slots.exchange(key, new);
    }
}

impl State {
    /// Stores a record and returns the previous one. It bypasses validation and does not raise the revision, so it is public only for
    /// tests.
    #[doc(hidden)]
    pub fn insert(&mut self, key: ObjectKey, record: Record) -> Option<Record> {
        self.exchange(&key, Some(record))
    }

    /// Removes a record with its last applied configurations.
    pub(crate) fn remove(&mut self, key: &ObjectKey) -> Option<Record> {
        let old = self.exchange(key, None)?;
        let said = self.said.forget(key);
        // The history does not record removals by the cluster itself, but such an object can still be restored.
        if self.level() >= level::UNDO_OF_APPLIES {
            self.history.left(key, said);
        }
        Some(old)
    }

    /// Replaces or removes a record and updates every index.
    pub(crate) fn exchange(&mut self, key: &ObjectKey, new: Option<Record>) -> Option<Record> {
        let old = match &new {
            Some(record) => self.records.insert(key.clone(), record.clone()),
            None => self.records.remove(key),
        };
        self.index(key, old.as_ref(), new.as_ref());
        self.indices
            .exchange(&self.records, key, old.as_ref(), new.as_ref());
        old
    }

    /// Swaps the objects and their indices with another state.
    pub(crate) fn exchange_objects(&mut self, other: &mut State) {
        // The pattern names every field, so a new field must be classified as swapped or not.
        let State {
            records,
            templates,
            by_uid,
            by_owner,
            ownerless,
            by_node,
            deleting,
            unmanaged,
            ranges,
            indices,
            revision: _,
            level: _,
            settings: _,
            tokens: _,
            revocations: _,
            rotation: _,
            replies: _,
            said: _,
            history: _,
            stage: _,
        } = self;
        swap(records, &mut other.records);
        swap(templates, &mut other.templates);
        swap(by_uid, &mut other.by_uid);
        swap(by_owner, &mut other.by_owner);
        swap(ownerless, &mut other.ownerless);
        swap(by_node, &mut other.by_node);
        swap(deleting, &mut other.deleting);
        swap(unmanaged, &mut other.unmanaged);
        swap(ranges, &mut other.ranges);
        swap(indices, &mut other.indices);
    }

    /// Updates the generic indices for one key.
    fn index(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        let (old_pod, new_pod) = (old.and_then(Record::pod), new.and_then(Record::pod));
        self.index_uid(key, old, new);
        self.index_pod(key, old_pod, new_pod);
        if key.kind == Kind::Node {
            self.index_range(key, old, new);
        }
        let deleting = |record: Option<&Record>| record.is_some_and(Record::deleting);
        mark(&mut self.deleting, key, deleting(old), deleting(new));
        self.index_owners(key, old, new);
        let (old_template, new_template) =
            (old_pod.map(|pod| &pod.template), new_pod.map(|pod| &pod.template));
        if let (Some(old), Some(new)) = (old_template, new_template)
            && Arc::ptr_eq(old, new)
        {
            return; // the same template has the same owners
        }
        self.index_template(old_template, new_template);
        let unmanaged = |record: Option<&Record>| {
            is_taken(key.kind) && record.is_some_and(|record| controller(record.owners()).is_none())
        };
        mark(&mut self.unmanaged, key, unmanaged(old), unmanaged(new));
    }

    fn index_uid(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        if old.map(Record::uid) == new.map(Record::uid) {
            return;
        }
        let former = old.and_then(|old| self.by_uid.remove(old.uid()));
        if let Some(uid) = former
            && self.by_owner.contains_key(&uid)
        {
            self.ownerless.insert(uid);
        }
        let uid: Arc<str> = match new {
            Some(Record::Pod(pod)) => pod.uid.clone(),
            Some(whole) => whole.uid().into(),
            None => return,
        };
        if self.ownerless.contains(&uid) {
            self.ownerless.remove(&uid);
        }
        self.by_uid.insert(uid, key.clone());
    }

    fn index_owners(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        let [was, is] = [old, new].map(|record| Phase::of(record.and_then(Record::pod)));
        let (old, new) = (owners(old), owners(new));
        // Pods of one template share the list, which saves the comparison.
        if was == is && (std::ptr::eq(old, new) || old == new) {
            return;
        }
        for owner in old {
            let Some(owned) = self.by_owner.get_mut(owner.uid.as_str()) else {
                continue;
            };
            owned.remove(key, was);
            if owned.is_empty() {
                self.by_owner.remove(owner.uid.as_str());
                self.ownerless.remove(owner.uid.as_str());
            }
        }
        for owner in new {
            if let Some(owned) = self.by_owner.get_mut(owner.uid.as_str()) {
                owned.insert(key, is);
                continue;
            }
            let uid: Arc<str> = owner.uid.as_str().into();
            if !self.by_uid.contains_key(&uid) {
                self.ownerless.insert(uid.clone());
            }
            let mut owned = KeysByPhase::default();
            owned.insert(key, is);
            self.by_owner.insert(uid, owned);
        }
    }

    /// Counts the pods that use each template.
    fn index_template(&mut self, old: Option<&Arc<Template>>, new: Option<&Arc<Template>>) {
        if let Some(old) = old
            && let Some(same) = self.templates.get_mut(&old.hash)
        {
            for (there, users) in same.iter_mut() {
                if Arc::ptr_eq(there, old) {
                    *users -= 1;
                }
            }
            same.retain(|(_, users)| *users > 0);
            if same.is_empty() {
                self.templates.remove(&old.hash);
            }
        }
        let Some(new) = new else { return };
        let Some(same) = self.templates.get_mut(&new.hash) else {
            self.templates.insert(new.hash, vec![(new.clone(), 1)]);
            return;
        };
        match same.iter_mut().find(|(there, _)| Arc::ptr_eq(there, new)) {
            Some((_, users)) => *users += 1,
            None => same.push((new.clone(), 1)),
        }
    }

    fn index_range(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        let range = |record: Option<&Record>| first_address(&record?.node()?.spec.as_ref()?.pod_cidr);
        let (old, new) = (range(old), range(new));
        if old == new {
            return;
        }
        if let Some(old) = old {
            self.ranges.remove(&(old, key.clone()));
        }
        if let Some(new) = new {
            self.ranges.insert((new, key.clone()));
        }
    }

    /// Updates the pods and total requests of the pod's node.
    fn index_pod(&mut self, key: &ObjectKey, old: Option<&Arc<PodRecord>>, new: Option<&Arc<PodRecord>>) {
        let (old, new) = (old.filter(|pod| pod.bound()), new.filter(|pod| pod.bound()));
        if let (Some(old), Some(new)) = (old, new)
            && old.node == new.node
            && old.requests() == new.requests()
            && (!old.status.finished || (&old.uid, old.desired_revision) == (&new.uid, new.desired_revision))
        {
            return;
        }
        if let Some(old) = old
            && let Some(there) = self.by_node.get_mut(&old.node)
        {
            if let Some(requests) = old.requests() {
                there.load.take_off(requests);
            }
            there.pods.remove(key, Phase::of(Some(old)));
            if old.status.finished {
                there.finished_versions.remove(&old.uid);
            }
            if there.pods.is_empty() {
                self.by_node.remove(&old.node);
            }
        }
        let Some(new) = new else { return };
        let enter = |there: &mut Tenants| {
            if let Some(requests) = new.requests() {
                there.load.add(requests);
            }
            there.pods.insert(key, Phase::of(Some(new)));
            if new.status.finished {
                there
                    .finished_versions
                    .insert(new.uid.clone(), new.desired_revision);
            }
        };
        if let Some(there) = self.by_node.get_mut(&new.node) {
            enter(there);
        } else {
            let mut first = Tenants::default();
            enter(&mut first);
            self.by_node.insert(new.node.clone(), first);
        }
    }
}

/// Whether controllers adopt orphans of this kind: pods, and kinds that only the cluster creates.
pub fn is_taken(kind: Kind) -> bool {
    kind == Kind::Pod || !kind.applicable()
}

fn owners(record: Option<&Record>) -> &[OwnerReference] {
    record.map_or(&[], Record::owners)
}

/// Inserts or removes a key if its membership has changed.
fn mark(set: &mut OrdSet<ObjectKey>, key: &ObjectKey, was: bool, is: bool) {
    match (was, is) {
        (false, true) => drop(set.insert(key.clone())),
        (true, false) => drop(set.remove(key)),
        _ => {}
    }
}

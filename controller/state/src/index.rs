//! Secondary indices and aggregates, all derived from the records. Changing an index copies part of it while a reader holds a snapshot, so
//! a change touches only the indices in which the object moves.

mod finished;

pub(crate) use finished::KeysByPhase;
pub use finished::PodVersions;

use std::mem::swap;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use model::Kind;
use model::admission_policy::Policies;
use model::crd::Definitions;
use proto::Feature;
use proto::v1::OwnerReference;

use self::finished::Phase;
use crate::admission::quota::Quotas;
use crate::admission::service_account_token::DefaultAccountBindings;
use crate::fit::NodeInfos;
use crate::fit::node_load::NodeLoad;
use crate::key::ObjectKey;
use crate::kinds::admission_policies;
use crate::kinds::config_users::ConfigUsers;
use crate::kinds::crds;
use crate::kinds::disruption_budgets::Budgets;
use crate::kinds::pod_cidr::first_address;
use crate::kinds::services::ServiceIndex;
use crate::kinds::storage::index::StorageIndex;
use crate::record::{PodRecord, Record, Template, controller_ref};
use crate::select::RequestedNodes;
use crate::store::State;

/// The pods of one node.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct NodePods {
    pub(crate) pods: KeysByPhase,
    /// The desired revision of each finished pod, by uid.
    finished_versions: OrdMap<Arc<str>, u64>,
    /// The total requests of the node's unfinished pods.
    pub(crate) load: NodeLoad,
}

/// Indices of individual kinds. **To add one**, add its field here and its line in `update`, which the compiler enforces. Restores,
/// rollbacks and the invariants then cover it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Indices {
    /// The addresses, ports and selectors of Services.
    pub(crate) services: ServiceIndex,
    /// Unbound pods by the node in their spec.
    pub(crate) requested_nodes: RequestedNodes,
    /// The bindings that name a `default` ServiceAccount.
    pub(crate) default_account_bindings: DefaultAccountBindings,
    /// The counts of PodDisruptionBudgets.
    pub(crate) budgets: Budgets,
    /// The usage of ResourceQuotas, and the LimitRanges.
    pub(crate) quotas: Quotas,
    /// The workloads that copy each ConfigMap and Secret.
    pub(crate) config_users: ConfigUsers,
    /// CustomResourceDefinitions.
    pub(crate) definitions: Definitions,
    /// Admission policies and their bindings.
    pub(crate) admission_policies: Policies,
    /// The capacity of each node.
    pub(crate) node_infos: NodeInfos,
    /// The users and attachments of volumes.
    pub(crate) storage: StorageIndex,
}

impl Indices {
    /// Updates the indices after an object was created, changed or removed. `records` already has the change.
    fn update(
        &mut self,
        records: &OrdMap<ObjectKey, Record>,
        key: &ObjectKey,
        old: Option<&Record>,
        new: Option<&Record>,
    ) {
        let Indices {
            services,
            requested_nodes,
            default_account_bindings,
            budgets,
            quotas,
            config_users,
            definitions,
            admission_policies: policies,
            node_infos: slots,
            storage,
        } = self;
        services.update(key, old, new);
        requested_nodes.update(key, old, new);
        default_account_bindings.update(key, old, new);
        budgets.update(records, key, old, new);
        quotas.update(records, key, old, new);
        config_users.update(key, old, new);
        crds::update_index(definitions, key, new);
        admission_policies::update_index(policies, key, new);
        slots.update(key, new);
        storage.update(key, old, new);
    }
}

impl State {
    /// Stores a record and returns the previous one. It bypasses validation and does not raise the revision, so it is public only for
    /// tests.
    #[doc(hidden)]
    pub fn insert(&mut self, key: ObjectKey, record: Record) -> Option<Record> {
        self.replace_record(&key, Some(record))
    }

    /// Removes a record with its last applied configurations.
    pub(crate) fn remove(&mut self, key: &ObjectKey) -> Option<Record> {
        let old = self.replace_record(key, None)?;
        let last_applied = self.last_applied.forget(key);
        // The history does not record removals by the cluster itself. Attach the configurations anyway, because an undo can restore the
        // object.
        if self.supports(Feature::LastAppliedInHistory) {
            self.history.attach_ownership(key, last_applied, &old);
        }
        Some(old)
    }

    /// Replaces or removes a record and updates every index.
    pub(crate) fn replace_record(&mut self, key: &ObjectKey, new: Option<Record>) -> Option<Record> {
        let old = match &new {
            Some(record) => self.records.insert(key.clone(), record.clone()),
            None => self.records.remove(key),
        };
        self.update_indices(key, old.as_ref(), new.as_ref());
        self.indices
            .update(&self.records, key, old.as_ref(), new.as_ref());
        old
    }

    /// Swaps the objects and their indices with another state.
    pub(crate) fn swap_objects(&mut self, other: &mut State) {
        // The pattern names every field, so a new field must be classified as swapped or not.
        let State {
            records,
            templates,
            by_uid,
            by_owner,
            missing_owners: ownerless,
            by_node,
            deleting,
            unmanaged,
            pod_cidrs: ranges,
            indices,
            revision: _,
            level: _,
            settings: _,
            hosts: _,
            tokens: _,
            revocations: _,
            rotation: _,
            replies: _,
            last_applied: _,
            history: _,
            staged_restore: _,
        } = self;
        swap(records, &mut other.records);
        swap(templates, &mut other.templates);
        swap(by_uid, &mut other.by_uid);
        swap(by_owner, &mut other.by_owner);
        swap(ownerless, &mut other.missing_owners);
        swap(by_node, &mut other.by_node);
        swap(deleting, &mut other.deleting);
        swap(unmanaged, &mut other.unmanaged);
        swap(ranges, &mut other.pod_cidrs);
        swap(indices, &mut other.indices);
    }

    /// Updates the generic indices for one key.
    fn update_indices(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        let (old_pod, new_pod) = (old.and_then(Record::pod), new.and_then(Record::pod));
        self.index_uid(key, old, new);
        self.index_pod(key, old_pod, new_pod);
        if key.kind == Kind::Node {
            self.index_pod_cidr(key, old, new);
        }
        let deleting = |record: Option<&Record>| record.is_some_and(Record::is_terminating);
        update_membership(&mut self.deleting, key, deleting(old), deleting(new));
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
            is_adoptable(key.kind) && record.is_some_and(|record| controller_ref(record.owners()).is_none())
        };
        update_membership(&mut self.unmanaged, key, unmanaged(old), unmanaged(new));
    }

    fn index_uid(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        if old.map(Record::uid) == new.map(Record::uid) {
            return;
        }
        let former = old.and_then(|old| self.by_uid.remove(old.uid()));
        if let Some(uid) = former
            && self.by_owner.contains_key(&uid)
        {
            self.missing_owners.insert(uid);
        }
        let uid: Arc<str> = match new {
            Some(Record::Pod(pod)) => pod.uid.clone(),
            Some(whole) => whole.uid().into(),
            None => return,
        };
        if self.missing_owners.contains(&uid) {
            self.missing_owners.remove(&uid);
        }
        self.by_uid.insert(uid, key.clone());
        // Only volumes are renamed, by a move, a restore or an import.
        if key.kind == Kind::PersistentVolume
            && self.supports(Feature::RenamedUids)
            && new.is_some_and(|volume| !self.by_uid.contains_key(volume.uid()))
        {
            self.by_uid.rebuild(|_, _| true);
        }
    }

    /// Recovers the uids of renamed volumes after the schema level has risen from `before`.
    pub(crate) fn migrate_uid_index(&mut self, before: u32) {
        if !Feature::RenamedUids.is_in(before) && self.supports(Feature::RenamedUids) {
            self.by_uid.rebuild(|uid, key| {
                key.kind != Kind::PersistentVolume || self.records.get(key).is_some_and(|it| it.uid() == uid)
            });
        }
    }

    fn index_owners(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        let [was, is] = [old, new].map(|record| Phase::from_pod(record.and_then(Record::pod)));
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
                self.missing_owners.remove(owner.uid.as_str());
            }
        }
        for owner in new {
            if let Some(owned) = self.by_owner.get_mut(owner.uid.as_str()) {
                owned.insert(key, is);
                continue;
            }
            let uid: Arc<str> = owner.uid.as_str().into();
            if !self.by_uid.contains_key(&uid) {
                self.missing_owners.insert(uid.clone());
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

    fn index_pod_cidr(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        let range = |record: Option<&Record>| first_address(&record?.node()?.spec.as_ref()?.pod_cidr);
        let (old, new) = (range(old), range(new));
        if old == new {
            return;
        }
        if let Some(old) = old {
            self.pod_cidrs.remove(&(old, key.clone()));
        }
        if let Some(new) = new {
            self.pod_cidrs.insert((new, key.clone()));
        }
    }

    /// Updates the pods and total requests of the pod's node.
    fn index_pod(&mut self, key: &ObjectKey, old: Option<&Arc<PodRecord>>, new: Option<&Arc<PodRecord>>) {
        let (old, new) = (old.filter(|pod| pod.is_bound()), new.filter(|pod| pod.is_bound()));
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
                there.load.subtract(requests);
            }
            there.pods.remove(key, Phase::from_pod(Some(old)));
            if old.status.finished {
                there.finished_versions.remove(&old.uid);
            }
            if there.pods.is_empty() {
                self.by_node.remove(&old.node);
            }
        }
        let Some(new) = new else { return };
        let enter = |there: &mut NodePods| {
            if let Some(requests) = new.requests() {
                there.load.add(requests);
            }
            there.pods.insert(key, Phase::from_pod(Some(new)));
            if new.status.finished {
                there
                    .finished_versions
                    .insert(new.uid.clone(), new.desired_revision);
            }
        };
        if let Some(there) = self.by_node.get_mut(&new.node) {
            enter(there);
        } else {
            let mut first = NodePods::default();
            enter(&mut first);
            self.by_node.insert(new.node.clone(), first);
        }
    }
}

/// Whether controllers adopt orphans of this kind.
pub fn is_adoptable(kind: Kind) -> bool {
    matches!(kind, Kind::Pod | Kind::ReplicaSet | Kind::ControllerRevision)
}

fn owners(record: Option<&Record>) -> &[OwnerReference] {
    record.map_or(&[], Record::owners)
}

/// Inserts or removes a key if its membership has changed.
fn update_membership(set: &mut OrdSet<ObjectKey>, key: &ObjectKey, was: bool, is: bool) {
    match (was, is) {
        (false, true) => drop(set.insert(key.clone())),
        (true, false) => drop(set.remove(key)),
        _ => {}
    }
}

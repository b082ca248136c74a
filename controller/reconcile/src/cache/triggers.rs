//! Triggers: the objects to reconcile after each kind of change.
//!
//! | change | reconciled objects |
//! |---|---|
//! | a pod's counted state | its chain of controllers; its node, if that is lost, deleted or has NoExecute taints |
//! | only a pod's readiness or restart count | the same, slightly delayed after a recent write |
//! | any other object | the object and its controller |
//! | a pod's counted state, or a replica count | the namespace's PodDisruptionBudgets |
//! | an object is created or deleted | its dependents; its namespace, if that is terminating |
//! | a deletion begins, or owners change | owners in foreground deletion |
//! | an orphaned pod or other adoptable object | the workloads that may adopt it |
//! | a pod finishes | also the finished pods above the threshold |
//! | a pod is deleted | also the StatefulSet that may wait for its name |
//! | a namespace or ServiceAccount is created or deleted, or a Service changes | the namespace's workloads |
//! | a PriorityClass, or a Service with node ports | all workloads |
//! | a claim, volume or StorageClass | the object, pods that wait for claims, and the StatefulSet that may own the claim |
//! | a pod with claims, a VolumeAttachment, a CSIDriver, or a node's loss or `volumesInUse` | the affected CSI volumes |
//! | a CSINode or CSIStorageCapacity | pods that wait for claims |
//! | a pending pod of another scheduler | its claims |
//! | a VolumeRestore | pods that wait for claims |
//! | a volume is unbound, or a StorageClass changes | all claims |
//! | a ResourceQuota or its usage | the namespace's workloads that a quota blocks |
//! | a LimitRange, or a namespace's labels | the namespace's workloads |
//! | the default Pod Security level, or an admission webhook or policy | all workloads |
//! | a CRD | also the dependents of missing owners, whose kind may be known now |
//! | a ClusterRole | all ClusterRoles, because some aggregate others |
//! | a node is added, deleted, lost or back, or its labels or taints change | all DaemonSets |
//! | a lease begins or expires | the node; all lost nodes if the verdict on mass node loss changes |
//! | a node's WireGuard support or keys | the namespace that records the progress of encryption |
//! | a node's capacity, labels or readiness | unschedulable pods |
//! | a Service or Ingress changes, or a pod finishes or is deleted | LoadBalancer Services that wait for ports |
//! | a ready node's address, or an IngressClass | Services and Ingresses |
//! | an AddressPool, a Service or a node | also the objects that `controllers/service/pool_triggers.rs` lists |
//! | a Gateway API object, an object that one refers to, or the ingress addresses | the affected classes, Gateways and routes |

mod csi;
mod objects;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use model::Kind;
use model::kinds::job::CONTROLLER_UID;
use model::selector::Labels;
use smol_str::SmolStr;
use state::fit::NodeInfo;
use state::key::ObjectKey;
use state::kinds::gateways;
use state::kinds::pod_ordinal;
use state::kinds::storage::claim_keys;
use state::kinds::storage::external::awaits_external_scheduler;
use state::record::{PodRecord, controller_ref};
use state::{BeforeAfter, Change, State};

use super::Reconciler;
use super::pod_classes::{ClassKey, ClassSet, FixedHasher, PodOwner, needs_scheduling};
use crate::controllers::{self, Lease};

/// Recorded changes, kept until the state is available to resolve them to objects.
#[derive(Clone, Debug, Default)]
pub(super) struct Triggers {
    /// Objects to reconcile.
    pub(super) keys: BTreeSet<ObjectKey>,
    /// Nodes to read again.
    pub(super) nodes: BTreeSet<SmolStr>,
    /// Nodes whose pods' total requests have changed; unordered, with duplicates.
    loads: Vec<SmolStr>,
    /// Nodes on which the last turn reserved capacity. It is released in the next turn, when the pods have usually been bound.
    pub(super) reserved: Vec<SmolStr>,
    /// A node was added or deleted.
    pub(super) has_node_set_changed: bool,
    /// The nodes that match a DaemonSet may have changed.
    has_daemon_nodes_changed: bool,
    /// The check for mass node loss is due.
    pub(super) is_mass_loss_check_due: bool,
    /// There may be more finished pods than the threshold allows.
    pub(super) is_pod_gc_due: bool,
    /// Uids of controllers whose dependents have changed, and whether the reconcile is urgent.
    owners: HashMap<Arc<str>, bool, FixedHasher>,
    /// Uids of created or deleted objects.
    uids: Vec<Arc<str>>,
    /// Classes with new pods.
    grown_classes: ClassSet,
    /// Classes with new pods that have no controller.
    unowned_classes: ClassSet,
    /// Namespaces with created or deleted objects.
    content_namespaces: BTreeSet<SmolStr>,
    /// Namespaces whose workloads must be reconciled.
    workload_namespaces: BTreeSet<SmolStr>,
    /// Namespaces whose PodDisruptionBudgets must be counted again.
    budget_namespaces: BTreeSet<SmolStr>,
    /// Namespaces whose free quota has changed.
    quota_namespaces: BTreeSet<SmolStr>,
    /// An object's deletion has begun, or its owners have changed.
    has_ownership_changed: bool,
    is_role_changed: bool,
    /// A cluster-wide condition for creating pods has changed.
    has_pod_admission_changed: bool,
    /// The addresses of LoadBalancers and Ingresses may have changed.
    has_ingress_address_changed: bool,
    /// Unbound claims may get volumes now.
    has_storage_changed: bool,
    pools: controllers::PoolTriggers,
    pub(super) csi: csi::CsiTriggers,
}

impl Triggers {
    pub(super) fn is_empty(&self) -> bool {
        let sets =
            self.keys.is_empty() && self.nodes.is_empty() && self.loads.is_empty() && self.owners.is_empty();
        let more = self.uids.is_empty() && self.grown_classes.is_empty() && self.unowned_classes.is_empty();
        let places = self.content_namespaces.is_empty()
            && self.workload_namespaces.is_empty()
            && self.budget_namespaces.is_empty();
        let places = places && self.quota_namespaces.is_empty();
        sets && more
            && places
            && self.csi.is_empty()
            && !self.has_ownership_changed
            && !self.is_role_changed
            && !self.has_pod_admission_changed
            && !self.has_storage_changed
            && !self.is_mass_loss_check_due
            && !self.is_pod_gc_due
    }

    /// Returns the objects to reconcile at once.
    fn take_due(&mut self, state: &State) -> BTreeSet<ObjectKey> {
        let mut due = std::mem::take(&mut self.keys);
        self.pools.resolve(state, &mut due);
        std::mem::take(&mut self.csi).resolve(state, &mut due);
        if self.is_role_changed {
            let roles = state.entries(Kind::ClusterRole, None, None);
            due.extend(
                roles
                    .map(|(key, _)| key.clone())
                    .chain(controllers::default_keys(state)),
            );
        }
        if self.has_daemon_nodes_changed {
            let sets = state.entries(Kind::DaemonSet, None, None);
            due.extend(sets.map(|(key, _)| key.clone()));
        }
        if self.has_storage_changed {
            let claims = state.entries(Kind::PersistentVolumeClaim, None, None);
            due.extend(claims.map(|(key, _)| key.clone()));
        }
        if self.has_ingress_address_changed {
            let services = state.entries(Kind::Service, None, None);
            let ingresses = state.entries(Kind::Ingress, None, None);
            due.extend(services.chain(ingresses).map(|(key, _)| key.clone()));
        }
        let workloads = |namespace: Option<&str>| {
            let kinds = Kind::ALL.into_iter().filter(|kind| kind.creates_pods());
            let all = kinds.flat_map(|kind| state.entries(kind, namespace, None));
            all.map(|(key, _)| key.clone()).collect::<Vec<_>>()
        };
        match self.has_pod_admission_changed {
            true => due.extend(workloads(None)),
            false => due.extend(
                self.workload_namespaces
                    .iter()
                    .flat_map(|namespace| workloads(Some(namespace.as_str()))),
            ),
        }
        for namespace in &self.content_namespaces {
            let key = ObjectKey::new(Kind::Namespace, "", namespace);
            if state.terminating_keys().contains(&key) {
                due.insert(key);
            }
        }
        for uid in &self.uids {
            due.extend(state.owned(uid).map(|(key, _)| key.clone()));
        }
        if !state.missing_owners().is_empty() {
            if due.iter().any(|key| key.kind == Kind::CustomResourceDefinition) {
                let dependents = state.missing_owners().iter().flat_map(|uid| state.owned(uid));
                due.extend(dependents.map(|(key, _)| key.clone()));
            }
            let owners = self
                .grown_classes
                .iter()
                .flat_map(|class| class.shape.template.owners());
            let gone = owners.filter(|owner| state.missing_owners().contains(owner.uid.as_str()));
            let left = gone.flat_map(|owner| state.owned(&owner.uid));
            due.extend(left.map(|(key, _)| key.clone()));
        }
        for class in &self.unowned_classes {
            due.extend(possible_adopters(state, class));
        }
        due
    }

    fn record_owner(&mut self, pod: &PodRecord, at_once: bool) {
        if let Some(uid) = &pod.template.controller_uid {
            *self.owners.entry(uid.clone()).or_default() |= at_once;
        }
    }
}

impl Reconciler {
    /// Records one change of the state. Changes must arrive in order.
    pub fn observe(&mut self, change: &Change) {
        self.revision = change.revision;
        match change.before_after() {
            BeforeAfter::Pod { key, before, after } => self.observe_pod(key, before, after),
            BeforeAfter::Whole { before, after } => {
                self.gateways.observe(before, after);
                if let Some(key) = after.or(before).and_then(ObjectKey::from_object) {
                    self.observe_object(key, before, after);
                }
            }
        }
    }

    fn observe_pod(&mut self, key: &ObjectKey, before: Option<&PodRecord>, after: Option<&PodRecord>) {
        for node in before
            .iter()
            .chain(&after)
            .filter(|pod| pod.is_bound())
            .map(|pod| &pod.node)
        {
            let is_lost =
                self.is_any_lost && matches!(self.leases.get(node.as_str()), Some(Lease::Lost { .. }));
            if is_lost || self.nodes.get(node).is_some_and(NodeInfo::has_no_execute_taint) {
                self.triggers.keys.insert(ObjectKey::new(Kind::Node, "", node));
            }
        }
        self.track_nomination(key, before, after);
        self.triggers.is_pod_gc_due |= self.finished.update(key, before, after);
        let same = |same: fn(&PodRecord, &PodRecord) -> bool| match (before, after) {
            (Some(before), Some(after)) => same(before, after),
            _ => false,
        };
        let is_class_same = same(|was, is| Arc::ptr_eq(&was.template, &is.template) && was.uid == is.uid);
        let is_lifecycle_same = is_class_same
            && same(|was, is| {
                was.status.finished == is.status.finished && was.deleted.is_some() == is.deleted.is_some()
            });
        let is_node_same = same(|was, is| was.node == is.node);
        let is_ready_same = same(|was, is| {
            let since = |pod: &PodRecord| (pod.status.ready_since, pod.routing_revision);
            let ready = |pod: &PodRecord| pod.status.ready.then_some(since(pod));
            ready(was) == ready(is)
        });
        let are_tries_same =
            same(|was, is| was.status.restarts == is.status.restarts || !is.template.restarts_on_failure());
        if is_lifecycle_same && is_node_same && is_ready_same && are_tries_same {
            return;
        }
        self.classes.update(key, before, after);
        if let Some(loads) = &mut self.loads {
            before.into_iter().for_each(|pod| loads.remove_pod(pod));
            after.into_iter().for_each(|pod| loads.add_pod(pod));
        }
        let sides = || before.into_iter().chain(after);
        // Binding a pod affects its controller only if the pod is at-most-once.
        if !is_lifecycle_same || !is_ready_same || !are_tries_same || sides().any(|pod| pod.template.fenced) {
            for pod in sides() {
                self.triggers.record_owner(pod, !is_lifecycle_same);
            }
        }
        if (!is_lifecycle_same || !is_ready_same)
            && !self.triggers.budget_namespaces.contains(key.namespace())
        {
            self.triggers.budget_namespaces.insert(key.namespace().into());
        }
        if !is_lifecycle_same || !is_node_same {
            for pod in sides().filter(|pod| pod.is_bound()) {
                self.triggers.loads.push(pod.node.clone());
                self.pending.pod_moved(|| ClassKey::for_pod(key, pod));
                if pod.template.has_claims {
                    self.triggers.csi.record_pod(key, pod);
                    let spec = pod.template.spec();
                    if spec.is_some_and(model::kinds::volume_operations::mount_pod::is_mount_pod) {
                        self.pending.claims_changed(); // it excludes the claim's pods from all nodes
                    }
                }
            }
        }
        if let Some(pod) = after.filter(|pod| awaits_external_scheduler(pod)) {
            self.triggers.keys.extend(claim_keys(key, pod));
        }
        if let Some(pod) = after.filter(|pod| needs_scheduling(pod))
            && !(is_class_same && before.is_some_and(needs_scheduling))
        {
            self.pending.add([ClassKey::for_pod(key, pod)]);
        }
        if is_lifecycle_same {
            return;
        }
        self.triggers.has_ownership_changed = true;
        if is_class_same {
            return;
        }
        if after.is_none()
            && let Some(set) = pod_ordinal::set_name_of_pod(key.name())
        {
            let waiting = ObjectKey::new(Kind::StatefulSet, key.namespace(), set);
            self.triggers.keys.insert(waiting);
        }
        self.triggers.uids.extend(before.map(|pod| pod.uid.clone()));
        if !self.triggers.content_namespaces.contains(key.namespace()) {
            self.triggers.content_namespaces.insert(key.namespace().into());
        }
        if let Some(pod) = after {
            let class = ClassKey::for_pod(key, pod);
            if matches!(class.owner, PodOwner::Unowned(_)) {
                self.triggers.unowned_classes.insert(class.clone());
            }
            if !pod.template.owners().is_empty() {
                self.triggers.grown_classes.insert(class);
            }
        }
    }

    /// Resolves the recorded changes and queues the affected objects.
    pub(super) fn process_triggers(&mut self, state: &State) {
        let is_node_new = self.triggers.has_node_set_changed;
        let mut triggers = std::mem::take(&mut self.triggers);
        self.triggers.has_node_set_changed = is_node_new;
        for name in std::mem::take(&mut triggers.nodes) {
            self.refresh_node(state, name);
        }
        for name in triggers.loads.drain(..) {
            match self.nodes.set_load(&name, state.load_of(&name)) {
                Some(is_better) => self.pending.node_changed(is_better.then_some(name)),
                None => self.refresh_node(state, name),
            }
        }
        // Release the capacity that the last turn reserved. If a binding was rejected, `Reconciler::retry` wakes the pods that can use it.
        for name in triggers.reserved.drain(..) {
            self.nodes.set_load(&name, state.load_of(&name));
        }
        if triggers.is_mass_loss_check_due {
            self.check_mass_node_loss(state);
        }
        if triggers.has_daemon_nodes_changed {
            self.pending.topology_changed();
        }
        let mut affected = self.gateways.refresh(state);
        let addressed = self
            .gateways
            .graph()
            .filter(|_| triggers.has_ingress_address_changed);
        affected.extend(addressed.into_iter().flat_map(gateway::Graph::gateways));
        for id in &affected {
            self.enqueue(gateways::stored_key(id), false);
        }
        let pending = state.services().pending_balancers();
        let may_hold_ports = |key: &ObjectKey| matches!(key.kind, Kind::Service | Kind::Ingress);
        let may_free_ports = triggers.has_ownership_changed || !affected.is_empty();
        if !pending.is_empty() && (may_free_ports || triggers.keys.iter().any(may_hold_ports)) {
            pending.iter().for_each(|key| self.enqueue(key.clone(), false));
        }
        for key in triggers.take_due(state) {
            self.queue.add(key, self.now);
        }
        if triggers.is_pod_gc_due {
            for key in self.finished.surplus() {
                self.queue.add(key.clone(), self.now);
            }
        }
        for namespace in triggers.budget_namespaces {
            let budgets = state.entries(Kind::PodDisruptionBudget, Some(&namespace), None);
            for (key, _) in budgets {
                self.enqueue(key.clone(), false);
            }
            // The status of a LoadBalancer with `externalTrafficPolicy: Local` lists the nodes that have a ready pod.
            for key in state.services().local_balancers(&namespace) {
                self.enqueue(key.clone(), false);
            }
        }
        if !triggers.quota_namespaces.is_empty() {
            let is_near = |key: &ObjectKey| triggers.quota_namespaces.contains(key.namespace());
            let short: Vec<ObjectKey> = self.quota_blocked.extract_if(.., is_near).collect();
            for key in short {
                self.enqueue(key, false);
            }
        }
        for (uid, at_once) in triggers.owners {
            self.enqueue_owners(state, &uid, at_once);
        }
        if triggers.has_ownership_changed {
            let kinds = Kind::ALL
                .into_iter()
                .filter(|kind| !matches!(kind, Kind::Pod | Kind::Namespace));
            let waiting = kinds.flat_map(|kind| {
                let all = state.terminating_keys().range(ObjectKey::new(kind, "", "")..);
                all.take_while(move |key| key.kind == kind)
            });
            for key in waiting {
                self.enqueue(key.clone(), false);
            }
        }
    }

    /// Queues the object with this uid and its chain of controllers.
    fn enqueue_owners(&mut self, state: &State, uid: &str, at_once: bool) {
        let mut seen = BTreeSet::new();
        let mut next = state.object_key_by_uid(uid);
        while let Some(key) = next.filter(|key| seen.insert(*key)) {
            self.enqueue(key.clone(), at_once);
            let manager = state
                .records()
                .get(key)
                .and_then(|record| controller_ref(record.owners()));
            next = manager.and_then(|manager| state.object_key_by_uid(manager.uid.as_str()));
        }
    }

    fn refresh_node(&mut self, state: &State, name: SmolStr) {
        let key = ObjectKey::new(Kind::Node, "", &name);
        let Some(slot) = NodeInfo::from_state(state, &name) else {
            self.nodes.remove(&name);
            self.pending.node_changed(None);
            self.queue.add(key, self.now); // the deleted node may still have pods
            return;
        };
        let before = self.nodes.get(&name);
        if before.is_some_and(|before| !slot.has_same_conditions(before)) {
            self.pending.topology_changed(); // for `nodeTaintsPolicy: Honor`
        }
        let is_better = before.is_none_or(|before| slot.may_fit_more_than(before));
        self.pending.node_changed(is_better.then(|| name.clone()));
        self.nodes.insert(name, slot);
    }

    /// Updates the verdict on mass node loss: losing most nodes at once differs from losing them one by one.
    fn check_mass_node_loss(&mut self, state: &State) {
        let lost = || {
            let leases = self.leases.iter();
            leases.filter(|(_, lease)| matches!(lease, Lease::Lost { .. }))
        };
        let verdict = match lost().next() {
            None => controllers::ReplacementMode::Active,
            Some(_) => controllers::replacement_mode(state.nodes(), &self.leases),
        };
        if verdict != self.replacement {
            for (name, _) in lost() {
                for volume in state.csi_volumes_on(name) {
                    self.queue
                        .add(ObjectKey::new(Kind::PersistentVolume, "", volume.name), self.now);
                }
                self.queue.add(ObjectKey::new(Kind::Node, "", name), self.now);
            }
            self.replacement = verdict;
        }
    }
}

/// Returns the workloads that may adopt the orphans of a class: DaemonSets for pinned pods, and the other kinds for the rest.
fn possible_adopters(state: &State, class: &ClassKey) -> Vec<ObjectKey> {
    let PodOwner::Unowned(namespace) = &class.owner else {
        return Vec::new();
    };
    let is_daemon = |kind: &Kind| *kind == Kind::DaemonSet;
    let is_pinned = class.shape.pinned.is_some();
    let kinds = Kind::ALL.into_iter();
    let kinds = kinds.filter(|kind| kind.creates_pods() && is_daemon(kind) == is_pinned);
    let sets = kinds.flat_map(|kind| state.entries(kind, Some(namespace.as_str()), None));
    let takes = sets.filter(|(_, record)| {
        let labels = record
            .selector()
            .and_then(|selector| Labels::from_selector(&selector).ok());
        labels.is_some_and(|labels| labels.matches(class.shape.template.labels()))
    });
    // A Job's generated selector is not stored: the pod's label names the Job.
    let job = class.shape.template.labels().get(CONTROLLER_UID);
    let job = job.and_then(|uid| state.object_key_by_uid(uid.as_str()));
    takes.map(|(key, _)| key).chain(job).cloned().collect()
}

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
//! | a volume is unbound, or a StorageClass changes | all claims |
//! | a ResourceQuota or its usage | the namespace's workloads that a quota blocks |
//! | a LimitRange, or a namespace's labels | the namespace's workloads |
//! | the default Pod Security level | all workloads |
//! | a ClusterRole | all ClusterRoles, because some aggregate others |
//! | a node is added, deleted, lost or back, or its labels or taints change | all DaemonSets |
//! | a lease begins or expires | the node; all lost nodes if the verdict on mass node loss changes |
//! | a node's WireGuard support or keys | the namespace that records the progress of encryption |
//! | a node's capacity, labels or readiness | unschedulable pods |
//! | a ready node's address, or an IngressClass | Services and Ingresses |

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use model::kinds::job::CONTROLLER_UID;
use model::kinds::service::is_at_nodes;
use model::selector::Labels;
use model::{Kind, encryption, object};
use proto::v1::{Node, Object, PersistentVolume, Service};
use smol_str::SmolStr;
use state::budgets::is_counted_by;
use state::fit::Slot;
use state::key::ObjectKey;
use state::ordinal;
use state::record::{PodRecord, controller};
use state::storage;
use state::{Change, Sides, State, is_taken};

use super::Board;
use super::classes::{ClassKey, ClassSet, Fixed, Manager, waits};
use crate::controllers::{self, Lease};

/// Recorded changes, kept until the state is available to resolve them to objects.
#[derive(Clone, Debug, Default)]
pub(super) struct News {
    /// Objects to reconcile.
    pub(super) keys: BTreeSet<ObjectKey>,
    /// Nodes to read again.
    pub(super) nodes: BTreeSet<SmolStr>,
    /// Nodes whose pods' total requests have changed; unordered, with duplicates.
    loads: Vec<SmolStr>,
    /// Nodes on which the last turn reserved capacity. It is released in the next turn, when the pods have usually been bound.
    pub(super) taken: Vec<SmolStr>,
    /// A node was added or deleted.
    pub(super) is_node_new: bool,
    /// The nodes that match a DaemonSet may have changed.
    is_fleet_changed: bool,
    /// The check for mass node loss is due.
    pub(super) is_verdict_due: bool,
    /// There may be more finished pods than the threshold allows.
    pub(super) is_pod_gc_due: bool,
    /// Uids of controllers whose dependents have changed, and whether the reconcile is urgent.
    managers: HashMap<Arc<str>, bool, Fixed>,
    /// Uids of created or deleted objects.
    uids: Vec<Arc<str>>,
    /// Classes with new pods.
    grown: ClassSet,
    /// Classes with new pods that have no controller.
    free: ClassSet,
    /// Namespaces with created or deleted objects.
    populated: BTreeSet<SmolStr>,
    /// Namespaces whose workloads must be reconciled.
    changed: BTreeSet<SmolStr>,
    /// Namespaces whose PodDisruptionBudgets must be counted again.
    counted: BTreeSet<SmolStr>,
    /// Namespaces whose free quota has changed.
    metered: BTreeSet<SmolStr>,
    /// An object's deletion has begun, or its owners have changed.
    is_kin_changed: bool,
    is_role_changed: bool,
    /// A cluster-wide condition for creating pods has changed.
    is_leave_changed: bool,
    /// The addresses of LoadBalancers and Ingresses may have changed.
    is_entrance_changed: bool,
    /// Unbound claims may get volumes now.
    is_storage_new: bool,
}

impl News {
    pub(super) fn is_empty(&self) -> bool {
        let sets = self.keys.is_empty()
            && self.nodes.is_empty()
            && self.loads.is_empty()
            && self.managers.is_empty();
        let more = self.uids.is_empty() && self.grown.is_empty() && self.free.is_empty();
        let places = self.populated.is_empty() && self.changed.is_empty() && self.counted.is_empty();
        let places = places && self.metered.is_empty();
        sets && more
            && places
            && !self.is_kin_changed
            && !self.is_role_changed
            && !self.is_leave_changed
            && !self.is_storage_new
            && !self.is_verdict_due
            && !self.is_pod_gc_due
    }

    /// Returns the objects to reconcile at once.
    fn due(&mut self, state: &State) -> BTreeSet<ObjectKey> {
        let mut due = std::mem::take(&mut self.keys);
        if self.is_role_changed {
            let roles = state.entries(Kind::ClusterRole, None, None);
            due.extend(
                roles
                    .map(|(key, _)| key.clone())
                    .chain(controllers::default_keys(state)),
            );
        }
        if self.is_fleet_changed {
            let sets = state.entries(Kind::DaemonSet, None, None);
            due.extend(sets.map(|(key, _)| key.clone()));
        }
        if self.is_storage_new {
            let claims = state.entries(Kind::PersistentVolumeClaim, None, None);
            due.extend(claims.map(|(key, _)| key.clone()));
        }
        if self.is_entrance_changed {
            let services = state.entries(Kind::Service, None, None);
            let ingresses = state.entries(Kind::Ingress, None, None);
            due.extend(services.chain(ingresses).map(|(key, _)| key.clone()));
        }
        let workloads = |namespace: Option<&str>| {
            let kinds = Kind::ALL.into_iter().filter(|kind| kind.makes_pods());
            let all = kinds.flat_map(|kind| state.entries(kind, namespace, None));
            all.map(|(key, _)| key.clone()).collect::<Vec<_>>()
        };
        match self.is_leave_changed {
            true => due.extend(workloads(None)),
            false => due.extend(
                self.changed
                    .iter()
                    .flat_map(|namespace| workloads(Some(namespace.as_str()))),
            ),
        }
        for namespace in &self.populated {
            let key = ObjectKey::new(Kind::Namespace, "", namespace);
            if state.terminating_keys().contains(&key) {
                due.insert(key);
            }
        }
        for uid in &self.uids {
            due.extend(state.owned(uid).map(|(key, _)| key.clone()));
        }
        if !state.missing_owners().is_empty() {
            let owners = self.grown.iter().flat_map(|class| class.shape.template.owners());
            let gone = owners.filter(|owner| state.missing_owners().contains(owner.uid.as_str()));
            let left = gone.flat_map(|owner| state.owned(&owner.uid));
            due.extend(left.map(|(key, _)| key.clone()));
        }
        for class in &self.free {
            due.extend(takers(state, class));
        }
        due
    }

    /// `sides`: the node before and after the change.
    fn node(&mut self, key: &ObjectKey, sides: [Option<&Object>; 2], is_new: bool, is_any_lost: bool) {
        self.nodes.insert(key.name().into());
        self.is_node_new |= is_new;
        let marks = sides.map(|side| {
            let node = object::of::<Node>(side?)?;
            let taints = node.spec.as_ref().map(|spec| &spec.taints);
            Some((
                &node.metadata.as_ref()?.labels,
                taints,
                state::nodes::is_lost(node),
            ))
        });
        self.is_fleet_changed |= is_new || marks[0] != marks[1];
        self.is_verdict_due |= is_any_lost;
        let [was, is] = sides.map(|side| {
            let node = side.and_then(object::of)?;
            Some((state::nodes::entrance(node), controllers::ingress_entrance(node)))
        });
        self.is_entrance_changed |= was != is;
        let [was, is] = sides.map(|side| {
            side.and_then(object::of)
                .and_then(controllers::counts_for_encryption)
        });
        if was != is {
            let namespace = ObjectKey::new(Kind::Namespace, "", encryption::NAMESPACE);
            self.keys.insert(namespace);
        }
    }

    fn manager(&mut self, pod: &PodRecord, at_once: bool) {
        if let Some(uid) = &pod.template.manager {
            *self.managers.entry(uid.clone()).or_default() |= at_once;
        }
    }
}

impl Board {
    /// Records one change of the state. Changes must arrive in order.
    pub fn follow(&mut self, change: &Change) {
        self.revision = change.revision;
        match change.sides() {
            Sides::Pod { key, before, after } => self.follow_pod(key, before, after),
            Sides::Whole { before, after } => {
                if let Some(key) = after.or(before).and_then(ObjectKey::of) {
                    self.follow_whole(key, before, after);
                }
            }
        }
    }

    fn follow_pod(&mut self, key: &ObjectKey, before: Option<&PodRecord>, after: Option<&PodRecord>) {
        for node in before
            .iter()
            .chain(&after)
            .filter(|pod| pod.bound())
            .map(|pod| &pod.node)
        {
            let is_lost =
                self.is_any_lost && matches!(self.leases.get(node.as_str()), Some(Lease::Lost { .. }));
            if is_lost || self.nodes.get(node).is_some_and(Slot::ends_pods) {
                self.news.keys.insert(ObjectKey::new(Kind::Node, "", node));
            }
        }
        self.note_nominated(key, before, after);
        self.news.is_pod_gc_due |= self.finished.update(key, before, after);
        let same = |same: fn(&PodRecord, &PodRecord) -> bool| match (before, after) {
            (Some(before), Some(after)) => same(before, after),
            _ => false,
        };
        let is_class_same = same(|was, is| Arc::ptr_eq(&was.template, &is.template) && was.uid == is.uid);
        let is_course_same = is_class_same
            && same(|was, is| {
                was.status.finished == is.status.finished && was.deleted.is_some() == is.deleted.is_some()
            });
        let is_node_same = same(|was, is| was.node == is.node);
        let is_ready_same = same(|was, is| {
            let since = |pod: &PodRecord| (pod.status.ready_since, pod.turned_revision);
            let ready = |pod: &PodRecord| pod.status.ready.then_some(since(pod));
            ready(was) == ready(is)
        });
        let are_tries_same =
            same(|was, is| was.status.restarts == is.status.restarts || !is.template.is_tried_again());
        if is_course_same && is_node_same && is_ready_same && are_tries_same {
            return;
        }
        self.classes.exchange(key, before, after);
        if let Some(loads) = &mut self.loads {
            before.into_iter().for_each(|pod| loads.leave(pod));
            after.into_iter().for_each(|pod| loads.enter(pod));
        }
        let sides = || before.into_iter().chain(after);
        // Binding a pod affects its controller only if the pod is at-most-once.
        if !is_course_same || !is_ready_same || !are_tries_same || sides().any(|pod| pod.template.fenced) {
            for pod in sides() {
                self.news.manager(pod, !is_course_same);
            }
        }
        if (!is_course_same || !is_ready_same) && !self.news.counted.contains(key.namespace()) {
            self.news.counted.insert(key.namespace().into());
        }
        if !is_course_same || !is_node_same {
            for pod in sides().filter(|pod| pod.bound()) {
                self.news.loads.push(pod.node.clone());
                self.places.pod_moved(|| ClassKey::of(key, pod));
            }
        }
        if let Some(pod) = after.filter(|pod| waits(pod))
            && !(is_class_same && before.is_some_and(waits))
        {
            self.places.add([ClassKey::of(key, pod)]);
        }
        if is_course_same {
            return;
        }
        self.news.is_kin_changed = true;
        if is_class_same {
            return;
        }
        if after.is_none()
            && let Some(set) = ordinal::set(key.name())
        {
            let waiting = ObjectKey::new(Kind::StatefulSet, key.namespace(), set);
            self.news.keys.insert(waiting);
        }
        self.news.uids.extend(before.map(|pod| pod.uid.clone()));
        if !self.news.populated.contains(key.namespace()) {
            self.news.populated.insert(key.namespace().into());
        }
        if let Some(pod) = after {
            let class = ClassKey::of(key, pod);
            if matches!(class.manager, Manager::Nobody(_)) {
                self.news.free.insert(class.clone());
            }
            if !pod.template.owners().is_empty() {
                self.news.grown.insert(class);
            }
        }
    }

    fn follow_whole(&mut self, key: ObjectKey, before: Option<&Object>, after: Option<&Object>) {
        let metas = [before, after].map(|side| side.map(object::meta));
        let [was, is] = metas.map(|meta| {
            let meta = meta?;
            let going = meta.deletion_timestamp.is_some();
            Some((&meta.uid, going, &meta.owner_references, &meta.finalizers))
        });
        let (is_new, is_kin) = (was.map(|was| was.0) != is.map(|is| is.0), was != is);
        let news = &mut self.news;
        for meta in metas.into_iter().flatten() {
            if let Some(manager) = controller(&meta.owner_references) {
                news.managers.insert(manager.uid.as_str().into(), true);
            }
            if is_new {
                news.uids.push(meta.uid.as_str().into());
            }
        }
        let place: SmolStr = match key.kind {
            Kind::Namespace => key.name().into(),
            _ => key.namespace().into(),
        };
        // A terminating namespace reports the finalizers of its objects.
        if is_kin && key.kind.namespaced() {
            news.populated.insert(place.clone());
        }
        if is_counted_by(key.kind) {
            news.counted.insert(place.clone());
        }
        news.is_kin_changed |= is_kin;
        let labels = metas.map(|meta| meta.map(|meta| &meta.labels));
        if key.kind == Kind::Node && storage::reattach::affects_claims(before, after) {
            self.places.claims_changed();
            news.is_storage_new = true;
        }
        if key.kind == Kind::Namespace && labels[0] != labels[1] {
            self.places.regrouped();
            news.changed.insert(place.clone());
        }
        if key.kind == Kind::Namespace {
            let [was, is] = metas.map(|meta| meta?.annotations.get(model::pod_security::DEFAULT_LEVEL));
            news.is_leave_changed |= was != is;
        }
        match key.kind {
            Kind::Node => news.node(&key, [before, after], is_new, self.is_any_lost),
            Kind::Namespace if is_kin => {
                news.changed.insert(place);
            }
            Kind::ServiceAccount if is_new => {
                news.keys.insert(ObjectKey::new(Kind::Namespace, "", &place));
                news.changed.insert(place);
            }
            // This changes whether ready pods wait for all nodes to route to them.
            Kind::Service => {
                let mut sides = before.into_iter().chain(after).filter_map(object::of::<Service>);
                news.is_leave_changed |= sides.any(|side| side.spec.as_ref().is_some_and(is_at_nodes));
                news.changed.insert(place);
            }
            Kind::PersistentVolumeClaim => {
                self.places.claims_changed();
                let sets = ordinal::sets_of_claim(key.name());
                let sets = sets.map(|set| ObjectKey::new(Kind::StatefulSet, key.namespace(), set));
                news.keys.extend(sets);
            }
            Kind::PersistentVolume => {
                self.places.claims_changed();
                let volume = after.and_then(object::of::<PersistentVolume>);
                news.is_storage_new |= volume.is_some_and(|volume| !storage::is_bound(volume));
            }
            Kind::StorageClass => {
                self.places.claims_changed();
                news.is_storage_new = true;
            }
            Kind::EndpointSlice | Kind::Endpoints => {
                let sides = before.into_iter().chain(after);
                news.keys
                    .extend(sides.filter_map(state::services::written::service_of));
            }
            Kind::LimitRange => {
                news.changed.insert(place);
            }
            Kind::ResourceQuota => {
                news.metered.insert(place);
            }
            Kind::IngressClass => news.is_entrance_changed = true,
            Kind::ClusterRole | Kind::ClusterRoleBinding => news.is_role_changed = true,
            Kind::PriorityClass => news.is_leave_changed = true,
            kind if is_taken(kind) => {
                let is_free = metas[1].is_some_and(|meta| controller(&meta.owner_references).is_none());
                if is_free && (is_kin || labels[0] != labels[1]) {
                    news.changed.insert(place);
                }
            }
            _ => {}
        }
        if is_kin || controllers::is_watched(key.kind) {
            news.keys.insert(key);
        }
    }

    /// Resolves the recorded changes and queues the affected objects.
    pub(super) fn take_news(&mut self, state: &State) {
        let is_node_new = self.news.is_node_new;
        let mut news = std::mem::take(&mut self.news);
        self.news.is_node_new = is_node_new;
        for name in std::mem::take(&mut news.nodes) {
            self.read_node(state, name);
        }
        for name in news.loads.drain(..) {
            match self.nodes.set_load(&name, state.load_of(&name)) {
                Some(is_better) => self.places.moved(is_better.then_some(name)),
                None => self.read_node(state, name),
            }
        }
        // `Board::refused` wakes the pods that can use the capacity of a rejected binding.
        for name in news.taken.drain(..) {
            self.nodes.set_load(&name, state.load_of(&name));
        }
        if news.is_verdict_due {
            self.judge(state);
        }
        if news.is_fleet_changed {
            self.places.regrouped();
        }
        for key in news.due(state) {
            self.queue.add(key, self.now);
        }
        if news.is_pod_gc_due {
            for key in self.finished.surplus() {
                self.queue.add(key.clone(), self.now);
            }
        }
        for namespace in news.counted {
            let budgets = state.entries(Kind::PodDisruptionBudget, Some(&namespace), None);
            for (key, _) in budgets {
                self.soon(key.clone(), false);
            }
            // Their status lists the nodes that have a ready pod.
            for key in state.services().local_balancers(&namespace) {
                self.soon(key.clone(), false);
            }
        }
        if !news.metered.is_empty() {
            let is_near = |key: &ObjectKey| news.metered.contains(key.namespace());
            let short: Vec<ObjectKey> = self.short.extract_if(.., is_near).collect();
            for key in short {
                self.soon(key, false);
            }
        }
        for (uid, at_once) in news.managers {
            self.wake_managers(state, &uid, at_once);
        }
        if news.is_kin_changed {
            let kinds = Kind::ALL
                .into_iter()
                .filter(|kind| !matches!(kind, Kind::Pod | Kind::Namespace));
            let waiting = kinds.flat_map(|kind| {
                let all = state.terminating_keys().range(ObjectKey::new(kind, "", "")..);
                all.take_while(move |key| key.kind == kind)
            });
            for key in waiting {
                self.soon(key.clone(), false);
            }
        }
    }

    /// Queues the object with this uid and its chain of controllers.
    fn wake_managers(&mut self, state: &State, uid: &str, at_once: bool) {
        let mut seen = BTreeSet::new();
        let mut next = state.object_key_by_uid(uid);
        while let Some(key) = next.filter(|key| seen.insert(*key)) {
            self.soon(key.clone(), at_once);
            let manager = state
                .records()
                .get(key)
                .and_then(|record| controller(record.owners()));
            next = manager.and_then(|manager| state.object_key_by_uid(manager.uid.as_str()));
        }
    }

    fn read_node(&mut self, state: &State, name: SmolStr) {
        let key = ObjectKey::new(Kind::Node, "", &name);
        let Some(slot) = Slot::of(state, &name) else {
            self.nodes.remove(&name);
            self.places.moved(None);
            self.queue.add(key, self.now); // it may have pods left
            return;
        };
        let before = self.nodes.get(&name);
        let is_better = before.is_none_or(|before| slot.is_better_than(before));
        self.places.moved(is_better.then(|| name.clone()));
        self.nodes.insert(name, slot);
    }

    /// Updates the verdict on mass node loss: losing most nodes at once differs from losing them one by one.
    fn judge(&mut self, state: &State) {
        let lost = || {
            let leases = self.leases.iter();
            leases.filter(|(_, lease)| matches!(lease, Lease::Lost { .. }))
        };
        let verdict = match lost().next() {
            None => controllers::Replacement::Goes,
            Some(_) => controllers::replacement(state.nodes(), &self.leases),
        };
        if verdict != self.replacement {
            for (name, _) in lost() {
                self.queue.add(ObjectKey::new(Kind::Node, "", name), self.now);
            }
            self.replacement = verdict;
        }
    }
}

/// Returns the workloads that may adopt the orphans of a class: DaemonSets for pinned pods, and the other kinds for the rest.
fn takers(state: &State, class: &ClassKey) -> Vec<ObjectKey> {
    let Manager::Nobody(namespace) = &class.manager else {
        return Vec::new();
    };
    let is_daemon = |kind: &Kind| *kind == Kind::DaemonSet;
    let is_pinned = class.shape.pinned.is_some();
    let kinds = Kind::ALL.into_iter();
    let kinds = kinds.filter(|kind| kind.makes_pods() && is_daemon(kind) == is_pinned);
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

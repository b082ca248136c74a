//! Pod counts by class. A class is the pods of one template and one controller, so a workload of any size is summarized by one or two
//! classes.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use model::Kind;
use model::pod_spec::scheduler::external_scheduler;
use smol_str::SmolStr;
use state::State;
use state::key::ObjectKey;
use state::record::{
    PodRecord, ROUTING_WAIT_MS_MAX, Record, Template, is_recently_ready, may_be_unrouted, millis,
};

use super::affinity_index::AffinityIndex;

/// A hasher with a fixed seed. Maps with it are only for lookups: no decision depends on their order.
pub(crate) type FixedHasher = foldhash::fast::FixedState;
pub(crate) type ClassMap<T> = HashMap<ClassKey, T, FixedHasher>;
pub(crate) type ClassSet = HashSet<ClassKey, FixedHasher>;

/// The controller of a class's pods.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum PodOwner {
    /// The controller's uid.
    Uid(Arc<str>),
    /// Pods of this namespace without a controller.
    Unowned(SmolStr),
}

impl PodOwner {
    pub(crate) fn for_pod(key: &ObjectKey, template: &Template) -> PodOwner {
        match &template.controller_uid {
            Some(uid) => PodOwner::Uid(uid.clone()),
            None => PodOwner::Unowned(key.namespace().into()),
        }
    }
}

/// The properties of a pod that scheduling depends on.
#[derive(Clone, Debug)]
pub(crate) struct PodShape {
    pub(crate) namespace: SmolStr,
    /// Compared by content, because the state may recreate an equal template.
    pub(crate) template: Arc<Template>,
    /// The only node that the pods may use.
    pub(crate) pinned: Option<Arc<str>>,
}

impl PodShape {
    pub(crate) fn for_pod(key: &ObjectKey, pod: &PodRecord) -> PodShape {
        PodShape {
            namespace: key.namespace().into(),
            template: pod.template.clone(),
            pinned: pod.pinned_node.clone(),
        }
    }
}

impl PartialEq for PodShape {
    fn eq(&self, other: &PodShape) -> bool {
        let (one, another) = (&self.template, &other.template);
        self.pinned == other.pinned
            && self.namespace == other.namespace
            && (Arc::ptr_eq(one, another) || (one.hash == another.hash && one.content == another.content))
    }
}

impl Eq for PodShape {}

impl Hash for PodShape {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.namespace.hash(state);
        self.template.hash.hash(state);
        self.pinned.hash(state);
    }
}

/// Identifies a class: the pods of one template and one controller.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ClassKey {
    pub(crate) owner: PodOwner,
    pub(crate) shape: PodShape,
}

impl ClassKey {
    pub(crate) fn for_pod(key: &ObjectKey, pod: &PodRecord) -> ClassKey {
        ClassKey {
            owner: PodOwner::for_pod(key, &pod.template),
            shape: PodShape::for_pod(key, pod),
        }
    }
}

/// The number of available pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Availability {
    pub(crate) count: i32,
    /// When another pod may become available.
    pub(crate) next: Option<i64>,
    /// The revision that all nodes must reach for another pod to become available.
    pub(crate) settles: Option<u64>,
}

/// The number of a class's pods on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeCounts {
    pub(crate) active: u32,
    /// Including terminating pods.
    pub(crate) running: u32,
}

/// Pod counts for each node that has any.
pub(crate) type CountsByNode = BTreeMap<SmolStr, NodeCounts>;

/// The pod counts of one class.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodClass {
    pods: usize,
    /// Neither finished nor terminating.
    pub(crate) active: i32,
    /// Active and ready.
    pub(crate) ready: i32,
    /// Not finished, including terminating pods.
    pub(crate) running: i32,
    /// Terminating pods that must exit before they are replaced.
    pub(crate) blocking: i32,
    /// Counts of ready pods, by the time in milliseconds and the revision at which they became ready.
    ready_since: BTreeMap<(i64, u64), i32>,
    /// Finished pods that are not being deleted.
    pub(crate) finished: BTreeSet<ObjectKey>,
    /// Unscheduled active pods, with their creation times.
    pub(crate) unscheduled: BTreeSet<(i64, ObjectKey)>,
    pub(crate) on_node: CountsByNode,
}

impl PodClass {
    /// Counts the pods that have been ready for `min_ready_seconds` and, if a Service selects them, that all nodes route to. `settled`: the
    /// revision that all nodes have reached.
    pub(crate) fn available(
        &self,
        min_ready_seconds: i32,
        settled: u64,
        now: i64,
        is_served: impl FnOnce() -> bool,
    ) -> Availability {
        let wait = i64::from(min_ready_seconds.max(0)) * 1000;
        let longest = now.saturating_sub(wait.max(ROUTING_WAIT_MS_MAX));
        let lately = || self.ready_since.range((longest.saturating_add(1), 0)..);
        let is_propagating = |since: i64, turned: u64| turned > settled && may_be_unrouted(since, now);
        let is_served = lately().any(|((since, turned), _)| is_propagating(*since, *turned)) && is_served();
        let mut available = Availability {
            count: self.ready,
            ..Availability::default()
        };
        for ((since, turned), count) in lately() {
            let is_new = is_recently_ready(*since, wait, now);
            let is_unknown = is_served && is_propagating(*since, *turned);
            if !is_new && !is_unknown {
                continue;
            }
            available.count -= count;
            let wait = if is_new { wait } else { ROUTING_WAIT_MS_MAX };
            let next = available.next.into_iter().chain([since.saturating_add(wait)]);
            available.next = next.min();
            if is_unknown {
                available.settles = available.settles.into_iter().chain([*turned]).min();
            }
        }
        available
    }

    fn add_pod(&mut self, key: &ObjectKey, pod: &PodRecord) {
        self.adjust_counts(pod, 1);
        if pod.status.finished && pod.deleted.is_none() {
            self.finished.insert(key.clone());
        }
        if needs_scheduling(pod) {
            self.unscheduled
                .insert((millis(pod.created.as_ref()), key.clone()));
        }
    }

    fn remove_pod(&mut self, key: &ObjectKey, pod: &PodRecord) {
        self.adjust_counts(pod, -1);
        if pod.status.finished {
            self.finished.remove(key);
        }
        if needs_scheduling(pod) {
            self.unscheduled
                .remove(&(millis(pod.created.as_ref()), key.clone()));
        }
    }

    fn adjust_counts(&mut self, pod: &PodRecord, one: i32) {
        self.pods = self.pods.saturating_add_signed(one as isize);
        if pod.is_bound() && !pod.status.finished {
            self.adjust_node(&pod.node, one, pod.is_active());
        }
        self.running += one * i32::from(!pod.status.finished);
        if !pod.is_active() {
            self.blocking += one * i32::from(pod.may_run_fenced());
            return;
        }
        self.active += one;
        if pod.status.ready {
            self.ready += one;
            let turned = (pod.status.ready_since, pod.routing_revision);
            let since = self.ready_since.entry(turned).or_default();
            *since += one;
            if *since == 0 {
                self.ready_since.remove(&turned);
            }
        }
    }
}

impl PodClass {
    /// Adds `one` (1 or -1) to a node's counts.
    pub(super) fn adjust_node(&mut self, node: &SmolStr, one: i32, is_active: bool) {
        let here = self.on_node.entry(node.clone()).or_default();
        here.running = here.running.saturating_add_signed(one);
        here.active = here.active.saturating_add_signed(one * i32::from(is_active));
        if here.running == 0 {
            self.on_node.remove(node);
        }
    }
}

/// Whether the built-in scheduler must find a node for a pod.
pub(crate) fn needs_scheduling(pod: &PodRecord) -> bool {
    pod.is_active() && !pod.is_bound() && uses_built_in_scheduler(&pod.template, pod.pinned_node.is_some())
}

/// Whether the built-in scheduler binds the pods of a template now. No other scheduler could know the node to which a pod is pinned.
pub(crate) fn uses_built_in_scheduler(template: &Template, is_pinned: bool) -> bool {
    template.spec().is_none_or(|spec| {
        spec.scheduling_gates.is_empty()
            && spec.resource_claims.is_empty()
            && (is_pinned || external_scheduler(spec).is_none())
    })
}

/// The classes of one controller.
type ClassesByShape = HashMap<PodShape, PodClass, FixedHasher>;

/// All pods of a cluster, by class.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct PodClasses {
    groups: HashMap<PodOwner, ClassesByShape, FixedHasher>,
    relations: AffinityIndex,
    /// The number of classes per priority.
    priorities: BTreeMap<i32, usize>,
}

impl PodClasses {
    /// Counts all pods of a state.
    pub(crate) fn from_state(state: &State) -> PodClasses {
        let mut classes = PodClasses::default();
        for (key, record) in state.entries(Kind::Pod, None, None) {
            if let Record::Pod(pod) = record {
                classes.add_pod(key, pod);
            }
        }
        classes
    }

    /// Counts all pods of a state except these.
    pub(crate) fn without_pods(state: &State, pods: &[(&ObjectKey, &PodRecord)]) -> PodClasses {
        let mut classes = PodClasses::from_state(state);
        pods.iter().for_each(|(key, pod)| classes.remove_pod(key, pod));
        classes
    }

    /// Updates the counts after a pod was created, changed or removed.
    pub(super) fn update(&mut self, key: &ObjectKey, before: Option<&PodRecord>, after: Option<&PodRecord>) {
        if let (Some(was), Some(is)) = (before, after)
            && Arc::ptr_eq(&was.template, &is.template)
            && was.pinned_node == is.pinned_node
            && let Some(class) = self.get_mut(&ClassKey::for_pod(key, is))
        {
            class.remove_pod(key, was);
            return class.add_pod(key, is);
        }
        before.into_iter().for_each(|pod| self.remove_pod(key, pod));
        after.into_iter().for_each(|pod| self.add_pod(key, pod));
    }

    /// Adds a pod.
    fn add_pod(&mut self, key: &ObjectKey, pod: &PodRecord) {
        self.get_or_create(ClassKey::for_pod(key, pod)).add_pod(key, pod);
    }

    /// Returns a class, and creates it if necessary.
    pub(super) fn get_or_create(&mut self, key: ClassKey) -> &mut PodClass {
        let ClassKey {
            owner: manager,
            shape,
        } = key;
        let group = self.groups.entry(manager.clone()).or_default();
        group.entry(shape).or_insert_with_key(|shape| {
            *self.priorities.entry(shape.template.priority()).or_default() += 1;
            let shape = shape.clone();
            self.relations.add_class(&Arc::new(ClassKey {
                owner: manager,
                shape,
            }));
            PodClass::default()
        })
    }

    /// Removes a pod as it was counted.
    fn remove_pod(&mut self, key: &ObjectKey, pod: &PodRecord) {
        self.update_and_prune(&ClassKey::for_pod(key, pod), |class| class.remove_pod(key, pod));
    }

    /// Applies `last` to a class, and removes the class if it has no pods then.
    pub(super) fn update_and_prune(&mut self, class_key: &ClassKey, last: impl FnOnce(&mut PodClass)) {
        let Some(group) = self.groups.get_mut(&class_key.owner) else {
            return;
        };
        let Some(class) = group.get_mut(&class_key.shape) else {
            return;
        };
        last(class);
        if class.pods > 0 {
            return;
        }
        group.remove(&class_key.shape);
        if group.is_empty() {
            self.groups.remove(&class_key.owner);
        }
        let priority = class_key.shape.template.priority();
        if let Some(classes) = self.priorities.get_mut(&priority) {
            *classes -= 1;
            if *classes == 0 {
                self.priorities.remove(&priority);
            }
        }
        self.relations.remove_class(class_key);
    }

    /// Adds (`one` is 1) or removes (-1) tentative bindings in a class's per-node counts.
    pub(crate) fn adjust_tentative(&mut self, key: &ClassKey, nodes: &[SmolStr], one: i32) {
        if let Some(class) = self.get_mut(key) {
            nodes.iter().for_each(|node| class.adjust_node(node, one, true));
        }
    }

    /// Whether any pod has a lower priority.
    pub(super) fn has_lower_priority(&self, priority: i32) -> bool {
        self.priorities
            .keys()
            .next()
            .is_some_and(|least| *least < priority)
    }

    /// Returns all classes, unordered.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&PodShape, &PodClass)> {
        self.groups.values().flatten()
    }

    /// Returns the label indices for inter-pod affinity.
    pub(crate) fn affinity_index(&self) -> &AffinityIndex {
        &self.relations
    }

    pub(crate) fn get(&self, key: &ClassKey) -> Option<&PodClass> {
        self.groups.get(&key.owner)?.get(&key.shape)
    }

    fn get_mut(&mut self, key: &ClassKey) -> Option<&mut PodClass> {
        self.groups.get_mut(&key.owner)?.get_mut(&key.shape)
    }

    /// Returns the classes of the controller with this uid, unordered.
    pub(crate) fn owned_by<'a>(
        &'a self,
        uid: &str,
    ) -> impl Iterator<Item = (&'a Template, &'a PodClass)> + use<'a> {
        self.for_owner(&PodOwner::Uid(uid.into()))
    }

    /// Returns a namespace's classes without a controller, unordered.
    pub(crate) fn unowned_in<'a>(
        &'a self,
        namespace: &str,
    ) -> impl Iterator<Item = (&'a Template, &'a PodClass)> + use<'a> {
        self.for_owner(&PodOwner::Unowned(namespace.into()))
    }

    fn for_owner<'a>(
        &'a self,
        manager: &PodOwner,
    ) -> impl Iterator<Item = (&'a Template, &'a PodClass)> + use<'a> {
        let group = self.groups.get(manager).into_iter().flatten();
        group.map(|(shape, class)| (shape.template.as_ref(), class))
    }

    /// Returns the per-node pod counts of each class of one controller. Returns nothing for pods without a controller, because they are not
    /// replicas of each other.
    pub(crate) fn counts_by_node(&self, manager: &PodOwner) -> impl Iterator<Item = &CountsByNode> {
        let group = match manager {
            PodOwner::Uid(_) => self.groups.get(manager),
            PodOwner::Unowned(_) => None,
        };
        let classes = group.into_iter().flat_map(HashMap::values);
        classes
            .map(|class| &class.on_node)
            .filter(|on_node| !on_node.is_empty())
    }

    /// Returns the classes with unscheduled pods.
    pub(super) fn with_unscheduled_pods(&self) -> impl Iterator<Item = ClassKey> {
        self.groups.iter().flat_map(|(manager, group)| {
            let classes = group.iter().filter(|(_, class)| !class.unscheduled.is_empty());
            classes.map(|(shape, _)| ClassKey {
                owner: manager.clone(),
                shape: shape.clone(),
            })
        })
    }
}

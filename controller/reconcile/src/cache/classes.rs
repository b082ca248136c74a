//! Pod counts by class. A class is the pods of one template and one controller, so a workload of any size is summarized by one or two
//! classes.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use model::Kind;
use smol_str::SmolStr;
use state::State;
use state::key::ObjectKey;
use state::record::{PodRecord, Record, SETTLED_MS_MAX, Template, is_new, may_be_unknown, millis};

use super::relations::Relations;

/// A hasher with a fixed seed. Maps with it are only for lookups: no decision depends on their order.
pub(crate) type Fixed = foldhash::fast::FixedState;
pub(crate) type ClassMap<T> = HashMap<ClassKey, T, Fixed>;
pub(crate) type ClassSet = HashSet<ClassKey, Fixed>;

/// The controller of a class's pods.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Manager {
    /// The controller's uid.
    Uid(Arc<str>),
    /// Pods of this namespace without a controller.
    Nobody(SmolStr),
}

impl Manager {
    pub(crate) fn of(key: &ObjectKey, template: &Template) -> Manager {
        match &template.manager {
            Some(uid) => Manager::Uid(uid.clone()),
            None => Manager::Nobody(key.namespace().into()),
        }
    }
}

/// The properties of a pod that scheduling depends on.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    pub(crate) namespace: SmolStr,
    /// Compared by content, because the state may recreate an equal template.
    pub(crate) template: Arc<Template>,
    /// The only node that the pods may use.
    pub(crate) pinned: Option<Arc<str>>,
}

impl Shape {
    pub(crate) fn of(key: &ObjectKey, pod: &PodRecord) -> Shape {
        Shape {
            namespace: key.namespace().into(),
            template: pod.template.clone(),
            pinned: pod.pinned.clone(),
        }
    }
}

impl PartialEq for Shape {
    fn eq(&self, other: &Shape) -> bool {
        let (one, another) = (&self.template, &other.template);
        self.pinned == other.pinned
            && self.namespace == other.namespace
            && (Arc::ptr_eq(one, another) || (one.hash == another.hash && one.content == another.content))
    }
}

impl Eq for Shape {}

impl Hash for Shape {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.namespace.hash(state);
        self.template.hash.hash(state);
        self.pinned.hash(state);
    }
}

/// Identifies a class: the pods of one template and one controller.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ClassKey {
    pub(crate) manager: Manager,
    pub(crate) shape: Shape,
}

impl ClassKey {
    pub(crate) fn of(key: &ObjectKey, pod: &PodRecord) -> ClassKey {
        ClassKey {
            manager: Manager::of(key, &pod.template),
            shape: Shape::of(key, pod),
        }
    }
}

/// The number of available pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Available {
    pub(crate) count: i32,
    /// When another pod may become available.
    pub(crate) next: Option<i64>,
    /// The revision that all nodes must reach for another pod to become available.
    pub(crate) settles: Option<u64>,
}

/// The number of a class's pods on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Here {
    pub(crate) active: u32,
    /// Including terminating pods.
    pub(crate) running: u32,
}

/// Pod counts for each node that has any.
pub(crate) type OnNode = BTreeMap<SmolStr, Here>;

/// The pod counts of one class.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Class {
    pods: usize,
    /// Neither finished nor terminating.
    pub(crate) active: i32,
    /// Active and ready.
    pub(crate) ready: i32,
    /// Not finished, including terminating pods.
    pub(crate) running: i32,
    /// Terminating pods that must exit before they are replaced.
    pub(crate) leaving: i32,
    /// Counts of ready pods, by the time in milliseconds and the revision at which they became ready.
    ready_since: BTreeMap<(i64, u64), i32>,
    /// Finished pods that are not being deleted.
    pub(crate) finished: BTreeSet<ObjectKey>,
    /// Unscheduled active pods, with their creation times.
    pub(crate) waiting: BTreeSet<(i64, ObjectKey)>,
    pub(crate) on_node: OnNode,
}

impl Class {
    /// Counts the pods that have been ready for `min_ready_seconds` and, if a Service selects them, that all nodes route to. `settled`: the
    /// revision that all nodes have reached.
    pub(crate) fn available(
        &self,
        min_ready_seconds: i32,
        settled: u64,
        now: i64,
        is_served: impl FnOnce() -> bool,
    ) -> Available {
        let wait = i64::from(min_ready_seconds.max(0)) * 1000;
        let longest = now.saturating_sub(wait.max(SETTLED_MS_MAX));
        let lately = || self.ready_since.range((longest.saturating_add(1), 0)..);
        let is_on_its_way = |since: i64, turned: u64| turned > settled && may_be_unknown(since, now);
        let is_served = lately().any(|((since, turned), _)| is_on_its_way(*since, *turned)) && is_served();
        let mut available = Available {
            count: self.ready,
            ..Available::default()
        };
        for ((since, turned), count) in lately() {
            let is_new = is_new(*since, wait, now);
            let is_unknown = is_served && is_on_its_way(*since, *turned);
            if !is_new && !is_unknown {
                continue;
            }
            available.count -= count;
            let wait = if is_new { wait } else { SETTLED_MS_MAX };
            let next = available.next.into_iter().chain([since.saturating_add(wait)]);
            available.next = next.min();
            if is_unknown {
                available.settles = available.settles.into_iter().chain([*turned]).min();
            }
        }
        available
    }

    fn enter(&mut self, key: &ObjectKey, pod: &PodRecord) {
        self.count(pod, 1);
        if pod.status.finished && pod.deleted.is_none() {
            self.finished.insert(key.clone());
        }
        if waits(pod) {
            self.waiting.insert((millis(pod.created.as_ref()), key.clone()));
        }
    }

    fn leave(&mut self, key: &ObjectKey, pod: &PodRecord) {
        self.count(pod, -1);
        if pod.status.finished {
            self.finished.remove(key);
        }
        if waits(pod) {
            self.waiting.remove(&(millis(pod.created.as_ref()), key.clone()));
        }
    }

    fn count(&mut self, pod: &PodRecord, one: i32) {
        self.pods = self.pods.saturating_add_signed(one as isize);
        if pod.bound() && !pod.status.finished {
            self.place(&pod.node, one, pod.active());
        }
        self.running += one * i32::from(!pod.status.finished);
        if !pod.active() {
            self.leaving += one * i32::from(pod.holds_its_place());
            return;
        }
        self.active += one;
        if pod.status.ready {
            self.ready += one;
            let turned = (pod.status.ready_since, pod.turned_revision);
            let since = self.ready_since.entry(turned).or_default();
            *since += one;
            if *since == 0 {
                self.ready_since.remove(&turned);
            }
        }
    }
}

impl Class {
    /// Adds `one` (1 or -1) to a node's counts.
    pub(super) fn place(&mut self, node: &SmolStr, one: i32, is_active: bool) {
        let here = self.on_node.entry(node.clone()).or_default();
        here.running = here.running.saturating_add_signed(one);
        here.active = here.active.saturating_add_signed(one * i32::from(is_active));
        if here.running == 0 {
            self.on_node.remove(node);
        }
    }
}

/// Whether a pod needs to be scheduled.
pub(crate) fn waits(pod: &PodRecord) -> bool {
    pod.active() && !pod.bound()
}

/// The classes of one controller.
type Group = HashMap<Shape, Class, Fixed>;

/// All pods of a cluster, by class.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Classes {
    groups: HashMap<Manager, Group, Fixed>,
    relations: Relations,
    /// The number of classes per priority.
    priorities: BTreeMap<i32, usize>,
}

impl Classes {
    /// Counts all pods of a state.
    pub(crate) fn count(state: &State) -> Classes {
        let mut classes = Classes::default();
        for (key, record) in state.entries(Kind::Pod, None, None) {
            if let Record::Pod(pod) = record {
                classes.enter(key, pod);
            }
        }
        classes
    }

    /// Updates the counts after a pod was created, changed or removed.
    pub(super) fn exchange(
        &mut self,
        key: &ObjectKey,
        before: Option<&PodRecord>,
        after: Option<&PodRecord>,
    ) {
        if let (Some(was), Some(is)) = (before, after)
            && Arc::ptr_eq(&was.template, &is.template)
            && was.pinned == is.pinned
            && let Some(class) = self.get_mut(&ClassKey::of(key, is))
        {
            class.leave(key, was);
            return class.enter(key, is);
        }
        before.into_iter().for_each(|pod| self.leave(key, pod));
        after.into_iter().for_each(|pod| self.enter(key, pod));
    }

    /// Adds a pod.
    fn enter(&mut self, key: &ObjectKey, pod: &PodRecord) {
        self.open(ClassKey::of(key, pod)).enter(key, pod);
    }

    /// Returns a class, and creates it if necessary.
    pub(super) fn open(&mut self, key: ClassKey) -> &mut Class {
        let ClassKey { manager, shape } = key;
        let group = self.groups.entry(manager.clone()).or_default();
        group.entry(shape).or_insert_with_key(|shape| {
            *self.priorities.entry(shape.template.priority()).or_default() += 1;
            let shape = shape.clone();
            self.relations.enter(&Arc::new(ClassKey { manager, shape }));
            Class::default()
        })
    }

    /// Removes a pod as it was counted.
    fn leave(&mut self, key: &ObjectKey, pod: &PodRecord) {
        self.close(&ClassKey::of(key, pod), |class| class.leave(key, pod));
    }

    /// Applies `last` to a class, and removes the class if it has no pods then.
    pub(super) fn close(&mut self, class_key: &ClassKey, last: impl FnOnce(&mut Class)) {
        let Some(group) = self.groups.get_mut(&class_key.manager) else {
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
            self.groups.remove(&class_key.manager);
        }
        let priority = class_key.shape.template.priority();
        if let Some(classes) = self.priorities.get_mut(&priority) {
            *classes -= 1;
            if *classes == 0 {
                self.priorities.remove(&priority);
            }
        }
        self.relations.leave(class_key);
    }

    /// Adds (`one` is 1) or removes (-1) tentative bindings in a class's per-node counts.
    pub(crate) fn count_placed(&mut self, key: &ClassKey, nodes: &[SmolStr], one: i32) {
        if let Some(class) = self.get_mut(key) {
            nodes.iter().for_each(|node| class.place(node, one, true));
        }
    }

    /// Whether any pod has a lower priority.
    pub(super) fn has_below(&self, priority: i32) -> bool {
        self.priorities
            .keys()
            .next()
            .is_some_and(|least| *least < priority)
    }

    /// Returns all classes, unordered.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Shape, &Class)> {
        self.groups.values().flatten()
    }

    /// Returns the label indices for inter-pod affinity.
    pub(crate) fn relations(&self) -> &Relations {
        &self.relations
    }

    pub(crate) fn get(&self, key: &ClassKey) -> Option<&Class> {
        self.groups.get(&key.manager)?.get(&key.shape)
    }

    fn get_mut(&mut self, key: &ClassKey) -> Option<&mut Class> {
        self.groups.get_mut(&key.manager)?.get_mut(&key.shape)
    }

    /// Returns the classes of the controller with this uid, unordered.
    pub(crate) fn of<'a>(&'a self, uid: &str) -> impl Iterator<Item = (&'a Template, &'a Class)> + use<'a> {
        self.all(&Manager::Uid(uid.into()))
    }

    /// Returns a namespace's classes without a controller, unordered.
    pub(crate) fn of_nobody<'a>(
        &'a self,
        namespace: &str,
    ) -> impl Iterator<Item = (&'a Template, &'a Class)> + use<'a> {
        self.all(&Manager::Nobody(namespace.into()))
    }

    fn all<'a>(&'a self, manager: &Manager) -> impl Iterator<Item = (&'a Template, &'a Class)> + use<'a> {
        let group = self.groups.get(manager).into_iter().flatten();
        group.map(|(shape, class)| (shape.template.as_ref(), class))
    }

    /// Returns the per-node counts of each class of one controller. Pods without a controller are unrelated, so they have none.
    pub(crate) fn on_node(&self, manager: &Manager) -> impl Iterator<Item = &OnNode> {
        let group = match manager {
            Manager::Uid(_) => self.groups.get(manager),
            Manager::Nobody(_) => None,
        };
        let classes = group.into_iter().flat_map(HashMap::values);
        classes
            .map(|class| &class.on_node)
            .filter(|on_node| !on_node.is_empty())
    }

    /// Returns the classes with unscheduled pods.
    pub(super) fn waiting(&self) -> impl Iterator<Item = ClassKey> {
        self.groups.iter().flat_map(|(manager, group)| {
            let classes = group.iter().filter(|(_, class)| !class.waiting.is_empty());
            classes.map(|(shape, _)| ClassKey {
                manager: manager.clone(),
                shape: shape.clone(),
            })
        })
    }
}

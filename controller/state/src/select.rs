//! Finds the objects that a list or a watch may return, through indices and without copying them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};

use imbl::OrdSet;
use model::Kind;
use proto::Message;
use proto::state::v1::Key;
use proto::v1::Object;
use smol_str::SmolStr;

use crate::key::ObjectKey;
use crate::record::{PodRecord, Record};
use crate::store::State;

/// The parts of a selector that an index can answer.
#[derive(Clone, Copy, Debug)]
pub struct Scope<'a> {
    /// The kind of the objects.
    pub kind: Kind,
    /// None: all namespaces.
    pub namespace: Option<&'a str>,
    /// The names of the objects.
    pub names: NameFilter<'a>,
    /// The `spec.nodeName` of pods, never empty.
    pub node: Option<&'a str>,
}

/// A set of object names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameFilter<'a> {
    /// Every name.
    All,
    /// One name.
    Exact(&'a str),
    /// Every name with this prefix. The objects of one CRD share a prefix.
    Prefix(&'a str),
}

/// A reference to a stored object. It is cheap to clone, and does not keep the rest of the state alive.
#[derive(Clone, Debug)]
pub struct StoredObject {
    pub(crate) key: ObjectKey,
    record: Record,
}

/// Pods that name a node in their spec and are not bound yet, by node. The index of bound pods lacks them.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RequestedNodes(OrdSet<(SmolStr, ObjectKey)>);

impl<'a> Scope<'a> {
    /// All objects of a kind in one namespace, or in all.
    pub fn all(kind: Kind, namespace: Option<&'a str>) -> Self {
        Self {
            kind,
            namespace,
            names: NameFilter::All,
            node: None,
        }
    }

    pub(crate) fn contains(&self, key: &ObjectKey) -> bool {
        let is_named = match self.names {
            NameFilter::All => true,
            NameFilter::Exact(name) => key.name() == name,
            NameFilter::Prefix(prefix) => key.name().starts_with(prefix),
        };
        is_named && self.covers_namespace(key)
    }

    fn covers_namespace(&self, key: &ObjectKey) -> bool {
        let namespace = self.namespace.filter(|_| self.kind.namespaced());
        key.kind == self.kind && namespace.is_none_or(|namespace| key.namespace() == namespace)
    }

    fn first_name(&self) -> &'a str {
        match self.names {
            NameFilter::All => "",
            NameFilter::Exact(name) | NameFilter::Prefix(name) => name,
        }
    }

    fn start(&self, after: Option<&Key>) -> Bound<ObjectKey> {
        let first = ObjectKey::new(self.kind, self.namespace.unwrap_or_default(), self.first_name());
        let after = after.map(|after| ObjectKey::new(self.kind, &after.namespace, &after.name));
        let after = after.filter(|after| *after >= first);
        after.map_or(Bound::Included(first), Bound::Excluded)
    }
}

impl State {
    /// Returns a reference to the object with this key.
    pub fn stored(&self, key: &Key) -> Option<StoredObject> {
        self.stored_at(&ObjectKey::from_proto(key)?)
    }

    /// Returns the objects in a scope whose keys follow `after`, ordered by namespace and name. The cost is proportional to their number,
    /// plus one search for each namespace if the scope restricts the names but not the namespace.
    pub fn select<'a>(
        &'a self,
        scope: Scope<'a>,
        after: Option<&Key>,
    ) -> Box<dyn Iterator<Item = StoredObject> + 'a> {
        let start = scope.start(after);
        match scope.node {
            Some(node) => Box::new(self.select_on_node(scope, node, start)),
            None => Box::new(self.select_by_name(scope, start).fuse()),
        }
    }

    fn stored_at(&self, key: &ObjectKey) -> Option<StoredObject> {
        Some(StoredObject {
            record: self.records.get(key)?.clone(),
            key: key.clone(),
        })
    }

    fn select_by_name<'a>(
        &'a self,
        scope: Scope<'a>,
        start: Bound<ObjectKey>,
    ) -> impl Iterator<Item = StoredObject> + 'a {
        let mut records = self.records.range((start, Bound::Unbounded));
        std::iter::from_fn(move || {
            loop {
                let (key, record) = records.next().filter(|(key, _)| scope.covers_namespace(key))?;
                if scope.contains(key) {
                    let (key, record) = (key.clone(), record.clone());
                    return Some(StoredObject { key, record });
                }
                let next = match key.name() < scope.first_name() {
                    true => ObjectKey::new(scope.kind, key.namespace(), scope.first_name()),
                    false if !scope.kind.namespaced() => return None,
                    // This key sorts after all keys of the namespace and before those of the next namespace.
                    false => ObjectKey::new(scope.kind, &format!("{}\u{1}", key.namespace()), ""),
                };
                records = self.records.range((Bound::Included(next), Bound::Unbounded));
            }
        })
    }

    fn select_on_node<'a>(
        &'a self,
        scope: Scope<'a>,
        node: &'a str,
        start: Bound<ObjectKey>,
    ) -> impl Iterator<Item = StoredObject> + 'a {
        let first = (SmolStr::new(node), ObjectKey::new(Kind::Pod, "", ""));
        let requested = self
            .indices
            .requested_nodes
            .0
            .range((Bound::Included(first), Bound::Unbounded));
        let requested = requested
            .take_while(move |(name, _)| name == node)
            .map(|(_, key)| key);
        let keys = self.pod_records_on(node).map(|(key, _)| key).chain(requested);
        let range = (start, Bound::<ObjectKey>::Unbounded);
        let mut keys = Vec::from_iter(keys.filter(|key| range.contains(*key) && scope.contains(key)));
        keys.sort();
        keys.into_iter().filter_map(|key| self.stored_at(key))
    }
}

impl StoredObject {
    /// Returns the key of the object.
    pub fn key(&self) -> Key {
        self.key.to_proto()
    }

    /// Returns the labels of the object.
    pub fn labels(&self) -> Cow<'_, BTreeMap<String, String>> {
        self.record.labels(&self.key)
    }

    /// Returns the object. Only a pod has to be assembled, from its template.
    pub fn object(&self) -> Cow<'_, Object> {
        match &self.record {
            Record::Pod(_) => Cow::Owned(self.record.object(&self.key)),
            Record::Whole(object) => Cow::Borrowed(object),
        }
    }

    /// Returns the approximate size of the encoded object.
    pub fn encoded_bytes(&self) -> usize {
        match &self.record {
            Record::Pod(pod) => pod.bytes(),
            Record::Whole(object) => object.encoded_len(),
        }
    }

    /// Returns a field of a pod if it is available without assembling the pod.
    pub fn pod_field(&self, path: &[&str]) -> Option<Cow<'_, str>> {
        let pod = self.record.pod()?;
        Some(match path {
            ["metadata", "name"] => self.key.name().into(),
            ["metadata", "namespace"] => self.key.namespace().into(),
            ["metadata", "uid"] => Cow::Borrowed(&*pod.uid),
            ["spec", "nodeName"] => requested_node(pod).unwrap_or(&pod.node).into(),
            ["status", "phase"] => pod.status.decoded().phase.into(),
            _ => return None,
        })
    }
}

impl RequestedNodes {
    /// Updates the index after an object was created, changed or deleted.
    pub(crate) fn update(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        let [old, new] = [old, new].map(|record| requested_node(record?.pod()?));
        if old == new {
            return;
        }
        if let Some(node) = old {
            self.0.remove(&(SmolStr::new(node), key.clone()));
        }
        if let Some(node) = new {
            self.0.insert((SmolStr::new(node), key.clone()));
        }
    }
}

/// Returns the node that an unbound pod names in its spec.
fn requested_node(pod: &PodRecord) -> Option<&str> {
    let node = pod.template.spec()?.node_name.as_str();
    (!pod.is_bound() && !node.is_empty()).then_some(node)
}

//! Indices that keep finished pods apart. A Job leaves thousands of them behind, and the work for a running pod must not visit them.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};

use crate::key::ObjectKey;
use crate::record::{PodRecord, Record};
use crate::store::State;

/// The desired revision of each pod on one node, by uid. Creating and comparing these costs nothing per unchanged finished pod.
#[derive(Clone, Debug, Default)]
pub struct PodVersions {
    unfinished: BTreeMap<Arc<str>, u64>,
    /// Shares its tree with the state, so a comparison skips the subtrees that did not change.
    finished: OrdMap<Arc<str>, u64>,
}

impl PodVersions {
    /// Returns the pods that differ from `before`, by uid, with their desired revision; `None` for a pod that left the node.
    pub fn changes_since<'a>(&'a self, before: &'a PodVersions) -> BTreeMap<&'a str, Option<u64>> {
        let finished = before.finished.diff(&self.finished).map(|item| match item {
            DiffItem::Add(uid, _) | DiffItem::Remove(uid, _) | DiffItem::Update { new: (uid, _), .. } => uid,
        });
        let candidates = finished
            .chain(before.unfinished.keys())
            .chain(self.unfinished.keys());
        candidates
            .map(|uid| (uid.as_ref(), self.get(uid)))
            .filter(|(uid, version)| before.get(uid) != *version)
            .collect()
    }

    fn get(&self, uid: &str) -> Option<u64> {
        self.unfinished
            .get(uid)
            .or_else(|| self.finished.get(uid))
            .copied()
    }
}

impl State {
    /// Returns the versions of the pods that are bound to a node.
    pub fn pod_versions(&self, node: &str) -> PodVersions {
        let Some(node_pods) = self.by_node.get(node) else {
            return PodVersions::default();
        };
        let unfinished = self.unfinished_pods_on(node);
        PodVersions {
            unfinished: unfinished
                .map(|(_, pod)| (pod.uid.clone(), pod.desired_revision))
                .collect(),
            finished: node_pods.finished_versions.clone(),
        }
    }

    /// Whether the pod with this uid is bound to the node.
    pub fn is_bound_to(&self, uid: &str, node: &str) -> bool {
        let pod = self.by_uid.get(uid).and_then(|key| self.records.get(key)?.pod());
        pod.is_some_and(|pod| pod.is_bound() && pod.node == node)
    }

    /// Returns the dependents of an owner, except finished pods.
    pub fn owned_unfinished<'a>(
        &'a self,
        uid: &str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Record)> + use<'a> {
        let keys = self
            .by_owner
            .get(uid)
            .into_iter()
            .flat_map(|keys| &keys.unfinished);
        self.records_of(keys)
    }

    /// Returns the pods that are bound to a node and have not finished.
    pub fn unfinished_pods_on<'a>(
        &'a self,
        node: &str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Arc<PodRecord>)> + use<'a> {
        let node_pods = self.by_node.get(node).into_iter();
        let keys = node_pods.flat_map(|node_pods| &node_pods.pods.unfinished);
        keys.filter_map(|key| Some((key, self.records.get(key)?.pod()?)))
    }
}

/// Whether an object is a pod in phase `Succeeded` or `Failed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Unfinished,
    Finished,
}

impl Phase {
    pub(super) fn from_pod(pod: Option<&Arc<PodRecord>>) -> Phase {
        match pod.is_some_and(|pod| pod.status.finished) {
            true => Phase::Finished,
            false => Phase::Unfinished,
        }
    }
}

/// A set of keys in which the finished pods can be skipped.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct KeysByPhase {
    unfinished: OrdSet<ObjectKey>,
    finished: OrdSet<ObjectKey>,
}

impl KeysByPhase {
    /// Returns all keys in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &ObjectKey> {
        let (mut unfinished, mut finished) =
            (self.unfinished.iter().peekable(), self.finished.iter().peekable());
        std::iter::from_fn(move || match (unfinished.peek(), finished.peek()) {
            (Some(one), Some(other)) if other < one => finished.next(),
            (Some(_), _) => unfinished.next(),
            (None, _) => finished.next(),
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unfinished.is_empty() && self.finished.is_empty()
    }

    pub(super) fn insert(&mut self, key: &ObjectKey, phase: Phase) {
        self.set_for(phase).insert(key.clone());
    }

    pub(super) fn remove(&mut self, key: &ObjectKey, phase: Phase) {
        self.set_for(phase).remove(key);
    }

    fn set_for(&mut self, phase: Phase) -> &mut OrdSet<ObjectKey> {
        match phase {
            Phase::Unfinished => &mut self.unfinished,
            Phase::Finished => &mut self.finished,
        }
    }
}

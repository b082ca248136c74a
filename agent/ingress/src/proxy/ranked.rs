//! A persistent map in which several Ingresses may set the same key. The oldest Ingress wins. Pure.

use std::sync::Arc;

use imbl::OrdMap;
use proto::v1::Ingress;

/// Creation time, namespace and name of an Ingress.
type Age = (Option<(i64, i32)>, String, String);

/// Orders the values of a key: by the age of the Ingress, then by the position within the Ingress.
type Rank = (Arc<Age>, usize);

/// Maps each key to the values that Ingresses set for it, ordered by rank. A clone shares its memory with the original.
#[derive(Clone, Debug)]
pub(super) struct RankedMap<T>(OrdMap<Vec<u8>, OrdMap<Rank, T>>);

/// The insertion or removal of one Ingress. A removal must repeat the calls of the insertion in the same order.
#[derive(Debug)]
pub(super) struct IngressEdit {
    operation: Operation,
    age: Arc<Age>,
    position: usize,
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    Insert,
    Remove,
}

impl<T: Clone> RankedMap<T> {
    /// Inserts or removes the value that the Ingress of `edit` sets for `key`.
    pub(super) fn edit(&mut self, edit: &mut IngressEdit, key: Vec<u8>, value: T) {
        edit.position += 1;
        let rank = (edit.age.clone(), edit.position);
        match edit.operation {
            Operation::Insert => drop(self.0.entry(key).or_default().insert(rank, value)),
            Operation::Remove => {
                let Some(values) = self.0.get_mut(&key) else {
                    return;
                };
                values.remove(&rank);
                if values.is_empty() {
                    self.0.remove(&key);
                }
            }
        }
    }

    /// Returns the value of the oldest Ingress.
    pub(super) fn first(&self, key: &[u8]) -> Option<&T> {
        self.0.get(key)?.get_min().map(|(_, value)| value)
    }

    /// Returns all values, that of the oldest Ingress first.
    pub(super) fn all<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.0.get(key).into_iter().flat_map(|values| values.values())
    }
}

impl<T> Default for RankedMap<T> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl IngressEdit {
    pub(super) fn insert(ingress: &Ingress) -> Self {
        Self::new(Operation::Insert, ingress)
    }

    pub(super) fn remove(ingress: &Ingress) -> Self {
        Self::new(Operation::Remove, ingress)
    }

    fn new(operation: Operation, ingress: &Ingress) -> Self {
        let age = ingress.metadata.as_ref().map(|meta| {
            let created = meta.creation_timestamp.map(|time| (time.seconds, time.nanos));
            (created, meta.namespace.clone(), meta.name.clone())
        });
        Self {
            operation,
            age: Arc::new(age.unwrap_or_default()),
            position: 0,
        }
    }
}

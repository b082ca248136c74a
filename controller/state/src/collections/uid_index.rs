//! The index from uids to object keys.
//!
//! Uids are random, so each insertion touches a part of the tree that is not in the CPU cache. The tree therefore stores only a uid's first
//! bytes and a pointer: a search reads, and an insertion moves, a fifth of the memory.

use std::ops::Deref;
use std::sync::Arc;

use crate::collections::string_map::StringMap;
use crate::key::ObjectKey;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct UidIndex(StringMap<(), Entry>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry(Arc<(Arc<str>, ObjectKey)>);

impl Deref for Entry {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0.0
    }
}

impl UidIndex {
    pub(crate) fn get(&self, uid: &str) -> Option<&ObjectKey> {
        self.0.key(uid).map(|entry| &entry.0.1)
    }

    pub(crate) fn contains_key(&self, uid: &str) -> bool {
        self.0.contains_key(uid)
    }

    /// The uid must not be in the index.
    pub(crate) fn insert(&mut self, uid: Arc<str>, key: ObjectKey) {
        self.0.insert(Entry(Arc::new((uid, key))), ());
    }

    /// Removes an entry and returns its stored uid.
    pub(crate) fn remove(&mut self, uid: &str) -> Option<Arc<str>> {
        self.0.remove(uid).map(|entry| entry.0.0.clone())
    }
}

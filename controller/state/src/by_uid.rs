//! Where each object is, by its uid.
//!
//! Uids are scattered, so each new pod is put into a part of this tree that no cache has. The tree has nothing but their first bytes and
//! a pointer: a search reads a fifth of the memory, and an insertion moves as little.

use std::ops::Deref;
use std::sync::Arc;

use crate::by_text::ByText;
use crate::key::ObjectKey;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ByUid(ByText<(), Entry>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry(Arc<(Arc<str>, ObjectKey)>);

impl Deref for Entry {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0.0
    }
}

impl ByUid {
    pub(crate) fn get(&self, uid: &str) -> Option<&ObjectKey> {
        self.0.key(uid).map(|entry| &entry.0.1)
    }

    pub(crate) fn contains_key(&self, uid: &str) -> bool {
        self.0.contains_key(uid)
    }

    /// Of a uid that is not in here.
    pub(crate) fn insert(&mut self, uid: Arc<str>, key: ObjectKey) {
        self.0.insert(Entry(Arc::new((uid, key))), ());
    }

    /// The uid as it was stored.
    pub(crate) fn remove(&mut self, uid: &str) -> Option<Arc<str>> {
        self.0.remove(uid).map(|entry| entry.0.0.clone())
    }
}

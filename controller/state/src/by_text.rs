//! An ordered map keyed by uids or names.
//!
//! A search among strings follows a pointer at each step, which costs about a dozen cache misses among 150,000 keys. So the tree stores
//! the first bytes of each key inline, and reads the string only when those are equal.

use std::cmp::Ordering;
use std::ops::Deref;
use std::sync::Arc;

use equivalent::{Comparable, Equivalent};
use imbl::OrdMap;
use smol_str::SmolStr;

/// `T` is the string type of the keys.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ByText<V, T: Ord + Clone = Arc<str>>(OrdMap<Stored<T>, V>);

/// Node names share prefixes, and most are short enough to be stored inline.
pub(crate) type ByNode<V> = ByText<V, SmolStr>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Stored<T>(u64, T);

struct Sought<'a>(u64, &'a str);

/// Returns the first eight bytes as a number that sorts like the string.
fn head(text: &str) -> u64 {
    let (mut bytes, len) = ([0; 8], text.len().min(8));
    bytes[..len].copy_from_slice(&text.as_bytes()[..len]);
    u64::from_be_bytes(bytes)
}

fn sought(text: &str) -> Sought<'_> {
    Sought(head(text), text)
}

impl<T: Deref<Target = str>> Equivalent<Stored<T>> for Sought<'_> {
    fn equivalent(&self, key: &Stored<T>) -> bool {
        self.compare(key).is_eq()
    }
}

impl<T: Deref<Target = str>> Comparable<Stored<T>> for Sought<'_> {
    fn compare(&self, key: &Stored<T>) -> Ordering {
        self.0.cmp(&key.0).then_with(|| self.1.cmp(&key.1))
    }
}

impl<V, T: Ord + Clone> Default for ByText<V, T> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl<V: Clone, T: Ord + Clone + Deref<Target = str>> ByText<V, T> {
    pub(crate) fn get(&self, text: &str) -> Option<&V> {
        self.0.get(&sought(text))
    }

    /// Returns the stored key.
    pub(crate) fn key(&self, text: &str) -> Option<&T> {
        self.0.get_key_value(&sought(text)).map(|(key, _)| &key.1)
    }

    pub(crate) fn get_mut(&mut self, text: &str) -> Option<&mut V> {
        self.0.get_mut(&sought(text))
    }

    pub(crate) fn contains_key(&self, text: &str) -> bool {
        self.get(text).is_some()
    }

    pub(crate) fn insert(&mut self, text: T, value: V) {
        self.0.insert(Stored(head(&text), text), value);
    }

    /// Removes an entry and returns its stored key.
    pub(crate) fn remove(&mut self, text: &str) -> Option<T> {
        self.0.remove_with_key(&sought(text)).map(|(key, _)| key.1)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &T> {
        self.0.keys().map(|key| &key.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_in_their_own_order_and_told_apart_behind_their_heads() {
        let texts = [
            "",
            "a",
            "a\0",
            "node-100",
            "node-1000",
            "node-1001",
            "node-2",
            "ü",
        ];
        let mut map: ByText<usize> = ByText::default();
        for (place, text) in texts.iter().enumerate().rev() {
            map.insert((*text).into(), place);
        }
        assert!(map.keys().map(AsRef::as_ref).eq(texts));
        for (place, text) in texts.iter().enumerate() {
            assert_eq!(map.get(text), Some(&place));
            assert_eq!(map.remove(text).as_deref(), Some(*text));
            assert!(!map.contains_key(text));
        }
    }
}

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
pub(crate) struct StringMap<V, T: Ord + Clone = Arc<str>>(OrdMap<PrefixedKey<T>, V>);

/// Node names share prefixes, and most are short enough to be stored inline.
pub(crate) type NodeNameMap<V> = StringMap<V, SmolStr>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PrefixedKey<T>(u64, T);

struct LookupKey<'a>(u64, &'a str);

/// Returns the first eight bytes as a number that sorts like the string.
fn prefix_of(text: &str) -> u64 {
    let (mut bytes, len) = ([0; 8], text.len().min(8));
    bytes[..len].copy_from_slice(&text.as_bytes()[..len]);
    u64::from_be_bytes(bytes)
}

fn lookup_key(text: &str) -> LookupKey<'_> {
    LookupKey(prefix_of(text), text)
}

impl<T: Deref<Target = str>> Equivalent<PrefixedKey<T>> for LookupKey<'_> {
    fn equivalent(&self, key: &PrefixedKey<T>) -> bool {
        self.compare(key).is_eq()
    }
}

impl<T: Deref<Target = str>> Comparable<PrefixedKey<T>> for LookupKey<'_> {
    fn compare(&self, key: &PrefixedKey<T>) -> Ordering {
        self.0.cmp(&key.0).then_with(|| self.1.cmp(&key.1))
    }
}

impl<V, T: Ord + Clone> Default for StringMap<V, T> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl<V: Clone, T: Ord + Clone + Deref<Target = str>> StringMap<V, T> {
    pub(crate) fn get(&self, text: &str) -> Option<&V> {
        self.0.get(&lookup_key(text))
    }

    /// Returns the stored key.
    pub(crate) fn key(&self, text: &str) -> Option<&T> {
        self.0.get_key_value(&lookup_key(text)).map(|(key, _)| &key.1)
    }

    pub(crate) fn get_mut(&mut self, text: &str) -> Option<&mut V> {
        self.0.get_mut(&lookup_key(text))
    }

    pub(crate) fn contains_key(&self, text: &str) -> bool {
        self.get(text).is_some()
    }

    pub(crate) fn insert(&mut self, text: T, value: V) {
        self.0.insert(PrefixedKey(prefix_of(&text), text), value);
    }

    /// Removes an entry and returns its stored key.
    pub(crate) fn remove(&mut self, text: &str) -> Option<T> {
        self.0.remove_with_key(&lookup_key(text)).map(|(key, _)| key.1)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &T> {
        self.0.keys().map(|key| &key.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_as_strings_and_may_share_a_prefix() {
        let keys = [
            "",
            "a",
            "a\0",
            "node-100",
            "node-1000",
            "node-1001",
            "node-2",
            "ü",
        ];
        let mut map: StringMap<usize> = StringMap::default();
        for (position, text) in keys.iter().enumerate().rev() {
            map.insert((*text).into(), position);
        }
        assert!(map.keys().map(AsRef::as_ref).eq(keys));
        for (position, text) in keys.iter().enumerate() {
            assert_eq!(map.get(text), Some(&position));
            assert_eq!(map.remove(text).as_deref(), Some(*text));
            assert!(!map.contains_key(text));
        }
    }
}

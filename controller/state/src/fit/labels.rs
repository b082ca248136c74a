//! A node's labels in one allocation.
//!
//! Affinity and spread constraints read a label or two of every candidate node. A lookup in the Node's own map follows a pointer per key,
//! and with thousands of nodes each of those misses the CPU cache.

use std::collections::BTreeMap;

/// The concatenated keys and values, with the end offset of each.
#[derive(Debug, PartialEq)]
pub(super) struct PackedLabels {
    text: String,
    ends: Vec<(usize, usize)>,
}

impl PackedLabels {
    pub(super) fn new(labels: &BTreeMap<String, String>) -> PackedLabels {
        let mut text = String::with_capacity(labels.iter().map(|(key, value)| key.len() + value.len()).sum());
        let mut push = |part: &str| {
            text.push_str(part);
            text.len()
        };
        let ends = labels.iter().map(|(key, value)| (push(key), push(value)));
        let ends = ends.collect();
        PackedLabels { text, ends }
    }

    #[inline]
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        let mut from = 0;
        for &(value, end) in &self.ends {
            if self.text.as_bytes()[from..value] == *key.as_bytes() {
                return Some(&self.text[value..end]);
            }
            from = end;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn lookup_matches_btree_map(map in prop::collection::btree_map("[aü]{0,2}", "[aü]{0,2}", 0..5), key in "[aü]{0,3}") {
            let labels = PackedLabels::new(&map);
            prop_assert_eq!(labels.get(&key), map.get(&key).map(String::as_str));
        }
    }
}

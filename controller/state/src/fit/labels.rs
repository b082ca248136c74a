//! The labels of a node in one piece of memory.
//!
//! Affinity and spread ask each node that they look at for a label or two. In the node's own map that is a pointer to follow for each key
//! on the way, and no cache has those of thousands of nodes.

use std::collections::BTreeMap;

/// Keys and values, one behind the other, with where each of them ends.
#[derive(Debug, PartialEq)]
pub(super) struct Labels {
    text: String,
    ends: Vec<(usize, usize)>,
}

impl Labels {
    pub(super) fn of(labels: &BTreeMap<String, String>) -> Labels {
        let mut text = String::with_capacity(labels.iter().map(|(key, value)| key.len() + value.len()).sum());
        let mut push = |part: &str| {
            text.push_str(part);
            text.len()
        };
        let ends = labels.iter().map(|(key, value)| (push(key), push(value)));
        let ends = ends.collect();
        Labels { text, ends }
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
        fn they_are_those_of_the_map(map in prop::collection::btree_map("[aü]{0,2}", "[aü]{0,2}", 0..5), key in "[aü]{0,3}") {
            let labels = Labels::of(&map);
            prop_assert_eq!(labels.get(&key), map.get(&key).map(String::as_str));
        }
    }
}

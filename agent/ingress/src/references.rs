//! Reference counts for the objects that Ingresses name.

use std::collections::BTreeMap;

/// The number of references to each key.
#[derive(Debug, Default)]
pub(super) struct References(BTreeMap<String, usize>);

impl References {
    pub(super) fn add(&mut self, key: &str) {
        *self.0.entry(key.to_owned()).or_default() += 1;
    }

    pub(super) fn remove(&mut self, key: &str) {
        match self.0.get_mut(key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.0.remove(key)),
        }
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }
}

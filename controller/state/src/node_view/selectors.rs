//! An index that finds the Services that select a pod.

use std::collections::BTreeMap;

use imbl::{OrdMap, OrdSet};
use proto::v1::Service;

use crate::key::ObjectKey;

/// Label keys, or their values in the same order.
type Strings = Vec<String>;

/// Services by namespace, selector keys and selector values. A selector has only exact values, so each distinct set of keys needs one
/// lookup, and most namespaces have only a few such sets.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SelectorIndex {
    namespaces: OrdMap<String, OrdMap<Strings, OrdMap<Strings, OrdSet<ObjectKey>>>>,
}

impl SelectorIndex {
    /// Updates the index after a Service was created, changed or removed.
    pub(crate) fn update(&mut self, key: &ObjectKey, old: Option<&Service>, new: Option<&Service>) {
        let (old, new) = (old.and_then(selector), new.and_then(selector));
        if old == new {
            return;
        }
        if let Some(selector) = old {
            self.remove(key, selector);
        }
        if let Some(selector) = new {
            let (keys, values) = split(selector);
            let namespace = self.namespaces.entry(key.namespace().to_owned()).or_default();
            let same = namespace.entry(keys).or_default().entry(values).or_default();
            same.insert(key.clone());
        }
    }

    fn remove(&mut self, key: &ObjectKey, selector: &BTreeMap<String, String>) {
        let (keys, values) = split(selector);
        let Some(namespace) = self.namespaces.get_mut(key.namespace()) else {
            return;
        };
        if let Some(alike) = namespace.get_mut(&keys) {
            if let Some(same) = alike.get_mut(&values) {
                same.remove(key);
                if same.is_empty() {
                    alike.remove(&values);
                }
            }
            if alike.is_empty() {
                namespace.remove(&keys);
            }
        }
        if namespace.is_empty() {
            self.namespaces.remove(key.namespace());
        }
    }

    /// Returns the Services of a namespace that select a pod with these labels.
    pub(crate) fn matching<'a>(
        &'a self,
        namespace: &str,
        labels: &'a BTreeMap<String, String>,
    ) -> impl Iterator<Item = &'a ObjectKey> {
        let alike = self.namespaces.get(namespace).into_iter().flatten();
        let same = alike.filter_map(|(keys, by_values)| {
            let values: Option<Strings> = keys.iter().map(|key| labels.get(key).cloned()).collect();
            by_values.get(&values?)
        });
        same.flatten()
    }
}

/// Returns a Service's selector; `None` if it is empty.
fn selector(service: &Service) -> Option<&BTreeMap<String, String>> {
    let selector = &service.spec.as_ref()?.selector;
    (!selector.is_empty()).then_some(selector)
}

fn split(selector: &BTreeMap<String, String>) -> (Strings, Strings) {
    (
        selector.keys().cloned().collect(),
        selector.values().cloned().collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::Kind;
    use proptest::prelude::*;
    use proto::v1::ServiceSpec;

    /// Generates labels from a small alphabet, so that selectors often match.
    fn labels() -> impl Strategy<Value = BTreeMap<String, String>> {
        proptest::collection::btree_map("[a-c]", "[xy]", 0..4)
    }

    fn service(selector: &BTreeMap<String, String>) -> Service {
        let spec = ServiceSpec {
            selector: selector.clone(),
            ..Default::default()
        };
        Service {
            spec: Some(spec),
            ..Default::default()
        }
    }

    proptest! {
        #[test]
        fn index_finds_exactly_the_matching_services(
            steps in proptest::collection::vec((0..6_usize, proptest::option::of(labels())), 0..20),
            pod in labels(),
        ) {
            let mut selectors = SelectorIndex::default();
            let mut there: BTreeMap<usize, Service> = BTreeMap::new();
            let key = |number: usize| ObjectKey::new(Kind::Service, "a", &number.to_string());
            for (number, selector) in steps {
                let new = selector.as_ref().map(service);
                selectors.update(&key(number), there.get(&number), new.as_ref());
                match new {
                    Some(new) => there.insert(number, new),
                    None => there.remove(&number),
                };
            }
            let meant = |service: &Service| {
                let selector = &service.spec.as_ref().unwrap().selector;
                !selector.is_empty() && selector.iter().all(|(key, value)| pod.get(key) == Some(value))
            };
            let wanted: OrdSet<ObjectKey> =
                there.iter().filter(|(_, service)| meant(service)).map(|(number, _)| key(*number)).collect();
            let found: OrdSet<ObjectKey> = selectors.matching("a", &pod).cloned().collect();
            prop_assert_eq!(found, wanted);
            prop_assert_eq!(selectors.matching("b", &pod).count(), 0);
            for (number, service) in &there {
                selectors.update(&key(*number), Some(service), None);
            }
            prop_assert_eq!(selectors, SelectorIndex::default());
        }
    }
}

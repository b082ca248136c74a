//! The keys of the Services and Secrets that Ingresses reference, and their reference counts.

use std::collections::BTreeMap;

use model::kinds::ingress::{backends, certificates};
use proto::v1::{Ingress, ObjectMeta};

/// The number of references to each key.
#[derive(Debug, Default)]
pub struct References(BTreeMap<String, usize>);

impl References {
    /// Counts one more reference to `key`.
    pub fn add(&mut self, key: &str) {
        *self.0.entry(key.to_owned()).or_default() += 1;
    }

    /// Counts one reference less, and forgets `key` with its last reference.
    pub fn remove(&mut self, key: &str) {
        match self.0.get_mut(key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.0.remove(key)),
        }
    }

    /// Returns whether `key` has at least one reference.
    pub fn contains(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }
}

/// Returns the key of a Service's item.
pub fn service_key(namespace: &str, name: &str) -> String {
    format!("Service/{namespace}/{name}")
}

/// Returns NAMESPACE/NAME of each Secret that an Ingress references, once per reference.
pub fn secret_keys(ingress: &Ingress) -> impl Iterator<Item = String> {
    let entries = ingress.spec.iter().flat_map(certificates);
    entries.map(|(name, _)| format!("{}/{name}", namespace(ingress)))
}

/// Returns the key of each Service that an Ingress references, once per reference.
pub fn backend_keys(ingress: &Ingress) -> impl Iterator<Item = String> {
    let all = ingress.spec.iter().flat_map(backends);
    all.map(|backend| service_key(namespace(ingress), &backend.name))
}

/// Returns the key of a Secret: NAMESPACE/NAME.
pub(crate) fn secret_key(meta: Option<&ObjectMeta>) -> String {
    meta.map(|meta| format!("{}/{}", meta.namespace, meta.name))
        .unwrap_or_default()
}

fn namespace(ingress: &Ingress) -> &str {
    ingress.metadata.as_ref().map_or("", |meta| &meta.namespace)
}

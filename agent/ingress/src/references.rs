//! The keys of the Services and Secrets that Ingresses, Gateways and routes reference, and their reference counts.

use std::collections::BTreeMap;

use model::kinds::ingress::support::served_spec;
use model::kinds::ingress::{backends, certificates, nginx};
use model::object;
use proto::v1::{Ingress, ObjectMeta};
use rpc::v1::RouteBackend;
use rpc::v1::item::Item;

/// The start of the name of an implied Service. No real Service can have such a name.
const AUTH_SERVICE: &str = "(auth)";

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

/// Returns the key of the ExternalName Service that an `auth-url` with this host implies.
pub fn auth_service_key(namespace: &str, host: &str) -> String {
    service_key(namespace, &format!("{AUTH_SERVICE}{host}"))
}

/// Returns the namespace and the host in a result of [`auth_service_key`].
pub fn parse_auth_service_key(key: &str) -> Option<(&str, &str)> {
    let (namespace, name) = key.strip_prefix("Service/")?.split_once('/')?;
    Some((namespace, name.strip_prefix(AUTH_SERVICE)?))
}

/// Returns NAMESPACE/NAME of each Secret that an item references, once per reference.
pub fn secret_keys(item: &Item) -> Vec<String> {
    if let Item::Gateway(gateway) = item {
        let listeners = gateway.listeners.iter();
        return listeners
            .flat_map(|listener| &listener.certificates)
            .cloned()
            .collect();
    }
    let Some((namespace, ingress)) = ingress(item) else {
        return Vec::new();
    };
    let spec = served_spec(ingress);
    let names = spec
        .as_deref()
        .into_iter()
        .flat_map(certificates)
        .map(|(name, _)| name);
    let names = names.chain(nginx::password_secret(ingress));
    names.map(|name| format!("{namespace}/{name}")).collect()
}

/// Returns the key of each Service that an item references, once per reference.
pub fn backend_keys(item: &Item) -> Vec<String> {
    if let Item::Route(route) = item {
        let all = route.rules.iter().flat_map(|rule| &rule.backends);
        return all.filter_map(route_backend_key).collect();
    }
    let Some((namespace, ingress)) = ingress(item) else {
        return Vec::new();
    };
    let spec = served_spec(ingress);
    let named = spec.as_deref().into_iter().flat_map(backends);
    let implied = nginx::auth_host(ingress).map(|host| auth_service_key(namespace, &host));
    named
        .map(|backend| service_key(namespace, &backend.name))
        .chain(implied)
        .collect()
}

/// Returns the key of a backend's Service, or `None` if the controller has rejected the reference.
pub(crate) fn route_backend_key(backend: &RouteBackend) -> Option<String> {
    let (namespace, name) = backend.service.split_once('/')?;
    Some(service_key(namespace, name))
}

/// Returns the key of a Secret: NAMESPACE/NAME.
pub(crate) fn secret_key(meta: Option<&ObjectMeta>) -> String {
    meta.map(|meta| format!("{}/{}", meta.namespace, meta.name))
        .unwrap_or_default()
}

/// Returns the Ingress of an item, with its namespace.
fn ingress(item: &Item) -> Option<(&str, &Ingress)> {
    let Item::Object(object) = item else { return None };
    let ingress = object::of::<Ingress>(object)?;
    Some((&ingress.metadata.as_ref()?.namespace, ingress))
}

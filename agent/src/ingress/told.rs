//! What the process that serves Ingresses has to hear: the difference between what it was told and what there is. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::kinds::ingress::backends;
use proto::v1::object::Object as Any;
use proto::v1::{Ingress, Object, Secret};
use rpc::v1::{Desired, Item, ServiceView, item};

use crate::objects::Services;

/// What it was told.
#[derive(Debug, Default)]
pub(super) struct Told {
    begun: bool,
    ingresses: BTreeMap<String, Arc<Ingress>>,
    /// Those that Ingresses lead to.
    services: BTreeMap<String, Arc<ServiceView>>,
    /// As [`Services::certificates`].
    certificates: BTreeMap<String, Option<Arc<Secret>>>,
}

impl Told {
    /// None: it knows everything. The first difference is complete, but for certificates: it may have some that this agent has not heard
    /// of yet.
    pub(super) fn difference(&mut self, now: &Services) -> Option<Desired> {
        let mut message = Desired {
            items_complete: !std::mem::replace(&mut self.begun, true),
            ..Desired::default()
        };
        let mut services = BTreeMap::new();
        let mut certificates = BTreeMap::new();
        for ingress in now.ingresses.values() {
            let namespace = ingress.metadata.as_ref().map_or("", |meta| &meta.namespace);
            for backend in ingress.spec.iter().flat_map(backends) {
                let key = service_key(namespace, &backend.name);
                if let Some(service) = now.by_key.get(&key) {
                    services.insert(key, service.clone());
                }
            }
        }
        for key in now.secrets() {
            if let Some(secret) = now.certificates.get(&key) {
                certificates.insert(key, secret.clone());
            }
        }
        news(&mut message, &self.ingresses, &now.ingresses, |ingress| {
            item::Item::Object(Box::new(Object {
                object: Some(Any::Ingress(Box::new(ingress.clone()))),
            }))
        });
        news(&mut message, &self.services, &services, |service| {
            item::Item::Service(service.clone())
        });
        for (key, secret) in &certificates {
            match secret {
                _ if self.certificates.get(key) == Some(secret) => {}
                Some(secret) => message.secrets.push(secret.as_ref().clone()),
                None => message.removed_secrets.push(key.clone()),
            }
        }
        self.ingresses.clone_from(&now.ingresses);
        self.services = services;
        self.certificates = certificates;
        let is_news = message.items_complete
            || !(message.items.is_empty() && message.removed_items.is_empty())
            || !(message.secrets.is_empty() && message.removed_secrets.is_empty());
        is_news.then_some(message)
    }
}

/// The key of a Service's item.
pub(super) fn service_key(namespace: &str, name: &str) -> String {
    format!("Service/{namespace}/{name}")
}

fn news<T: PartialEq>(
    message: &mut Desired,
    before: &BTreeMap<String, Arc<T>>,
    now: &BTreeMap<String, Arc<T>>,
    item: fn(&T) -> item::Item,
) {
    for (key, value) in now {
        let known = before.get(key);
        if !known.is_some_and(|known| Arc::ptr_eq(known, value) || known == value) {
            message.items.push(Item {
                key: key.clone(),
                item: Some(item(value)),
                ..Item::default()
            });
        }
    }
    let gone = before.keys().filter(|key| !now.contains_key(*key));
    message.removed_items.extend(gone.cloned());
}

#[cfg(test)]
mod tests {
    use super::super::proxy::table_test::{ingress, secret};
    use super::*;

    #[test]
    fn only_services_and_certificates_that_ingresses_name_are_told_and_each_once() {
        let service = |name: &str| {
            let view = ServiceView {
                name: name.to_owned(),
                ..ServiceView::default()
            };
            (service_key("default", name), Arc::new(view))
        };
        let web = Arc::new(ingress("web", "a.example.com", "/", "web"));
        let mut now = Services {
            revision: 1,
            by_key: [service("web"), service("other")].into_iter().collect(),
            ingresses: [("Ingress/default/web".to_owned(), web)].into(),
            certificates: [
                ("default/tls".to_owned(), Some(Arc::new(secret("tls")))),
                ("default/other".to_owned(), Some(Arc::new(secret("other")))),
            ]
            .into(),
            ..Services::default()
        };
        let mut told = Told::default();
        let first = told.difference(&now).unwrap();
        let keys: Vec<&str> = first.items.iter().map(|item| item.key.as_str()).collect();
        assert_eq!(keys, ["Ingress/default/web", "Service/default/web"]);
        assert!(first.items_complete);
        assert_eq!(first.secrets, [secret("tls")]);
        assert_eq!(told.difference(&now), None);

        now.by_key.remove("Service/default/web");
        now.certificates.insert("default/tls".to_owned(), None);
        let second = told.difference(&now).unwrap();
        assert_eq!(second.removed_items, ["Service/default/web"]);
        assert_eq!(second.removed_secrets, ["default/tls"]);
        assert!(!second.items_complete && second.items.is_empty());
    }
}

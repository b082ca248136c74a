//! Applies the agent's messages to the table. Pure. The cost of a message is proportional to its size.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use model::kinds::ingress_class::ProxySettings;
use proto::v1::object::Object as Any;
use proto::v1::{IngressClass, Object};
use rpc::v1::item::Item;
use rpc::v1::{Desired, ServiceView};

use super::index::Operation;
use super::services::Service;
use super::table::Table;
use crate::references::{References, secret_key, secret_keys};

/// A table, and the items from which it was compiled.
#[derive(Default)]
pub(crate) struct TableBuilder {
    /// All items except Services, by key.
    items: BTreeMap<String, Item>,
    secrets: References,
    pub(crate) table: Table,
}

impl TableBuilder {
    /// Applies a message, and returns the endpoints that a Service has lost.
    pub(crate) fn apply(&mut self, mut message: Desired) -> BTreeSet<SocketAddr> {
        if message.items_complete {
            message.removed_items = self.unlisted_keys(&message);
        }
        let mut lost = BTreeSet::new();
        // The Secrets that may have no reference after this message.
        let mut secrets = Vec::new();
        for key in &message.removed_items {
            secrets.extend(self.remove_item(key));
            lost.extend(
                self.table
                    .services
                    .remove(key.as_str())
                    .iter()
                    .flat_map(|old| old.pods()),
            );
        }
        let mut present = Vec::new();
        for item in message.items {
            match item.item {
                Some(Item::Service(view)) => {
                    lost.extend(
                        self.table
                            .services
                            .get(item.key.as_str())
                            .iter()
                            .flat_map(|old| old.pods()),
                    );
                    present.extend(self.set_service(&item.key, &view).pods());
                }
                // An unchanged item keeps its state, such as that of a rate limit, when a restarted agent sends everything again.
                Some(new) if self.items.get(&item.key) != Some(&new) => {
                    secrets.extend(self.remove_item(&item.key));
                    self.insert_item(item.key, new);
                }
                _ => {}
            }
        }
        for key in &message.removed_secrets {
            self.table.secrets.remove(key);
        }
        for secret in message.secrets {
            let key = secret_key(secret.metadata.as_ref());
            self.table.secrets.insert(&key, secret);
            secrets.push(key);
        }
        // A referenced Secret survives a complete message, because a restarted agent may not have received it yet.
        for key in secrets.iter().filter(|key| !self.secrets.contains(key)) {
            self.table.secrets.remove(key);
        }
        &lost - &BTreeSet::from_iter(present)
    }

    fn unlisted_keys(&self, message: &Desired) -> Vec<String> {
        let listed: BTreeSet<&str> = message.items.iter().map(|item| item.key.as_str()).collect();
        let services = self.table.services.keys().map(|key| &**key);
        let existing = self.items.keys().map(String::as_str).chain(services);
        existing
            .filter(|key| !listed.contains(key))
            .map(str::to_owned)
            .collect()
    }

    fn set_service(&mut self, key: &str, view: &ServiceView) -> Arc<Service> {
        let kept = self.table.services.get(key).filter(|old| old.is_pending_in(view));
        let service = kept
            .cloned()
            .unwrap_or_else(|| Arc::new(Service::from_view(view)));
        self.table.services.insert(key.into(), service.clone());
        service
    }

    fn insert_item(&mut self, key: String, item: Item) {
        self.edit(Operation::Insert, &key, &item);
        secret_keys(&item)
            .iter()
            .for_each(|secret| self.secrets.add(secret));
        self.items.insert(key, item);
    }

    /// Returns the Secrets that the removed item referenced.
    fn remove_item(&mut self, key: &str) -> Vec<String> {
        let Some(item) = self.items.remove(key) else {
            return Vec::new();
        };
        self.edit(Operation::Remove, key, &item);
        let secrets = secret_keys(&item);
        secrets.iter().for_each(|secret| self.secrets.remove(secret));
        secrets
    }

    fn edit(&mut self, operation: Operation, key: &str, item: &Item) {
        let table = &mut self.table;
        match (item, operation) {
            (Item::Gateway(gateway), _) => table.gateways.edit_gateway(operation, gateway),
            (Item::Route(route), _) => table.gateways.edit_route(operation, route),
            (Item::Challenges(challenges), Operation::Insert) => {
                table.challenges.insert(key, challenges.clone())
            }
            (Item::Challenges(_), Operation::Remove) => table.challenges.remove(key),
            (Item::Object(object), _) => self.edit_object(operation, object),
            _ => {}
        }
    }

    fn edit_object(&mut self, operation: Operation, object: &Object) {
        match (&object.object, operation) {
            (Some(Any::Ingress(ingress)), _) => self.table.ingresses.edit(operation, ingress),
            (Some(Any::IngressClass(class)), Operation::Insert) => {
                self.table.settings = Arc::new(settings(class))
            }
            (Some(Any::IngressClass(_)), Operation::Remove) => self.table.settings = Arc::default(),
            _ => {}
        }
    }
}

fn settings(class: &IngressClass) -> ProxySettings {
    let meta = class.metadata.as_ref();
    meta.map(|meta| ProxySettings::parse(&meta.annotations))
        .unwrap_or_default()
}

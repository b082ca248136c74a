//! The items for Ingresses, Gateways and routes, and the Secrets with their certificates. Each node that is excluded from serving them is
//! an item too; there are few or none.

use std::collections::{BTreeMap, BTreeSet};

use gateway::{Id, Resource};
use model::Kind;
use model::kinds::ingress::{NODE_LABEL, certificates, nginx, support};
use model::kinds::ingress_class::{BUILTIN_NAME, settings};
use model::object;
use proto::Message;
use proto::node::v1::{Item, item};
use proto::v1::{Ingress, Node, Object, ObjectMeta};

use super::{Items, version, versioned_item};
use crate::change::{BeforeAfter, Change};
use crate::key::ObjectKey;
use crate::kinds::gateways::{GatewayCache, stored_key};
use crate::store::State;

/// Tracks Ingresses, their classes, and the nodes' ingress label.
#[derive(Debug, Default)]
pub(super) struct IngressTracker {
    /// Ingresses and nodes whose items must be recomputed.
    due: BTreeSet<ObjectKey>,
    /// An IngressClass changed, so all Ingresses must be recomputed.
    has_class_changed: bool,
    gateways: GatewayCache,
    /// The Secrets that each Ingress or Gateway references.
    secrets: BTreeMap<ObjectKey, BTreeSet<String>>,
    /// The number of Ingresses and Gateways that reference each Secret, by NAMESPACE/NAME.
    references: BTreeMap<String, usize>,
    /// Secrets that changed, or gained or lost a reference, since the last `refresh`.
    due_secrets: BTreeSet<String>,
}

impl IngressTracker {
    pub(super) fn from_state(state: &State) -> Self {
        let nodes = state.entries(Kind::Node, None, None);
        Self {
            due: nodes.map(|(key, _)| key.clone()).collect(),
            has_class_changed: true,
            gateways: GatewayCache::from_state(state),
            ..Self::default()
        }
    }

    pub(super) fn is_due(&self) -> bool {
        self.has_class_changed
            || !self.due.is_empty()
            || !self.due_secrets.is_empty()
            || self.gateways.is_due()
    }

    pub(super) fn observe(&mut self, change: &Change) {
        if let BeforeAfter::Whole { before, after } = change.before_after() {
            self.gateways.observe(before, after);
        }
        match change.kind() {
            Some(Kind::Ingress) => self.due.extend(ObjectKey::from_object(change.object())),
            Some(Kind::IngressClass) => self.has_class_changed = true,
            Some(Kind::Secret) => {
                let meta = object::meta(change.object());
                let secret = format!("{}/{}", meta.namespace, meta.name);
                if self.references.contains_key(&secret) {
                    self.due_secrets.insert(secret);
                }
            }
            Some(Kind::Node) => {
                let is_out = |node: &Object| object::meta(node).labels.get(NODE_LABEL).cloned();
                if change.before().map(is_out) != Some(is_out(change.object())) {
                    self.due.extend(ObjectKey::from_object(change.object()));
                }
            }
            _ => {}
        }
    }

    /// Updates the items and returns whether any changed.
    pub(super) fn refresh(&mut self, state: &State, items: &mut Items) -> bool {
        let mut due = std::mem::take(&mut self.due);
        if std::mem::take(&mut self.has_class_changed) {
            let all = state.entries(Kind::Ingress, None, None);
            due.extend(all.map(|(key, _)| key.clone()));
            due.insert(ObjectKey::new(Kind::IngressClass, "", BUILTIN_NAME));
        }
        let mut has_changed = false;
        for key in due {
            let object = state.records.get(&key).and_then(|record| match key.kind {
                Kind::Node => excluded_node(record.node()?),
                Kind::IngressClass => settings::for_nodes(record.typed()?).map(object::from),
                _ => record
                    .typed::<Ingress>()
                    .filter(|ingress| state.has_built_in_class(ingress))
                    .map(|ingress| strip_for_nodes(&support::for_nodes(ingress))),
            });
            let secrets = object.as_ref().map(secrets).unwrap_or_default();
            self.set_references(&key, secrets);
            let name = match key.namespace() {
                "" => format!("{}/{}", key.kind.as_str(), key.name()),
                namespace => format!("{}/{namespace}/{}", key.kind.as_str(), key.name()),
            };
            let item = object.map(|object| Item {
                key: name.clone(),
                uid: object::meta(&object).uid.clone(),
                version: version(&object.encode_to_vec()),
                item: Some(item::Item::Object(Box::new(object))),
            });
            has_changed |= items.put(&name, item);
        }
        for id in self.gateways.refresh(state) {
            has_changed |= self.refresh_gateway_item(&id, items);
        }
        for secret in std::mem::take(&mut self.due_secrets) {
            let is_referenced = self.references.contains_key(&secret);
            let version = is_referenced.then(|| secret_version(state, &secret));
            has_changed |= items.certificates.set(&secret, version);
        }
        has_changed
    }

    /// Updates the item of a Gateway or route, and returns whether it changed.
    fn refresh_gateway_item(&mut self, id: &Id, items: &mut Items) -> bool {
        let graph = self.gateways.graph();
        let content = if id.resource == Resource::Gateway {
            let view = graph.and_then(|graph| graph.gateway_view(&id.name));
            let listeners = view.iter().flat_map(|view| &view.listeners);
            let secrets = listeners.flat_map(|listener| listener.certificates.iter().cloned());
            self.set_references(&stored_key(id), secrets.collect());
            view.map(item::Item::Gateway)
        } else {
            graph
                .and_then(|graph| graph.route_view(id))
                .map(item::Item::Route)
        };
        let key = format!("{}/{}", id.resource.kind(), id.name);
        items.put(&key, content.map(|content| versioned_item(key.clone(), content)))
    }

    /// Replaces the set of Secrets that an Ingress or Gateway references.
    fn set_references(&mut self, ingress: &ObjectKey, secrets: BTreeSet<String>) {
        let before = self.secrets.remove(ingress).unwrap_or_default();
        for secret in secrets.difference(&before) {
            *self.references.entry(secret.clone()).or_default() += 1;
        }
        for secret in before.difference(&secrets) {
            match self.references.get_mut(secret) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.references.remove(secret)),
            }
        }
        self.due_secrets
            .extend(secrets.symmetric_difference(&before).cloned());
        if !secrets.is_empty() {
            self.secrets.insert(ingress.clone(), secrets);
        }
    }
}

/// Returns the resourceVersion of the Secret NAMESPACE/NAME; 0 if it does not exist.
fn secret_version(state: &State, secret: &str) -> u64 {
    let (namespace, name) = secret.split_once('/').unwrap_or_default();
    let record = state.records.get(&ObjectKey::new(Kind::Secret, namespace, name));
    record.map_or(0, |record| record.resource_version())
}

/// Returns NAMESPACE/NAME of the Secrets that an Ingress references.
fn secrets(object: &Object) -> BTreeSet<String> {
    let namespace = &object::meta(object).namespace;
    let ingress = object::of::<Ingress>(object);
    let spec = ingress.and_then(|ingress| ingress.spec.as_ref());
    let named = spec.into_iter().flat_map(certificates).map(|(secret, _)| secret);
    let named = named.chain(ingress.and_then(nginx::password_secret));
    named.map(|secret| format!("{namespace}/{secret}")).collect()
}

/// Strips an Ingress to the fields that nodes use: its identity, its spec and the enforced annotations.
fn strip_for_nodes(ingress: &Ingress) -> Object {
    let meta = ingress.metadata.clone().unwrap_or_default();
    let annotations = meta.annotations.into_iter();
    let annotations = annotations.filter(|(key, _)| support::is_read_by_nodes(key));
    object::from(Ingress {
        metadata: Some(ObjectMeta {
            name: meta.name,
            namespace: meta.namespace,
            uid: meta.uid,
            creation_timestamp: meta.creation_timestamp,
            annotations: annotations.collect(),
            ..ObjectMeta::default()
        }),
        spec: ingress.spec.clone(),
        ..Ingress::default()
    })
}

/// Returns the item content for a node whose label excludes it from serving Ingresses.
fn excluded_node(node: &Node) -> Option<Object> {
    let meta = node.metadata.as_ref()?;
    let label = meta.labels.get(NODE_LABEL).filter(|value| *value == "false")?;
    Some(object::from(Node {
        metadata: Some(ObjectMeta {
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            labels: [(NODE_LABEL.to_owned(), label.clone())].into(),
            ..ObjectMeta::default()
        }),
        ..Node::default()
    }))
}

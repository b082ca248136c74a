//! The items for WireGuard: the cluster's encryption phase, and each node's address and keys. They exist only while encryption is
//! enabled or being enabled.

use std::collections::BTreeSet;

use model::annotations::encryption::{self, DEFAULT_PORTS, NAMESPACE};
use model::{Kind, object};
use proto::Feature;
use proto::node::v1::{Encryption, Tunnel, item};
use proto::v1::{Namespace, Node, Object};

use crate::change::{Change, ChangeType};
use crate::kinds::encryption::{EncryptionStatus, Phase, reported_info};
use crate::schema_level::agent_supports;
use crate::store::State;

/// The key of the item with the encryption phase.
const KEY: &str = "Encryption";

/// Follows the nodes, and the namespace that holds the encryption settings.
#[derive(Debug)]
pub(super) struct TunnelTracker {
    /// Names of nodes whose item may have changed.
    due: BTreeSet<String>,
    /// The phase or the port may have changed.
    has_settings_changed: bool,
    is_enabled: bool,
}

impl TunnelTracker {
    pub(super) fn new() -> Self {
        Self {
            due: BTreeSet::new(),
            has_settings_changed: true,
            is_enabled: false,
        }
    }

    pub(super) fn is_due(&self) -> bool {
        self.has_settings_changed || !self.due.is_empty()
    }

    pub(super) fn observe(&mut self, change: &Change) {
        match change.kind() {
            Some(Kind::Node) => {
                let tunnel = |node: &Object| object::of::<Node>(node).and_then(tunnel);
                let is_old = |node: &Object| object::of::<Node>(node).is_some_and(ignores_port);
                let is_old_now = change.change_type != ChangeType::Deleted && is_old(change.object());
                let was_old = match change.change_type {
                    ChangeType::Deleted => is_old(change.object()),
                    _ => change.before().is_some_and(is_old),
                };
                self.has_settings_changed |= was_old != is_old_now;
                let has_changed = change.before().map(tunnel) != Some(tunnel(change.object()));
                if self.is_enabled && (has_changed || change.change_type == ChangeType::Deleted) {
                    self.due.insert(object::meta(change.object()).name.clone());
                }
            }
            Some(Kind::Namespace) if object::meta(change.object()).name == NAMESPACE => {
                let standing = |object: &Object| {
                    let ports = encryption::ports(&object::meta(object).annotations);
                    (object::of::<Namespace>(object).map(encryption_status), ports)
                };
                self.has_settings_changed |= change.before().map(standing) != Some(standing(change.object()));
            }
            _ => {}
        }
    }

    /// Returns the changed items by key. `None` removes an item.
    pub(super) fn refresh(&mut self, state: &State) -> Vec<(String, Option<item::Item>)> {
        let mut updates = Vec::new();
        if std::mem::take(&mut self.has_settings_changed) {
            let EncryptionStatus { phase, key } = state.encryption();
            let was_enabled = std::mem::replace(&mut self.is_enabled, phase > Phase::Plain);
            if was_enabled != self.is_enabled {
                let names = state
                    .nodes()
                    .filter_map(|node| Some(node.metadata.as_ref()?.name.clone()));
                self.due.extend(names);
            }
            let encryption = self.is_enabled.then_some(item::Item::Encryption(Encryption {
                sends: phase >= Phase::Switching,
                closed: phase == Phase::Enforced,
                key,
                port: port(state),
            }));
            updates.push((KEY.to_owned(), encryption));
        }
        for name in std::mem::take(&mut self.due) {
            let tunnel = state.node(&name).filter(|_| self.is_enabled).and_then(tunnel);
            updates.push((format!("Tunnel/{name}"), tunnel.map(item::Item::Tunnel)));
        }
        updates
    }
}

/// Returns the first WireGuard port, or 0 for the default ports. All nodes must agree, so the default stays in use while any
/// agent is too old to change its ports.
fn port(state: &State) -> u32 {
    let meta = state.namespace(NAMESPACE).and_then(|it| it.metadata.as_ref());
    let ports = meta.map_or(DEFAULT_PORTS, |meta| encryption::ports(&meta.annotations));
    match ports == DEFAULT_PORTS || state.nodes().any(ignores_port) {
        true => 0,
        false => ports[0].into(),
    }
}

fn ignores_port(node: &Node) -> bool {
    reported_info(node).is_some() && !agent_supports(node, Feature::EncryptionPorts)
}

fn encryption_status(namespace: &Namespace) -> EncryptionStatus {
    let status = namespace.status.as_ref();
    EncryptionStatus::from_conditions(status.map_or(&[], |status| &status.conditions))
}

/// Builds a node's WireGuard tunnel; `None` until the node has keys, a pod CIDR and an address.
fn tunnel(node: &Node) -> Option<Tunnel> {
    let status = node.status.as_ref()?;
    let keys = &status.node_info.as_ref()?.wireguard_keys;
    let mut addresses = status.addresses.iter();
    let address = addresses.find(|address| address.r#type == "InternalIP")?;
    let range = &node.spec.as_ref()?.pod_cidr;
    (!keys.is_empty() && !range.is_empty()).then(|| Tunnel {
        node: node
            .metadata
            .as_ref()
            .map_or_else(String::new, |meta| meta.name.clone()),
        address: address.address.clone(),
        pod_cidr: range.clone(),
        keys: keys.clone(),
    })
}

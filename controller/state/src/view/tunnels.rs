//! The items for WireGuard: the cluster's encryption phase, and each node's address and keys. They exist only while encryption is
//! enabled or being enabled.

use std::collections::BTreeSet;

use model::encryption::{self, DEFAULT_PORTS, NAMESPACE};
use model::{Kind, object};
use proto::node::v1::{Encryption, Tunnel, item};
use proto::v1::{Namespace, Node, Object};

use crate::change::{Change, Happened};
use crate::encryption::{Phase, Standing, info};
use crate::level::{ENCRYPTION_PORTS, of_node};
use crate::store::State;

/// The key of the item with the encryption phase.
const KEY: &str = "Encryption";

/// Follows the nodes, and the namespace that holds the encryption settings.
#[derive(Debug)]
pub(super) struct Tunnels {
    /// Names of nodes whose item may have changed.
    due: BTreeSet<String>,
    /// The phase or the port may have changed.
    is_standing_new: bool,
    is_told: bool,
}

impl Tunnels {
    pub(super) fn new() -> Self {
        Self {
            due: BTreeSet::new(),
            is_standing_new: true,
            is_told: false,
        }
    }

    pub(super) fn is_due(&self) -> bool {
        self.is_standing_new || !self.due.is_empty()
    }

    pub(super) fn follow(&mut self, change: &Change) {
        match change.kind() {
            Some(Kind::Node) => {
                let tunnel = |node: &Object| object::of::<Node>(node).and_then(tunnel);
                let is_old = |node: &Object| object::of::<Node>(node).is_some_and(ignores_port);
                let is_old_now = change.happened != Happened::Deleted && is_old(change.object());
                let was_old = match change.happened {
                    Happened::Deleted => is_old(change.object()),
                    _ => change.before().is_some_and(is_old),
                };
                self.is_standing_new |= was_old != is_old_now;
                let is_news = change.before().map(tunnel) != Some(tunnel(change.object()));
                if self.is_told && (is_news || change.happened == Happened::Deleted) {
                    self.due.insert(object::meta(change.object()).name.clone());
                }
            }
            Some(Kind::Namespace) if object::meta(change.object()).name == NAMESPACE => {
                let standing = |object: &Object| {
                    let ports = encryption::ports(&object::meta(object).annotations);
                    (object::of::<Namespace>(object).map(standing), ports)
                };
                self.is_standing_new |= change.before().map(standing) != Some(standing(change.object()));
            }
            _ => {}
        }
    }

    /// Returns the changed items by key. `None` removes an item.
    pub(super) fn renew(&mut self, state: &State) -> Vec<(String, Option<item::Item>)> {
        let mut told = Vec::new();
        if std::mem::take(&mut self.is_standing_new) {
            let Standing { phase, key } = state.encryption();
            let was_told = std::mem::replace(&mut self.is_told, phase > Phase::Plain);
            if was_told != self.is_told {
                let names = state
                    .nodes()
                    .filter_map(|node| Some(node.metadata.as_ref()?.name.clone()));
                self.due.extend(names);
            }
            let encryption = self.is_told.then_some(item::Item::Encryption(Encryption {
                sends: phase >= Phase::Switching,
                closed: phase == Phase::Closed,
                key,
                port: port(state),
            }));
            told.push((KEY.to_owned(), encryption));
        }
        for name in std::mem::take(&mut self.due) {
            let tunnel = state.node(&name).filter(|_| self.is_told).and_then(tunnel);
            told.push((format!("Tunnel/{name}"), tunnel.map(item::Item::Tunnel)));
        }
        told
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
    info(node).is_some() && of_node(node) < ENCRYPTION_PORTS
}

fn standing(namespace: &Namespace) -> Standing {
    let status = namespace.status.as_ref();
    Standing::of(status.map_or(&[], |status| &status.conditions))
}

/// Returns `None` until the node has keys, a pod range and an address.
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

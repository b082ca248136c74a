//! WireGuard encryption of pod traffic between nodes.
//!
//! A node has two interfaces and receives on both. The cluster selects the one to send through (`Encryption` in
//! `proto/schema/node.proto`). A key rotation moves the routes to the other interface, so nodes can switch at different times without
//! losing packets. When all nodes have switched, each node gives its idle interface a new key for the next rotation.
//!
//! Private keys are generated here. They exist in the kernel and in this process, which needs them to restore a removed interface.
//! They are never written to disk, so a machine has new keys after each boot.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ipnet::Ipv4Net;
use model::encryption::{DEFAULT_PORTS, NAMESPACE, PORT};
use proto::v1::{Condition, NodeStatus};
use tokio::sync::watch;

use super::Network;
use super::wireguard::{Change, Device, Key, Peer, Secret, Wireguard};
use super::{Backend, NetworkError};
use crate::objects::Services;

/// What WireGuard adds to a packet: outer IPv4 and UDP headers, its own header of 16 bytes, and an authentication tag of 16.
pub(super) const OVERHEAD: u32 = 60;
/// Pause after a failure.
const PAUSE: Duration = Duration::from_secs(1);

/// Returns the names of the two WireGuard interfaces that belong to a bridge.
pub(super) fn interfaces(bridge: &str) -> [String; 2] {
    // Interface names have at most fifteen characters.
    let bridge: String = bridge.chars().take(12).collect();
    [format!("{bridge}-w1"), format!("{bridge}-w2")]
}

/// Whether the kernel supports WireGuard.
pub(crate) fn is_there() -> bool {
    matches!(Wireguard::open(), Ok(Some(_)))
}

/// The cluster's encryption settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Said {
    /// Not known yet. Nothing may be sent that might have to be encrypted.
    #[default]
    Nothing,
    /// Packets use the agent's configured backend.
    Plain,
    /// Encryption is enabled or being enabled.
    Encrypted(Told),
}

/// The encryption phase and the other nodes' keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Told {
    /// Packets leave encrypted or not at all.
    pub sends: bool,
    /// Unencrypted packets are dropped on arrival.
    pub closed: bool,
    /// The index of the interface through which packets are sent.
    pub key: usize,
    /// The UDP port of every node's first interface; `None` for the default ports.
    pub port: Option<u16>,
    /// The other nodes.
    pub nodes: Vec<Far>,
}

impl Told {
    /// Returns the UDP port of the interface with this index, which is the same on all nodes.
    fn port_of(&self, index: usize) -> u16 {
        let ports = self.port.map(|first| [first, first.saturating_add(1)]);
        ports.unwrap_or(DEFAULT_PORTS)[index]
    }
}

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Far {
    /// Its address.
    pub address: Ipv4Addr,
    /// Addresses of its pods.
    pub range: Ipv4Net,
    /// Its public keys, in the order of its interfaces.
    pub keys: Vec<[u8; 32]>,
}

impl Said {
    /// Reads the settings from the node's items. `node` is the name of this node.
    pub(crate) fn of(services: &Services, node: &str) -> Self {
        let Some(told) = &services.encryption else {
            return match services.revision {
                0 => Self::Nothing,
                _ => Self::Plain,
            };
        };
        let far = |tunnel: &proto::node::v1::Tunnel| {
            let keys = tunnel
                .keys
                .iter()
                .map(|key| STANDARD.decode(key).ok()?.try_into().ok());
            Some(Far {
                address: tunnel.address.parse().ok()?,
                range: tunnel.pod_cidr.parse().ok()?,
                keys: keys.collect::<Option<_>>()?,
            })
        };
        let others = services.tunnels.values().filter(|tunnel| tunnel.node != node);
        let nodes = others.filter_map(|tunnel| {
            let found = far(tunnel);
            if found.is_none() {
                tracing::warn!(
                    node = tunnel.node,
                    "cannot reach a node's pods: its WireGuard keys or addresses are invalid"
                );
            }
            found
        });
        Self::Encrypted(Told {
            sends: told.sends,
            closed: told.closed,
            key: usize::from(told.key > 0),
            port: u16::try_from(told.port).ok().filter(|port| *port > 0),
            nodes: nodes.collect(),
        })
    }

    /// Returns the settings if encryption is enabled or being enabled.
    pub(super) fn told(&self) -> Option<&Told> {
        match self {
            Self::Encrypted(told) => Some(told),
            Self::Nothing | Self::Plain => None,
        }
    }
}

/// The last known state of an interface.
#[derive(Clone, Debug, Default)]
struct Known {
    secret: Option<Secret>,
    key: Option<Key>,
    /// The peers as last written. The kernel updates the endpoint of a roaming peer by itself.
    peers: BTreeMap<Key, Peer>,
}

/// The two interfaces' keys and peers.
#[derive(Debug, Default)]
pub(super) struct Keys {
    known: [Known; 2],
    /// All nodes send through the selected interface.
    is_settled: bool,
}

impl Keys {
    /// Records whether all nodes send through the selected interface. Returns whether that changed.
    pub(super) fn settle(&mut self, is_settled: bool) -> bool {
        std::mem::replace(&mut self.is_settled, is_settled) != is_settled
    }

    /// Writes the keys and peers of a bridge's existing interfaces. Returns the number of changes.
    pub(super) fn write(&mut self, bridge: &str, told: &Told) -> Result<usize, NetworkError> {
        let failed = |name: &str| NetworkError::io(format!("set up the encryption of {name}"));
        let wireguard = Wireguard::open().map_err(failed(bridge))?;
        let wireguard = wireguard.ok_or(NetworkError::NoWireguard)?;
        let mut changes = 0;
        for (index, name) in interfaces(bridge).iter().enumerate() {
            let found = wireguard.device(name).map_err(failed(name))?;
            let known = &mut self.known[index];
            let wanted = peers(told, index);
            let is_idle = told.closed && self.is_settled && index != told.key;
            let is_spent = is_idle && found.peers.values().any(|peer| peer.is_used);
            // The known key wins over a key that another program wrote, because the other nodes have its public key.
            let secret = match known.secret.or(found.secret) {
                Some(secret) if !is_spent => secret,
                _ => Secret::random().map_err(failed(name))?,
            };
            let mut change = change(&found, secret, told.port_of(index), &wanted, &known.peers);
            change.greets = told.sends && index == told.key;
            if !change.is_empty() {
                changes += 1;
                wireguard.change(name, &change).map_err(|error| match error.kind() {
                    std::io::ErrorKind::AddrInUse => NetworkError::io(format!(
                        "listen for WireGuard on UDP port {}; choose other ports with the annotation {PORT} of namespace {NAMESPACE}",
                        told.port_of(index)
                    ))(error),
                    _ => failed(name)(error),
                })?;
            }
            let key = match change.secret {
                Some(_) => wireguard.device(name).map_err(failed(name))?.key,
                None => found.key,
            };
            *known = Known {
                secret: Some(secret),
                key,
                peers: wanted,
            };
        }
        Ok(changes)
    }

    /// Returns the public keys to report; empty until both exist.
    fn public(&self) -> Vec<String> {
        let keys: Option<Vec<Key>> = self.known.iter().map(|known| known.key).collect();
        keys.unwrap_or_default()
            .iter()
            .map(|key| STANDARD.encode(key))
            .collect()
    }
}

/// The peers of an interface, by their keys.
fn peers(told: &Told, index: usize) -> BTreeMap<Key, Peer> {
    let peer = |far: &Far| {
        let peer = Peer {
            endpoint: SocketAddrV4::new(far.address, told.port_of(index)),
            range: far.range.trunc(),
        };
        Some((*far.keys.get(index)?, peer))
    };
    told.nodes.iter().filter_map(peer).collect()
}

/// Computes the change from `found` to the desired state. `before` holds the peers as last written.
fn change(
    found: &Device,
    secret: Secret,
    port: u16,
    wanted: &BTreeMap<Key, Peer>,
    before: &BTreeMap<Key, Peer>,
) -> Change {
    let is_new = found.secret != Some(secret);
    let stands = |(key, peer): &(&Key, &Peer)| {
        let there = found.peers.get(*key).filter(|_| !is_new);
        there.is_some_and(|there| {
            // A peer that has roamed keeps the endpoint that the kernel learned.
            let is_reached = there.endpoint == Some(peer.endpoint.into()) || before.get(*key) == Some(peer);
            is_reached && there.ranges == [peer.range]
        })
    };
    let gone = found
        .peers
        .keys()
        .filter(|key| !is_new && !wanted.contains_key(*key));
    let new = wanted.iter().filter(|peer| !stands(peer));
    Change {
        secret: Some(secret).filter(|_| is_new),
        port: Some(port).filter(|port| found.port != *port),
        gone: gone.copied().collect(),
        new: new.map(|(key, peer)| (*key, *peer)).collect(),
        greets: false,
    }
}

/// The transport of pod traffic between nodes, for the node's status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Travel {
    keys: Vec<String>,
    how: &'static str,
    /// The cluster requires encryption and this kernel has no WireGuard, so pods cannot reach other nodes.
    is_cut_off: bool,
}

impl Travel {
    pub(super) fn of(said: &Said, keys: &Keys, backend: Backend, is_able: bool) -> Self {
        let sends = said.told().is_some_and(|told| told.sends);
        Self {
            keys: match said {
                Said::Encrypted(_) => keys.public(),
                _ => Vec::new(),
            },
            how: match (sends, backend) {
                (true, _) if !is_able => "",
                (true, _) => "WireGuard",
                (false, Backend::Vxlan) => "VXLAN",
                (false, Backend::HostGateway) => "Routes",
            },
            is_cut_off: sends && !is_able,
        }
    }

    /// The node's public keys, in the order of its interfaces.
    pub fn keys(&self) -> &[String] {
        &self.keys
    }

    /// Adds the transport and the keys to the node's status.
    pub(crate) fn tell(&self, status: &mut NodeStatus) {
        let info = status.node_info.get_or_insert_default();
        info.wireguard_keys.clone_from(&self.keys);
        self.how.clone_into(&mut info.pod_traffic);
        if self.is_cut_off {
            // Kubernetes' own name for a node whose pods have no network.
            status.conditions.push(Condition {
                r#type: "NetworkUnavailable".to_owned(),
                status: "True".to_owned(),
                reason: "NoWireGuard".to_owned(),
                message: "the cluster encrypts pod traffic, but this node's kernel has no WireGuard: install a kernel \
                          that has the module `wireguard`, and restart the agent"
                    .to_owned(),
                ..Condition::default()
            });
        }
    }
}

/// Applies the cluster's encryption settings until the agent stops.
pub(crate) async fn run(
    node_name: String,
    mut network: watch::Receiver<Option<Arc<Network>>>,
    mut settled: watch::Receiver<u64>,
    transport: watch::Sender<Travel>,
    mut services: watch::Receiver<Arc<Services>>,
    reached: watch::Sender<u64>,
) {
    let mut trouble = None;
    // The selected interface, and the revision at which it was selected.
    let mut sends_by = (None, 0);
    loop {
        let (said, revision) = {
            let services = services.borrow_and_update();
            (Said::of(&services, &node_name), services.revision)
        };
        let way = said.told().map(|told| (told.key, told.closed));
        if sends_by.0 != way {
            sends_by = (way, revision);
        }
        let is_settled = *settled.borrow_and_update() >= sends_by.1;
        let current = network.borrow_and_update().clone();
        let done = match &current {
            Some(network) => network.encrypt(said, is_settled).await.map(Some),
            None => Ok(None),
        };
        let failed = match done {
            Ok(travel) => {
                if let Some(travel) = travel {
                    transport.send_if_modified(|known| std::mem::replace(known, travel.clone()) != travel);
                    reached.send_replace(revision);
                }
                None
            }
            Err(error) => Some(runtime::monitor::chain(&error)),
        };
        if let Some(cause) = failed.as_ref().filter(|cause| trouble.as_ref() != Some(*cause)) {
            tracing::warn!(
                cause,
                "failed to apply the encryption settings; pods may not reach other nodes; retrying"
            );
        }
        let has_failed = failed.is_some();
        trouble = failed;
        tokio::select! {
            changed = services.changed() => if changed.is_err() { return },
            changed = network.changed() => if changed.is_err() { return },
            Ok(()) = settled.changed(), if !is_settled => {}
            () = tokio::time::sleep(PAUSE), if has_failed => {}
        }
    }
}

#[cfg(test)]
#[path = "encryption_test.rs"]
mod tests;

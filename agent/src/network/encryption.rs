//! WireGuard encryption of pod traffic between nodes.
//!
//! A node has two interfaces and receives on both. The cluster selects the one to send through (`Encryption` in
//! `proto/schema/node.proto`). A key rotation moves the routes to the other interface, so nodes can switch at different times without
//! losing packets. When all nodes have switched, each node gives its idle interface a new key for the next rotation.
//!
//! Private keys are generated here. They exist in the kernel and in this process, which needs them to restore a removed interface.
//! They are never written to disk, so a machine has new keys after each boot.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use base::error_chain;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ipnet::Ipv4Net;
use model::annotations::encryption::{DEFAULT_PORTS, NAMESPACE, PORT_ANNOTATION};
use proto::v1::NodeStatus;
use tokio::sync::watch;

use super::Network;
use super::wireguard::{Device, DeviceChange, Peer, PrivateKey, PublicKey, Wireguard};
use super::{Backend, Nat, NetworkConfig, NetworkError, is_private};
use crate::items::ClusterItems;

/// What WireGuard adds to a packet: outer IPv4 and UDP headers, its own header of 16 bytes, and an authentication tag of 16.
pub(super) const OVERHEAD: u32 = 60;
/// The keepalive interval behind NAT. It is below the 30 seconds after which Linux forgets an idle UDP flow.
const KEEPALIVE_SECONDS: u16 = 25;
/// A node with a translated address sends keepalives only up to this number of peers. Each peer costs a handshake every two minutes,
/// and the gateway of such a node normally forwards its ports, which makes keepalives unnecessary.
const OPTIONAL_KEEPALIVE_PEERS_MAX: usize = 100;
/// Pause after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns the names of the two WireGuard interfaces that belong to a bridge.
pub(super) fn wireguard_interfaces(bridge: &str) -> [String; 2] {
    // Interface names have at most fifteen characters.
    let bridge: String = bridge.chars().take(12).collect();
    [format!("{bridge}-w1"), format!("{bridge}-w2")]
}

/// Whether the kernel supports WireGuard.
pub(crate) fn has_wireguard() -> bool {
    matches!(Wireguard::open(), Ok(Some(_)))
}

/// The cluster's encryption settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum EncryptionMode {
    /// Not known yet. Nothing may be sent that might have to be encrypted.
    #[default]
    Unknown,
    /// Packets use the agent's configured backend.
    Plain,
    /// Encryption is enabled or being enabled.
    Encrypted(EncryptionConfig),
}

/// The encryption phase and the other nodes' keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncryptionConfig {
    /// Packets leave encrypted or not at all.
    pub sends_encrypted: bool,
    /// Unencrypted packets are dropped on arrival.
    pub drops_plaintext: bool,
    /// The index of the interface through which packets are sent.
    pub active_interface: usize,
    /// The UDP port of every node's first interface; `None` for the default ports.
    pub port: Option<u16>,
    /// The other nodes.
    pub nodes: Vec<RemoteNode>,
}

impl EncryptionConfig {
    /// Returns the UDP port of the interface with this index, which is the same on all nodes.
    pub(super) fn listen_port(&self, index: usize) -> u16 {
        let ports = self.port.map(|first| [first, first.saturating_add(1)]);
        ports.unwrap_or(DEFAULT_PORTS)[index]
    }
}

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteNode {
    /// Its address.
    pub address: Ipv4Addr,
    /// Addresses of its pods.
    pub range: Ipv4Net,
    /// Its public keys, in the order of its interfaces.
    pub keys: Vec<[u8; 32]>,
}

impl EncryptionMode {
    /// Reads the settings from the node's items. `node` is the name of this node.
    pub(crate) fn from_cluster_items(services: &ClusterItems, node: &str) -> Self {
        let Some(config) = &services.encryption else {
            return match services.revision {
                0 => Self::Unknown,
                _ => Self::Plain,
            };
        };
        let remote = |tunnel: &proto::node::v1::Tunnel| {
            let keys = tunnel
                .keys
                .iter()
                .map(|key| STANDARD.decode(key).ok()?.try_into().ok());
            Some(RemoteNode {
                address: tunnel.address.parse().ok()?,
                range: tunnel.pod_cidr.parse().ok()?,
                keys: keys.collect::<Option<_>>()?,
            })
        };
        let others = services.tunnels.values().filter(|tunnel| tunnel.node != node);
        let nodes = others.filter_map(|tunnel| {
            let found = remote(tunnel);
            if found.is_none() {
                tracing::warn!(
                    node = tunnel.node,
                    "cannot reach a node's pods: its WireGuard keys or addresses are invalid"
                );
            }
            found
        });
        Self::Encrypted(EncryptionConfig {
            sends_encrypted: config.sends,
            drops_plaintext: config.closed,
            active_interface: usize::from(config.key > 0),
            port: u16::try_from(config.port).ok().filter(|port| *port > 0),
            nodes: nodes.collect(),
        })
    }

    /// Returns the settings if encryption is enabled or being enabled.
    pub(super) fn config(&self) -> Option<&EncryptionConfig> {
        match self {
            Self::Encrypted(config) => Some(config),
            Self::Unknown | Self::Plain => None,
        }
    }
}

/// The last known state of an interface.
#[derive(Clone, Debug, Default)]
struct InterfaceState {
    secret: Option<PrivateKey>,
    key: Option<PublicKey>,
    /// The peers as last written. The kernel updates the endpoint of a roaming peer by itself.
    desired_peers: BTreeMap<PublicKey, Peer>,
}

/// The two interfaces' keys and peers.
#[derive(Debug, Default)]
pub(super) struct WireguardKeys {
    interfaces: [InterfaceState; 2],
    /// All nodes send through the selected interface.
    is_settled: bool,
}

impl WireguardKeys {
    /// Records whether all nodes send through the selected interface. Returns whether that changed.
    pub(super) fn set_settled(&mut self, is_settled: bool) -> bool {
        std::mem::replace(&mut self.is_settled, is_settled) != is_settled
    }

    /// Writes the keys and peers of a bridge's existing interfaces. Returns the number of changes.
    pub(super) fn write(
        &mut self,
        node: &NetworkConfig,
        config: &EncryptionConfig,
    ) -> Result<usize, NetworkError> {
        let bridge = node.bridge.as_str();
        let failed = |name: &str| NetworkError::io(format!("set up the encryption of {name}"));
        let wireguard = Wireguard::open().map_err(failed(bridge))?;
        let wireguard = wireguard.ok_or(NetworkError::NoWireguard)?;
        let mut changes = 0;
        for (index, name) in wireguard_interfaces(bridge).iter().enumerate() {
            let found = wireguard.device(name).map_err(failed(name))?;
            let known = &mut self.interfaces[index];
            let wanted = desired_peers(config, index);
            let is_idle = config.drops_plaintext && self.is_settled && index != config.active_interface;
            let is_spent = is_idle && found.peers.values().any(|peer| peer.is_used);
            // The known key wins over a key that another program wrote, because the other nodes have its public key.
            let secret = match known.secret.or(found.secret) {
                Some(secret) if !is_spent => secret,
                _ => PrivateKey::random().map_err(failed(name))?,
            };
            let mut change = diff_device(
                &found,
                secret,
                config.listen_port(index),
                &wanted,
                &known.desired_peers,
            );
            let is_sending = config.sends_encrypted && index == config.active_interface;
            change.starts_handshake = is_sending;
            // The idle interface sends no keepalives, because any traffic would mark its key as spent.
            let needs_keepalive =
                |peer: &Peer| is_sending && depends_on_mapping(node, *peer.endpoint.ip(), wanted.len());
            change.keepalives = diff_keepalives(&found, &change, &wanted, needs_keepalive);
            if !change.is_empty() {
                changes += 1;
                wireguard.apply(name, &change).map_err(|error| match error.kind() {
                    std::io::ErrorKind::AddrInUse => NetworkError::io(format!(
                        "listen for WireGuard on UDP port {}; choose other ports with the annotation {PORT_ANNOTATION} of namespace {NAMESPACE}",
                        config.listen_port(index)
                    ))(error),
                    _ => failed(name)(error),
                })?;
            }
            let key = match change.secret {
                Some(_) => wireguard.device(name).map_err(failed(name))?.key,
                None => found.key,
            };
            *known = InterfaceState {
                secret: Some(secret),
                key,
                desired_peers: wanted,
            };
        }
        Ok(changes)
    }

    /// Returns the public keys to report; empty until both exist.
    fn public_keys(&self) -> Vec<String> {
        let keys: Option<Vec<PublicKey>> = self.interfaces.iter().map(|known| known.key).collect();
        keys.unwrap_or_default()
            .iter()
            .map(|key| STANDARD.encode(key))
            .collect()
    }
}

/// The peers of an interface, by their keys.
fn desired_peers(config: &EncryptionConfig, index: usize) -> BTreeMap<PublicKey, Peer> {
    let peer = |remote: &RemoteNode| {
        let peer = Peer {
            endpoint: SocketAddrV4::new(remote.address, config.listen_port(index)),
            range: remote.range.trunc(),
        };
        Some((*remote.keys.get(index)?, peer))
    };
    config.nodes.iter().filter_map(peer).collect()
}

/// Computes the change from `found` to the desired state. `before` holds the peers as last written.
fn diff_device(
    found: &Device,
    secret: PrivateKey,
    port: u16,
    wanted: &BTreeMap<PublicKey, Peer>,
    before: &BTreeMap<PublicKey, Peer>,
) -> DeviceChange {
    let is_new = found.secret != Some(secret);
    let is_current = |(key, peer): &(&PublicKey, &Peer)| {
        let there = found.peers.get(*key).filter(|_| !is_new);
        there.is_some_and(|there| {
            // A peer that has roamed keeps the endpoint that the kernel learned. A restarted agent does not know the endpoint
            // that was last written, so it keeps an endpoint that works.
            let has_roamed = match before.get(*key) {
                Some(written) => written == *peer,
                None => there.has_session && found.port == port,
            };
            let is_reached = there.endpoint == Some(peer.endpoint.into()) || has_roamed;
            is_reached && there.ranges == [peer.range]
        })
    };
    let gone = found
        .peers
        .keys()
        .filter(|key| !is_new && !wanted.contains_key(*key));
    let new = wanted.iter().filter(|peer| !is_current(peer));
    DeviceChange {
        secret: Some(secret).filter(|_| is_new),
        port: Some(port).filter(|port| found.port != *port),
        removed_peers: gone.copied().collect(),
        added_peers: new.map(|(key, peer)| (*key, *peer)).collect(),
        ..DeviceChange::default()
    }
}

/// Whether `peer` may reach this node only while a NAT gateway keeps the mapping of this node's packets.
fn depends_on_mapping(node: &NetworkConfig, peer: Ipv4Addr, peer_count: usize) -> bool {
    match (node.underlay.nat, node.underlay.local_address) {
        (Nat::Declared, _) => true,
        (Nat::Inferred, Some(_)) => peer_count <= OPTIONAL_KEEPALIVE_PEERS_MAX,
        (Nat::Inferred, None) => is_private(node.node_address) && !is_private(peer),
    }
}

/// Returns the keepalive intervals to set after `change`, which may reset the intervals of the peers that it adds.
fn diff_keepalives(
    found: &Device,
    change: &DeviceChange,
    wanted: &BTreeMap<PublicKey, Peer>,
    needs_keepalive: impl Fn(&Peer) -> bool,
) -> Vec<(PublicKey, u16)> {
    let added: BTreeSet<&PublicKey> = change.added_peers.iter().map(|(key, _)| key).collect();
    let updates = wanted.iter().filter_map(|(key, peer)| {
        let seconds = if needs_keepalive(peer) {
            KEEPALIVE_SECONDS
        } else {
            0
        };
        let current = found.peers.get(key).map_or(0, |there| there.keepalive_seconds);
        (seconds != current || seconds > 0 && added.contains(key)).then_some((*key, seconds))
    });
    updates.collect()
}

/// The transport of pod traffic between nodes, for the node's status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodTransport {
    keys: Vec<String>,
    name: &'static str,
    /// The cluster requires encryption and this kernel has no WireGuard, so pods cannot reach other nodes.
    pub(crate) is_cut_off: bool,
}

impl PodTransport {
    pub(super) fn new(
        mode: &EncryptionMode,
        keys: &WireguardKeys,
        backend: Backend,
        has_wireguard: bool,
    ) -> Self {
        let sends = mode.config().is_some_and(|config| config.sends_encrypted);
        Self {
            keys: match mode {
                EncryptionMode::Encrypted(_) => keys.public_keys(),
                _ => Vec::new(),
            },
            name: match (sends, backend) {
                (true, _) if !has_wireguard => "",
                (true, _) => "WireGuard",
                (false, Backend::Vxlan) => "VXLAN",
                (false, Backend::HostGateway) => "Routes",
            },
            is_cut_off: sends && !has_wireguard,
        }
    }

    /// The node's public keys, in the order of its interfaces.
    pub fn keys(&self) -> &[String] {
        &self.keys
    }

    /// Adds the transport and the keys to the node's status.
    pub(crate) fn add_to_status(&self, status: &mut NodeStatus) {
        let info = status.node_info.get_or_insert_default();
        info.wireguard_keys.clone_from(&self.keys);
        self.name.clone_into(&mut info.pod_traffic);
    }
}

/// Applies the cluster's encryption settings until the agent stops.
pub(crate) async fn run(
    node_name: String,
    mut network: watch::Receiver<Option<Arc<Network>>>,
    mut settled: watch::Receiver<u64>,
    transport: watch::Sender<PodTransport>,
    mut services: watch::Receiver<Arc<ClusterItems>>,
    applied: watch::Sender<u64>,
) {
    let mut last_error = None;
    // The selected interface, and the revision at which it was selected.
    let mut sends_by = (None, 0);
    loop {
        let (mode, revision) = {
            let services = services.borrow_and_update();
            (
                EncryptionMode::from_cluster_items(&services, &node_name),
                services.revision,
            )
        };
        let way = mode
            .config()
            .map(|config| (config.active_interface, config.drops_plaintext));
        if sends_by.0 != way {
            sends_by = (way, revision);
        }
        let is_settled = *settled.borrow_and_update() >= sends_by.1;
        let current = network.borrow_and_update().clone();
        let done = match &current {
            Some(network) => network.set_encryption(mode, is_settled).await.map(Some),
            None => Ok(None),
        };
        let failed = match done {
            Ok(current_transport) => {
                if let Some(current_transport) = current_transport {
                    transport.send_if_modified(|known| {
                        std::mem::replace(known, current_transport.clone()) != current_transport
                    });
                    applied.send_replace(revision);
                }
                None
            }
            Err(error) => Some(error_chain(&error)),
        };
        if let Some(cause) = failed
            .as_ref()
            .filter(|cause| last_error.as_ref() != Some(*cause))
        {
            tracing::warn!(
                cause,
                "failed to apply the encryption settings; pods may not reach other nodes; retrying"
            );
        }
        let has_failed = failed.is_some();
        last_error = failed;
        tokio::select! {
            changed = services.changed() => if changed.is_err() { return },
            changed = network.changed() => if changed.is_err() { return },
            Ok(()) = settled.changed(), if !is_settled => {}
            () = tokio::time::sleep(RETRY_DELAY), if has_failed => {}
        }
    }
}

#[cfg(test)]
mod tests;

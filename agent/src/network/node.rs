//! The desired state of the node's side of the network: the bridge, forwarding, and the routes to other nodes.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use futures_util::TryStreamExt;
use ipnet::Ipv4Net;
use netlink_packet_route::address::AddressAttribute;
use rtnetlink::Handle;

use super::encryption::{EncryptionConfig, OVERHEAD, wireguard_interfaces};
use super::plan::{DesiredNetwork, Entry, FailClosedRule, Link, LinkKind, NextHop, mac};
use super::{Backend, NetworkConfig, NetworkError, Peer, gateway, name_server, pod};

/// What VXLAN adds to a packet: outer IPv4, UDP and VXLAN headers and the inner Ethernet header (RFC 7348, section 5).
const VXLAN_OVERHEAD: u32 = 50;
/// The VXLAN network identifier, which is the same on all nodes.
pub(super) const VXLAN_ID: u32 = 4244;
/// IANA's port for VXLAN.
pub(crate) const VXLAN_PORT: u16 = 4789;

/// Returns the name of a bridge's VXLAN interface.
pub(super) fn tunnel_name(bridge: &str) -> String {
    // Interface names have at most fifteen characters.
    format!("{}-vx", bridge.chars().take(12).collect::<String>())
}

/// The other nodes.
#[derive(Clone, Copy, Debug)]
pub(super) struct RemoteNodes<'a> {
    /// `None` until both the other nodes and the encryption settings are known.
    pub(super) peers: Option<&'a [Peer]>,
    /// The encryption settings, if encryption is enabled or being enabled.
    pub(super) encryption: Option<&'a EncryptionConfig>,
    /// The kernel supports WireGuard.
    pub(super) has_wireguard: bool,
}

/// Returns the desired kernel state, except for nftables, WireGuard keys and bandwidth limits. `pods` yields uids and addresses.
/// `has_policy_tables` means that the policy tables have been written.
pub(super) fn desired_state<'a>(
    config: &NetworkConfig,
    mtu: u32,
    others: RemoteNodes,
    pods: impl Iterator<Item = (&'a str, Ipv4Addr)>,
    has_policy_tables: bool,
) -> DesiredNetwork {
    let bridge = &config.bridge;
    let link = |kind| Link { kind, mtu, up: true };
    let own = gateway(config.range);
    let mut desired = DesiredNetwork {
        cluster: config.cluster,
        peers_known: others.peers.is_some(),
        ..DesiredNetwork::default()
    };
    desired
        .links
        .insert(bridge.clone(), link(LinkKind::Bridge { mac: mac(own) }));
    desired.entries.extend(sysctls(bridge));
    desired.entries.insert(Entry::Address {
        link: bridge.clone(),
        address: own,
    });
    if let Some(services) = config.services {
        desired.entries.insert(Entry::AnycastAddress {
            link: bridge.clone(),
            address: name_server(services),
        });
    }
    desired.entries.insert(Entry::Rule { link: bridge.clone() });
    if has_policy_tables {
        desired
            .entries
            .extend(fail_closed_rules(config).map(Entry::FailClosedRule));
    }
    // Packets for an unassigned pod address must not follow the default route.
    desired.entries.insert(Entry::Route {
        to: config.cluster.trunc(),
        way: NextHop::Unreachable,
    });
    if let Some(services) = config.services {
        let link = bridge.clone();
        desired.entries.insert(Entry::Route {
            to: services.trunc(),
            way: NextHop::Device { link, source: own },
        });
    }
    let tunnel = tunnel_name(bridge);
    let own_end = config.range.network();
    for name in wireguard_interfaces(bridge) {
        if others.encryption.is_none() {
            desired.obsolete_links.insert(name);
        } else if others.has_wireguard {
            desired.links.insert(name.clone(), link(LinkKind::Wireguard));
            let address = own_end;
            let link = name.clone();
            desired.entries.insert(Entry::Address { link, address });
            desired.entries.insert(loose_rp_filter(name));
        }
    }
    match config.backend {
        _ if others
            .encryption
            .is_some_and(|encryption| encryption.drops_plaintext) =>
        {
            desired.obsolete_links.insert(tunnel.clone());
        }
        Backend::HostGateway => {
            desired.obsolete_links.insert(tunnel.clone());
        }
        Backend::Vxlan => {
            if others.encryption.is_some() {
                desired.entries.insert(loose_rp_filter(tunnel.clone()));
            }
            let address = config.range.network();
            let kind = LinkKind::Tunnel {
                mac: mac(address),
                local: Some(config.local_address()),
            };
            desired.links.insert(tunnel.clone(), link(kind));
            desired.entries.insert(Entry::Address {
                link: tunnel.clone(),
                address,
            });
        }
    }
    // Each range gets one route, because two routes would keep replacing each other.
    let peers = others.peers.unwrap_or_default().iter();
    let peers: BTreeMap<Ipv4Net, &Peer> = peers.map(|peer| (peer.range.trunc(), peer)).collect();
    for (to, peer) in peers.into_iter().filter(|(to, _)| *to != config.range.trunc()) {
        match others.encryption.filter(|encryption| encryption.sends_encrypted) {
            None => desired
                .entries
                .extend(entries_for_peer(peer, config.backend, &tunnel)),
            Some(encryption) if others.has_wireguard => {
                let [first, second] = wireguard_interfaces(bridge);
                let link = if encryption.active_interface == 0 {
                    first
                } else {
                    second
                };
                let way = NextHop::Device {
                    link,
                    source: own_end,
                };
                desired.entries.insert(Entry::Route { to, way });
            }
            // Without WireGuard there is no route, so that nothing is sent unencrypted.
            Some(_) => {}
        }
    }
    for (uid, address) in pods {
        let port = pod::host_veth_name(uid);
        desired.entries.extend(pod::entries(bridge, &port, address));
        let bridge = Some(bridge.clone());
        desired
            .links
            .insert(port, link(LinkKind::Port { bridge, closed: true }));
    }
    desired
}

/// Returns the routing rules that isolate pods while the policy tables are missing.
pub(super) fn fail_closed_rules(config: &NetworkConfig) -> [FailClosedRule; 3] {
    let range = config.range.trunc();
    [
        FailClosedRule::Node(range),
        FailClosedRule::From(config.bridge.clone()),
        FailClosedRule::To(range),
    ]
}

/// Sets loose reverse-path filtering. While nodes switch transports, packets arrive on another interface than the route to their
/// sender uses, and strict filtering would drop them (ip-sysctl, rp_filter: the higher of `all` and the interface's value applies).
fn loose_rp_filter(link: String) -> Entry {
    Entry::Sysctl {
        link: Some(link),
        name: "rp_filter",
        value: "2",
    }
}

fn sysctls(bridge: &str) -> [Entry; 5] {
    let setting = |link: Option<&str>, name, value| Entry::Sysctl {
        link: link.map(str::to_owned),
        name,
        value,
    };
    [
        setting(None, "ip_forward", "1"),
        // Redirects are sent if either `all` or the interface enables them (ip-sysctl, send_redirects). Packets between two pods enter and
        // leave through the bridge, and a redirect would send a pod directly to the other pod, which isolated ports refuse.
        setting(None, "conf/all/send_redirects", "0"),
        setting(Some(bridge), "send_redirects", "0"),
        // The reverse-path lookup (rp_filter) also evaluates the fail-closed rules, so it must use the packet's mark.
        setting(None, "conf/all/src_valid_mark", "1"),
        // For host ports on 127.0.0.1. Without this setting the pod's reply is a martian packet.
        setting(Some(bridge), "route_localnet", "1"),
    ]
}

fn entries_for_peer(peer: &Peer, backend: Backend, tunnel: &str) -> Vec<Entry> {
    let to = peer.range.trunc();
    let (link, far) = (tunnel.to_owned(), to.network());
    match backend {
        Backend::HostGateway => vec![Entry::Route {
            to,
            way: NextHop::Node(peer.address),
        }],
        Backend::Vxlan => vec![
            Entry::Fdb {
                link: link.clone(),
                mac: mac(far),
                node: Some(peer.address),
            },
            Entry::Neighbour {
                link: link.clone(),
                address: far,
                mac: mac(far),
            },
            Entry::Route {
                to,
                way: NextHop::Tunnel { link, far },
            },
        ],
    }
}

/// Returns the MTU of pods from the MTU of the network between the nodes.
pub(super) fn pod_mtu(underlay: u32, backend: Backend, is_encrypted: bool) -> u32 {
    underlay.saturating_sub(match backend {
        _ if is_encrypted => OVERHEAD,
        Backend::Vxlan => VXLAN_OVERHEAD,
        Backend::HostGateway => 0,
    })
}

/// Returns the index of the interface that has this address.
pub(super) async fn find_interface(handle: &Handle, address: Ipv4Addr) -> Result<u32, NetworkError> {
    let what = "list the node's addresses";
    let found: Vec<_> = handle
        .address()
        .get()
        .execute()
        .try_collect()
        .await
        .map_err(NetworkError::netlink(what))?;
    let own = |attribute: &AddressAttribute| matches!(attribute, AddressAttribute::Local(IpAddr::V4(local)) if *local == address);
    let with_it = found.iter().find(|message| message.attributes.iter().any(own));
    Ok(with_it
        .ok_or(NetworkError::NoSuchAddress { address })?
        .header
        .index)
}

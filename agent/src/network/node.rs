//! The desired state of the node's side of the network: the bridge, forwarding, and the routes to other nodes.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use futures_util::TryStreamExt;
use ipnet::Ipv4Net;
use netlink_packet_route::address::AddressAttribute;
use rtnetlink::Handle;

use super::encryption::{OVERHEAD, Told, interfaces};
use super::plan::{Entry, Gate, Kind, Link, Wanted, Way, mac};
use super::{Backend, NetworkConfig, NetworkError, Peer, gateway, link, name_server, pod};

/// What VXLAN adds to a packet: outer IPv4, UDP and VXLAN headers and the inner Ethernet header (RFC 7348, section 5).
const VXLAN_OVERHEAD: u32 = 50;
/// The VXLAN network identifier, which is the same on all nodes.
pub(super) const VXLAN_ID: u32 = 4244;
/// IANA's port for VXLAN.
pub(super) const VXLAN_PORT: u16 = 4789;

/// Returns the name of a bridge's VXLAN interface.
pub(super) fn tunnel_name(bridge: &str) -> String {
    // Interface names have at most fifteen characters.
    format!("{}-vx", bridge.chars().take(12).collect::<String>())
}

/// The other nodes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Others<'a> {
    /// `None` until both the other nodes and the encryption settings are known.
    pub(super) peers: Option<&'a [Peer]>,
    /// The encryption settings, if encryption is enabled or being enabled.
    pub(super) told: Option<&'a Told>,
    /// The kernel supports WireGuard.
    pub(super) is_able: bool,
}

/// Returns the desired kernel state, except for nftables, WireGuard keys and bandwidth limits. `pods` yields uids and addresses.
/// `guarded` means that the policy tables have been written.
pub(super) fn wanted<'a>(
    config: &NetworkConfig,
    mtu: u32,
    others: Others,
    pods: impl Iterator<Item = (&'a str, Ipv4Addr)>,
    guarded: bool,
) -> Wanted {
    let bridge = &config.bridge;
    let link = |kind| Link { kind, mtu, up: true };
    let own = gateway(config.range);
    let mut wanted = Wanted {
        cluster: config.cluster,
        peers_known: others.peers.is_some(),
        ..Wanted::default()
    };
    wanted
        .links
        .insert(bridge.clone(), link(Kind::Bridge { mac: mac(own) }));
    wanted.entries.extend(settings(bridge));
    wanted.entries.insert(Entry::Address {
        link: bridge.clone(),
        address: own,
    });
    if let Some(services) = config.services {
        wanted.entries.insert(Entry::Shared {
            link: bridge.clone(),
            address: name_server(services),
        });
    }
    wanted.entries.insert(Entry::Rule { link: bridge.clone() });
    if guarded {
        wanted.entries.extend(gates(config).map(Entry::Gate));
    }
    // Packets for an unassigned pod address must not follow the default route.
    wanted.entries.insert(Entry::Route {
        to: config.cluster.trunc(),
        way: Way::Nowhere,
    });
    if let Some(services) = config.services {
        let link = bridge.clone();
        wanted.entries.insert(Entry::Route {
            to: services.trunc(),
            way: Way::Served { link, source: own },
        });
    }
    let tunnel = tunnel_name(bridge);
    let own_end = config.range.network();
    for name in interfaces(bridge) {
        if others.told.is_none() {
            wanted.unwanted.insert(name);
        } else if others.is_able {
            wanted.links.insert(name.clone(), link(Kind::Encrypted));
            let address = own_end;
            let link = name.clone();
            wanted.entries.insert(Entry::Address { link, address });
            wanted.entries.insert(from_either(name));
        }
    }
    match config.backend {
        _ if others.told.is_some_and(|told| told.closed) => drop(wanted.unwanted.insert(tunnel.clone())),
        Backend::HostGateway => drop(wanted.unwanted.insert(tunnel.clone())),
        Backend::Vxlan => {
            if others.told.is_some() {
                wanted.entries.insert(from_either(tunnel.clone()));
            }
            let address = config.range.network();
            let kind = Kind::Tunnel {
                mac: mac(address),
                local: Some(config.node_address),
            };
            wanted.links.insert(tunnel.clone(), link(kind));
            wanted.entries.insert(Entry::Address {
                link: tunnel.clone(),
                address,
            });
        }
    }
    // Each range gets one route, because two routes would keep replacing each other.
    let peers = others.peers.unwrap_or_default().iter();
    let peers: BTreeMap<Ipv4Net, &Peer> = peers.map(|peer| (peer.range.trunc(), peer)).collect();
    for (to, peer) in peers.into_iter().filter(|(to, _)| *to != config.range.trunc()) {
        match others.told.filter(|told| told.sends) {
            None => wanted.entries.extend(way_to(peer, config.backend, &tunnel)),
            Some(told) if others.is_able => {
                let [first, second] = interfaces(bridge);
                let link = if told.key == 0 { first } else { second };
                let way = Way::Served {
                    link,
                    source: own_end,
                };
                wanted.entries.insert(Entry::Route { to, way });
            }
            // Without WireGuard there is no route, so that nothing is sent unencrypted.
            Some(_) => {}
        }
    }
    for (uid, address) in pods {
        let port = pod::host_name(uid);
        wanted.entries.extend(pod::entries(bridge, &port, address));
        let bridge = Some(bridge.clone());
        wanted
            .links
            .insert(port, link(Kind::Port { bridge, closed: true }));
    }
    wanted
}

/// Returns the routing rules that isolate pods while the policy tables are missing.
pub(super) fn gates(config: &NetworkConfig) -> [Gate; 3] {
    let range = config.range.trunc();
    [
        Gate::Node(range),
        Gate::From(config.bridge.clone()),
        Gate::To(range),
    ]
}

/// Sets loose reverse-path filtering. While nodes switch transports, packets arrive on another interface than the route to their
/// sender uses, and strict filtering would drop them (ip-sysctl, rp_filter: the higher of `all` and the interface's value applies).
fn from_either(link: String) -> Entry {
    Entry::Setting {
        link: Some(link),
        name: "rp_filter",
        value: "2",
    }
}

fn settings(bridge: &str) -> [Entry; 5] {
    let setting = |link: Option<&str>, name, value| Entry::Setting {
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

fn way_to(peer: &Peer, backend: Backend, tunnel: &str) -> Vec<Entry> {
    let to = peer.range.trunc();
    let (link, far) = (tunnel.to_owned(), to.network());
    match backend {
        Backend::HostGateway => vec![Entry::Route {
            to,
            way: Way::Node(peer.address),
        }],
        Backend::Vxlan => vec![
            Entry::Forward {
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
                way: Way::Tunnel { link, far },
            },
        ],
    }
}

/// Returns the MTU of pods from the MTU of the interface that has the node's address.
pub(super) fn mtu(underlay: u32, backend: Backend, is_encrypted: bool) -> u32 {
    underlay.saturating_sub(match backend {
        _ if is_encrypted => OVERHEAD,
        Backend::Vxlan => VXLAN_OVERHEAD,
        Backend::HostGateway => 0,
    })
}

pub(super) async fn underlay_mtu(handle: &Handle, address: Ipv4Addr) -> Result<u32, NetworkError> {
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
    let index = with_it
        .ok_or(NetworkError::NoSuchAddress { address })?
        .header
        .index;
    let mut links = handle.link().get().match_index(index).execute();
    let found = links
        .try_next()
        .await
        .map_err(NetworkError::netlink("read an interface"))?;
    found
        .as_ref()
        .and_then(link::mtu)
        .ok_or(NetworkError::NoSuchAddress { address })
}

//! The I/O for `plan`: reads the objects that have the agent's names and marks from the kernel, and executes single steps.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use futures_util::{Stream, TryStreamExt};
use ipnet::Ipv4Net;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{AddressAttribute, AddressScope};
use netlink_packet_route::link::{
    InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo,
    LinkMessage,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rtnetlink::{
    Handle, IpVersion, LinkBridge, LinkUnspec, LinkVxlan, LinkWireguard, NeighbourAddRequest,
    RouteMessageBuilder, RuleAddRequest,
};

use super::node::{VXLAN_ID, VXLAN_PORT};
use super::plan::{Entry, Found, Gate, Kind, Link, Mac, Step, Wanted, Way, is_ours, steps};
use super::policy::SEEN;
use super::{NetworkError, link, pod};

/// Marks the agent's routes, except routes to pods, so that leftovers can be found (rtnetlink(7), rtm_protocol;
/// above RTPROT_STATIC).
const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(84);
/// The pods' routing table, and the priority of its rule: just before the main table.
const PODS: u8 = 84;
const PODS_PRIORITY: u32 = 32_700;
/// The priority of the fail-closed rules: before every table except `local`.
const GATES_PRIORITY: u32 = 32_690;
/// The least preferred metric, so that any other route to the same range wins (kernel, networking/vrf.rst, which proposes this
/// value for the same purpose).
const LAST_METRIC: u32 = 4_278_198_272;

/// Reads the whole observed state.
pub(super) async fn look(handle: &Handle, wanted: &Wanted) -> Result<Found, NetworkError> {
    let mut found = Found::default();
    let messages = link::all(handle).await?;
    let names: BTreeMap<u32, &str> = messages
        .iter()
        .filter_map(|message| Some((message.header.index, link::name(message)?)))
        .collect();
    for message in &messages {
        let name = link::name(message).unwrap_or_default();
        if wanted.links.contains_key(name) || wanted.unwanted.contains(name) {
            found.links.insert(name.to_owned(), interface(message, &names));
        }
    }
    let ours: BTreeMap<u32, &str> = names
        .iter()
        .filter(|(_, name)| found.links.contains_key(**name) || name.starts_with(pod::HOST_PREFIX))
        .map(|(index, name)| (*index, *name))
        .collect();
    addresses(handle, &ours, &mut found.entries).await?;
    for family in [AddressFamily::Inet, AddressFamily::Bridge] {
        let request = handle.neighbours().get().set_address_family(family);
        let messages = all("list neighbours", request.execute()).await?;
        let entries = messages.iter().filter_map(|message| neighbour(message, &ours));
        found.entries.extend(entries);
    }
    let request = handle.route().get(RouteMessageBuilder::<Ipv4Addr>::new().build());
    let messages = all("list routes", request.execute()).await?;
    found
        .entries
        .extend(messages.iter().filter_map(|message| route(message, &ours)));
    let messages = all("list routing rules", handle.rule().get(IpVersion::V4).execute()).await?;
    found.entries.extend(messages.iter().filter_map(rule));
    for entry in &wanted.entries {
        if let Entry::Setting { link, name, value } = entry
            && std::fs::read_to_string(setting(link.as_deref(), name))
                .is_ok_and(|found| found.trim() == *value)
        {
            found.entries.insert(entry.clone());
        }
    }
    Ok(found)
}

async fn all<T>(
    what: &str,
    answers: impl Stream<Item = Result<T, rtnetlink::Error>>,
) -> Result<Vec<T>, NetworkError> {
    answers.try_collect().await.map_err(NetworkError::netlink(what))
}

fn interface(message: &LinkMessage, names: &BTreeMap<u32, &str>) -> Link {
    let mut kind = Kind::Other;
    let (mut master, mut address, mut infos) = (None, Mac::default(), [].as_slice());
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::Controller(index) => master = names.get(index).map(|&name| name.to_owned()),
            LinkAttribute::Address(bytes) => address = bytes.as_slice().try_into().unwrap_or_default(),
            LinkAttribute::LinkInfo(found) => infos = found.as_slice(),
            _ => {}
        }
    }
    let mut closed = false;
    for info in infos {
        match info {
            LinkInfo::Kind(InfoKind::Bridge) => kind = Kind::Bridge { mac: address },
            LinkInfo::Kind(InfoKind::Wireguard) => kind = Kind::Encrypted,
            LinkInfo::Kind(InfoKind::Vxlan) => {
                kind = Kind::Tunnel {
                    mac: address,
                    local: None,
                }
            }
            LinkInfo::Kind(InfoKind::Veth) => {
                kind = Kind::Port {
                    bridge: master.clone(),
                    closed: false,
                }
            }
            LinkInfo::Data(InfoData::Vxlan(found)) => {
                kind = Kind::Tunnel {
                    mac: address,
                    local: local_end(found),
                }
            }
            LinkInfo::PortData(InfoPortData::BridgePort(found)) => closed = is_closed(found),
            _ => {}
        }
    }
    if let Kind::Port { closed: of_port, .. } = &mut kind {
        *of_port = closed;
    }
    Link {
        kind,
        mtu: link::mtu(message).unwrap_or_default(),
        up: message.header.flags.contains(LinkFlags::Up),
    }
}

/// Returns the tunnel's local address, if its other attributes match the agent's.
fn local_end(found: &[InfoVxlan]) -> Option<Ipv4Addr> {
    let fixed = [
        InfoVxlan::Id(VXLAN_ID),
        InfoVxlan::Port(VXLAN_PORT),
        InfoVxlan::Learning(false),
    ];
    let local = found.iter().find_map(|info| match info {
        InfoVxlan::Local(address) => Some(*address),
        _ => None,
    });
    local.filter(|_| fixed.iter().all(|info| found.contains(info)))
}

/// The flags that restrict a port to its own pod's traffic. Isolation forces traffic between two pods of one node through routing,
/// where policies apply.
pub(super) const CLOSED: [InfoBridgePort; 5] = [
    InfoBridgePort::Isolated(true),
    InfoBridgePort::Learning(false),
    InfoBridgePort::UnicastFlood(false),
    InfoBridgePort::MulticastFlood(false),
    InfoBridgePort::BroadcastFlood(false),
];

fn is_closed(found: &[InfoBridgePort]) -> bool {
    CLOSED.iter().all(|flag| found.contains(flag))
}

async fn addresses(
    handle: &Handle,
    ours: &BTreeMap<u32, &str>,
    entries: &mut BTreeSet<Entry>,
) -> Result<(), NetworkError> {
    for message in all("list addresses", handle.address().get().execute()).await? {
        let Some(link) = ours.get(&message.header.index) else {
            continue;
        };
        for attribute in message.attributes {
            if let AddressAttribute::Local(IpAddr::V4(address)) = attribute {
                let link = (*link).to_owned();
                entries.insert(match message.header.scope {
                    AddressScope::Host => Entry::Shared { link, address },
                    _ => Entry::Address { link, address },
                });
            }
        }
    }
    Ok(())
}

/// Parses a neighbour or forwarding entry that an agent created, recognized by its MAC address.
fn neighbour(message: &NeighbourMessage, ours: &BTreeMap<u32, &str>) -> Option<Entry> {
    let link = (*ours.get(&message.header.ifindex)?).to_owned();
    let (mut mac, mut to) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = Mac::try_from(bytes.as_slice()).ok(),
            NeighbourAttribute::Destination(NeighbourAddress::Inet(address)) => to = Some(*address),
            // Forwarding entries do not specify the address family.
            NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => {
                to = <[u8; 4]>::try_from(bytes.as_slice()).ok().map(Ipv4Addr::from);
            }
            _ => {}
        }
    }
    let mac = mac.filter(|mac| is_ours(mac))?;
    if message.header.family == AddressFamily::Bridge {
        // The bridge lists its own addresses too.
        let is_entry = to.is_some() || link.starts_with(pod::HOST_PREFIX);
        return is_entry.then_some(Entry::Forward { link, mac, node: to });
    }
    let address = to.filter(|_| message.header.state == NeighbourState::Permanent)?;
    Some(Entry::Neighbour { link, address, mac })
}

fn route(message: &RouteMessage, ours: &BTreeMap<u32, &str>) -> Option<Entry> {
    let is_pods = message.header.table == PODS;
    if message.header.table != RouteHeader::RT_TABLE_MAIN && !is_pods {
        return None;
    }
    let (mut to, mut gateway, mut link, mut source) = (None, None, None, None);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => to = Some(*address),
            RouteAttribute::PrefSource(RouteAddress::Inet(address)) => source = Some(*address),
            RouteAttribute::Gateway(RouteAddress::Inet(address)) => gateway = Some(*address),
            RouteAttribute::Oif(index) => link = ours.get(index).map(|&name| name.to_owned()),
            _ => {}
        }
    }
    let to = Ipv4Net::new(to?, message.header.destination_prefix_length).ok()?;
    if is_pods {
        let way = Way::Port(link?);
        return Some(Entry::Route { to, way });
    }
    let way = match (message.header.protocol == ROUTE_PROTOCOL, gateway, link) {
        (true, ..) if message.header.kind == RouteType::Unreachable => Way::Nowhere,
        (true, Some(far), Some(link)) => Way::Tunnel { link, far },
        (true, Some(node), None) => Way::Node(node),
        (true, None, Some(link)) => Way::Served {
            link,
            source: source?,
        },
        // Routes to pods have no mark, because an older agent would mistake them for routes to deleted nodes.
        (false, None, Some(link)) if to.prefix_len() == 32 => Way::Link(link),
        _ => return None,
    };
    Some(Entry::Route { to, way })
}

/// Parses a routing rule that an agent created.
fn rule(message: &RuleMessage) -> Option<Entry> {
    gate(message).map(Entry::Gate).or_else(|| pods_table(message))
}

fn gate(message: &RuleMessage) -> Option<Gate> {
    let has = |attribute| message.attributes.contains(&attribute);
    let (mut link, mut to) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Iifname(name) => link = Some(name.clone()),
            RuleAttribute::Destination(IpAddr::V4(address)) => to = Some(*address),
            _ => {}
        }
    }
    let to = to.and_then(|to| Ipv4Net::new(to, message.header.dst_len).ok());
    let is_closed = has(RuleAttribute::FwMask(SEEN)) && message.header.action == RuleAction::Blackhole;
    let gate = match (link, to) {
        (Some(_), Some(to)) => Gate::Node(to),
        (Some(link), None) if is_closed => Gate::From(link),
        (None, Some(to)) if is_closed => Gate::To(to),
        _ => return None,
    };
    has(RuleAttribute::Priority(priority(&gate))).then_some(gate)
}

fn priority(gate: &Gate) -> u32 {
    GATES_PRIORITY
        + match gate {
            Gate::Node(_) => 0,
            Gate::From(_) => 1,
            Gate::To(_) => 2,
        }
}

fn gate_rule(handle: &Handle, gate: &Gate) -> RuleAddRequest<Ipv4Addr> {
    let request = handle.rule().add().v4().priority(priority(gate));
    let mut request = match gate {
        Gate::Node(range) => {
            let request = request.input_interface("lo").action(RuleAction::ToTable);
            return request.destination_prefix(range.network(), range.prefix_len());
        }
        Gate::From(link) => request.input_interface(link),
        Gate::To(range) => request.destination_prefix(range.network(), range.prefix_len()),
    };
    // A mask without a mark value matches packets that have none of these bits.
    let message = request.message_mut();
    message.attributes.push(RuleAttribute::FwMask(SEEN));
    request.table_id(0).action(RuleAction::Blackhole)
}

fn pods_table(message: &RuleMessage) -> Option<Entry> {
    let has = |attribute| message.attributes.contains(&attribute);
    let is_ours = message.header.table == PODS && has(RuleAttribute::Priority(PODS_PRIORITY));
    message.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::Iifname(link) if is_ours => Some(Entry::Rule { link: link.clone() }),
        _ => None,
    })
}

fn setting(link: Option<&str>, name: &str) -> String {
    match link {
        Some(link) => format!("/proc/sys/net/ipv4/conf/{link}/{name}"),
        None => format!("/proc/sys/net/ipv4/{name}"),
    }
}

/// Creates the bridge or a tunnel.
pub(super) async fn make(handle: &Handle, name: &str, wanted: &Link) -> Result<(), NetworkError> {
    let message = match &wanted.kind {
        Kind::Bridge { mac } => LinkBridge::new(name).address(mac.to_vec()).build(),
        Kind::Tunnel { mac, local } => LinkVxlan::new(name, VXLAN_ID)
            .local(local.unwrap_or(Ipv4Addr::UNSPECIFIED))
            .port(VXLAN_PORT)
            .learning(false)
            .address(mac.to_vec())
            .build(),
        Kind::Encrypted => LinkWireguard::new(name).build(),
        Kind::Port { .. } | Kind::Other => {
            unreachable!("veth pairs are created when their pods are attached")
        }
    };
    let made = handle.link().add(message).execute().await;
    made.map_err(NetworkError::netlink(format!("create interface {name}")))?;
    set(handle, name, wanted).await
}

/// Sets the mutable attributes of the bridge or a tunnel.
pub(super) async fn set(handle: &Handle, name: &str, wanted: &Link) -> Result<(), NetworkError> {
    let index = link::index(name)?;
    let mut message = LinkUnspec::new_with_index(index).mtu(wanted.mtu).up();
    if let Kind::Bridge { mac } = &wanted.kind {
        message = message.address(mac.to_vec());
    }
    let done = handle.link().set(message.build()).execute().await;
    done.map_err(NetworkError::netlink(format!("set up interface {name}")))
}

/// Creates or replaces an entry. `index` is the index of its interface, if it has one.
pub(super) async fn add(handle: &Handle, entry: &Entry, index: u32) -> Result<(), NetworkError> {
    let what = || format!("add {}", shown(entry));
    let done = match entry {
        Entry::Setting { link, name, value } => {
            let path = setting(link.as_deref(), name);
            return std::fs::write(&path, value).map_err(NetworkError::io(format!("set {path} to {value}")));
        }
        Entry::Address { address, .. } => {
            // /32: every pod has its own route, so the rest of the range must not count as on-link.
            let request = handle.address().add(index, IpAddr::V4(*address), 32);
            request.replace().execute().await
        }
        Entry::Shared { address, .. } => {
            let mut request = handle.address().add(index, IpAddr::V4(*address), 32).replace();
            // ip-address(8): an address with host scope is never chosen as the source of outgoing packets.
            request.message_mut().header.scope = AddressScope::Host;
            request.execute().await
        }
        Entry::Neighbour { address, mac, .. } => {
            let request = handle.neighbours().add(index, IpAddr::V4(*address));
            request.link_layer_address(mac).replace().execute().await
        }
        Entry::Forward { mac, node, .. } => frames(handle, index, mac, *node).replace().execute().await,
        Entry::Route { to, way } => {
            let message = route_message(*to, way, index);
            handle.route().add(message).replace().execute().await
        }
        Entry::Rule { link } => pods_rule(handle, link).execute().await,
        Entry::Gate(gate) => match gate_rule(handle, gate).execute().await {
            // An earlier agent created the rule.
            Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -libc::EEXIST => Ok(()),
            done => done,
        },
    };
    done.map_err(NetworkError::netlink(what()))
}

/// Deletes an entry. A missing entry is not an error.
pub(super) async fn delete(handle: &Handle, entry: &Entry) -> Result<(), NetworkError> {
    let index = match entry.link() {
        Some(name) => match link::find(handle, name).await? {
            Some(found) => found.header.index,
            None => return Ok(()),
        },
        None => 0,
    };
    let neighbours = handle.neighbours();
    let done = match entry {
        // These entries are removed with their interface.
        Entry::Setting { .. } | Entry::Address { .. } | Entry::Shared { .. } => return Ok(()),
        Entry::Neighbour { address, .. } => {
            let message = neighbours.add(index, IpAddr::V4(*address)).message_mut().clone();
            neighbours.del(message).execute().await
        }
        Entry::Forward { mac, node, .. } => {
            let message = frames(handle, index, mac, *node).message_mut().clone();
            neighbours.del(message).execute().await
        }
        Entry::Route { to, way } => {
            let mut message = route_message(*to, way, index);
            // Any protocol matches, because an earlier version may have marked the route differently.
            message.header.protocol = RouteProtocol::Unspec;
            handle.route().del(message).execute().await
        }
        Entry::Rule { link } => {
            let message = pods_rule(handle, link).message_mut().clone();
            handle.rule().del(message).execute().await
        }
        Entry::Gate(gate) => {
            let message = gate_rule(handle, gate).message_mut().clone();
            handle.rule().del(message).execute().await
        }
    };
    match done {
        // The errors of rtnetlink for a missing route and a missing neighbour.
        Err(rtnetlink::Error::NetlinkError(error))
            if [-libc::ESRCH, -libc::ENOENT].contains(&error.raw_code()) =>
        {
            Ok(())
        }
        other => other.map_err(NetworkError::netlink(format!("remove {}", shown(entry)))),
    }
}

fn pods_rule(handle: &Handle, link: &str) -> RuleAddRequest<Ipv4Addr> {
    let request = handle.rule().add().v4().input_interface(link);
    request
        .table_id(PODS.into())
        .priority(PODS_PRIORITY)
        .action(RuleAction::ToTable)
}

/// Builds a forwarding entry for a MAC address: of the tunnel if `node` is set, otherwise of a bridge port.
fn frames(handle: &Handle, index: u32, mac: &Mac, node: Option<Ipv4Addr>) -> NeighbourAddRequest {
    let request = handle.neighbours().add_bridge(index, mac);
    match node {
        // NTF_SELF: the entry belongs to the tunnel itself, not to a bridge above it.
        Some(node) => request.destination(IpAddr::V4(node)).flags(NeighbourFlags::Own),
        None => request.flags(NeighbourFlags::Controller),
    }
}

/// Removes the agent's routes that are not removed with one of its interfaces.
pub(super) async fn forget_routes(handle: &Handle) -> Result<(), NetworkError> {
    let nothing = Wanted {
        peers_known: true,
        ..Wanted::default()
    };
    for step in steps(&nothing, &look(handle, &nothing).await?) {
        if let Step::Delete(entry) = step {
            delete(handle, &entry).await?;
        }
    }
    Ok(())
}

fn route_message(to: Ipv4Net, way: &Way, index: u32) -> RouteMessage {
    let route = RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(to.network(), to.prefix_len());
    match way {
        Way::Link(_) => route.output_interface(index).scope(RouteScope::Link).build(),
        Way::Port(_) => {
            let route = route.table_id(PODS.into()).output_interface(index);
            route.scope(RouteScope::Link).build()
        }
        Way::Tunnel { far, .. } => route
            .protocol(ROUTE_PROTOCOL)
            .gateway(*far)
            .output_interface(index)
            .onlink()
            .build(),
        Way::Node(node) => route.protocol(ROUTE_PROTOCOL).gateway(*node).build(),
        Way::Served { source, .. } => route
            .protocol(ROUTE_PROTOCOL)
            .output_interface(index)
            .scope(RouteScope::Link)
            .pref_source(*source)
            .build(),
        Way::Nowhere => route
            .protocol(ROUTE_PROTOCOL)
            .kind(RouteType::Unreachable)
            .priority(LAST_METRIC)
            .build(),
    }
}

fn shown(entry: &Entry) -> String {
    match entry {
        Entry::Setting { name, .. } => format!("the setting {name}"),
        Entry::Address { link, address } | Entry::Shared { link, address } => {
            format!("the address {address} of {link}")
        }
        Entry::Neighbour { link, address, .. } => format!("the neighbour {address} on {link}"),
        Entry::Forward { link, .. } => format!("a forwarding database entry of {link}"),
        Entry::Route { to, .. } => format!("the route to {to}"),
        Entry::Rule { link } => format!("the routing rule for packets from {link}"),
        Entry::Gate(_) => "the routing rule that drops packets which bypass NetworkPolicies".to_owned(),
    }
}

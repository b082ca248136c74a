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
use super::plan::{
    DesiredNetwork, Entry, FailClosedRule, Link, LinkKind, Mac, NextHop, ObservedNetwork, Step, is_agent_mac,
    plan_steps,
};
use super::policy::POLICY_CHECKED_MARK;
use super::{NetworkError, link, pod};

/// Marks the agent's routes, except routes to pods, so that leftovers can be found (rtnetlink(7), rtm_protocol;
/// above RTPROT_STATIC).
const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(84);
/// The pods' routing table, and the priority of its rule: just before the main table.
const PODS_TABLE: u8 = 84;
const PODS_PRIORITY: u32 = 32_700;
/// The priority of the fail-closed rules: before every table except `local`.
const FAIL_CLOSED_PRIORITY: u32 = 32_690;
/// The least preferred metric, so that any other route to the same range wins (kernel, networking/vrf.rst, which proposes this
/// value for the same purpose).
const LAST_METRIC: u32 = 4_278_198_272;

/// Reads the whole observed state.
pub(super) async fn observe(
    handle: &Handle,
    desired: &DesiredNetwork,
) -> Result<ObservedNetwork, NetworkError> {
    let mut found = ObservedNetwork::default();
    let messages = link::list(handle).await?;
    let names: BTreeMap<u32, &str> = messages
        .iter()
        .filter_map(|message| Some((message.header.index, link::name(message)?)))
        .collect();
    for message in &messages {
        let name = link::name(message).unwrap_or_default();
        if desired.links.contains_key(name) || desired.obsolete_links.contains(name) {
            found.links.insert(name.to_owned(), parse_link(message, &names));
        }
    }
    let ours: BTreeMap<u32, &str> = names
        .iter()
        .filter(|(_, name)| found.links.contains_key(**name) || name.starts_with(pod::HOST_PREFIX))
        .map(|(index, name)| (*index, *name))
        .collect();
    read_addresses(handle, &ours, &mut found.entries).await?;
    for family in [AddressFamily::Inet, AddressFamily::Bridge] {
        let request = handle.neighbours().get().set_address_family(family);
        let messages = collect_dump("list neighbours", request.execute()).await?;
        let entries = messages
            .iter()
            .filter_map(|message| parse_neighbour(message, &ours));
        found.entries.extend(entries);
    }
    let request = handle.route().get(RouteMessageBuilder::<Ipv4Addr>::new().build());
    let messages = collect_dump("list routes", request.execute()).await?;
    found
        .entries
        .extend(messages.iter().filter_map(|message| parse_route(message, &ours)));
    let messages = collect_dump("list routing rules", handle.rule().get(IpVersion::V4).execute()).await?;
    found.entries.extend(messages.iter().filter_map(parse_rule));
    for entry in &desired.entries {
        if let Entry::Sysctl { link, name, value } = entry
            && std::fs::read_to_string(sysctl_path(link.as_deref(), name))
                .is_ok_and(|found| found.trim() == *value)
        {
            found.entries.insert(entry.clone());
        }
    }
    Ok(found)
}

async fn collect_dump<T>(
    what: &str,
    answers: impl Stream<Item = Result<T, rtnetlink::Error>>,
) -> Result<Vec<T>, NetworkError> {
    answers.try_collect().await.map_err(NetworkError::netlink(what))
}

fn parse_link(message: &LinkMessage, names: &BTreeMap<u32, &str>) -> Link {
    let mut kind = LinkKind::Other;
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
            LinkInfo::Kind(InfoKind::Bridge) => kind = LinkKind::Bridge { mac: address },
            LinkInfo::Kind(InfoKind::Wireguard) => kind = LinkKind::Wireguard,
            LinkInfo::Kind(InfoKind::Vxlan) => {
                kind = LinkKind::Tunnel {
                    mac: address,
                    local: None,
                }
            }
            LinkInfo::Kind(InfoKind::Veth) => {
                kind = LinkKind::Port {
                    bridge: master.clone(),
                    closed: false,
                }
            }
            LinkInfo::Data(InfoData::Vxlan(found)) => {
                kind = LinkKind::Tunnel {
                    mac: address,
                    local: vxlan_local_address(found),
                }
            }
            LinkInfo::PortData(InfoPortData::BridgePort(found)) => closed = is_isolated(found),
            _ => {}
        }
    }
    if let LinkKind::Port { closed: of_port, .. } = &mut kind {
        *of_port = closed;
    }
    Link {
        kind,
        mtu: link::mtu(message).unwrap_or_default(),
        up: message.header.flags.contains(LinkFlags::Up),
    }
}

/// Returns the tunnel's local address, if its other attributes match the agent's.
fn vxlan_local_address(found: &[InfoVxlan]) -> Option<Ipv4Addr> {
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
pub(super) const ISOLATED_PORT_FLAGS: [InfoBridgePort; 5] = [
    InfoBridgePort::Isolated(true),
    InfoBridgePort::Learning(false),
    InfoBridgePort::UnicastFlood(false),
    InfoBridgePort::MulticastFlood(false),
    InfoBridgePort::BroadcastFlood(false),
];

fn is_isolated(found: &[InfoBridgePort]) -> bool {
    ISOLATED_PORT_FLAGS.iter().all(|flag| found.contains(flag))
}

async fn read_addresses(
    handle: &Handle,
    ours: &BTreeMap<u32, &str>,
    entries: &mut BTreeSet<Entry>,
) -> Result<(), NetworkError> {
    for message in collect_dump("list addresses", handle.address().get().execute()).await? {
        let Some(link) = ours.get(&message.header.index) else {
            continue;
        };
        for attribute in message.attributes {
            if let AddressAttribute::Local(IpAddr::V4(address)) = attribute {
                let link = (*link).to_owned();
                entries.insert(match message.header.scope {
                    AddressScope::Host => Entry::AnycastAddress { link, address },
                    _ => Entry::Address { link, address },
                });
            }
        }
    }
    Ok(())
}

/// Parses a neighbour or forwarding entry that an agent created, recognized by its MAC address.
fn parse_neighbour(message: &NeighbourMessage, ours: &BTreeMap<u32, &str>) -> Option<Entry> {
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
    let mac = mac.filter(|mac| is_agent_mac(mac))?;
    if message.header.family == AddressFamily::Bridge {
        // The bridge's forwarding database also lists the bridge's own addresses. Only entries for a tunnel or a pod's port are the
        // agent's.
        let is_entry = to.is_some() || link.starts_with(pod::HOST_PREFIX) || link == pod::PROBE;
        return is_entry.then_some(Entry::Fdb { link, mac, node: to });
    }
    let address = to.filter(|_| message.header.state == NeighbourState::Permanent)?;
    Some(Entry::Neighbour { link, address, mac })
}

fn parse_route(message: &RouteMessage, ours: &BTreeMap<u32, &str>) -> Option<Entry> {
    let is_pods = message.header.table == PODS_TABLE;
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
        let way = NextHop::Port(link?);
        return Some(Entry::Route { to, way });
    }
    let way = match (message.header.protocol == ROUTE_PROTOCOL, gateway, link) {
        (true, ..) if message.header.kind == RouteType::Unreachable => NextHop::Unreachable,
        (true, Some(far), Some(link)) => NextHop::Tunnel { link, far },
        (true, Some(node), None) => NextHop::Node(node),
        (true, None, Some(link)) => NextHop::Device {
            link,
            source: source?,
        },
        // Routes to pods have no mark, because an older agent would mistake them for routes to deleted nodes.
        (false, None, Some(link)) if to.prefix_len() == 32 => NextHop::Bridge(link),
        _ => return None,
    };
    Some(Entry::Route { to, way })
}

/// Parses a routing rule that an agent created.
fn parse_rule(message: &RuleMessage) -> Option<Entry> {
    parse_fail_closed_rule(message)
        .map(Entry::FailClosedRule)
        .or_else(|| parse_pods_rule(message))
}

fn parse_fail_closed_rule(message: &RuleMessage) -> Option<FailClosedRule> {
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
    let is_closed =
        has(RuleAttribute::FwMask(POLICY_CHECKED_MARK)) && message.header.action == RuleAction::Blackhole;
    let gate = match (link, to) {
        (Some(_), Some(to)) => FailClosedRule::Node(to),
        (Some(link), None) if is_closed => FailClosedRule::From(link),
        (None, Some(to)) if is_closed => FailClosedRule::To(to),
        _ => return None,
    };
    has(RuleAttribute::Priority(fail_closed_rule_priority(&gate))).then_some(gate)
}

fn fail_closed_rule_priority(gate: &FailClosedRule) -> u32 {
    FAIL_CLOSED_PRIORITY
        + match gate {
            FailClosedRule::Node(_) => 0,
            FailClosedRule::From(_) => 1,
            FailClosedRule::To(_) => 2,
        }
}

fn fail_closed_rule_request(handle: &Handle, gate: &FailClosedRule) -> RuleAddRequest<Ipv4Addr> {
    let request = handle.rule().add().v4().priority(fail_closed_rule_priority(gate));
    let mut request = match gate {
        FailClosedRule::Node(range) => {
            let request = request.input_interface("lo").action(RuleAction::ToTable);
            return request.destination_prefix(range.network(), range.prefix_len());
        }
        FailClosedRule::From(link) => request.input_interface(link),
        FailClosedRule::To(range) => request.destination_prefix(range.network(), range.prefix_len()),
    };
    // A mask without a mark value matches packets that have none of these bits.
    let message = request.message_mut();
    message
        .attributes
        .push(RuleAttribute::FwMask(POLICY_CHECKED_MARK));
    request.table_id(0).action(RuleAction::Blackhole)
}

fn parse_pods_rule(message: &RuleMessage) -> Option<Entry> {
    let has = |attribute| message.attributes.contains(&attribute);
    let is_ours = message.header.table == PODS_TABLE && has(RuleAttribute::Priority(PODS_PRIORITY));
    message.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::Iifname(link) if is_ours => Some(Entry::Rule { link: link.clone() }),
        _ => None,
    })
}

fn sysctl_path(link: Option<&str>, name: &str) -> String {
    match link {
        Some(link) => format!("/proc/sys/net/ipv4/conf/{link}/{name}"),
        None => format!("/proc/sys/net/ipv4/{name}"),
    }
}

/// Creates the bridge or a tunnel.
pub(super) async fn create_link(handle: &Handle, name: &str, desired: &Link) -> Result<(), NetworkError> {
    let message = match &desired.kind {
        LinkKind::Bridge { mac } => LinkBridge::new(name).address(mac.to_vec()).build(),
        LinkKind::Tunnel { mac, local } => LinkVxlan::new(name, VXLAN_ID)
            .local(local.unwrap_or(Ipv4Addr::UNSPECIFIED))
            .port(VXLAN_PORT)
            .learning(false)
            .address(mac.to_vec())
            .build(),
        LinkKind::Wireguard => LinkWireguard::new(name).build(),
        LinkKind::Port { .. } | LinkKind::Other => {
            unreachable!("veth pairs are created when their pods are attached")
        }
    };
    let made = handle.link().add(message).execute().await;
    made.map_err(NetworkError::netlink(format!("create interface {name}")))?;
    update_link(handle, name, desired).await
}

/// Sets the mutable attributes of the bridge or a tunnel.
pub(super) async fn update_link(handle: &Handle, name: &str, desired: &Link) -> Result<(), NetworkError> {
    let index = link::index(name)?;
    let mut message = LinkUnspec::new_with_index(index).mtu(desired.mtu).up();
    if let LinkKind::Bridge { mac } = &desired.kind {
        message = message.address(mac.to_vec());
    }
    let done = handle.link().set(message.build()).execute().await;
    done.map_err(NetworkError::netlink(format!("set up interface {name}")))
}

/// Creates or replaces an entry. `index` is the index of its interface, if it has one.
pub(super) async fn add_entry(handle: &Handle, entry: &Entry, index: u32) -> Result<(), NetworkError> {
    let what = || format!("add {}", describe(entry));
    let done = match entry {
        Entry::Sysctl { link, name, value } => {
            let path = sysctl_path(link.as_deref(), name);
            return std::fs::write(&path, value).map_err(NetworkError::io(format!("set {path} to {value}")));
        }
        Entry::Address { address, .. } => {
            // /32: every pod has its own route, so the rest of the range must not count as on-link.
            let request = handle.address().add(index, IpAddr::V4(*address), 32);
            request.replace().execute().await
        }
        Entry::AnycastAddress { address, .. } => {
            let mut request = handle.address().add(index, IpAddr::V4(*address), 32).replace();
            // ip-address(8): an address with host scope is never chosen as the source of outgoing packets.
            request.message_mut().header.scope = AddressScope::Host;
            request.execute().await
        }
        Entry::Neighbour { address, mac, .. } => {
            let request = handle.neighbours().add(index, IpAddr::V4(*address));
            request.link_layer_address(mac).replace().execute().await
        }
        Entry::Fdb { mac, node, .. } => fdb_request(handle, index, mac, *node).replace().execute().await,
        Entry::Route { to, way } => {
            let message = route_message(*to, way, index);
            handle.route().add(message).replace().execute().await
        }
        Entry::Rule { link } => pods_rule(handle, link).execute().await,
        Entry::FailClosedRule(gate) => match fail_closed_rule_request(handle, gate).execute().await {
            // An earlier agent created the rule.
            Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -libc::EEXIST => Ok(()),
            done => done,
        },
    };
    done.map_err(NetworkError::netlink(what()))
}

/// Deletes an entry. A missing entry is not an error.
pub(super) async fn delete_entry(handle: &Handle, entry: &Entry) -> Result<(), NetworkError> {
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
        Entry::Sysctl { .. } | Entry::Address { .. } | Entry::AnycastAddress { .. } => return Ok(()),
        Entry::Neighbour { address, .. } => {
            let message = neighbours.add(index, IpAddr::V4(*address)).message_mut().clone();
            neighbours.del(message).execute().await
        }
        Entry::Fdb { mac, node, .. } => {
            let message = fdb_request(handle, index, mac, *node).message_mut().clone();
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
        Entry::FailClosedRule(gate) => {
            let message = fail_closed_rule_request(handle, gate).message_mut().clone();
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
        other => other.map_err(NetworkError::netlink(format!("remove {}", describe(entry)))),
    }
}

fn pods_rule(handle: &Handle, link: &str) -> RuleAddRequest<Ipv4Addr> {
    let request = handle.rule().add().v4().input_interface(link);
    request
        .table_id(PODS_TABLE.into())
        .priority(PODS_PRIORITY)
        .action(RuleAction::ToTable)
}

/// Builds a forwarding entry for a MAC address: of the tunnel if `node` is set, otherwise of a bridge port.
fn fdb_request(handle: &Handle, index: u32, mac: &Mac, node: Option<Ipv4Addr>) -> NeighbourAddRequest {
    let request = handle.neighbours().add_bridge(index, mac);
    match node {
        // NTF_SELF: the entry belongs to the tunnel itself, not to a bridge above it.
        Some(node) => request.destination(IpAddr::V4(node)).flags(NeighbourFlags::Own),
        None => request.flags(NeighbourFlags::Controller),
    }
}

/// Removes the agent's routes that are not removed with one of its interfaces.
pub(super) async fn delete_own_routes(handle: &Handle) -> Result<(), NetworkError> {
    let nothing = DesiredNetwork {
        peers_known: true,
        ..DesiredNetwork::default()
    };
    for step in plan_steps(&nothing, &observe(handle, &nothing).await?) {
        if let Step::Delete(entry) = step {
            delete_entry(handle, &entry).await?;
        }
    }
    Ok(())
}

fn route_message(to: Ipv4Net, way: &NextHop, index: u32) -> RouteMessage {
    let route = RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(to.network(), to.prefix_len());
    match way {
        NextHop::Bridge(_) => route.output_interface(index).scope(RouteScope::Link).build(),
        NextHop::Port(_) => {
            let route = route.table_id(PODS_TABLE.into()).output_interface(index);
            route.scope(RouteScope::Link).build()
        }
        NextHop::Tunnel { far, .. } => route
            .protocol(ROUTE_PROTOCOL)
            .gateway(*far)
            .output_interface(index)
            .onlink()
            .build(),
        NextHop::Node(node) => route.protocol(ROUTE_PROTOCOL).gateway(*node).build(),
        NextHop::Device { source, .. } => route
            .protocol(ROUTE_PROTOCOL)
            .output_interface(index)
            .scope(RouteScope::Link)
            .pref_source(*source)
            .build(),
        NextHop::Unreachable => route
            .protocol(ROUTE_PROTOCOL)
            .kind(RouteType::Unreachable)
            .priority(LAST_METRIC)
            .build(),
    }
}

fn describe(entry: &Entry) -> String {
    match entry {
        Entry::Sysctl { name, .. } => format!("the setting {name}"),
        Entry::Address { link, address } | Entry::AnycastAddress { link, address } => {
            format!("the address {address} of {link}")
        }
        Entry::Neighbour { link, address, .. } => format!("the neighbour {address} on {link}"),
        Entry::Fdb { link, .. } => format!("a forwarding database entry of {link}"),
        Entry::Route { to, .. } => format!("the route to {to}"),
        Entry::Rule { link } => format!("the routing rule for packets from {link}"),
        Entry::FailClosedRule(_) => {
            "the routing rule that drops packets which bypass NetworkPolicies".to_owned()
        }
    }
}

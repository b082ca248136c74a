//! The interfaces on which the node announces pool addresses: choosing one, adding and removing the addresses, and its ARP socket.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;

use futures_util::TryStreamExt;
use ipnet::Ipv4Net;
use netlink_packet_route::address::{AddressAttribute, AddressScope, CacheInfo};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::{LinkAddr, bind};
use rtnetlink::{AddressAddRequest, Handle};
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;

use super::arp::ETHER_TYPE;
use super::claim::ADDRESS_LIFETIME;
use crate::network::plan::Mac;
use crate::network::{NetworkConfig, NetworkError};

/// A pool address on an interface, which is given by its index.
pub(super) type Binding = (u32, Ipv4Addr);

/// An Ethernet interface with one of its subnets.
#[derive(Clone, Copy, Debug)]
pub(super) struct Interface {
    pub(super) index: u32,
    pub(super) mac: Mac,
    pub(super) subnet: Ipv4Net,
    link_address: LinkAddr,
}

/// The IPv4 addresses of the node.
#[derive(Debug, Default)]
pub(super) struct Addresses {
    /// The pool addresses that an agent has added.
    pub(super) pooled: BTreeSet<Binding>,
    /// All other addresses, each with the index of its interface.
    others: Vec<(u32, Ipv4Net)>,
}

impl Addresses {
    pub(super) async fn read(handle: &Handle, config: &NetworkConfig) -> Result<Self, NetworkError> {
        let messages: Vec<_> = handle
            .address()
            .get()
            .execute()
            .try_collect()
            .await
            .map_err(NetworkError::netlink("list the node's addresses"))?;
        let (mut found, label) = (Self::default(), label(config));
        for message in messages {
            let local = message.attributes.iter().find_map(|attribute| match attribute {
                AddressAttribute::Local(IpAddr::V4(local)) => {
                    Ipv4Net::new(*local, message.header.prefix_len).ok()
                }
                _ => None,
            });
            match local {
                Some(local) if message.attributes.contains(&label) => {
                    found.pooled.insert((message.header.index, local.addr()));
                }
                Some(local) => found.others.push((message.header.index, local)),
                None => {}
            }
        }
        Ok(found)
    }

    /// Chooses the interface for a pool address: the one with the smallest subnet that contains it, or else the one with the node's address.
    /// `links` are the results of [`ethernet_links`]. The error is a message for the user.
    ///
    /// `former` is the interface whose subnet last contained the address. A network manager removes the subnet of an interface without a
    /// link, and the pool address must not move to another network then.
    pub(super) fn interface_for(
        &self,
        address: Ipv4Addr,
        node: Ipv4Addr,
        links: &[LinkAddr],
        former: Option<u32>,
    ) -> Result<Interface, String> {
        let containing = self.others.iter().filter(|(_, subnet)| subnet.contains(&address));
        let link_at = |index: u32| {
            links
                .iter()
                .find(|link| u32::try_from(link.ifindex()) == Ok(index))
        };
        let may_fall_back = former.is_none_or(|index| link_at(index).is_some());
        let of_node = || {
            self.others
                .iter()
                .find(|(_, subnet)| may_fall_back && subnet.addr() == node)
        };
        let best = containing
            .max_by_key(|(_, subnet)| subnet.prefix_len())
            .or_else(of_node);
        let &(index, subnet) = best.ok_or_else(|| format!("no interface is on the network of {address}"))?;
        let is_reserved =
            subnet.prefix_len() < 31 && [subnet.network(), subnet.broadcast()].contains(&address);
        if is_reserved || subnet.addr() == address {
            return Err(format!(
                "{address} is the own, network or broadcast address of the interface with {subnet}"
            ));
        }
        let found = link_at(index).and_then(|link| Some((*link, link.addr()?)));
        let (link_address, mac) = found.ok_or_else(|| {
            format!("the interface with {subnet} is down, has no link, or does not use ARP over Ethernet")
        })?;
        Ok(Interface {
            index,
            mac,
            subnet,
            link_address,
        })
    }
}

/// Returns the link-layer addresses of the Ethernet interfaces that have a link and use ARP. `IFF_RUNNING` is the operational state,
/// which needs a carrier (netdevice(7)).
pub(super) fn ethernet_links() -> io::Result<Vec<LinkAddr>> {
    let usable = nix::ifaddrs::getifaddrs()?.filter(|entry| {
        entry
            .flags
            .contains(InterfaceFlags::IFF_UP | InterfaceFlags::IFF_RUNNING)
            && !entry.flags.contains(InterfaceFlags::IFF_NOARP)
    });
    let links = usable.filter_map(|entry| entry.address?.as_link_addr().copied());
    Ok(links.filter(|link| link.hatype() == libc::ARPHRD_ETHER).collect())
}

impl Interface {
    /// Opens a socket that sends and receives whole ARP frames on this interface. Tokio has no type for it, but its UDP socket only calls
    /// `send` and `recv`.
    pub(super) fn open_socket(&self) -> io::Result<UdpSocket> {
        let socket = Socket::new(
            Domain::PACKET,
            Type::RAW.nonblocking(),
            Some(i32::from(ETHER_TYPE.to_be()).into()),
        )?;
        // The address has the protocol 0, with which the socket keeps its own (net/packet/af_packet.c, `packet_do_bind`).
        bind(socket.as_raw_fd(), &self.link_address)?;
        // Until it was bound, the socket received the frames of all interfaces, including those of pods.
        let socket = std::net::UdpSocket::from(socket);
        for _ in 0..STRAY_FRAMES_MAX {
            if socket.recv(&mut [0]).is_err() {
                break;
            }
        }
        UdpSocket::from_std(socket)
    }
}

/// More frames than the default receive buffer holds.
const STRAY_FRAMES_MAX: usize = 1024;

/// Adds a pool address, or renews its lifetime.
pub(super) async fn add_address(
    handle: &Handle,
    config: &NetworkConfig,
    binding: Binding,
) -> Result<(), NetworkError> {
    let mut request = address_request(handle, config, binding).replace();
    let mut lifetime = CacheInfo::default();
    lifetime.ifa_valid = ADDRESS_LIFETIME.as_secs() as u32;
    lifetime.ifa_preferred = lifetime.ifa_valid;
    request
        .message_mut()
        .attributes
        .push(AddressAttribute::CacheInfo(lifetime));
    let added = request.execute().await;
    added.map_err(NetworkError::netlink(format!(
        "add the pool address {}",
        binding.1
    )))
}

/// Removes a pool address. An address that has just expired is not an error.
pub(super) async fn remove_address(
    handle: &Handle,
    config: &NetworkConfig,
    binding: Binding,
) -> Result<(), NetworkError> {
    let message = address_request(handle, config, binding).message_mut().clone();
    match handle.address().del(message).execute().await {
        Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -libc::EADDRNOTAVAIL => Ok(()),
        removed => removed.map_err(NetworkError::netlink(format!(
            "remove the pool address {}",
            binding.1
        ))),
    }
}

/// Removes all pool addresses: the node leaves the cluster.
pub(in crate::network) async fn remove_addresses(
    handle: &Handle,
    config: &NetworkConfig,
) -> Result<(), NetworkError> {
    for binding in Addresses::read(handle, config).await?.pooled {
        remove_address(handle, config, binding).await?;
    }
    Ok(())
}

fn address_request(handle: &Handle, config: &NetworkConfig, (index, address): Binding) -> AddressAddRequest {
    let mut request = handle.address().add(index, IpAddr::V4(address), 32);
    // ip-address(8): an address with host scope is never chosen as the source of packets to other machines.
    request.message_mut().header.scope = AddressScope::Host;
    request.message_mut().attributes.push(label(config));
    request
}

/// Returns the label that marks the agent's pool addresses. Like an interface name, it has at most fifteen characters.
fn label(config: &NetworkConfig) -> AddressAttribute {
    AddressAttribute::Label(format!("{:.12}:lb", config.bridge))
}

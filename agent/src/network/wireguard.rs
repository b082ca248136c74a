//! Reads and writes the keys and peers of WireGuard interfaces by generic netlink (linux/wireguard.h).

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::os::fd::{AsRawFd, OwnedFd};
use std::{fmt, io};

use ipnet::Ipv4Net;
use netlink_packet_core::{
    Emitable, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload, ParseableParametrized,
};
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_generic::{GenlFamily, GenlHeader, GenlMessage};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute, WireguardCmd,
    WireguardDeviceFlags, WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, sendto, socket,
};

/// Peers per message. With their attributes they must fit the 16 bits of an attribute's length.
const MESSAGE_PEERS: usize = 200;
/// Largest response datagram of the kernel.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// A session expires this long after its handshake (drivers/net/wireguard/messages.h, REJECT_AFTER_TIME).
const SESSION_SECONDS: u64 = 180;

/// A public key.
pub(super) type PublicKey = [u8; 32];

/// A private key. It is never printed, and is sent only to the kernel.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct PrivateKey([u8; 32]);

impl PrivateKey {
    /// Generates a key. The kernel derives the public key from it.
    pub(super) fn random() -> io::Result<Self> {
        let mut bytes = [0; 32];
        getrandom::fill(&mut bytes).map_err(io::Error::other)?;
        // RFC 7748, section 5: without clamping, the kernel would return a different key.
        bytes[0] &= 248;
        bytes[31] = bytes[31] & 127 | 64;
        Ok(Self(bytes))
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// The observed state of an interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Device {
    pub(super) secret: Option<PrivateKey>,
    pub(super) key: Option<PublicKey>,
    pub(super) port: u16,
    pub(super) peers: BTreeMap<PublicKey, ObservedPeer>,
}

/// The observed state of a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ObservedPeer {
    pub(super) endpoint: Option<SocketAddr>,
    pub(super) ranges: Vec<Ipv4Net>,
    /// Traffic was sent or received.
    pub(super) is_used: bool,
    /// The last handshake is recent, so the endpoint works.
    pub(super) has_session: bool,
    /// 0 without keepalives.
    pub(super) keepalive_seconds: u16,
}

/// The desired state of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Peer {
    pub(super) endpoint: SocketAddrV4,
    /// Its allowed IPs.
    pub(super) range: Ipv4Net,
}

/// A change of an interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DeviceChange {
    /// A new private key. All peers are removed first.
    pub(super) secret: Option<PrivateKey>,
    pub(super) port: Option<u16>,
    pub(super) removed_peers: Vec<PublicKey>,
    pub(super) added_peers: Vec<(PublicKey, Peer)>,
    /// New keepalive intervals in seconds. They are set last, and leave the peers' endpoints unchanged.
    pub(super) keepalives: Vec<(PublicKey, u16)>,
    /// Start a handshake with new peers at once. The node that receives the other node's key last then connects without waiting for
    /// WireGuard's retry.
    pub(super) starts_handshake: bool,
}

impl DeviceChange {
    pub(super) fn is_empty(&self) -> bool {
        self.secret.is_none()
            && self.port.is_none()
            && self.removed_peers.is_empty()
            && self.added_peers.is_empty()
            && self.keepalives.is_empty()
    }

    /// Returns the netlink messages in order.
    fn messages(&self, name: &str) -> Vec<WireguardMessage> {
        let mut head = vec![WireguardAttribute::IfName(name.to_owned())];
        if let Some(PrivateKey(secret)) = self.secret {
            head.push(WireguardAttribute::Flags(WireguardDeviceFlags::ReplacePeers));
            head.push(WireguardAttribute::PrivateKey(secret));
        }
        head.extend(self.port.map(WireguardAttribute::ListenPort));
        let gone = self.removed_peers.iter().map(|key| vec![peer_removal(*key)]);
        let new = self
            .added_peers
            .iter()
            .map(|(key, peer)| peer_addition(*key, peer, self.starts_handshake));
        let keepalives = self
            .keepalives
            .iter()
            .map(|(key, seconds)| vec![keepalive_update(*key, *seconds)]);
        let peers: Vec<_> = gone.chain(new).chain(keepalives).collect();
        let mut messages = vec![head];
        for peers in peers.chunks(MESSAGE_PEERS) {
            let peers = WireguardAttribute::Peers(peers.iter().flatten().cloned().collect());
            messages.push(vec![WireguardAttribute::IfName(name.to_owned()), peers]);
        }
        let message = |attributes| WireguardMessage {
            cmd: WireguardCmd::SetDevice,
            attributes,
        };
        messages.into_iter().map(message).collect()
    }
}

fn peer_removal(key: PublicKey) -> WireguardPeer {
    WireguardPeer(vec![
        WireguardPeerAttribute::PublicKey(key),
        WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe),
    ])
}

fn peer_addition(key: PublicKey, peer: &Peer, starts_handshake: bool) -> Vec<WireguardPeer> {
    let range = WireguardAllowedIp(vec![
        WireguardAllowedIpAttr::Family(WireguardAddressFamily::Ipv4),
        WireguardAllowedIpAttr::IpAddr(IpAddr::V4(peer.range.network())),
        WireguardAllowedIpAttr::Cidr(peer.range.prefix_len()),
    ]);
    let mut attributes = vec![
        WireguardPeerAttribute::PublicKey(key),
        WireguardPeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps),
        WireguardPeerAttribute::Endpoint(peer.endpoint.into()),
        WireguardPeerAttribute::AllowedIps(vec![range]),
    ];
    if !starts_handshake {
        return vec![WireguardPeer(attributes)];
    }
    // Setting a keepalive interval sends an empty packet; resetting it to 0 stops further ones.
    attributes.push(WireguardPeerAttribute::PersistentKeepalive(1));
    vec![WireguardPeer(attributes), keepalive_update(key, 0)]
}

fn keepalive_update(key: PublicKey, seconds: u16) -> WireguardPeer {
    WireguardPeer(vec![
        WireguardPeerAttribute::PublicKey(key),
        WireguardPeerAttribute::Flags(WireguardPeerFlags::UpdateOnly),
        WireguardPeerAttribute::PersistentKeepalive(seconds),
    ])
}

/// A netlink client for WireGuard in the network namespace in which it was opened.
#[derive(Debug)]
pub(super) struct Wireguard {
    socket: OwnedFd,
    /// The generic netlink family id.
    family: u16,
}

impl Wireguard {
    /// Returns `None` if the kernel has no WireGuard. The lookup loads the module if it is available.
    pub(super) fn open() -> io::Result<Option<Self>> {
        let socket = socket(
            AddressFamily::Netlink,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            SockProtocol::NetlinkGeneric,
        )?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, 0))?;
        let query = GenlMessage::from_payload(GenlCtrl {
            cmd: GenlCtrlCmd::GetFamily,
            nlas: vec![GenlCtrlAttrs::FamilyName(
                WireguardMessage::family_name().to_owned(),
            )],
        });
        let responses = match netlink_request(&socket, query, NLM_F_ACK) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            responses => responses?,
        };
        let mut attributes = responses.iter().flat_map(|response| &response.nlas);
        let family = attributes.find_map(|attribute| match attribute {
            GenlCtrlAttrs::FamilyId(family) => Some(*family),
            _ => None,
        });
        let family =
            family.ok_or_else(|| io::Error::other("the kernel did not return WireGuard's netlink family"))?;
        Ok(Some(Self { socket, family }))
    }

    fn request(&self, message: WireguardMessage, flags: u16) -> io::Result<Vec<WireguardMessage>> {
        let mut message = GenlMessage::from_payload(message);
        message.set_resolved_family_id(self.family);
        netlink_request(&self.socket, message, flags)
    }

    /// Reads an existing WireGuard interface.
    pub(super) fn device(&self, name: &str) -> io::Result<Device> {
        let query = WireguardMessage {
            cmd: WireguardCmd::GetDevice,
            attributes: vec![WireguardAttribute::IfName(name.to_owned())],
        };
        let responses = self.request(query, NLM_F_DUMP)?;
        Ok(parse_device(
            responses.into_iter().flat_map(|response| response.attributes),
        ))
    }

    pub(super) fn apply(&self, name: &str, change: &DeviceChange) -> io::Result<()> {
        for message in change.messages(name) {
            self.request(message, NLM_F_ACK)?;
        }
        Ok(())
    }
}

/// Parses an interface. A response with many peers spans several messages, and one peer may continue in the next message.
fn parse_device(attributes: impl Iterator<Item = WireguardAttribute>) -> Device {
    let mut device = Device::default();
    for attribute in attributes {
        match attribute {
            WireguardAttribute::PrivateKey(secret) => device.secret = Some(PrivateKey(secret)),
            WireguardAttribute::PublicKey(key) => device.key = Some(key),
            WireguardAttribute::ListenPort(port) => device.port = port,
            WireguardAttribute::Peers(peers) => {
                for WireguardPeer(attributes) in peers {
                    parse_peer(&mut device.peers, &attributes);
                }
            }
            _ => {}
        }
    }
    device
}

fn parse_peer(peers: &mut BTreeMap<PublicKey, ObservedPeer>, attributes: &[WireguardPeerAttribute]) {
    let key = attributes.iter().find_map(|attribute| match attribute {
        WireguardPeerAttribute::PublicKey(key) => Some(*key),
        _ => None,
    });
    let Some(key) = key else { return };
    let peer = peers.entry(key).or_default();
    for attribute in attributes {
        match attribute {
            WireguardPeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(*endpoint),
            WireguardPeerAttribute::PersistentKeepalive(seconds) => peer.keepalive_seconds = *seconds,
            WireguardPeerAttribute::LastHandshake(time) => {
                peer.has_session =
                    jiff::Timestamp::now().as_second().abs_diff(time.seconds) < SESSION_SECONDS;
            }
            WireguardPeerAttribute::RxBytes(bytes) | WireguardPeerAttribute::TxBytes(bytes) => {
                peer.is_used |= *bytes > 0;
            }
            WireguardPeerAttribute::AllowedIps(ranges) => {
                peer.ranges.extend(ranges.iter().filter_map(parse_allowed_ip))
            }
            _ => {}
        }
    }
}

fn parse_allowed_ip(WireguardAllowedIp(attributes): &WireguardAllowedIp) -> Option<Ipv4Net> {
    let (mut address, mut length) = (None, None);
    for attribute in attributes {
        match attribute {
            WireguardAllowedIpAttr::IpAddr(IpAddr::V4(found)) => address = Some(*found),
            WireguardAllowedIpAttr::Cidr(found) => length = Some(*found),
            _ => {}
        }
    }
    Ipv4Net::new(address?, length?).ok()
}

/// Sends a message and reads all responses. The kernel executes it and queues the response before `sendto` returns; a long dump is
/// generated while it is read.
fn netlink_request<F>(socket: &OwnedFd, message: GenlMessage<F>, flags: u16) -> io::Result<Vec<F>>
where
    F: GenlFamily + Emitable + ParseableParametrized<[u8], GenlHeader> + fmt::Debug,
{
    let mut message = NetlinkMessage::from(message);
    message.header.flags = NLM_F_REQUEST | flags;
    message.finalize();
    let mut request = vec![0; message.buffer_len()];
    message.serialize(&mut request);
    let socket = socket.as_raw_fd();
    sendto(socket, &request, &NetlinkAddr::new(0, 0), MsgFlags::empty())?;
    let (mut responses, mut buffer) = (Vec::new(), vec![0; RESPONSE_BYTES_MAX]);
    let mut failed = None;
    loop {
        let length = match recv(socket, &mut buffer, MsgFlags::MSG_DONTWAIT) {
            Ok(length) => length,
            Err(nix::Error::EAGAIN) => return failed.map_or(Ok(responses), Err),
            Err(error) => return Err(error.into()),
        };
        let mut rest = &buffer[..length];
        while !rest.is_empty() {
            let response = NetlinkMessage::<GenlMessage<F>>::deserialize(rest).map_err(io::Error::other)?;
            let length = (response.header.length as usize).next_multiple_of(4);
            rest = rest.get(length..).unwrap_or_default();
            match response.payload {
                NetlinkPayload::InnerMessage(response) => responses.push(response.payload),
                NetlinkPayload::Error(error) if error.code.is_some() => {
                    failed = Some(io::Error::from_raw_os_error(error.raw_code().saturating_neg()));
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(number: u8) -> (PublicKey, Peer) {
        let peer = Peer {
            endpoint: SocketAddrV4::new([192, 0, 2, number].into(), 51820),
            range: Ipv4Net::new_assert([10, 244, number, 0].into(), 24),
        };
        ([number; 32], peer)
    }

    /// Returns the messages as the kernel would parse them.
    fn round_trip(change: &DeviceChange) -> Vec<WireguardMessage> {
        let messages = change.messages("bulkhead0-w1").into_iter();
        let bytes = messages.map(|message| {
            let mut message = NetlinkMessage::from(GenlMessage::from_payload(message));
            message.finalize();
            let mut bytes = vec![0; message.buffer_len()];
            message.serialize(&mut bytes);
            bytes
        });
        let read = |bytes: Vec<u8>| match NetlinkMessage::<GenlMessage<WireguardMessage>>::deserialize(&bytes)
        {
            Ok(NetlinkMessage {
                payload: NetlinkPayload::InnerMessage(message),
                ..
            }) => message.payload,
            other => panic!("{other:?}"),
        };
        bytes.map(read).collect()
    }

    #[test]
    fn device_change_round_trips_through_netlink() {
        let secret = PrivateKey::random().unwrap();
        let change = DeviceChange {
            secret: Some(secret),
            port: Some(51820),
            added_peers: (1..=250).map(peer).collect(),
            keepalives: vec![([7; 32], 25)],
            starts_handshake: true,
            ..DeviceChange::default()
        };
        let messages = round_trip(&change);
        assert_eq!(messages.len(), 3, "a head, and peers in parts");
        let device = parse_device(messages.into_iter().flat_map(|message| message.attributes));
        assert_eq!((device.secret, device.port), (Some(secret), 51820));
        assert_eq!(device.peers.len(), 250);
        for (key, peer) in &change.added_peers {
            let found = &device.peers[key];
            assert_eq!(found.endpoint, Some(peer.endpoint.into()));
            assert_eq!(found.ranges, [peer.range]);
            assert_eq!(found.keepalive_seconds, if *key == [7; 32] { 25 } else { 0 });
        }
    }

    #[test]
    fn handshake_trigger_resets_the_keepalive() {
        let (key, wanted) = peer(7);
        let last = |peers: &[WireguardPeer]| {
            let attributes = peers.iter().flat_map(|peer| &peer.0);
            let set = attributes.filter_map(|attribute| match attribute {
                WireguardPeerAttribute::PersistentKeepalive(seconds) => Some(*seconds),
                _ => None,
            });
            set.collect::<Vec<u16>>()
        };
        assert_eq!(last(&peer_addition(key, &wanted, true)), [1, 0]);
        assert_eq!(last(&peer_addition(key, &wanted, false)), [0_u16; 0]);
    }

    #[test]
    fn debug_output_hides_the_private_key() {
        let secret = PrivateKey([7; 32]);
        let change = DeviceChange {
            secret: Some(secret),
            ..DeviceChange::default()
        };
        assert!(!format!("{change:?}").contains('7'));
    }

    #[test]
    fn missing_kernel_module_is_not_an_error() {
        // Opening loads the module if it is available.
        let found = Wireguard::open().unwrap().is_some();
        assert_eq!(found, std::path::Path::new("/sys/module/wireguard").exists());
    }
}

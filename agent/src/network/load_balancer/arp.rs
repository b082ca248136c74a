//! Encodes and decodes ARP probes and announcements on Ethernet (RFC 826; RFC 5227, 1.1). Pure.
//!
//! An ARP packet leaves 18 bytes of the smallest Ethernet frame unused, which other machines ignore as padding. The agent's frames carry
//! a trailer there: the letters `BH`, 8 bytes that identify the cluster, and the epoch of the assignment in network byte order.

use std::net::Ipv4Addr;

use sha2::{Digest, Sha256};

use crate::network::plan::Mac;

/// The size of the agent's frames: the Ethernet header, the ARP packet and the trailer.
pub(super) const FRAME_BYTES: usize = 60;
/// The EtherType of ARP.
pub(super) const ETHER_TYPE: u16 = 0x0806;

/// The hardware type Ethernet, the protocol type IPv4, and the lengths of their addresses.
const IPV4_OVER_ETHERNET: [u8; 6] = [0, 1, 8, 0, 6, 4];
const REQUEST: [u8; 2] = [0, 1];
const REPLY: [u8; 2] = [0, 2];
const BROADCAST: Mac = [0xff; 6];

/// The start of the trailer. A frame with another tag comes from a foreign machine, even if that is a node of another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClusterTag([u8; 10]);

impl ClusterTag {
    pub(super) fn new(cluster_id: &str) -> Self {
        let mut tag = *b"BH\0\0\0\0\0\0\0\0";
        tag[2..].copy_from_slice(&Sha256::digest(cluster_id)[..8]);
        Self(tag)
    }
}

/// The meaning of a frame for its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Intent {
    /// The sender wants to use the address.
    Probe,
    /// The sender uses the address.
    Announcement,
}

/// An ARP frame, reduced to its statement about the sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) intent: Intent,
    pub(super) sender: Mac,
    pub(super) address: Ipv4Addr,
    /// The epoch, if an agent of this cluster sent the frame. A kernel's frames have none.
    pub(super) epoch: Option<u64>,
}

impl Frame {
    /// Encodes the frame as a broadcast request. RFC 5227, section 3, explains why announcements are not replies.
    pub(super) fn encode(&self, cluster: ClusterTag) -> Vec<u8> {
        let sender_address = match self.intent {
            Intent::Probe => Ipv4Addr::UNSPECIFIED,
            Intent::Announcement => self.address,
        };
        let mut bytes = [&BROADCAST[..], &self.sender, &ETHER_TYPE.to_be_bytes()].concat();
        bytes.extend([&IPV4_OVER_ETHERNET[..], &REQUEST].concat());
        bytes.extend([&self.sender[..], &sender_address.octets()].concat());
        bytes.extend([&Mac::default()[..], &self.address.octets()].concat());
        if let Some(epoch) = self.epoch {
            bytes.extend([&cluster.0[..], &epoch.to_be_bytes()].concat());
        }
        bytes
    }

    /// Decodes an ARP request or reply. Every frame with a sender address counts as an announcement of it (RFC 5227, 2.4).
    pub(super) fn decode(bytes: &[u8], cluster: ClusterTag) -> Option<Self> {
        let (_destination_and_source, rest) = bytes.split_first_chunk::<12>()?;
        let rest = rest
            .strip_prefix(&ETHER_TYPE.to_be_bytes())?
            .strip_prefix(&IPV4_OVER_ETHERNET)?;
        let rest = rest
            .strip_prefix(&REQUEST)
            .or_else(|| rest.strip_prefix(&REPLY))?;
        let (sender, rest) = rest.split_first_chunk::<6>()?;
        let (sender_address, rest) = rest.split_first_chunk::<4>()?;
        let (_target, rest) = rest.split_first_chunk::<6>()?;
        let (target_address, trailer) = rest.split_first_chunk::<4>()?;
        let (intent, address) = match sender_address {
            [0, 0, 0, 0] => (Intent::Probe, target_address),
            _ => (Intent::Announcement, sender_address),
        };
        let epoch = trailer
            .strip_prefix(&cluster.0)
            .and_then(|rest| rest.first_chunk());
        Some(Self {
            intent,
            sender: *sender,
            address: Ipv4Addr::from(*address),
            epoch: epoch.copied().map(u64::from_be_bytes),
        })
    }
}

/// Formats a MAC address as `ip link` does.
pub(super) fn format_mac(mac: Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANNOUNCEMENT: Frame = Frame {
        intent: Intent::Announcement,
        sender: [2, 0, 0, 0, 0, 1],
        address: Ipv4Addr::new(192, 0, 2, 7),
        epoch: Some(258),
    };

    #[test]
    fn announcement_has_the_layout_of_rfc_5227_and_fills_the_smallest_frame() {
        let bytes = ANNOUNCEMENT.encode(ClusterTag::new("c1"));
        let expected = "ffffffffffff 020000000001 0806 0001 0800 06 04 0001 020000000001 c0000207 000000000000 c0000207 4248";
        assert_eq!(hex::encode(&bytes[..44]), expected.replace(' ', ""));
        assert_eq!(hex::encode(&bytes[52..]), "0000000000000102");
        assert_eq!(bytes.len(), FRAME_BYTES);
    }

    #[test]
    fn epoch_is_read_only_from_a_complete_trailer_of_the_same_cluster() {
        let [own, other] = ["c1", "c2"].map(ClusterTag::new);
        for intent in [Intent::Probe, Intent::Announcement] {
            let frame = Frame {
                intent,
                ..ANNOUNCEMENT
            };
            let (bytes, foreign) = (frame.encode(own), Frame { epoch: None, ..frame });
            assert_eq!(Frame::decode(&bytes, own), Some(frame));
            assert_eq!(Frame::decode(&bytes, other), Some(foreign));
            for length in 0..FRAME_BYTES {
                assert_eq!(
                    Frame::decode(&bytes[..length], own),
                    (length >= 42).then_some(foreign)
                );
            }
        }
    }
}

#[cfg(test)]
#[path = "../../../../tests/fuzz/parsers/checks/arp.rs"]
mod fuzz;

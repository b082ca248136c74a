//! Properties of the ARP parser. An input is an Ethernet frame.

use super::{ClusterTag, FRAME_BYTES, Frame, Intent};

/// Compares the result with the fixed offsets of RFC 826, and checks that it survives encoding.
pub(super) fn check(bytes: &[u8]) {
    let [own, other] = ["own", "other"].map(ClusterTag::new);
    let decoded = Frame::decode(bytes, own);
    let is_arp = matches!(bytes.get(12..42), Some([8, 6, 0, 1, 8, 0, 6, 4, 0, 1 | 2, ..]));
    assert_eq!(decoded.is_some(), is_arp);
    let Some(frame) = decoded else { return };
    let (intent, address) = match bytes[28..32] {
        [0, 0, 0, 0] => (Intent::Probe, &bytes[38..42]),
        _ => (Intent::Announcement, &bytes[28..32]),
    };
    assert_eq!(frame.intent, intent);
    assert_eq!(frame.address.octets(), address);
    assert_eq!(frame.sender, bytes[22..28]);
    let encoded = frame.encode(own);
    assert!(encoded.len() <= FRAME_BYTES);
    assert!(
        bytes[42..].starts_with(&encoded[42..]),
        "an epoch needs the whole trailer"
    );
    assert_eq!(Frame::decode(&encoded, own), Some(frame));
    assert_eq!(
        Frame::decode(&encoded, other),
        Some(Frame { epoch: None, ..frame })
    );
}

#[test]
fn corpus_is_decoded_by_the_layout_of_rfc_826() {
    testkit::corpus::replay("arp", check);
}

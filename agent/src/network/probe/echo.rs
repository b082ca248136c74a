//! ICMP echo requests and their results (RFC 792).
//!
//! The socket uses path MTU discovery like a pod's sockets. A path that fragments large packets, or reports its MTU, therefore passes.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

/// A request counts as lost after this many transmissions.
pub(super) const ATTEMPTS_MAX: usize = 2;
/// The wait after each transmission. A late reply to an earlier transmission counts too.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

const ECHO_REPLY: u8 = 0;
const DESTINATION_UNREACHABLE: u8 = 3;
const ECHO_REQUEST: u8 = 8;
const IP_HEADER_BYTES: usize = 20;
const ICMP_HEADER_BYTES: usize = 8;

/// The result of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Reply,
    /// The machine with this address has no route to the destination.
    NoRoute(Ipv4Addr),
    /// The firewall of the machine with this address rejected the request.
    Rejected(Ipv4Addr),
    Lost,
}

/// Sends echo requests from one network namespace.
#[derive(Debug)]
pub(super) struct EchoSocket {
    /// A raw socket; tokio has no type of its own for it.
    socket: UdpSocket,
    identifier: u16,
}

/// Opens a raw ICMP socket in the calling thread's network namespace.
pub(super) fn open_socket() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::RAW.nonblocking(), Some(Protocol::ICMPV4))
}

impl EchoSocket {
    pub(super) fn new(socket: Socket) -> io::Result<Self> {
        Ok(Self {
            socket: UdpSocket::from_std(socket.into())?,
            identifier: getrandom::u32().map_err(io::Error::other)? as u16,
        })
    }

    /// Sends all requests at once. Each is a destination and the size of the IP packet.
    pub(super) async fn exchange(&mut self, requests: &[(Ipv4Addr, u32)]) -> io::Result<Vec<Outcome>> {
        // A new identifier starts a new conntrack entry. Firewalls accept the packets of an established one.
        self.identifier = self.identifier.wrapping_add(1);
        let mut outcomes = vec![Outcome::Lost; requests.len()];
        // Only the headers are read: two IP headers with options, and two ICMP headers.
        let mut buffer = [0; 136];
        for _ in 0..ATTEMPTS_MAX {
            let deadline = Instant::now() + REPLY_TIMEOUT;
            for (index, (to, size)) in requests.iter().enumerate() {
                if outcomes[index] == Outcome::Lost {
                    let request = encode_request(self.identifier, index as u16, *size);
                    // Sending fails without a route or a WireGuard key, which is a loss like any other.
                    if let Err(cause) = self.socket.send_to(&request, (*to, 0)).await {
                        tracing::debug!(%cause, %to, "failed to send a probe");
                    }
                }
            }
            while outcomes.contains(&Outcome::Lost)
                && let Ok(length) = timeout_at(deadline, self.socket.recv(&mut buffer)).await
            {
                if let Some((sequence, outcome)) = decode_response(&buffer[..length?], self.identifier)
                    && let Some(slot) = outcomes.get_mut(usize::from(sequence))
                {
                    *slot = outcome;
                }
            }
        }
        Ok(outcomes)
    }
}

fn encode_request(identifier: u16, sequence: u16, packet_bytes: u32) -> Vec<u8> {
    let kind = u16::from_be_bytes([ECHO_REQUEST, 0]);
    // The checksum is a one's complement sum, to which the payload of zeros adds nothing.
    let sum = [identifier, sequence].into_iter().fold(kind, |sum, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    });
    let mut request = [kind, !sum, identifier, sequence].map(u16::to_be_bytes).concat();
    let length = (packet_bytes as usize).saturating_sub(IP_HEADER_BYTES);
    request.resize(length.max(ICMP_HEADER_BYTES), 0);
    request
}

/// Returns the sequence number and the result of the request to which an IP packet responds.
fn decode_response(packet: &[u8], identifier: u16) -> Option<(u16, Outcome)> {
    let sender = Ipv4Addr::from(*packet.get(12..)?.first_chunk::<4>()?);
    let (header, rest) = split_icmp(packet)?;
    let (echo, outcome) = match (header[0], header[1]) {
        (ECHO_REPLY, _) => (header, Outcome::Reply),
        // "Fragmentation needed": the kernel fragments the next transmission.
        (DESTINATION_UNREACHABLE, 4) => return None,
        (DESTINATION_UNREACHABLE, 0 | 1) => (split_icmp(rest)?.0, Outcome::NoRoute(sender)),
        (DESTINATION_UNREACHABLE, _) => (split_icmp(rest)?.0, Outcome::Rejected(sender)),
        _ => return None,
    };
    // An error can also quote this namespace's reply to the request of another node.
    let is_own =
        echo[4..6] == identifier.to_be_bytes() && (outcome == Outcome::Reply || echo[0] == ECHO_REQUEST);
    is_own.then_some((u16::from_be_bytes([echo[6], echo[7]]), outcome))
}

/// Returns the ICMP header of an IP packet, and the bytes after it.
fn split_icmp(packet: &[u8]) -> Option<(&[u8; ICMP_HEADER_BYTES], &[u8])> {
    packet
        .get(usize::from(packet.first()? & 0xf) * 4..)?
        .split_first_chunk()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_adds_its_carries() {
        assert_eq!(
            hex::encode(encode_request(0xffff, 0xf801, 30)),
            "0800fffdfffff8010000"
        );
    }

    #[test]
    fn only_a_complete_error_for_an_own_request_is_decoded() {
        let ip = "4500000000000000400100000af402000af401ff";
        let error =
            |code: u8| hex::decode(format!("{ip}03{code:02x}000000000000{ip}0800000000070002")).unwrap();
        let (prohibited, sender) = (error(13), Ipv4Addr::new(10, 244, 2, 0));
        assert_eq!(
            decode_response(&prohibited, 7),
            Some((2, Outcome::Rejected(sender)))
        );
        assert_eq!(decode_response(&error(1), 7), Some((2, Outcome::NoRoute(sender))));
        assert_eq!(decode_response(&error(4), 7), None);
        assert_eq!(decode_response(&prohibited, 8), None);
        for length in 0..prohibited.len() {
            assert_eq!(decode_response(&prohibited[..length], 7), None);
        }
    }
}

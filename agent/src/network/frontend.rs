//! Frontends (address, protocol and port) and flows, and their encoding in nftables sets.

use std::net::{Ipv4Addr, SocketAddrV4};

use super::Protocol;

/// The wildcard address. A frontend with this address matches every address of this node.
pub(super) const ANY_ADDRESS: Ipv4Addr = Ipv4Addr::UNSPECIFIED;

/// The address, protocol and port to which clients of a Service or a host port connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Frontend {
    pub(super) address: Ipv4Addr,
    pub(super) protocol: Protocol,
    pub(super) port: u16,
}

impl Frontend {
    /// The same protocol and port at each address of the node.
    pub(super) fn with_any_address(self) -> Self {
        Self {
            address: ANY_ADDRESS,
            ..self
        }
    }

    /// Encodes the fields `ipv4_addr . inet_proto . inet_service` in network byte order, each padded to four bytes.
    pub(super) fn key(&self) -> Vec<u8> {
        let mut key = Vec::with_capacity(16);
        key.extend(self.address.octets());
        key.extend([self.protocol.number(), 0, 0, 0]);
        key.extend(self.port.to_be_bytes());
        key.extend([0; 2]);
        key
    }

    /// Decodes the result of `key`, and returns the remaining bytes.
    pub(super) fn decode(key: &[u8]) -> Option<(Self, &[u8])> {
        let (address, rest) = key.split_first_chunk::<4>()?;
        let (protocol, rest) = rest.split_first_chunk::<4>()?;
        let (port, rest) = rest.split_first_chunk::<4>()?;
        let frontend = Self {
            address: Ipv4Addr::from(*address),
            protocol: Protocol::from_number(protocol[0])?,
            port: u16::from_be_bytes([port[0], port[1]]),
        };
        Some((frontend, rest))
    }
}

/// Encodes the fields `ipv4_addr . inet_service`.
pub(super) fn endpoint_key(endpoint: SocketAddrV4) -> Vec<u8> {
    let port = endpoint.port().to_be_bytes();
    [&endpoint.ip().octets()[..], &port, &[0; 2]].concat()
}

/// Decodes the result of `endpoint_key`.
pub(super) fn decode_endpoint(key: &[u8]) -> Option<SocketAddrV4> {
    let (address, rest) = key.split_first_chunk::<4>()?;
    let port = rest.first_chunk::<2>()?;
    Some(SocketAddrV4::new(
        Ipv4Addr::from(*address),
        u16::from_be_bytes(*port),
    ))
}

/// A client's connection to a frontend, and the endpoint that serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Flow {
    pub(super) client: Ipv4Addr,
    /// The original destination.
    pub(super) frontend: Frontend,
    pub(super) endpoint: SocketAddrV4,
}

impl Flow {
    /// Whether the destination was not translated.
    pub(super) fn is_untranslated(&self) -> bool {
        SocketAddrV4::new(self.frontend.address, self.frontend.port) == self.endpoint
    }

    /// Looks up the flow's frontend with `at`, and falls back to the wildcard frontend. `node` is this node's address.
    pub(super) fn lookup_frontend<T>(&self, node: Ipv4Addr, at: impl Fn(Frontend) -> Option<T>) -> Option<T> {
        // The wildcard frontend applies only to flows that are addressed to this node. The agent knows only one of the node's addresses,
        // but a flow that the kernel has translated was also addressed to one of them.
        let is_own = self.frontend.address == node || !self.is_untranslated();
        at(self.frontend).or_else(|| at(self.frontend.with_any_address()).filter(|_| is_own))
    }
}

//! The netlink client for netfilter: transactions on nftables set elements, conntrack entries, and notifications of foreign
//! changes. No other module of the agent opens such a socket.
//!
//! The program `nft` writes rules and takes 10 ms to start; an element by netlink takes a thousandth of that. The kernel executes a
//! request and queues its response before `sendto` returns, so nothing here blocks.

mod chains;
mod notifications;

pub(super) use notifications::{ChangeSubscription, ChangeWaiter};

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsRawFd, OwnedFd};
use std::{fmt, io};

use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, getsockname, recv, sendto,
    setsockopt, socket, sockopt,
};

use super::Protocol;
use super::frontend::{Flow, Frontend};

/// Message types: the subsystem (linux/netfilter/nfnetlink.h), then the operation (nf_tables.h, nfnetlink_conntrack.h).
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const GET_CONNECTION: u16 = (1 << 8) | 1;
const DELETE_CONNECTION: u16 = (1 << 8) | 2;
const NFTABLES: u16 = 10 << 8;
const NEW_ELEMENT: u16 = NFTABLES | 12;
const GET_ELEMENT: u16 = NFTABLES | 13;
const DELETE_ELEMENT: u16 = NFTABLES | 14;
const NEW_GENERATION: u16 = NFTABLES | 15;

/// NFNLGRP_NFTABLES, as a bit.
const NFTABLES_GROUP: u32 = 1 << (7 - 1);

/// Flags of netlink(7): request, acknowledge, dump and create.
const REQUEST: u16 = libc::NLM_F_REQUEST as u16;
const ACK: u16 = libc::NLM_F_ACK as u16;
const DUMP: u16 = REQUEST | libc::NLM_F_DUMP as u16;
const CREATE: u16 = REQUEST | libc::NLM_F_CREATE as u16;
/// Set in a dump that a concurrent change has interrupted (NLM_F_DUMP_INTR).
const DUMP_INTERRUPTED: u16 = 0x10;
/// Maximum number of attempts of an interrupted dump.
const DUMP_ATTEMPTS_MAX: usize = 20;

/// The size of a netlink header: length, type, flags, sequence number and port id.
const HEADER_BYTES: usize = 16;

/// Elements per message. With their attributes they must fit the 16 bits of an attribute's length.
const MESSAGE_ELEMENTS: usize = 600;
/// The size limit of a transaction, which is sent as one datagram. Replacing 65,536 elements takes 7 MiB.
const TRANSACTION_BYTES_MAX: usize = 16 << 20;
/// Receive buffer for notifications. The kernel reports an overflow.
const NOTIFICATION_BUFFER_BYTES: usize = 4 << 20;
/// Largest response datagram. An error response quotes at most one message of the request.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// A table's family, as NFPROTO_INET, NFPROTO_IPV4 and NFPROTO_BRIDGE (linux/netfilter.h), and its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Table {
    family: u8,
    name: &'static str,
}

/// The node's own rules.
pub(super) const NODE_TABLE: Table = Table {
    family: 1,
    name: "bulkhead",
};

/// The table of Services.
pub(super) const SERVICES_TABLE: Table = Table {
    family: 2,
    name: "bh-svc",
};

/// The table of NetworkPolicies.
pub(super) const POLICY_TABLE: Table = Table {
    family: 1,
    name: "bh-pol",
};

/// The table that prevents pods from spoofing their source address.
pub(super) const ANTI_SPOOF_TABLE: Table = Table {
    family: 7,
    name: "bh-own",
};

/// The table for the pool addresses that this node announces.
pub(super) const POOL_TABLE: Table = Table {
    family: 2,
    name: "bh-lb",
};

/// All tables of the agent.
pub(super) const TABLES: [Table; 5] = [
    NODE_TABLE,
    SERVICES_TABLE,
    POLICY_TABLE,
    ANTI_SPOOF_TABLE,
    POOL_TABLE,
];

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let family = match self.family {
            1 => "inet",
            7 => "bridge",
            _ => "ip",
        };
        write!(f, "{family} {}", self.name)
    }
}

/// An element of a set or a map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) set: &'static str,
    pub(super) key: Vec<u8>,
    pub(super) data: Data,
}

/// The value of an element.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Data {
    None,
    Value(Vec<u8>),
    /// A verdict and its chain. `Return` has no chain.
    Verdict(Verdict, String),
}

/// An element as set name, key and value.
pub(super) type ElementRef<'a> = (&'a str, &'a [u8], &'a Data);

/// The verdict of a map element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Jump,
    Goto,
    /// Returns to the calling chain.
    Return,
}

impl Verdict {
    /// NFT_JUMP, NFT_GOTO and NFT_RETURN (linux/netfilter/nf_tables.h).
    fn number(self) -> i32 {
        match self {
            Self::Jump => -3,
            Self::Goto => -4,
            Self::Return => -5,
        }
    }
}

/// A conntrack entry.
struct ConntrackEntry {
    flow: Flow,
    /// The netlink attributes that identify this entry in a delete request.
    handle: Vec<u8>,
}

/// A buffer of encoded messages.
#[derive(Debug, Default)]
struct MessageBuffer(Vec<u8>);

impl MessageBuffer {
    fn message(&mut self, kind: u16, flags: u16, family: u8, fill: impl FnOnce(&mut Self)) {
        let start = self.0.len();
        // Batch messages name their subsystem in this field. Other messages ignore it.
        let resource = (NFTABLES >> 8).to_be_bytes();
        self.0.extend([0; 4]);
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(flags.to_ne_bytes());
        self.0.extend([0; 8]);
        self.0.extend([family, 0, resource[0], resource[1]]);
        fill(self);
        let length = (self.0.len() - start) as u32;
        self.0[start..start + 4].copy_from_slice(&length.to_ne_bytes());
    }

    fn attribute(&mut self, kind: u16, value: &[u8]) {
        self.attributes(kind, |messages| messages.0.extend(value));
    }

    fn string(&mut self, kind: u16, text: &str) {
        self.attributes(kind, |messages| {
            messages.0.extend(text.as_bytes());
            messages.0.push(0);
        });
    }

    fn nest(&mut self, kind: u16, fill: impl FnOnce(&mut Self)) {
        self.attributes(kind | libc::NLA_F_NESTED as u16, fill);
    }

    fn attributes(&mut self, kind: u16, fill: impl FnOnce(&mut Self)) {
        let start = self.0.len();
        self.0.extend([0; 2]);
        self.0.extend(kind.to_ne_bytes());
        fill(self);
        let length =
            u16::try_from(self.0.len() - start).expect("MESSAGE_ELEMENTS keeps an attribute below 64 KiB");
        self.0[start..start + 2].copy_from_slice(&length.to_ne_bytes());
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }

    /// NFTA_LIST_ELEM with NFTA_SET_ELEM_KEY and NFTA_SET_ELEM_DATA.
    fn element(&mut self, (_, key, data): ElementRef) {
        self.nest(1, |element| {
            element.nest(1, |value| value.attribute(1, key));
            match data {
                Data::None => {}
                Data::Value(value) => element.nest(2, |data| data.attribute(1, value)),
                Data::Verdict(verdict, chain) => element.nest(2, |data| {
                    data.nest(2, |data| {
                        data.attribute(1, &verdict.number().to_be_bytes());
                        if *verdict != Verdict::Return {
                            data.string(2, chain);
                        }
                    });
                }),
            }
        });
    }
}

/// Iterates over the types and values of attributes, and stops at a truncated one.
fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let number = |at| Some(u16::from_ne_bytes(bytes.get(at..at + 2)?.try_into().ok()?));
        let (length, kind) = (usize::from(number(0)?), number(2)?);
        let value = bytes.get(4..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        // Clear the flags NLA_F_NESTED and NLA_F_NET_BYTEORDER from the type.
        Some((kind & 0x3fff, value))
    })
}

fn attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(bytes)
        .find(|(other, _)| *other == kind)
        .map(|(_, value)| value)
}

/// A message of the kernel.
struct Message<'a> {
    kind: u16,
    flags: u16,
    /// The netlink port id of the socket whose request caused this message.
    sender: u32,
    /// The payload after the netlink header.
    body: &'a [u8],
}

fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let number = |at| Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
        let (length, kind, sender) = (number(0)? as usize, number(4)?.to_ne_bytes(), number(12)?);
        let body = bytes.get(HEADER_BYTES..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Message {
            kind: u16::from_ne_bytes([kind[0], kind[1]]),
            flags: u16::from_ne_bytes([kind[2], kind[3]]),
            sender,
            body,
        })
    })
}

/// Changes the packet filter of the network namespace in which it was opened.
#[derive(Debug)]
pub(super) struct Netfilter {
    socket: OwnedFd,
    port: u32,
    buffer: Vec<u8>,
}

impl Netfilter {
    pub(super) fn open() -> io::Result<Self> {
        let socket = open(SockFlag::empty())?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, 0))?;
        setsockopt(&socket, sockopt::SndBufForce, &TRANSACTION_BYTES_MAX)?;
        let port = getsockname::<NetlinkAddr>(socket.as_raw_fd())?.pid();
        Ok(Self {
            socket,
            port,
            buffer: vec![0; RESPONSE_BYTES_MAX],
        })
    }

    /// Returns the socket's netlink port id.
    pub(super) fn port(&self) -> u32 {
        self.port
    }

    /// Sends messages and reads all responses. Returns the first error that the kernel reports.
    fn request(&mut self, request: &MessageBuffer, mut take: impl FnMut(&Message)) -> io::Result<()> {
        let socket = self.socket.as_raw_fd();
        sendto(socket, &request.0, &NetlinkAddr::new(0, 0), MsgFlags::empty())?;
        let mut answer = Ok(());
        loop {
            let length = match recv(socket, &mut self.buffer, MsgFlags::MSG_DONTWAIT) {
                Ok(length) => length,
                Err(nix::Error::EAGAIN) => return answer,
                Err(error) => return Err(error.into()),
            };
            for message in messages(&self.buffer[..length]) {
                let is_end = [libc::NLMSG_ERROR, libc::NLMSG_DONE].contains(&i32::from(message.kind));
                let error = message.body.first_chunk().filter(|_| is_end);
                // An acknowledgement has the error number 0.
                let error = error.map_or(0, |error| i32::from_ne_bytes(*error).saturating_neg());
                let error = match message.flags & DUMP_INTERRUPTED {
                    0 => error,
                    _ => libc::EINTR,
                };
                if error != 0 && answer.is_ok() {
                    answer = Err(io::Error::from_raw_os_error(error));
                }
                take(&message);
            }
        }
    }

    /// Deletes `deleted` and adds `new` in one transaction. Fails with `NotFound` if an element of `deleted` does not exist.
    pub(super) fn commit(&mut self, table: Table, deleted: Vec<Entry>, new: Vec<Entry>) -> io::Result<()> {
        self.commit_refs(table, element_refs(&deleted), element_refs(&new))
    }

    /// Like `commit`, with borrowed elements.
    pub(super) fn commit_refs(
        &mut self,
        table: Table,
        deleted: Vec<ElementRef>,
        new: Vec<ElementRef>,
    ) -> io::Result<()> {
        let mut request = MessageBuffer::default();
        request.message(BATCH_BEGIN, REQUEST, 0, |_| {});
        let mut last = None;
        for (kind, flags, mut entries) in [(DELETE_ELEMENT, REQUEST, deleted), (NEW_ELEMENT, CREATE, new)] {
            entries.sort_by_key(|(set, ..)| *set);
            let sets = entries.chunk_by(|one, other| one.0 == other.0);
            for entries in sets.flat_map(|entries| entries.chunks(MESSAGE_ELEMENTS)) {
                last = Some((request.0.len() + 6, flags));
                request.message(kind, flags, table.family, |message| {
                    message.string(1, table.name);
                    message.string(2, entries[0].0);
                    message.nest(3, |list| entries.iter().for_each(|entry| list.element(*entry)));
                });
            }
        }
        let Some((place, flags)) = last else { return Ok(()) };
        // Request the acknowledgement on the last message inside the batch, because Linux 6.1 does not acknowledge the end of a batch.
        request.0[place..place + 2].copy_from_slice(&(flags | ACK).to_ne_bytes());
        request.message(BATCH_END, REQUEST, 0, |_| {});
        let mut answered = false;
        self.request(&request, |_| answered = true)?;
        match answered {
            true => Ok(()),
            false => Err(io::Error::other("the kernel did not acknowledge the transaction")),
        }
    }

    /// Returns the elements of a set; empty if the set does not exist.
    pub(super) fn elements(&mut self, table: Table, set: &'static str) -> io::Result<Vec<Entry>> {
        let mut request = MessageBuffer::default();
        request.message(GET_ELEMENT, DUMP, table.family, |message| {
            message.string(1, table.name);
            message.string(2, set);
        });
        let found = self.dump(&request, |message, elements| {
            let list = attribute(message, 3).unwrap_or_default();
            elements.extend(attributes(list).filter_map(|(_, element)| {
                let key = attribute(attribute(element, 1)?, 1)?.to_vec();
                let data = attribute(element, 2).map_or(Some(Data::None), parse_data)?;
                Some(Entry { set, key, data })
            }));
        });
        match found {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            found => found,
        }
    }

    /// Collects the responses of a dump, and repeats an interrupted dump.
    fn dump<T>(
        &mut self,
        request: &MessageBuffer,
        mut read: impl FnMut(&[u8], &mut Vec<T>),
    ) -> io::Result<Vec<T>> {
        let mut tries = 0;
        loop {
            let mut found = Vec::new();
            let done = self.request(request, |message| {
                read(message.body.get(4..).unwrap_or_default(), &mut found);
            });
            tries += 1;
            match done {
                Err(error) if error.kind() == io::ErrorKind::Interrupted && tries < DUMP_ATTEMPTS_MAX => {}
                done => return done.map(|()| found),
            }
        }
    }

    /// Deletes stale conntrack entries for `frontends`, so that the next packet chooses an endpoint again. TCP connections keep their
    /// endpoint, unless they were never translated and therefore cannot get a response.
    pub(super) fn delete_stale_flows(
        &mut self,
        frontends: &BTreeSet<Frontend>,
        is_stale: impl Fn(&Flow) -> bool,
    ) -> io::Result<()> {
        for protocol in Protocol::ALL {
            if !frontends.iter().any(|front| front.protocol == protocol) {
                continue;
            }
            let connections = match self.list_conntrack(protocol) {
                // The kernel lacks conntrack's netlink interface, so the entries must expire by themselves.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Ok(()),
                connections => connections?,
            };
            for ConntrackEntry { flow, handle } in connections {
                let is_meant = frontends.contains(&flow.frontend)
                    || frontends.contains(&flow.frontend.with_any_address());
                let may_end = protocol != Protocol::Tcp || flow.is_untranslated();
                if is_meant && may_end && is_stale(&flow) {
                    self.delete_conntrack(&handle)?;
                }
            }
        }
        Ok(())
    }

    fn list_conntrack(&mut self, protocol: Protocol) -> io::Result<Vec<ConntrackEntry>> {
        let mut request = MessageBuffer::default();
        request.message(GET_CONNECTION, DUMP, SERVICES_TABLE.family, |message| {
            message.nest(1, |original| {
                original.nest(2, |ports| ports.attribute(1, &[protocol.number()]))
            });
            // CTA_FILTER: match the protocol number of the preceding attribute.
            message.nest(25, |filter| filter.attribute(1, &8u32.to_ne_bytes()));
        });
        self.dump(&request, |message, connections| {
            // Kernels before Linux 5.8 ignore CTA_FILTER and list all entries, so filter them here too.
            connections
                .extend(parse_conntrack(message).filter(|found| found.flow.frontend.protocol == protocol));
        })
    }

    /// Deletes all conntrack entries whose server has this address.
    pub(super) fn delete_flows_to(&mut self, address: Ipv4Addr) -> io::Result<()> {
        let mut request = MessageBuffer::default();
        request.message(GET_CONNECTION, DUMP, SERVICES_TABLE.family, |message| {
            // CTA_TUPLE_REPLY with the source address, and CTA_FILTER to match that address.
            message.nest(2, |reply| {
                reply.nest(1, |addresses| addresses.attribute(1, &address.octets()));
            });
            message.nest(25, |filter| filter.attribute(2, &1u32.to_ne_bytes()));
        });
        let found = self.dump(&request, |message, connections| {
            // Kernels before Linux 5.8 ignore CTA_FILTER and list all entries, so filter them here too.
            connections.extend(parse_conntrack(message).filter(|found| *found.flow.endpoint.ip() == address));
        });
        let connections = match found {
            // The kernel lacks conntrack's netlink interface.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Ok(()),
            found => found?,
        };
        connections
            .iter()
            .try_for_each(|connection| self.delete_conntrack(&connection.handle))
    }

    fn delete_conntrack(&mut self, handle: &[u8]) -> io::Result<()> {
        let mut request = MessageBuffer::default();
        request.message(
            DELETE_CONNECTION,
            REQUEST | ACK,
            SERVICES_TABLE.family,
            |message| {
                message.0.extend(handle);
            },
        );
        ignore_not_found(self.request(&request, |_| {}))
    }
}

fn element_refs(entries: &[Entry]) -> Vec<ElementRef<'_>> {
    let named = entries.iter().map(|entry| (entry.set, &*entry.key, &entry.data));
    named.collect()
}

/// Treats the deletion of a missing object as success.
pub(super) fn ignore_not_found(done: io::Result<()>) -> io::Result<()> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

fn open(flags: SockFlag) -> io::Result<OwnedFd> {
    let flags = flags | SockFlag::SOCK_CLOEXEC;
    Ok(socket(
        AddressFamily::Netlink,
        SockType::Raw,
        flags,
        SockProtocol::NetlinkNetFilter,
    )?)
}

fn parse_data(bytes: &[u8]) -> Option<Data> {
    if let Some(value) = attribute(bytes, 1) {
        return Some(Data::Value(value.to_vec()));
    }
    let verdict = attribute(bytes, 2)?;
    let number = i32::from_be_bytes(attribute(verdict, 1)?.try_into().ok()?);
    let kind = [Verdict::Jump, Verdict::Goto]
        .into_iter()
        .find(|kind| kind.number() == number)?;
    let chain = attribute(verdict, 2)?.strip_suffix(&[0])?;
    Some(Data::Verdict(kind, std::str::from_utf8(chain).ok()?.to_owned()))
}

fn parse_conntrack(message: &[u8]) -> Option<ConntrackEntry> {
    let (original, reply) = (attribute(message, 1)?, attribute(message, 2)?);
    // An address of CTA_TUPLE_IP and a port of CTA_TUPLE_PROTO: the source's or the destination's.
    let address = |tuple, end| {
        Some(Ipv4Addr::from(
            <[u8; 4]>::try_from(attribute(attribute(tuple, 1)?, end)?).ok()?,
        ))
    };
    let port = |tuple, end: u16| {
        let port = attribute(attribute(tuple, 2)?, end + 1)?;
        Some(u16::from_be_bytes(port.try_into().ok()?))
    };
    let mut handle = MessageBuffer::default();
    handle.nest(1, |handle| handle.0.extend(original));
    // CTA_ID prevents deleting a newer entry with the same tuple.
    handle.attribute(12, attribute(message, 12)?);
    let flow = Flow {
        client: address(original, 1)?,
        frontend: Frontend {
            address: address(original, 2)?,
            protocol: Protocol::from_number(*attribute(attribute(original, 2)?, 1)?.first()?)?,
            port: port(original, 2)?,
        },
        endpoint: SocketAddrV4::new(address(reply, 1)?, port(reply, 1)?),
    };
    let handle = handle.0;
    Some(ConntrackEntry { flow, handle })
}

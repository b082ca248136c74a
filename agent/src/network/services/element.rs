//! Elements of the table `ip bh-svc`, and their encoding for the kernel.

use std::net::SocketAddrV4;

use crate::network::front::{EVERY, Front, endpoint_key, read_endpoint};
use crate::network::nft::{Data, Entry, Verdict};

/// The first number of this node's endpoints for `externalTrafficPolicy: Local`.
pub(super) const NEAR: u32 = 1 << 16;
/// Maximum number of such endpoints; far more than a node has pods.
pub(super) const NEAR_MAX: u32 = 4096;

/// Prefix of the chains that record session affinity.
pub(super) const LEARN: &str = "learn-";
/// Prefix of the chains that enforce source ranges.
pub(super) const GUARD: &str = "guard-";

/// A property of a frontend. Each variant has its own set or map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    /// The frontend has endpoints.
    Frontend,
    /// External traffic goes only to this node's endpoints.
    Outside,
    /// The frontend has no endpoint, so connections are rejected.
    Refused,
    /// This node has no endpoint, so external traffic is dropped and a load balancer tries another node.
    Silent,
    /// The frontend has session affinity.
    Sticky,
    /// Some endpoints are outside the pod network, so their traffic must be masqueraded.
    Abroad,
    /// The frontend has source ranges.
    Guarded,
    /// The number of its endpoints, rounded up to a power of two.
    Size(u32),
    /// One endpoint.
    Endpoint(u32),
}

/// The parts whose key is only the frontend.
const WHOLE: [Part; 7] = [
    Part::Frontend,
    Part::Outside,
    Part::Refused,
    Part::Silent,
    Part::Sticky,
    Part::Abroad,
    Part::Guarded,
];

impl Part {
    fn set(self) -> &'static str {
        match self {
            Self::Frontend => "fronts",
            Self::Outside => "outside",
            Self::Refused => "refused",
            Self::Silent => "silent",
            Self::Sticky => "learning",
            Self::Abroad => "abroad",
            Self::Guarded => "guarded",
            Self::Size(_) => "sizes",
            Self::Endpoint(_) => "endpoints",
        }
    }
}

/// Returns the sets that the agent fills. Packets fill `affinity` and `self`.
pub(super) fn sets() -> impl Iterator<Item = &'static str> {
    WHOLE
        .into_iter()
        .chain([Part::Size(0), Part::Endpoint(0)])
        .map(Part::set)
}

/// One element.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Element {
    pub(super) front: Front,
    pub(super) part: Part,
}

/// The value of an element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Value {
    /// No value: the element belongs to a plain set.
    Present,
    /// The chain that chooses among this many endpoint numbers, a power of two.
    Among(u32),
    /// The chain that records the client's endpoint for this many seconds.
    Learn(u32),
    /// The chain that enforces the source ranges with this hash.
    Guard(u64),
    /// An endpoint.
    To(SocketAddrV4),
}

impl Element {
    /// Encodes the element for the kernel. A deletion needs no value.
    pub(super) fn entry(&self, value: Option<Value>) -> Entry {
        let mut key = self.front.key();
        if let Part::Size(number) | Part::Endpoint(number) = self.part {
            // The kernel compares it with the result of `numgen`, which is in host byte order.
            key.extend(number.to_ne_bytes());
        }
        let data = match value {
            None | Some(Value::Present) => Data::None,
            Some(Value::Among(count)) => Data::Verdict(Verdict::Goto, format!("{}{count}", self.choice())),
            // Not `goto`: the following rules must still decide on SNAT.
            Some(Value::Learn(seconds)) => Data::Verdict(Verdict::Jump, format!("{LEARN}{seconds}")),
            Some(Value::Guard(guard)) => Data::Verdict(Verdict::Jump, format!("{GUARD}{guard}")),
            Some(Value::To(endpoint)) => Data::Value(endpoint_key(endpoint)),
        };
        Entry {
            set: self.part.set(),
            key,
            data,
        }
    }

    /// Decodes the result of `entry`. Returns `None` for an element that this version cannot have written.
    pub(super) fn read(entry: &Entry) -> Option<(Self, Value)> {
        let (front, number) = Front::read(&entry.key)?;
        let part = match WHOLE.into_iter().find(|part| part.set() == entry.set) {
            Some(part) => part,
            None if entry.set == Part::Size(0).set() => {
                Part::Size(u32::from_ne_bytes(number.try_into().ok()?))
            }
            None => Part::Endpoint(u32::from_ne_bytes(number.try_into().ok()?)),
        };
        let element = Self { front, part };
        let value = match (part, &entry.data) {
            (Part::Frontend | Part::Size(_) | Part::Refused | Part::Silent | Part::Abroad, Data::None) => {
                Value::Present
            }
            (Part::Outside, Data::Verdict(Verdict::Goto, chain)) => {
                Value::Among(chain.strip_prefix(element.choice())?.parse().ok()?)
            }
            (Part::Sticky, Data::Verdict(Verdict::Jump, chain)) => {
                Value::Learn(chain.strip_prefix(LEARN)?.parse().ok()?)
            }
            (Part::Guarded, Data::Verdict(Verdict::Jump, chain)) => {
                Value::Guard(chain.strip_prefix(GUARD)?.parse().ok()?)
            }
            (Part::Endpoint(_), Data::Value(endpoint)) => Value::To(read_endpoint(endpoint)?),
            _ => return None,
        };
        Some((element, value))
    }

    /// Returns the prefix of the chains that choose among this node's endpoints.
    fn choice(&self) -> &'static str {
        match self.front.address == EVERY {
            false => "near-",
            true => "port-near-",
        }
    }
}

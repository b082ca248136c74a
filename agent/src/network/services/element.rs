//! Elements of the table `ip bh-svc`, and their encoding for the kernel.

use std::net::SocketAddrV4;

use crate::network::frontend::{ANY_ADDRESS, Frontend, decode_endpoint, endpoint_key};
use crate::network::nft::{Data, Entry, Verdict};

/// The endpoint number at which the list of this node's own endpoints begins. `externalTrafficPolicy: Local` uses that list.
pub(super) const LOCAL_OFFSET: u32 = 1 << 16;
/// Maximum number of such endpoints; far more than a node has pods.
pub(super) const LOCAL_ENDPOINTS_MAX: u32 = 4096;

/// Prefix of the chains that record session affinity.
pub(super) const AFFINITY_CHAIN_PREFIX: &str = "learn-";
/// Prefix of the chains that enforce source ranges.
pub(super) const SOURCE_RANGES_CHAIN_PREFIX: &str = "guard-";

/// A property of a frontend. Each variant has its own set or map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ElementKind {
    /// The frontend has endpoints.
    HasEndpoints,
    /// External traffic goes only to this node's endpoints.
    ExternalLocal,
    /// The frontend has no endpoint, so connections are rejected.
    Reject,
    /// This node has no endpoint, so external traffic is dropped and a load balancer tries another node.
    DropExternal,
    /// The frontend has session affinity.
    Affinity,
    /// Some endpoints are outside the pod network, so their traffic must be masqueraded.
    Masquerade,
    /// The frontend has source ranges.
    SourceRanges,
    /// The number of its endpoints, rounded up to a power of two.
    Size(u32),
    /// One endpoint.
    Endpoint(u32),
}

/// The kinds of elements whose key is only the frontend.
const KEYED_BY_FRONTEND: [ElementKind; 7] = [
    ElementKind::HasEndpoints,
    ElementKind::ExternalLocal,
    ElementKind::Reject,
    ElementKind::DropExternal,
    ElementKind::Affinity,
    ElementKind::Masquerade,
    ElementKind::SourceRanges,
];

impl ElementKind {
    fn set_name(self) -> &'static str {
        match self {
            Self::HasEndpoints => "fronts",
            Self::ExternalLocal => "outside",
            Self::Reject => "refused",
            Self::DropExternal => "silent",
            Self::Affinity => "learning",
            Self::Masquerade => "abroad",
            Self::SourceRanges => "guarded",
            Self::Size(_) => "sizes",
            Self::Endpoint(_) => "endpoints",
        }
    }
}

/// Returns the names of the sets that the agent fills. The kernel fills the sets `affinity` and `self` from packets.
pub(super) fn managed_sets() -> impl Iterator<Item = &'static str> {
    KEYED_BY_FRONTEND
        .into_iter()
        .chain([ElementKind::Size(0), ElementKind::Endpoint(0)])
        .map(ElementKind::set_name)
}

/// One element.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Element {
    pub(super) frontend: Frontend,
    pub(super) kind: ElementKind,
}

/// The value of an element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Value {
    /// No value: the element belongs to a plain set.
    Present,
    /// The chain that chooses among this many endpoint numbers, a power of two.
    ChooseAmong(u32),
    /// The chain that records the client's endpoint for this many seconds.
    AffinitySeconds(u32),
    /// The chain that enforces the source ranges with this hash.
    SourceRangesHash(u64),
    /// An endpoint.
    Endpoint(SocketAddrV4),
}

impl Element {
    /// Encodes the element for the kernel. A deletion needs no value.
    pub(super) fn encode(&self, value: Option<Value>) -> Entry {
        let mut key = self.frontend.key();
        if let ElementKind::Size(number) | ElementKind::Endpoint(number) = self.kind {
            // The kernel compares it with the result of `numgen`, which is in host byte order.
            key.extend(number.to_ne_bytes());
        }
        let data = match value {
            None | Some(Value::Present) => Data::None,
            Some(Value::ChooseAmong(count)) => {
                Data::Verdict(Verdict::Goto, format!("{}{count}", self.local_chain_prefix()))
            }
            // Use `jump`, not `goto`, because the rules after the lookup must still decide on SNAT.
            Some(Value::AffinitySeconds(seconds)) => {
                Data::Verdict(Verdict::Jump, format!("{AFFINITY_CHAIN_PREFIX}{seconds}"))
            }
            Some(Value::SourceRangesHash(guard)) => {
                Data::Verdict(Verdict::Jump, format!("{SOURCE_RANGES_CHAIN_PREFIX}{guard}"))
            }
            Some(Value::Endpoint(endpoint)) => Data::Value(endpoint_key(endpoint)),
        };
        Entry {
            set: self.kind.set_name(),
            key,
            data,
        }
    }

    /// Decodes the result of `encode`. Returns `None` for an element that this version cannot have written.
    pub(super) fn decode(entry: &Entry) -> Option<(Self, Value)> {
        let (front, number) = Frontend::decode(&entry.key)?;
        let part = match KEYED_BY_FRONTEND
            .into_iter()
            .find(|part| part.set_name() == entry.set)
        {
            Some(part) => part,
            None if entry.set == ElementKind::Size(0).set_name() => {
                ElementKind::Size(u32::from_ne_bytes(number.try_into().ok()?))
            }
            None => ElementKind::Endpoint(u32::from_ne_bytes(number.try_into().ok()?)),
        };
        let element = Self {
            frontend: front,
            kind: part,
        };
        let value = match (part, &entry.data) {
            (
                ElementKind::HasEndpoints
                | ElementKind::Size(_)
                | ElementKind::Reject
                | ElementKind::DropExternal
                | ElementKind::Masquerade,
                Data::None,
            ) => Value::Present,
            (ElementKind::ExternalLocal, Data::Verdict(Verdict::Goto, chain)) => {
                Value::ChooseAmong(chain.strip_prefix(element.local_chain_prefix())?.parse().ok()?)
            }
            (ElementKind::Affinity, Data::Verdict(Verdict::Jump, chain)) => {
                Value::AffinitySeconds(chain.strip_prefix(AFFINITY_CHAIN_PREFIX)?.parse().ok()?)
            }
            (ElementKind::SourceRanges, Data::Verdict(Verdict::Jump, chain)) => {
                Value::SourceRangesHash(chain.strip_prefix(SOURCE_RANGES_CHAIN_PREFIX)?.parse().ok()?)
            }
            (ElementKind::Endpoint(_), Data::Value(endpoint)) => Value::Endpoint(decode_endpoint(endpoint)?),
            _ => return None,
        };
        Some((element, value))
    }

    /// Returns the prefix of the chains that choose among this node's endpoints.
    fn local_chain_prefix(&self) -> &'static str {
        match self.frontend.address == ANY_ADDRESS {
            false => "near-",
            true => "port-near-",
        }
    }
}

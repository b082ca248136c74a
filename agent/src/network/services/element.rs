//! Elements of the table `ip bh-svc`, and how the kernel has them.

use std::net::SocketAddrV4;

use crate::network::front::{EVERY, Front, endpoint_key, read_endpoint};
use crate::network::nft::{Data, Entry, Verdict};

/// Endpoints of this node are numbered from here on where packets from outside may go to them alone.
pub(super) const NEAR: u32 = 1 << 16;
/// How many of these there are at most: far more than a node has pods.
pub(super) const NEAR_MAX: u32 = 4096;

/// How the chains are called that note where clients went.
pub(super) const LEARN: &str = "learn-";
/// How the chains are called that let some clients in and drop what others send.
pub(super) const GUARD: &str = "guard-";

/// What the kernel can know of a front. Each but the endpoints is a set or a map of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    /// It leads to endpoints.
    Frontend,
    /// What comes from outside of the cluster goes to endpoints of this node alone.
    Outside,
    /// There is no endpoint: whoever asks is told so.
    Refused,
    /// There is none on this node: what comes from outside gets no answer, so that a balancer tries another node.
    Silent,
    /// Clients stay with their endpoint.
    Sticky,
    /// Some endpoints are no pods: they know no way back to somebody else's packets.
    Abroad,
    /// Clients from some places alone are let in.
    Guarded,
    /// The number of its endpoints, rounded up to a power of two.
    Size(u32),
    /// One endpoint.
    Endpoint(u32),
}

/// The parts whose key is only the front.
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

/// All sets but those that packets fill: `affinity` and `self`.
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

/// What an element leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Value {
    /// It says all by being there.
    Present,
    /// To the chain that looks for an endpoint among so many numbers, a power of two.
    Among(u32),
    /// To the chain that notes for so many seconds where a client went.
    Learn(u32),
    /// To the chain with this number, which asks where the client is.
    Guard(u64),
    /// To this endpoint.
    To(SocketAddrV4),
}

impl Element {
    /// As the kernel has it; without a value, to delete it.
    pub(super) fn entry(&self, value: Option<Value>) -> Entry {
        let mut key = self.front.key();
        if let Part::Size(number) | Part::Endpoint(number) = self.part {
            // The kernel compares it with a random number of its own, in its own order of bytes.
            key.extend(number.to_ne_bytes());
        }
        let data = match value {
            None | Some(Value::Present) => Data::None,
            Some(Value::Among(count)) => Data::Verdict(Verdict::Goto, format!("{}{count}", self.choice())),
            // Not `goto`: what follows has to be asked whether the source has to change.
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

    /// Reads what `entry` gives; none where no agent of this version has written it.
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

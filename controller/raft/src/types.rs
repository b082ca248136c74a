//! The types that configure openraft: ids, members, entries and responses.

use std::fmt;

use bytes::Bytes;
use identity::MemberId;
use proto::Message;
use proto::state::v1::{Command, CommandBatch, CommandReply, command};
use serde::{Deserialize, Serialize};

openraft::declare_raft_types!(
    /// openraft's type parameters. Each term has at most one leader, as in the Raft paper.
    pub Types:
        D = Proposal,
        R = EntryReplies,
        NodeId = MemberId,
        Node = Member,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, MemberId>,
        AsyncRuntime = Runtime,
);

/// A runtime with seeded randomness, so that the simulation can reproduce the timing of elections.
#[allow(deprecated)] // the non-deprecated name of this type is in a separate crate
type Runtime = openraft::rt::deterministic_rng::DeterministicRng<openraft::impls::TokioRuntime>;

/// Runs a call that spawns openraft's tasks. They inherit the seed, and spawning without one panics.
pub(crate) async fn seeded<T>(work: impl Future<Output = T>) -> T {
    Runtime::scope(u64::from_le_bytes(host::random_bytes()), work).await
}

/// Log id: term and index.
pub type LogId = openraft::type_config::alias::LogIdOf<Types>;
/// This member's vote.
pub type Vote = openraft::type_config::alias::VoteOf<Types>;
/// One log entry.
pub type Entry = openraft::type_config::alias::EntryOf<Types>;
/// A membership with the id of its log entry.
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
/// The last entry and the membership of a snapshot.
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;

/// A controller in the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its name.
    pub name: String,
    /// HOST:PORT of its API.
    pub address: String,
    /// HOST:PORT of its peer port.
    pub peer_address: String,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.name, self.peer_address)
    }
}

/// The lowest schema level that supports batches.
const BATCH_LEVEL: u32 = 3;

/// An encoded `Command`, which can be a batch. It stays encoded so that the cache, the log and the network share one copy.
#[derive(Clone, PartialEq, Eq)]
pub struct Proposal(pub Bytes);

impl Proposal {
    /// Combines encoded commands, in order.
    pub fn from_commands(mut commands: Vec<Vec<u8>>) -> Self {
        if let [command] = commands.as_mut_slice() {
            return Self(std::mem::take(command).into());
        }
        let batch = Command {
            level: BATCH_LEVEL,
            kind: Some(command::Kind::Batch(CommandBatch { commands })),
            ..Default::default()
        };
        Self(batch.encode_to_vec().into())
    }

    /// Returns the proposal's schema level and its encoded commands, without copying them.
    pub(crate) fn commands(&self) -> Result<(u32, Vec<Bytes>), proto::DecodeError> {
        let CommandHeader { level, batch } = prost::Message::decode(self.0.clone())?;
        Ok((
            level,
            batch.map_or_else(|| vec![self.0.clone()], |batch| batch.commands),
        ))
    }
}

/// The fields of a `Command` that distinguish a batch from a single command.
#[derive(prost::Message)]
#[prost(skip_debug)]
struct CommandHeader {
    #[prost(uint32, tag = "3")]
    level: u32,
    #[prost(message, optional, tag = "11")]
    batch: Option<ZeroCopyBatch>,
}

/// A `CommandBatch` that decodes without copying its commands.
#[derive(prost::Message)]
#[prost(skip_debug)]
struct ZeroCopyBatch {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    commands: Vec<Bytes>,
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.0.len()) // its content may be secret
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl Serialize for Proposal {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Proposal {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl serde::de::Visitor<'_> for Visitor {
            type Value = Proposal;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes")
            }
            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Proposal, E> {
                Ok(Proposal(Bytes::copy_from_slice(bytes)))
            }
            fn visit_byte_buf<E>(self, bytes: Vec<u8>) -> Result<Proposal, E> {
                Ok(Proposal(bytes.into()))
            }
        }
        deserializer.deserialize_bytes(Visitor)
    }
}

/// The result of applying an entry: one reply for each command.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EntryReplies(pub Vec<CommandReply>);

/// openraft requires serde for its responses. They never leave the process, so these methods are not called.
impl Serialize for EntryReplies {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(Message::encode_to_vec))
    }
}

impl<'de> Deserialize<'de> for EntryReplies {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let replies = Vec::<Vec<u8>>::deserialize(deserializer)?;
        let replies: Result<_, _> = replies
            .iter()
            .map(|reply| CommandReply::decode(reply.as_slice()))
            .collect();
        replies.map(Self).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposal_round_trips_its_commands() {
        let command = |level| {
            Command {
                level,
                ..Command::default()
            }
            .encode_to_vec()
        };
        for (commands, level) in [(vec![command(7)], 7), (vec![command(7), command(8)], BATCH_LEVEL)] {
            let slices = commands.iter().cloned().map(Bytes::from).collect();
            assert_eq!(Proposal::from_commands(commands).commands(), Ok((level, slices)));
        }
    }
}

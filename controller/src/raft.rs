//! Raft: the log on disk, replication between members, and the state machine.
//!
//! Only this module uses openraft. The rest of the process uses [`Node`].

mod batching;
mod codec;
mod disk;
pub mod forward;
mod generation;
pub mod log;
mod members;
mod network;
pub mod node;
pub(crate) mod offline;
pub mod peers;
mod serve;
mod service;
mod snapshot;
mod state_machine;
mod term;
mod timer;
pub mod types;

pub use forward::{ChangeError, ProposeError, ReadError};
pub(crate) use generation::next_generation;
pub use members::MemberInfo;
pub use node::{Leadership, Node, NodeConfig, StartError, Timings};
pub use offline::OfflineError;
pub use peers::{Channel, Peers};
pub use snapshot::SnapshotError;
pub use state_machine::{AppliedState, StateChange};
pub(crate) use term::{CommitError, Term};
pub use timer::{ELECTION_MS, heartbeat_ms};
pub use types::{Member, MemberId};

#[cfg(test)]
pub(crate) mod tests;

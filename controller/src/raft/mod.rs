//! Raft: the log on disk, replication between members, and the state machine.
//!
//! Only this module uses openraft. The rest of the process uses [`Node`].

mod codec;
mod disk;
pub mod forward;
mod gather;
mod generation;
pub mod log;
mod machine;
mod members;
mod network;
pub mod node;
pub(crate) mod offline;
pub mod peers;
mod serve;
mod service;
mod snapshot;
mod timer;
pub mod types;

pub use forward::{ChangeError, ProposeError, ReadError};
pub(crate) use generation::next_generation;
pub use machine::{AppliedState, StateChange};
pub use members::MemberInfo;
pub use node::{Leadership, Node, NodeConfig, StartError, Timings};
pub use offline::OfflineError;
pub use peers::{Channel, Peers};
pub use snapshot::SnapshotError;
pub use timer::{ELECTION_MS, heartbeat_ms};
pub use types::{Member, MemberId};

#[cfg(test)]
mod cluster_test;
#[cfg(test)]
mod disk_test;
#[cfg(test)]
mod gather_test;
#[cfg(test)]
mod level_test;
#[cfg(test)]
mod seal_test;
#[cfg(test)]
mod stress_test;
#[cfg(test)]
mod suite_test;

//! Raft: the log on disk, replication between members, and the state machine.
//!
//! Only this crate uses openraft. The rest of the controller uses [`Node`], and leader tasks write through a [`Term`].

mod batching;
mod codec;
mod disk;
mod forward;
mod generation;
mod hold;
pub mod log;
mod members;
mod network;
mod node;
pub mod offline;
pub mod peers;
mod serve;
mod service;
mod snapshot;
mod state_machine;
mod status;
pub mod store;
mod term;
mod timer;
pub mod types;

pub use forward::{ChangeError, ProposeError, ReadError};
pub use generation::next_generation;
pub use members::MemberInfo;
pub use node::{Leadership, Node, NodeConfig, SNAPSHOT_ENTRIES, StartError, Timings};
pub use offline::OfflineError;
pub use peers::{Channel, Peers};
pub use snapshot::SnapshotError;
pub use state_machine::{AppliedState, StateChange};
pub use term::{CommitError, Term};
pub use timer::{ELECTION_MS, heartbeat_ms};
pub use types::Member;

/// Histogram buckets from 0.1 ms to 6 s.
pub const LATENCY_BUCKETS: [f64; 17] = [
    0.0001, 0.0002, 0.0004, 0.0008, 0.0016, 0.0032, 0.0064, 0.0128, 0.0256, 0.0512, 0.1024, 0.2048, 0.4096,
    0.8192, 1.6384, 3.2768, 6.5536,
];

#[cfg(test)]
mod tests;

//! The messages between the agent and a worker process, on the worker's control socket.
//!
//! The agent sends `Start`. The worker responds with a tag that carries the open directory of the location, if any, and then sends `Report`s.
//! The agent sends one `Reply` to each `Pause` and `Resume`.
//! Closing the worker's input cancels the job. Both sides run the same executable, so the format has no version.

use prost::Message;
use rpc::v1::{BackupJob, BackupJobOutput, CallError};

/// The size limit of a message, which is that of gRPC.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// The first message to the worker.
#[derive(Clone, PartialEq, Message)]
pub struct Start {
    /// The job, with its credentials.
    #[prost(message, optional, tag = "1")]
    pub job: Option<BackupJob>,
    /// The directory to back up or to fill. Empty for a restore whose volume is complete already.
    #[prost(string, tag = "2")]
    pub volume: String,
    /// For a backup: an empty directory, preferably on the volume's file system.
    #[prost(string, tag = "3")]
    pub scratch: String,
    /// The space that must stay free on the disk of the scratch directory.
    #[prost(uint64, tag = "4")]
    pub reserved_bytes: u64,
}

/// The agent's reply to `Pause` or `Resume`. If a hook fails, the agent cancels the job instead.
#[derive(Clone, PartialEq, Message)]
pub struct Reply {
    /// The number of `CgroupFreezer`s that follow this message. The worker must freeze them until it sends `Resume`.
    #[prost(uint64, tag = "1")]
    pub freezers: u64,
    /// The time limit for the freeze.
    #[prost(uint64, tag = "2")]
    pub freeze_limit_ms: u64,
    /// Whether any pod has a hook.
    #[prost(bool, tag = "3")]
    pub has_hooks: bool,
}

/// A message from the worker.
#[derive(Clone, PartialEq, Message)]
pub struct Report {
    /// The content.
    #[prost(oneof = "Event", tags = "1, 2, 3, 4")]
    pub event: Option<Event>,
}

/// The content of a `Report`.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Event {
    /// Progress, or the result, which is the last message.
    #[prost(message, tag = "1")]
    Output(BackupJobOutput),
    /// The job has failed. This is the last message.
    #[prost(message, tag = "2")]
    Failure(CallError),
    /// Requests the pre hooks, and the cgroups to freeze.
    #[prost(message, tag = "3")]
    Pause(()),
    /// Reports that the cgroups are thawed, and requests the post hooks.
    #[prost(message, tag = "4")]
    Resume(()),
}

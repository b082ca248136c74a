//! The schema: all API objects and the commands of the Raft log, generated from `schema/*.proto`.
//!
//! One definition serves gRPC, JSON and YAML. The `model` crate reads and writes JSON and YAML from the descriptors, so no code is
//! generated for them. Field names are those of Kubernetes (camelCase in the schema). Defaulting and validation are in `model`, and the
//! gRPC services are in `rpc`.

mod feature;
mod managed_fields;
mod secret;
mod shared;
mod template;
mod wire;

pub use feature::Feature;
pub use shared::Shared;
pub use wire::{DecodeError, Message};

/// The newest schema level that this version can apply and read. Commands, snapshots, members and agents each declare theirs.
///
/// The level rises with every change that an older version would not understand. A field's level is its `since` option
/// (`schema/options.proto`); [`Feature`] names the levels at which the behaviour of a command changes.
pub const SCHEMA_LEVEL: u32 = 21;
/// The level of members and agents that declare none, and of a cluster before its members agree on a higher one. Versions below this level
/// are incompatible with this version.
pub const SCHEMA_LEVEL_MIN: u32 = 3;

/// Default lifetime of a node's lease after its last heartbeat, in milliseconds.
pub const LEASE_MS: u32 = 6_000;
/// Allowed lease lengths. An agent sends at least one heartbeat per minute.
pub const LEASE_RANGE_MS: std::ops::RangeInclusive<u32> = 3_000..=180_000;
/// The heartbeats that an agent sends during one lease, so that one lost heartbeat is harmless.
pub const HEARTBEATS_PER_LEASE: u32 = 3;

/// The timestamp type of objects and commands.
pub use prost_types::Timestamp;

/// The API objects, such as Pod, Deployment and Service.
#[allow(missing_docs, unused_qualifications, clippy::all, clippy::unwrap_used)]
pub mod v1 {
    pub use crate::managed_fields::{ManagedFieldsContent, ManagedFieldsEntry};
    pub use crate::template::{PodTemplateSpec, TemplateContent};

    include!(concat!(env!("OUT_DIR"), "/bulkhead.v1.rs"));
}

/// The cluster data that nodes need besides objects. The state machine derives it, and agent sessions deliver it.
#[allow(missing_docs, unused_qualifications, clippy::all, clippy::unwrap_used)]
pub mod node {
    /// Version 1 of these messages.
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/bulkhead.node.v1.rs"));
    }
}

/// The commands of the Raft log and their replies.
#[allow(missing_docs, unused_qualifications, clippy::all, clippy::unwrap_used)]
pub mod state {
    /// Version 1 of the log's messages.
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/bulkhead.state.v1.rs"));
    }
}

/// The compiled schema as an encoded `google.protobuf.FileDescriptorSet`, for reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
/// The schema's comments, one line per message or field: its full name, a space and the comment.
pub const COMMENTS: &str = include_str!(concat!(env!("OUT_DIR"), "/comments.txt"));

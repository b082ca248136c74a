//! The schema: every object, and the commands of the replicated log, generated from `schema/*.proto`.
//!
//! One definition serves gRPC, JSON and YAML; `model` reads and writes the last two by the descriptors, so no code is generated for
//! them. Field names are Kubernetes' (camelCase in the schema). What objects mean is `model`'s business; the services are `rpc`'s.

mod secret;
mod template;
mod wire;

pub use wire::{DecodeError, Message};

/// The newest schema level that this version can apply and read. Commands, snapshots, members and agents each declare theirs.
///
/// The level rises with every change that an older version would not understand. A field's level is its `since` option
/// (`schema/options.proto`); `state::level` names the levels at which the behaviour of a command changes.
pub const SCHEMA_LEVEL: u32 = 16;
/// What members and agents know that do not say more, and what a cluster is at before its members agree on more. Versions
/// below it do not work together with this one.
pub const SCHEMA_LEVEL_MIN: u32 = 3;

/// A point in time, as objects and commands carry it.
pub use prost_types::Timestamp;

/// Objects: Namespace, Node, Pod, Deployment, ReplicaSet, StatefulSet, ConfigMap, Secret, ServiceAccount, Event, and the kinds of RBAC.
#[allow(missing_docs, unused_qualifications, clippy::all, clippy::unwrap_used)]
pub mod v1 {
    pub use crate::template::{PodTemplate, PodTemplateSpec};

    include!(concat!(env!("OUT_DIR"), "/bulkhead.v1.rs"));
}

/// What nodes are told of the cluster that no object says: the state makes it, sessions carry it.
#[allow(missing_docs, unused_qualifications, clippy::all, clippy::unwrap_used)]
pub mod node {
    /// First schema of it.
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/bulkhead.node.v1.rs"));
    }
}

/// Commands of the replicated log and their replies.
#[allow(missing_docs, unused_qualifications, clippy::all, clippy::unwrap_used)]
pub mod state {
    /// First schema of the log.
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/bulkhead.state.v1.rs"));
    }
}

/// The compiled schema, an encoded `google.protobuf.FileDescriptorSet`, for readers that walk it.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
/// What is said above messages and fields, a line for each: its full name, a space, the comment.
pub const COMMENTS: &str = include_str!(concat!(env!("OUT_DIR"), "/comments.txt"));

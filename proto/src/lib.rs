//! The schema: every object, and the commands of the replicated log, generated from `schema/*.proto`.
//!
//! One definition serves gRPC, JSON and YAML; `model` reads and writes the last two by the descriptors, so no code is generated for
//! them. Field names are Kubernetes' (camelCase in the schema). What objects mean is `model`'s business; the services are `rpc`'s.

mod secret;
mod template;
mod wire;

pub use wire::{DecodeError, Message};

/// The newest schema level that this version can apply and read: commands, snapshots, members and agents say theirs. It rises
/// with what an older version would not understand; 2: Secrets; 3: batches, merging applies, history, restores, service
/// accounts, roles and bindings; 4: the cluster's own level, pods with tokens; 5: finalizers; 6: changes of the CA, aggregated
/// roles, leases of a length that the cluster was begun with; 7: undos that bring back what was said, Kubernetes' own namespaces,
/// host ports by address, joins that are tried again; 8: nodes that are told of all kinds in one form, and say what
/// they have reached; 9: claims and volumes, hooks, sidecars, probes by gRPC, CronJobs, DaemonSets, taints; 10: policies of the
/// network, Ingress, budgets, affinity; 11: tokens for pods that name an account, classes of Ingresses by the names that manifests
/// of others have, quotas and bounds of namespaces, preemption, containers for a look, Leases, kinds that people define, endpoints
/// that they write, volumes held to their size, encryption between nodes; 12: extended resources, nodes under pressure that take
/// no pods, pods that are resized in place, rules in CEL; 13: huge pages, containers that are told their room on the disk; 14: nodes
/// that say which images they have, huge pages in the bounds of namespaces; 15: pods that are made with their node. Which field came
/// with which level stands behind the field (`since` in `schema/options.proto`).
pub const SCHEMA_LEVEL: u32 = 15;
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

//! The replicated state machine: the cluster's desired state and reported status.
//!
//! The crate is pure: it has no I/O, clock or randomness. The same commands always produce the same state, so one seed replays a whole
//! cluster. Replication, storage and networking are in `controller`.
//!
//! Start at [`State::apply`], which applies one Raft command atomically or rejects it. Every member runs this code, so all
//! versions at one schema level must behave identically. The leader's reconcilers and scheduler are in the `reconcile` crate.
//!
//! [`invariant::check`] verifies the invariants that hold after every command, even a malformed one.

pub mod admission;
pub(crate) mod apply;
mod change;
mod collections;
pub mod event;
pub mod fields;
pub mod fit;
mod history;
mod host_users;
pub mod identity;
mod index;
pub mod invariant;
pub mod key;
pub mod kinds;
mod last_applied;
pub mod node_view;
pub mod rbac;
pub mod record;
mod recovery;
mod reply_cache;
pub mod schema_level;
mod select;
mod snapshot;
mod store;
pub mod warnings;

pub use admission::quota::Allowance;
pub use apply::Outcome;
pub use apply::restore::{RESTORE_BYTES_MAX, REVISION_JUMP};
pub use apply::rotation;
pub use change::{BeforeAfter, Change, ChangeType, PodStartTimes};
pub use fields::quantity::format_bytes;
pub use history::{HISTORY_TOTAL_BYTES_MAX, HISTORY_TOTAL_VERSIONS_MAX, HISTORY_VERSIONS_MAX};
pub use index::{PodVersions, is_adoptable};
pub use kinds::disruption_budgets::{BlockedEviction, BudgetStatus};
pub use kinds::hosts::HostOwners;
pub use last_applied::{MANAGER_BYTES_MAX, MANAGERS_MAX};
pub use select::{NameFilter, Scope, StoredObject};
pub use snapshot::{CHUNK_BYTES_MAX, DecodeError};
pub use store::{Revocations, State};

pub use proto::{LEASE_MS, LEASE_RANGE_MS, SCHEMA_LEVEL, SCHEMA_LEVEL_MIN};
/// Largest object, of the same order as the limits of etcd and Kubernetes. A watch sends the whole object for each change.
pub const OBJECT_BYTES_MAX: usize = model::validate::limits::OBJECT_BYTES_MAX;
/// Most operations, and most preconditions, in one transaction. Applying it must take far less than an election timeout.
pub const OPERATIONS_MAX: usize = 10_000;
/// Largest stored status. It needs a line per container, not the containers' output.
pub const STATUS_BYTES_MAX: usize = 64 << 10;
/// Longest request id: a UUID plus a client's prefix.
pub const REQUEST_ID_BYTES_MAX: usize = 128;
/// Longest user name or verb of a command; longer than any name in a certificate.
pub const ACTOR_BYTES_MAX: usize = 256;
/// How long a node's revocation is kept, in seconds: the lifetime of its certificate plus the longest renewal window.
pub const NODE_REVOCATION_SECONDS: u32 = 365 * 24 * 60 * 60;
/// Node conditions that the leader derives from leases. An agent's report does not change them.
pub const LEADER_NODE_CONDITIONS: [&str; 2] = ["Ready", "ReplacementPaused"];
/// The annotation with a ReplicaSet's revision and a Deployment's current revision. A manifest that omits it does not remove it.
pub const REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";

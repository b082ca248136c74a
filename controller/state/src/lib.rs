//! The replicated state: what the cluster is to be and what was reported of it.
//!
//! Pure: no I/O, no clock, no randomness; whoever replays the same commands gets the same state, and one seed replays a
//! whole cluster. It does not replicate, store or send anything; `controller` does.
//!
//! Start at [`State::apply`]: one command of the log, carried out whole or refused. [`Board::next`] says
//! what the leader is to propose so that reality comes nearer to what is desired: from `loops` what follows for one object, from
//! [`place`] where pods go.
//!
//! What always holds after every command, whatever its bytes, is written down as code: [`invariant::check`].

pub mod advice;
mod apply;
pub mod autoscaler;
mod board;
mod budgets;
mod by_text;
mod by_uid;
mod change;
mod cidr;
mod conditions;
mod definitions;
mod encryption;
mod event;
mod history;
mod identity;
mod index;
mod ingress;
pub mod invariant;
pub mod job;
mod key;
pub mod level;
mod limit_range;
mod load;
mod loops;
pub mod namespace_content;
pub mod namespaces;
mod ordinal;
pub mod place;
pub mod pod_security;
mod priority;
mod qos;
mod quantity;
mod quota;
pub mod rbac;
mod record;
mod recovery;
mod replies;
mod said;
mod select;
pub mod services;
mod snapshot;
mod storage;
mod store;
mod token;
pub mod view;

pub use apply::Outcome;
pub use apply::restore::{RESTORE_BYTES_MAX, REVISION_JUMP};
pub use apply::rotation;
pub use board::{Batch, Board, TERMINATED_POD_GC_THRESHOLD, World};
pub use budgets::{Kept, Standing};
pub use change::{Began, Change, Happened};
pub use history::{ALL_BYTES_MAX, ALL_FORMS_MAX, FORMS_MAX};
pub use index::PodVersions;
pub use ingress::IngressHosts;
pub use loops::{Lease, offer_encryption};
pub use quantity::show_bytes;
pub use said::{MANAGER_BYTES_MAX, MANAGERS_MAX};
pub use select::{Names, Scope, Stored};
pub use snapshot::{CHUNK_BYTES_MAX, DecodeError};
pub use store::{Revocations, State};

pub use proto::{SCHEMA_LEVEL, SCHEMA_LEVEL_MIN};
/// Largest object: etcd's, and so Kubernetes', order of magnitude; a watch sends each change whole.
pub const OBJECT_BYTES_MAX: usize = model::validate::limits::OBJECT_BYTES_MAX;
/// Largest number of operations, and of preconditions, of one transaction: applying it stays well below an election time.
pub const OPERATIONS_MAX: usize = 10_000;
/// Largest status that is stored: a line for each container, not its output.
pub const STATUS_BYTES_MAX: usize = 64 << 10;
/// Longest request id: a UUID, with room for a client's own prefix.
pub const REQUEST_ID_BYTES_MAX: usize = 128;
/// Longest name of who acts, and of what they did: what a certificate can hold, with room.
pub const ACTOR_BYTES_MAX: usize = 256;
/// How long a node's revocation is kept, in seconds: the lifetime of its certificate plus the longest renewal window.
pub const NODE_REVOCATION_SECONDS: u32 = 365 * 24 * 60 * 60;
/// How long a node counts as there after its last heartbeat when nothing else was said, in milliseconds.
pub const LEASE_MS: u32 = 6_000;
/// How short and how long that may be: an agent lets no more than a minute pass between its heartbeats, of which three go into
/// a lease.
pub const LEASES_MS: std::ops::RangeInclusive<u32> = 3_000..=180_000;
/// Conditions of a node that the leader decides from leases; an agent's report leaves them alone.
pub const NODE_OWN_CONDITIONS: [&str; 2] = ["Ready", "ReplacementPaused"];
/// Which revision of a Deployment a ReplicaSet is; on the Deployment, which one is current. A manifest that does not name it
/// leaves it alone.
pub const REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";

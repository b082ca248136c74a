//! The leader's loop that backs up, restores and moves volumes.
//!
//! The leader calls [`run`]. Each operation is a stored object whose status records its progress, and every step can be repeated, so a new
//! leader continues where its predecessor stopped. The data never passes through this crate, except for the relayed stream of a move or an import.
//!
//! | module | job |
//! |---|---|
//! | `queue` | selects the operations to run and the finished ones to delete. Pure |
//! | `driver` | runs one task for each selected operation, repeats failed attempts, and writes the result |
//! | `operation` | the handle through which a task reads the state and writes its status |
//! | `slots` | limits the concurrent operations of a node and of the cluster |
//! | `backups` | backups, restores, schedules and the listing of snapshots |
//! | `moves` | moves between nodes |
//! | `import` | imports of tar archives, which any member runs for its client |
//! | `replace` | aborts the volume replacements whose operation has finished |

mod backups;
mod cluster;
mod driver;
mod import;
mod moves;
mod operation;
mod queue;
mod replace;
mod size_limit;
mod slots;

pub use backups::{
    failing_repositories, hook_denial, list_snapshots, oldest_verification_seconds, unverified_claims,
};
pub use cluster::{Cluster, NodeCall};
pub use driver::{Changes, run};
pub use import::{Import, ImportHost};

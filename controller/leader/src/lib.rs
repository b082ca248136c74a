//! The work queue and the transaction builder that leader tasks share. Both are pure; the crate `controller` starts the tasks.

mod queue;
mod write;

pub use queue::WorkQueue;
pub use write::Write;

/// The reason why a transaction was rejected or not confirmed. An unconfirmed transaction may still be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct WriteError(pub String);

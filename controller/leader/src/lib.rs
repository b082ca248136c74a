//! The work queue and the transaction builder that leader tasks share. Both are pure; the crate `controller` starts the tasks.

mod queue;
mod write;

pub use queue::WorkQueue;
pub use write::Write;

//! The work queue and the transaction builder of leader tasks. They are pure and independent of ACME; the controller's own tasks use them too.

mod queue;
mod write;

pub use queue::WorkQueue;
pub use write::Write;

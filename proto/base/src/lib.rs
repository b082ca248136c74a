//! Small pure mechanisms that all programs share. The crate has no dependencies, so the state machine and the static runtime can use it.

mod backoff;
pub mod duration;
mod error;

pub use backoff::Backoff;
pub use error::{causes, error_chain, find_cause, root_cause};

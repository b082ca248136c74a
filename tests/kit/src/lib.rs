//! The helpers that the tests of every crate share: waiting for a condition, time limits, skipping a test, and fuzz corpora.
//!
//! This crate imports no other workspace crate, so any crate can use it as a development dependency.

pub mod corpus;
mod limits;
mod skip;
mod wait;

pub use limits::{assert_faster_than, is_optimized, patient};
pub use skip::skip;
pub use wait::{TIMEOUT, eventually, eventually_true, wait_for, wait_until};

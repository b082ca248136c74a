//! Tests of `raft`.

pub(crate) mod clock;
pub(crate) mod cluster;
mod encryption;
mod openraft_suite;
mod schema_level;
mod stress;
pub(crate) mod term;

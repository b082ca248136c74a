//! Tests of `session`.

mod authorization;
pub(crate) mod cluster;
mod lifecycle;
mod node_isolation;
mod revocation;
mod rotation;

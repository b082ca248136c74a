//! Tests of complete members, with clients and fake agents that connect over loopback.

mod authorization;
#[path = "../raft/src/tests/clock.rs"]
mod clock;
mod cluster;
mod lifecycle;
mod node_calls;
mod node_isolation;
#[path = "../api/src/tests/raw_codec.rs"]
mod raw_codec;
mod renewal;
mod revocation;
mod rotation;
mod service_account;

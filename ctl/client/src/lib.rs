//! The client library of `ctl` and its web console: the configuration, the connection with failover between controllers, and the
//! operations that take several API calls, such as a drain.
//!
//! The entry point is [`cluster::Cluster`]. The crate prints nothing. Its types are not `Send`, because `ctl` runs on one thread.

pub mod age;
pub mod bearer;
pub mod cluster;
pub mod config;
pub mod config_rollout;
pub mod custom;
pub mod drain;
pub mod error;
pub mod key;
pub mod logs;
pub mod object_diff;
pub mod rollout;
pub mod simulate;
pub mod unified_diff;
pub mod volume_claims;
pub mod volume_operations;
pub mod write;

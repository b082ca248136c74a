//! The kubelet's metrics endpoints, and the usage history of pods.
//!
//! The agent measures the node and decides who may read the result. This crate has the parts that need none of the agent's state:
//!
//! | module | job |
//! |---|---|
//! | `cgroup`, `interfaces` | the kernel's counters; `runtime` reads those of cgroups |
//! | `stats` | the measurements of a node and its pods |
//! | `render` | formats them as the kubelet does; pure |
//! | `history` | stores an hour of usage; pure |
//! | `traffic` | stores the request metrics of the ingress proxy; pure |
//! | `server`, `protocol` | the unprivileged process that terminates TLS and HTTP on the kubelet's port |

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod cgroup;
pub mod history;
pub mod interfaces;
pub mod protocol;
pub mod render;
pub mod server;
pub mod stats;
pub mod traffic;

/// The kubelet's port.
pub const PORT: u16 = 10_250;

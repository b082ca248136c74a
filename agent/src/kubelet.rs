//! The kubelet's metrics endpoints. Nothing here runs until a client requests them.
//!
//! `collect` measures the node, with `disks` for the usage of directories. Requests arrive through the session (`nodes/proxy`) or on the
//! kubelet's port. For that port, `port` accepts connections and passes them to an unprivileged process, and `access` authorizes clients.

mod access;
mod collect;
mod disks;
pub(crate) mod port;

pub(crate) use collect::Collector;

//! The ingress proxy, which routes HTTP and HTTPS from a node's ports 80 and 443 to the pods of Services.
//!
//! The proxy runs as a separate, unprivileged process, `bulkhead-agent ingress`, whose entry point is [`serve`]. It never contacts a
//! controller. The agent opens the ports, supervises the process, and sends it Ingresses, endpoints and certificates.
//!
//! This crate contains the proxy and the modules that the agent uses with it: the control protocol, the keys of the objects that
//! Ingresses reference, and the request counts of canaries.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod canaries;
pub mod protocol;
mod proxy;
pub mod references;

pub use proxy::serve;

//! The transport that CSI drivers and device plugins share: gRPC over Unix sockets in the kubelet directory.
//!
//! This crate knows no protocol. Callers declare their own messages, and use [`Client`] or [`serve`].

mod authority;
mod client;
mod directory;
mod server;
mod socket;

pub use tonic::{Code, Status, Streaming};

pub use self::client::Client;
pub use self::directory::KubeletDir;
pub use self::server::{Call, Reply, serve};
pub use self::socket::bind;

#[cfg(test)]
mod tests;

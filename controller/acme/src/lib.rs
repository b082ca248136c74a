//! Automatic HTTPS: orders and renews the certificates of annotated Ingresses and Gateways at an ACME server (RFC 8555).
//!
//! The leader calls [`run`]. Every step that must survive a change of the leader is stored in the status of an AcmeIssuer or an
//! AcmeCertificate: the account, the order with its challenges and its key, the renewal time and the backoff.
//!
//! | module | job |
//! |---|---|
//! | `requests` | finds the requested certificates, and refuses those that are not allowed. Pure |
//! | `plan` | decides when to register, order, renew and retry. Pure |
//! | `secret` | the format of the TLS Secrets, and the rule for overwriting one. Pure |
//! | `client` | the protocol |
//! | `jobs` | the exchanges with a CA, and the writes of their results |
//! | `reconciler` | the loop that executes the plans |
//!
//! The client is not `instant-acme`, because its version 0.8.5 lacks two things. It cannot register an existing key with an external
//! account binding, so a leader that fails before it has stored the generated key loses a binding that can be used only once. And its
//! errors omit `Retry-After`, which the backoff after a rate limit needs.

mod client;
mod jobs;
mod plan;
mod reconciler;
mod requests;
mod secret;
mod store;
#[cfg(test)]
mod tests;

pub use client::SimulatedCa;
pub use reconciler::{Changes, run};
pub use store::Cluster;

/// Returns the hexadecimal SHA-256 digest of `bytes`.
fn digest(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes))
}

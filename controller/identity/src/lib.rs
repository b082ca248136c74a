//! Authentication: the embedded CA, certificates with their rotation and revocation, TLS listeners, join tokens and ServiceAccount
//! tokens.
//!
//! There is no plain-text mode. A certificate's organization is its role, and only the controllers' CA sets it. The CA takes only the
//! public key from a certificate signing request.
//!
//! The crate does not depend on Raft. Start at [`authorities::Authorities`] or at [`listen::accept`].

pub mod account_token;
pub mod authorities;
pub mod ca;
pub mod config_file;
mod connections;
pub mod listen;
pub mod log_cipher;
pub mod member_certificate;
pub mod principal;
pub mod renewal;
pub mod revocations;
pub mod token;
pub mod trust;

/// A member's id. It is never reused after the member is removed.
pub type MemberId = u64;

#[cfg(test)]
mod tests;

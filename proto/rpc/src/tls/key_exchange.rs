//! Chooses the key exchange groups of TLS connections.
//!
//! A handshake with P-384 costs about four times as much as one with X25519. A rustls server selects P-384 whenever both sides have it,
//! whatever their orders are (rustls 0.23.49, `NamedGroup::rank`). Our servers therefore have it only for clients that offer no other group.
#![expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but aws-lc, the alternative, is a large C build"
)]

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{default_provider, kx_group};
use rustls::server::ClientHello;
use rustls::{NamedGroup, ServerConfig};

const FAST_GROUPS: [NamedGroup; 2] = [NamedGroup::X25519, NamedGroup::secp256r1];

/// Returns the cryptographic algorithms of a client, which sends a key share for the first group. Servers use [`ServerConfigs`].
pub fn crypto_provider() -> CryptoProvider {
    CryptoProvider {
        kx_groups: vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1],
        ..default_provider()
    }
}

/// A server's configuration, with and without the slow groups.
#[derive(Clone)]
pub struct ServerConfigs {
    fast: Arc<ServerConfig>,
    complete: Arc<ServerConfig>,
}

impl ServerConfigs {
    /// Calls `build` once for each set of groups.
    pub fn new<E>(build: impl Fn(Arc<CryptoProvider>) -> Result<ServerConfig, E>) -> Result<Self, E> {
        let mut fast = crypto_provider();
        fast.kx_groups.retain(|group| FAST_GROUPS.contains(&group.name()));
        Ok(Self {
            fast: Arc::new(build(Arc::new(fast))?),
            complete: Arc::new(build(Arc::new(crypto_provider()))?),
        })
    }

    /// Returns the configuration for one client.
    pub fn select(&self, hello: &ClientHello<'_>) -> &Arc<ServerConfig> {
        let offered = hello.named_groups().unwrap_or_default();
        match offered.iter().any(|group| FAST_GROUPS.contains(group)) {
            true => &self.fast,
            false => &self.complete,
        }
    }
}

//! Client connections: TLS 1.3 with the cluster's CA and a client certificate, and failover between several addresses.
//!
//! Clients verify the name [`CONTROLLER_NAME`] instead of the address. The CA issues that name only to members. A cluster can therefore
//! change its addresses, or be reached through tunnels, without new certificates.

mod connect;
mod cork;
mod key_exchange;
mod linger;
mod pin;

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tonic::transport::{Channel, Endpoint};

pub use connect::{ConnectError, ConnectedAddress};
pub use cork::Corked;
pub use key_exchange::{ServerConfigs, crypto_provider};
pub use pin::spki_sha256;

/// The name in every member's server certificate.
pub const CONTROLLER_NAME: &str = "controller.bulkhead";
/// The time limit for connecting to one address, including TLS, before the next address is tried.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// An idle connection is probed this often, so that a host that vanished is noticed and the next address tried.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The connection is closed if a probe is not answered in this time.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of controller addresses.
pub const ENDPOINTS_MAX: usize = 16;

/// Why a channel cannot be created. Network errors are returned by the calls.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// No address, or too many.
    #[error("expected 1 to {ENDPOINTS_MAX} controller addresses, found {count}")]
    Endpoints {
        /// The number of addresses.
        count: usize,
    },
    /// Not HOST:PORT.
    #[error("`{endpoint}` is not an address: expected HOST:PORT")]
    Endpoint {
        /// The invalid address.
        endpoint: String,
    },
    /// No certificate or key could be read from PEM.
    #[error("failed to read the {what} from PEM")]
    Pem {
        /// Which file or field.
        what: &'static str,
        /// Cause.
        source: rustls::pki_types::pem::Error,
    },
    /// The PEM has no block of the expected type.
    #[error("no {what} in the PEM text")]
    Empty {
        /// Which file or field.
        what: &'static str,
    },
    /// Certificates or key were refused by the TLS library.
    #[error("the {what} is not usable")]
    Unusable {
        /// The refused certificate or key.
        what: &'static str,
        /// Cause.
        source: rustls::Error,
    },
}

/// The CA's certificates as roots of trust.
pub fn roots(ca_pem: &str) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(ca_pem, "CA certificate")? {
        roots.add(certificate).map_err(|source| TlsError::Unusable {
            what: "CA certificate",
            source,
        })?;
    }
    Ok(roots)
}

/// Certificates of a PEM text, in order, at least one.
pub fn certificates(pem: &str, what: &'static str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|source| TlsError::Pem { what, source })?;
    if certificates.is_empty() {
        return Err(TlsError::Empty { what });
    }
    Ok(certificates)
}

/// The private key of a PEM text.
pub fn private_key(pem: &str) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|source| TlsError::Pem {
        what: "private key",
        source,
    })
}

/// Returns a TLS configuration that trusts only this CA. `identity` is an optional client certificate and key in PEM.
pub fn client_config(ca_pem: &str, identity: Option<(&str, &str)>) -> Result<ClientConfig, TlsError> {
    let builder = builder().with_root_certificates(roots(ca_pem)?);
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => builder
            .with_client_auth_cert(
                certificates(certificate, "client certificate")?,
                private_key(key)?,
            )
            .map_err(|source| TlsError::Unusable {
                what: "client certificate",
                source,
            })?,
    };
    configure_http2(&mut config);
    Ok(config)
}

/// Returns a TLS configuration with a custom verifier and no client certificate.
pub fn client_config_with(verifier: Arc<dyn ServerCertVerifier>) -> ClientConfig {
    let mut config = builder()
        .dangerous() // the caller's verifier checks the chain
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    configure_http2(&mut config);
    config
}

/// Returns a channel to the first controller at `endpoints` (HOST:PORT) that responds. It connects at the first call and reconnects
/// automatically. Create a new channel after renewing the certificate.
pub fn channel(
    endpoints: &[String],
    ca_pem: &str,
    identity: Option<(&str, &str)>,
) -> Result<Channel, TlsError> {
    channel_with_address(endpoints, ca_pem, identity).map(|(channel, _)| channel)
}

/// As [`channel`], and also returns a handle that reports the connected address.
pub fn channel_with_address(
    endpoints: &[String],
    ca_pem: &str,
    identity: Option<(&str, &str)>,
) -> Result<(Channel, ConnectedAddress), TlsError> {
    let config = client_config(ca_pem, identity)?;
    let reached = ConnectedAddress::default();
    let connector = connector(endpoints, Arc::new(config), CONTROLLER_NAME, reached.clone())?;
    Ok((lazy_channel(connector), reached))
}

/// A channel to one controller whose CA is known only by the SHA-256 of its SubjectPublicKeyInfo, as in a join token.
pub fn channel_pinned(endpoint: &str, ca_spki_sha256: [u8; 32]) -> Result<Channel, TlsError> {
    // The verifier checks the whole chain, up to the root that matches the pin.
    let config = client_config_with(Arc::new(pin::PinnedCa::new(ca_spki_sha256)));
    channel_with(&[endpoint.to_owned()], Arc::new(config), CONTROLLER_NAME)
}

/// Returns a channel with a custom TLS configuration. The server's certificate must have `name`.
pub fn channel_with(
    endpoints: &[String],
    config: Arc<ClientConfig>,
    name: &str,
) -> Result<Channel, TlsError> {
    Ok(lazy_channel(connector(
        endpoints,
        config,
        name,
        ConnectedAddress::default(),
    )?))
}

/// The controllers of a cluster, for a client that switches between them: a reachable controller can be partitioned from the others.
#[derive(Clone)]
pub struct Controllers(connect::Connector);

impl Controllers {
    /// Takes the same arguments as [`channel`].
    pub fn new(endpoints: &[String], ca_pem: &str, identity: Option<(&str, &str)>) -> Result<Self, TlsError> {
        let config = client_config(ca_pem, identity)?;
        connector(
            endpoints,
            Arc::new(config),
            CONTROLLER_NAME,
            ConnectedAddress::default(),
        )
        .map(Self)
    }

    /// Returns a new channel. It first tries the controller after the one that accepted the latest connection.
    pub fn channel(&self) -> Channel {
        lazy_channel(self.0.clone())
    }
}

fn connector(
    endpoints: &[String],
    config: Arc<ClientConfig>,
    name: &str,
    reached: ConnectedAddress,
) -> Result<connect::Connector, TlsError> {
    if endpoints.is_empty() || endpoints.len() > ENDPOINTS_MAX {
        return Err(TlsError::Endpoints {
            count: endpoints.len(),
        });
    }
    let endpoints = endpoints
        .iter()
        .map(|text| parse_address(text))
        .collect::<Result<Vec<_>, _>>()?;
    let name = ServerName::try_from(name.to_owned()).map_err(|_| TlsError::Endpoint {
        endpoint: name.to_owned(),
    })?;
    Ok(connect::Connector::new(endpoints, config, name, reached))
}

/// Returns a channel that connects at the first call.
fn lazy_channel(connector: connect::Connector) -> Channel {
    // The scheme is http because the connector handles TLS. The authority is not used for routing.
    Endpoint::from_static("http://controller.bulkhead")
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .connect_with_connector_lazy(connector)
}

/// Only TLS 1.3 is enabled, because every peer is a Bulkhead program.
fn builder() -> rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the ring provider has TLS 1.3")
}

fn configure_http2(config: &mut ClientConfig) {
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = rustls::client::Resumption::disabled(); // a resumed session would keep the previous client certificate
}

/// Validates HOST:PORT, with or without `https://`.
fn parse_address(text: &str) -> Result<String, TlsError> {
    let invalid = || TlsError::Endpoint {
        endpoint: text.to_owned(),
    };
    let address = text.trim().trim_start_matches("https://").trim_end_matches('/');
    let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
    port.parse::<u16>().map_err(|_| invalid())?;
    let bracketed = host.starts_with('[') && host.ends_with(']');
    if host.is_empty() || host.contains(['/', '@', ' ']) || (host.contains(':') && !bracketed) {
        return Err(invalid());
    }
    Ok(address.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_host_and_port() {
        for good in [
            "10.0.0.1:7443",
            "https://c1.example:7443/",
            "[::1]:7443",
            "localhost:1",
        ] {
            assert!(parse_address(good).is_ok(), "{good}");
        }
        for bad in [
            "",
            ":7443",
            "c1",
            "c1:",
            "c1:99999",
            "::1:7443",
            "http://c1:7443",
            "a b:1",
            "u@h:1",
        ] {
            assert!(parse_address(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn text_without_certificates_is_refused() {
        assert!(matches!(
            channel(&["c:1".into()], "", None),
            Err(TlsError::Empty { .. })
        ));
        assert!(matches!(
            channel(&["c:1".into()], "-----BEGIN CERTIFICATE-----\n", None),
            Err(TlsError::Pem { .. })
        ));
        assert!(matches!(
            channel_pinned("c", [0; 32]),
            Err(TlsError::Endpoint { .. })
        ));
        let config = Arc::new(client_config(CA, None).unwrap());
        assert!(matches!(
            channel_with(&[], config, "x"),
            Err(TlsError::Endpoints { count: 0 })
        ));
    }

    const CA: &str = include_str!("tls/test_ca.pem");
}

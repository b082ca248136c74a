//! The member's own certificate. It can be replaced at any time; new connections present the new certificate.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use rpc::tls::{ServerConfigs, TlsError};
use rustls::client::ResolvesClientCert;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ServerConfig, SignatureScheme, SupportedProtocolVersion};

use crate::ca::{BACKDATE, CaError, IssuedCertificate, NODE_CERT_LIFETIME};
use crate::trust::{ClientVerifier, TrustStore};

/// How often the wall clock is checked. After a suspend or a clock step, clients reject the certificate until the next check.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Why the certificate was not renewed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RenewError {
    #[error(transparent)]
    Issue(#[from] CaError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Whether a certificate must be renewed: after half of its lifetime, or if the clock was set back to before its start.
pub fn is_due(issued_at: u64, now: u64) -> bool {
    now >= issued_at + NODE_CERT_LIFETIME.as_secs() / 2 || now + BACKDATE.as_secs() < issued_at
}

/// Renews the certificate when it is due.
pub(crate) struct Renewer<I> {
    pub(crate) live: ReloadableCertificate,
    pub(crate) issue: I,
    /// The issue time of the current certificate.
    pub(crate) issued_at: u64,
}

impl<I: Fn(u64) -> Result<IssuedCertificate, CaError>> Renewer<I> {
    /// Renews the certificate if it is due, and returns whether it did.
    pub(crate) fn renew_if_due(&mut self, now: u64) -> Result<bool, RenewError> {
        if !is_due(self.issued_at, now) {
            return Ok(false);
        }
        self.live.replace(&(self.issue)(now)?)?;
        self.issued_at = now;
        Ok(true)
    }
}

/// A replaceable certificate with its key.
#[derive(Debug, Clone)]
pub struct ReloadableCertificate(pub(crate) Arc<ArcSwap<CertifiedKey>>);

/// The TLS configuration of a listener.
#[derive(Clone)]
pub struct ServerTls {
    pub(crate) configs: ServerConfigs,
    /// The CAs whose client certificates are accepted.
    pub(crate) trust: TrustStore,
    pub(crate) client_auth: ClientAuth,
}

/// Whether a listener requires a client certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// For the peer port.
    Required,
    /// For the API: a machine that joins has no certificate yet.
    Optional,
}

fn to_certified_key(issued: &IssuedCertificate) -> Result<CertifiedKey, TlsError> {
    let chain = rpc::tls::certificates(&issued.certificate, "certificate")?;
    let key = rpc::tls::private_key(&issued.key)?;
    let key = any_supported_type(&key).map_err(|source| TlsError::Unusable {
        what: "private key",
        source,
    })?;
    let certified = CertifiedKey::new(chain, key);
    certified.keys_match().map_err(|source| TlsError::Unusable {
        what: "certificate",
        source,
    })?;
    Ok(certified)
}

impl ReloadableCertificate {
    /// Starts with the certificate `issued`.
    pub fn new(issued: &IssuedCertificate) -> Result<Self, TlsError> {
        Ok(Self(Arc::new(ArcSwap::from_pointee(to_certified_key(issued)?))))
    }

    /// Presents `issued` in all later handshakes.
    pub fn replace(&self, issued: &IssuedCertificate) -> Result<(), TlsError> {
        self.0.store(Arc::new(to_certified_key(issued)?));
        Ok(())
    }

    /// Renews the certificate with `issue` until the task is dropped. The current certificate must have just been issued.
    pub async fn keep_renewed(
        self,
        issue: impl Fn(u64) -> Result<IssuedCertificate, CaError>,
        clock: impl Fn() -> u64,
    ) {
        let made = clock();
        let mut keeper = Renewer {
            live: self,
            issue,
            issued_at: made,
        };
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            match keeper.renew_if_due(clock()) {
                Ok(true) => tracing::info!("renewed this controller's certificate"),
                Ok(false) => {}
                Err(cause) => {
                    tracing::error!(%cause, "failed to renew this controller's certificate; trying again")
                }
            }
        }
    }

    /// Returns the configuration of a listener that presents this certificate.
    pub fn server_tls(&self, trust: &TrustStore, client_auth: ClientAuth) -> Result<ServerTls, TlsError> {
        self.listener_tls(trust, client_auth, &[&TLS13], &["h2"])
    }

    /// Like [`Self::server_tls`], for the Kubernetes port. As kube-apiserver does, it also accepts TLS 1.2 and HTTP/1.1.
    pub fn kubernetes_tls(&self, trust: &TrustStore) -> Result<ServerTls, TlsError> {
        self.listener_tls(
            trust,
            ClientAuth::Optional,
            &[&TLS13, &TLS12],
            &["h2", "http/1.1"],
        )
    }

    fn listener_tls(
        &self,
        trust: &TrustStore,
        client_auth: ClientAuth,
        versions: &[&'static SupportedProtocolVersion],
        protocols: &[&str],
    ) -> Result<ServerTls, TlsError> {
        let callers = Arc::new(ClientVerifier {
            trust: trust.clone(),
            required: client_auth == ClientAuth::Required,
        });
        let configs = ServerConfigs::new(|provider| {
            let mut config = ServerConfig::builder_with_provider(provider)
                .with_protocol_versions(versions)
                .map_err(|source| TlsError::Unusable {
                    what: "TLS library",
                    source,
                })?
                .with_client_cert_verifier(callers.clone())
                .with_cert_resolver(Arc::new(self.clone()));
            config.time_provider = Arc::new(host::clock::TlsClock);
            config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
            // A resumed session would keep the identity of an old certificate.
            config.send_tls13_tickets = 0;
            config.session_storage = Arc::new(NoServerSessionStorage {});
            Ok::<_, TlsError>(config)
        })?;
        Ok(ServerTls {
            configs,
            trust: trust.clone(),
            client_auth,
        })
    }

    /// Returns the configuration for connections to other members, which presents this certificate.
    pub fn client_config(&self, trust: &TrustStore) -> ClientConfig {
        let mut config = rpc::tls::client_config_with(Arc::new(trust.clone()));
        config.client_auth_cert_resolver = Arc::new(self.clone());
        config.time_provider = Arc::new(host::clock::TlsClock);
        config
    }
}

impl ResolvesServerCert for ReloadableCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.load_full())
    }
}

impl ResolvesClientCert for ReloadableCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.load_full())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

//! The TLS settings of a tunnel connection. The controller's own certificate is never among them.

use std::sync::Arc;

use bytes::Bytes;
use outbound::tls::{self, Roots};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::ServerName;
use sha2::{Digest, Sha256};
use tokio_rustls::TlsConnector;

/// How to verify a server, and the client certificate to offer it.
#[derive(Clone)]
pub struct Tls {
    /// The name that the server's certificate must have.
    pub server_name: String,
    /// The accepted issuers.
    pub trust: Trust,
    /// The client certificate.
    pub identity: Option<Arc<CertifiedKey>>,
}

/// The certificates that verify a server.
#[derive(Clone)]
pub enum Trust {
    /// PEM certificates.
    Bundle(Bytes),
    /// The root certificates of this machine.
    SystemRoots,
    /// No verification. The agent still connects only to the intended pod.
    Any,
}

impl Trust {
    /// Interprets a `caBundle` field.
    pub fn from_bundle(bundle: &[u8]) -> Self {
        match bundle.is_empty() {
            true => Self::SystemRoots,
            false => Self::Bundle(Bytes::copy_from_slice(bundle)),
        }
    }
}

impl Tls {
    /// Returns a hash of all settings.
    pub(super) fn fingerprint(&self) -> [u8; 32] {
        let (mode, bundle) = match &self.trust {
            Trust::Bundle(bundle) => (0_u8, &bundle[..]),
            Trust::SystemRoots => (1, &[][..]),
            Trust::Any => (2, &[][..]),
        };
        let certificate = self.identity.as_ref().and_then(|identity| identity.cert.first());
        let certificate = certificate.map_or(&[][..], |certificate| &certificate[..]);
        let mut hash = Sha256::new();
        hash.update([mode]);
        for part in [self.server_name.as_bytes(), bundle, certificate] {
            hash.update(part.len().to_be_bytes());
            hash.update(part);
        }
        hash.finalize().into()
    }

    pub(super) fn connector(&self) -> Result<(TlsConnector, ServerName<'static>), String> {
        let name = ServerName::try_from(self.server_name.clone());
        let name = name.map_err(|_| format!("`{}` is not a valid TLS server name", self.server_name))?;
        let verified = |bundle: &[u8]| {
            Roots::from_bundle(bundle)
                .map(|roots| tls::client_config(tls::Trust::Roots(roots)).with_no_client_auth())
        };
        let mut config = match &self.trust {
            Trust::Bundle(bundle) => {
                verified(bundle).map_err(|_| "the caBundle has no valid PEM certificate")?
            }
            Trust::SystemRoots => {
                verified(&[]).map_err(|cause| format!("cannot verify the server ({cause}); set caBundle"))?
            }
            Trust::Any => rpc::unverified_tls::client_config(),
        };
        if let Some(identity) = &self.identity {
            let identity = CertifiedKey::clone(identity);
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
        }
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok((TlsConnector::from(Arc::new(config)), name))
    }
}

//! The TLS settings of a tunnel connection. The controller's own certificate is never among them.

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use sha2::{Digest, Sha256};
use tokio_rustls::TlsConnector;
use x509_parser::prelude::{FromDer, X509Certificate};

/// The root certificates of the controller's machine, read at their first use.
static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let found = rustls_native_certs::load_native_certs();
    for cause in &found.errors {
        tracing::warn!(%cause, "cannot read the system's root certificates");
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    Arc::new(roots)
});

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
        let mut config = rpc::unverified_tls::client_config();
        let verifier = match &self.trust {
            Trust::Bundle(bundle) => Some(BundleVerifier::from_pem(bundle)?),
            Trust::SystemRoots => Some(BundleVerifier::new(SYSTEM_ROOTS.clone(), Vec::new())?),
            Trust::Any => None,
        };
        if let Some(verifier) = verifier {
            config.dangerous().set_certificate_verifier(Arc::new(verifier));
        }
        if let Some(identity) = &self.identity {
            let identity = CertifiedKey::clone(identity);
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
        }
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok((TlsConnector::from(Arc::new(config)), name))
    }
}

/// Verifies a chain as webpki does. Like Go's crypto/x509 (`Certificate.Verify`), it also accepts a server certificate that is itself in
/// the bundle. `openssl req -x509` and many charts create such certificates, and webpki rejects them because they are marked as CAs.
#[derive(Debug)]
struct BundleVerifier {
    chains: Arc<WebPkiServerVerifier>,
    bundle: Vec<CertificateDer<'static>>,
}

impl BundleVerifier {
    fn from_pem(pem: &[u8]) -> Result<Self, String> {
        let bundle: Vec<_> = CertificateDer::pem_slice_iter(pem)
            .filter_map(Result::ok)
            .collect();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(bundle.iter().cloned());
        if roots.is_empty() {
            return Err("the caBundle has no valid PEM certificate".to_owned());
        }
        Self::new(Arc::new(roots), bundle)
    }

    fn new(roots: Arc<RootCertStore>, bundle: Vec<CertificateDer<'static>>) -> Result<Self, String> {
        let provider = Arc::new(rpc::tls::crypto_provider());
        let chains = WebPkiServerVerifier::builder_with_provider(roots, provider).build();
        let chains = chains.map_err(|cause| format!("cannot verify the server ({cause}); set caBundle"))?;
        Ok(Self { chains, bundle })
    }
}

impl ServerCertVerifier for BundleVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self
            .bundle
            .iter()
            .any(|known| known.as_ref() == end_entity.as_ref())
        {
            return self.chains.verify_server_cert(
                end_entity,
                intermediates,
                server_name,
                ocsp_response,
                now,
            );
        }
        let parsed = X509Certificate::from_der(end_entity);
        let (_, parsed) = parsed.map_err(|_| Error::InvalidCertificate(CertificateError::BadEncoding))?;
        let (validity, now) = (parsed.validity(), now.as_secs().cast_signed());
        if now < validity.not_before.timestamp() {
            return Err(Error::InvalidCertificate(CertificateError::NotValidYet));
        }
        if now > validity.not_after.timestamp() {
            return Err(Error::InvalidCertificate(CertificateError::Expired));
        }
        verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

//! The trusted roots, and the verification of servers.

use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme,
};

/// The servers that a client accepts.
#[derive(Debug)]
pub enum Trust {
    /// Servers whose certificate is one of the roots, or has a chain to one.
    Roots(Arc<Roots>),
    /// Every server, because the user has disabled the verification.
    Any,
}

/// A set of trusted certificates.
#[derive(Debug)]
pub struct Roots {
    certificates: Vec<CertificateDer<'static>>,
    anchors: RootCertStore,
}

/// A bundle, or the machine, has no usable certificate.
#[derive(Debug, thiserror::Error)]
#[error("found no root certificate")]
pub struct NoRoots;

impl Roots {
    /// Trusts only `certificates`.
    pub fn new(certificates: Vec<CertificateDer<'static>>) -> Arc<Self> {
        let mut anchors = RootCertStore::empty();
        anchors.add_parsable_certificates(certificates.iter().cloned());
        Arc::new(Self {
            certificates,
            anchors,
        })
    }

    /// Returns the machine's roots, which are read once.
    pub fn system() -> Arc<Self> {
        static ROOTS: LazyLock<Arc<Roots>> = LazyLock::new(|| Roots::new(read_system_certificates()));
        ROOTS.clone()
    }

    /// Interprets a `caBundle` field: PEM certificates, or the machine's roots if it is empty. As in Go, invalid entries are skipped.
    pub fn from_bundle(bundle: &[u8]) -> Result<Arc<Self>, NoRoots> {
        let roots = match bundle {
            [] => Self::system(),
            pem => Self::new(CertificateDer::pem_slice_iter(pem).flatten().collect()),
        };
        if roots.anchors.is_empty() {
            return Err(NoRoots);
        }
        Ok(roots)
    }
}

/// Reads the machine's current roots, or those that `SSL_CERT_FILE` and `SSL_CERT_DIR` name. It blocks for several milliseconds.
pub fn read_system_certificates() -> Vec<CertificateDer<'static>> {
    let found = rustls_native_certs::load_native_certs();
    for error in found.errors {
        tracing::warn!(%error, "failed to read a CA of this machine");
    }
    found.certs
}

/// Starts the configuration of a client. The caller completes it with or without a client certificate.
pub fn client_config(trust: Trust) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let provider = crypto_provider();
    let algorithms = provider.signature_verification_algorithms;
    ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the provider has suites for both versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier { trust, algorithms }))
}

/// Returns the cryptographic algorithms of outbound connections.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but aws-lc, the alternative, is a large C build"
)]
pub fn crypto_provider() -> Arc<rustls::crypto::CryptoProvider> {
    rustls::crypto::ring::default_provider().into()
}

/// The usual verification, except that a trusted certificate is also accepted as the server's own.
///
/// `openssl req -x509` creates self-signed certificates with `CA:TRUE`, which webpki refuses as a server's. Go accepts them
/// (crypto/x509, `Certificate.Verify`), so they work with containerd, restic and Kubernetes.
#[derive(Debug)]
struct Verifier {
    trust: Trust,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Trust::Roots(roots) = &self.trust else {
            return Ok(ServerCertVerified::assertion());
        };
        if roots.anchors.is_empty() {
            let advice = "this machine trusts no certificate authority; install the package ca-certificates";
            return Err(Error::General(advice.to_owned()));
        }
        let parsed = ParsedCertificate::try_from(certificate)?;
        if roots.certificates.contains(certificate) {
            check_validity(certificate, now)?;
        } else {
            let algorithms = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &roots.anchors,
                intermediates,
                now,
                algorithms,
            )
            .map_err(|error| match error {
                // Report an untrusted self-signed certificate as `UnknownIssuer`. webpki would report `CaUsedAsEndEntity`, which does
                // not point to the fix.
                _ if is_self_issued(certificate) => CertificateError::UnknownIssuer.into(),
                error => error,
            })?;
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn is_self_issued(certificate: &CertificateDer<'_>) -> bool {
    x509_parser::parse_x509_certificate(certificate)
        .is_ok_and(|(_, parsed)| parsed.issuer() == parsed.subject())
}

fn check_validity(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    match parsed.validity() {
        validity if now < validity.not_before.timestamp() => Err(CertificateError::NotValidYet),
        validity if now > validity.not_after.timestamp() => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn self_signed_ca(last_year: i32) -> CertificateDer<'static> {
        let mut parameters = rcgen::CertificateParams::new(["registry.test".to_owned()]).unwrap();
        parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        parameters.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        let key = rcgen::KeyPair::generate().unwrap();
        parameters.self_signed(&key).unwrap().der().clone()
    }

    fn verify(
        trusted: &[&CertificateDer<'static>],
        presented: &CertificateDer,
        name: &str,
    ) -> Result<(), String> {
        let algorithms = crypto_provider().signature_verification_algorithms;
        let verifier = Verifier {
            trust: Trust::Roots(Roots::new(trusted.iter().copied().cloned().collect())),
            algorithms,
        };
        let result =
            verifier.verify_server_cert(presented, &[], &name.try_into().unwrap(), &[], UnixTime::now());
        result.map(drop).map_err(|error| error.to_string())
    }

    #[test]
    fn a_self_signed_ca_certificate_must_be_trusted_valid_and_for_the_host() {
        let (valid, other, expired) = (self_signed_ca(4000), self_signed_ca(4000), self_signed_ca(2000));
        verify(&[&valid], &valid, "registry.test").unwrap();
        for (result, expected) in [
            (verify(&[&valid], &valid, "other.test"), "not valid for name"),
            (verify(&[&other], &valid, "registry.test"), "UnknownIssuer"),
            (verify(&[&expired], &expired, "registry.test"), "Expired"),
            (verify(&[], &valid, "registry.test"), "ca-certificates"),
        ] {
            let error = result.unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}

//! Verifies the certificates of registries.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

/// Returns the cryptographic algorithms of connections to registries.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but aws-lc, the alternative, is a large C build"
)]
pub(super) fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The usual verification, except that a trusted certificate is also accepted as the server's own.
///
/// `openssl req -x509` creates self-signed certificates with `CA:TRUE`, which webpki refuses as a server's. Go accepts them
/// (crypto/x509, `Certificate.Verify`), so they work with containerd and Docker.
#[derive(Debug)]
pub(crate) struct RegistryVerifier {
    /// `None` with `insecure_skip_verify`.
    trust: Option<Trust>,
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug)]
struct Trust {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
}

impl RegistryVerifier {
    /// Trusts `certificates`, or every server if there is no list.
    pub(crate) fn new(
        certificates: Option<Vec<CertificateDer<'static>>>,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Self {
        let trust = certificates.map(|certificates| {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(certificates.iter().cloned());
            Trust { certificates, roots }
        });
        Self { trust, algorithms }
    }
}

impl ServerCertVerifier for RegistryVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trust) = &self.trust else {
            return Ok(ServerCertVerified::assertion());
        };
        if trust.roots.is_empty() {
            let advice = "this node trusts no certificate authority; install the package ca-certificates";
            return Err(Error::General(advice.to_owned()));
        }
        let parsed = ParsedCertificate::try_from(certificate)?;
        if trust
            .certificates
            .iter()
            .any(|trusted| trusted.as_ref() == certificate.as_ref())
        {
            check_validity(certificate, now)?;
        } else {
            let algorithms = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&parsed, &trust.roots, intermediates, now, algorithms)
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
        let verifier = RegistryVerifier::new(Some(trusted.iter().copied().cloned().collect()), algorithms);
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

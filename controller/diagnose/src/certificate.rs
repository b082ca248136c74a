//! Reports a TLS Secret that the ingress proxy cannot serve.

use proto::v1::Secret;
use rpc::key_pair;
use rustls_pki_types::CertificateDer;

use crate::{Cause, Severity, cause};

/// Returns the certificate that clients receive from the Secret `name`, or the reason why they receive the default certificate.
pub(crate) fn served_certificate(
    subject: &str,
    name: &str,
    secret: &Secret,
) -> Result<CertificateDer<'static>, Box<Cause>> {
    let leaf = key_pair::load(secret).and_then(|pair| {
        let mut chain = pair.cert.into_iter();
        chain.next().ok_or(key_pair::KeyPairError::NoCertificate)
    });
    leaf.map_err(|error| {
        let reason = match error {
            key_pair::KeyPairError::NoCertificate => "NoCertificate",
            _ => "CertificateUnusable",
        };
        let message = format!(
            "secret {name} cannot be served, so clients get the untrusted default certificate: {error}"
        );
        let hint =
            "store the certificate chain in tls.crt and its unencrypted private key in tls.key, both as PEM";
        Box::new(cause(Severity::Error, subject, reason, message).hint(hint))
    })
}

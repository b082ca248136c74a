//! Automatic HTTPS: the kinds AcmeIssuer and AcmeCertificate, and the annotation that requests a certificate.

mod certificate;
mod issuer;

use proto::v1::ObjectMeta;

use crate::InvalidValue;

pub use certificate::Phase;

/// The annotation of an Ingress or a Gateway that names the AcmeIssuer of its certificates.
pub const ISSUER_ANNOTATION: &str = "acme.bulkhead.io/issuer";
/// The namespace of the Secrets that belong to AcmeIssuers.
pub const SECRET_NAMESPACE: &str = "kube-system";
/// The entry of an AcmeIssuer's Secret that holds the key.
pub const SECRET_ENTRY: &str = "key";
/// The condition of both kinds.
pub const READY: &str = "Ready";
/// The challenge type that is answered on port 80 (RFC 8555, section 8.3).
pub const HTTP_01: &str = "HTTP-01";
/// The challenge type that is answered on port 443 (RFC 8737).
pub const TLS_ALPN_01: &str = "TLS-ALPN-01";
/// The most hosts in one certificate, as at Let's Encrypt.
pub const DNS_NAMES_MAX: usize = 100;

const API_VERSION: &str = "networking.bulkhead.io/v1";
/// The prefixes of annotations that hand an object or a Secret to cert-manager.
const CERT_MANAGER: [&str; 4] = [
    "cert-manager.io/",
    "acme.cert-manager.io/",
    "certmanager.k8s.io/",
    "kubernetes.io/tls-acme",
];

/// Returns the name of the AcmeIssuer that an Ingress or a Gateway requests its certificates from.
pub fn requested_issuer(meta: &ObjectMeta) -> Option<&str> {
    meta.annotations.get(ISSUER_ANNOTATION).map(String::as_str)
}

/// Whether an annotation is addressed to cert-manager.
pub fn is_cert_manager_annotation(key: &str) -> bool {
    CERT_MANAGER.iter().any(|prefix| key.starts_with(prefix))
}

/// Returns the first annotation of an object that is addressed to cert-manager.
pub fn cert_manager_annotation(meta: &ObjectMeta) -> Option<&str> {
    let mut keys = meta.annotations.keys().map(String::as_str);
    keys.find(|key| is_cert_manager_annotation(key))
}

/// Returns the name of the Secret with an issuer's account key.
pub fn account_secret_name(issuer: &str) -> String {
    format!("acme-account-{issuer}")
}

/// Checks that a CA can validate a host with HTTP-01 or TLS-ALPN-01.
pub fn check_host(host: &str) -> Result<(), InvalidValue> {
    match host.starts_with('*') {
        true => Err(InvalidValue(format!(
            "the wildcard {host} needs the DNS-01 challenge, which is not supported: list each host, or create the Secret yourself"
        ))),
        false => Ok(()),
    }
}

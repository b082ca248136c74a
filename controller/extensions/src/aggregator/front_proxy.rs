//! The front-proxy CA and the client certificate that aggregated APIs accept from a controller.
//!
//! The holder of that certificate can name any user to an aggregated API, so it comes from a CA of its own. The cluster's API does not
//! trust that CA, and aggregated APIs do not accept the user headers from certificates of the cluster's CA.
//!
//! The CA's key is derived from the key of the cluster's CA. Every member therefore has it without storing or distributing it, and it
//! rotates with the cluster's CA. Ed25519 signatures are deterministic, so all members also compute the same CA certificate.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use host::clock::unix_now;
use identity::ca::{Authority, BACKDATE, NODE_CERT_LIFETIME};
use identity::member_certificate::is_due;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};
use ring::hkdf::{HKDF_SHA256, Salt};
use rustls::sign::CertifiedKey;
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

/// The common name of the client certificate, as in clusters that kubeadm creates.
pub(super) const CLIENT_NAME: &str = "front-proxy-client";
/// Separates this key from other keys that are derived from the cluster's CA.
const PURPOSE: &[u8] = b"bulkhead front-proxy CA v1";
/// The PKCS #8 encoding of an Ed25519 key up to its 32-byte seed (RFC 8410, section 10.3).
const ED25519_PKCS8_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

#[derive(Debug, thiserror::Error)]
pub(super) enum FrontProxyError {
    #[error(transparent)]
    Certificate(#[from] rcgen::Error),
    #[error(transparent)]
    Key(#[from] rustls::Error),
}

/// This member's client certificate. It is issued at its first use, and exists only in memory.
#[derive(Default)]
pub(super) struct ClientCertificate(Mutex<Option<Issued>>);

struct Issued {
    /// The hash of the cluster CA from which its issuer was derived.
    authority: [u8; 32],
    time: u64,
    certified: Arc<CertifiedKey>,
}

impl ClientCertificate {
    /// Returns the certificate, and renews it first if it is due or the cluster's CA has changed.
    pub(super) fn current(&self, authority: &Authority) -> Result<Arc<CertifiedKey>, FrontProxyError> {
        let now = unix_now();
        let mut cached = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_current =
            |issued: &&Issued| issued.authority == authority.sha256() && !is_due(issued.time, now);
        if let Some(issued) = cached.as_ref().filter(is_current) {
            return Ok(issued.certified.clone());
        }
        let certified = Arc::new(issue_client_certificate(authority, now)?);
        *cached = Some(Issued {
            authority: authority.sha256(),
            time: now,
            certified: certified.clone(),
        });
        Ok(certified)
    }
}

/// Returns the PEM certificate of the front-proxy CA that belongs to a cluster CA.
pub(super) fn ca_certificate(authority: &Authority) -> Result<String, FrontProxyError> {
    let (params, key) = derive_ca(authority)?;
    Ok(params.self_signed(&key)?.pem())
}

fn derive_ca(authority: &Authority) -> Result<(CertificateParams, KeyPair), FrontProxyError> {
    let cluster_key = KeyPair::from_pem(authority.key())?;
    let secret = Salt::new(HKDF_SHA256, &[]).extract(cluster_key.serialized_der());
    let mut seed = [0; 32];
    let expanded = secret
        .expand(&[PURPOSE], HKDF_SHA256)
        .and_then(|key| key.fill(&mut seed));
    expanded.expect("HKDF gives as much as one hash");
    let encoded = PrivatePkcs8KeyDer::from([&ED25519_PKCS8_PREFIX[..], &seed[..]].concat());
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&encoded, &rcgen::PKCS_ED25519)?;
    let mut params = params_with_name(&format!(
        "bulkhead front proxy {}",
        hex::encode(&authority.sha256()[..4])
    ));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    // Fixed dates keep the certificate deterministic. It is published only for as long as the cluster's CA is in use.
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(2120, 1, 1);
    Ok((params, key))
}

fn issue_client_certificate(authority: &Authority, now: u64) -> Result<CertifiedKey, FrontProxyError> {
    let (ca_params, ca_key) = derive_ca(authority)?;
    let key = KeyPair::generate()?;
    let mut params = params_with_name(CLIENT_NAME);
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now);
    (params.not_before, params.not_after) = (now - BACKDATE, now + NODE_CERT_LIFETIME);
    let certificate = params.signed_by(&key, &Issuer::new(ca_params, ca_key))?;
    let private = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let signer = rustls::crypto::ring::sign::any_supported_type(&private)?;
    Ok(CertifiedKey::new(vec![certificate.der().clone()], signer))
}

fn params_with_name(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

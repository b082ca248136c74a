//! Loads the certificate chain and the private key of a `kubernetes.io/tls` Secret.
//!
//! The ingress proxy serves the result. The controller runs the same code to report a Secret that the proxy cannot serve.

use proto::v1::Secret;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

/// Why a Secret cannot be served. No message quotes the content of the Secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyPairError {
    /// `tls.crt` is missing, empty or damaged.
    #[error("tls.crt contains no valid PEM certificate")]
    NoCertificate,
    /// `tls.key` is missing, empty or damaged.
    #[error("tls.key contains no valid PEM private key")]
    NoKey,
    /// `tls.key` needs a passphrase.
    #[error("tls.key is encrypted with a passphrase")]
    EncryptedKey,
    /// The TLS library cannot sign with this type or size of key.
    #[error(
        "tls.key is not a supported key: use RSA with 2048, 3072 or 4096 bits, ECDSA P-256 or P-384, or Ed25519"
    )]
    UnsupportedKey,
    /// The key belongs to another certificate.
    #[error("tls.key does not match any certificate in tls.crt")]
    KeyMismatch,
}

/// Returns the key with its chain. The certificate of the key comes first (RFC 8446, 4.4.2), wherever `tls.crt` has it.
pub fn load(secret: &Secret) -> Result<CertifiedKey, KeyPairError> {
    let field = |name: &str| {
        let pem = secret.data.get(name).map_or(&[][..], Vec::as_slice);
        // The parser would skip the block after a byte order mark. OpenSSL, and so nginx, reads it.
        pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(pem)
    };
    let chain: Result<Vec<_>, pem::Error> = CertificateDer::pem_slice_iter(field("tls.crt")).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    let mut chain = chain.ok_or(KeyPairError::NoCertificate)?;
    let key = PrivateKeyDer::from_pem_slice(field("tls.key")).map_err(|_| {
        // An encrypted key has this word in its PEM label (RFC 7468, section 11) or in a PEM header (RFC 1421, section 4.6.1.1).
        match contains(field("tls.key"), b"ENCRYPTED") {
            true => KeyPairError::EncryptedKey,
            false => KeyPairError::NoKey,
        }
    })?;
    let key = any_supported_type(&key).map_err(|_| KeyPairError::UnsupportedKey)?;
    let public_key = key.public_key().ok_or(KeyPairError::UnsupportedKey)?;
    // A certificate contains the DER of its public key unchanged. rustls' own comparison is not used because it refuses X.509
    // version 1, which `openssl x509 -req` writes when it has no extensions to add.
    let leaf = chain
        .iter()
        .position(|certificate| contains(certificate, &public_key))
        .ok_or(KeyPairError::KeyMismatch)?;
    if leaf + 1 == chain.len() {
        chain.reverse();
    } else {
        chain[..=leaf].rotate_right(1);
    }
    Ok(CertifiedKey::new(chain, key))
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

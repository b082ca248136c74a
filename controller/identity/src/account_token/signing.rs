//! The ES256 signature of ServiceAccount tokens (RFC 7518, section 3.4), which other services can verify with the public key.
//!
//! The key is the CA's own, so it is stored, shared and rotated with the CA, and is in no backup. A token signature cannot serve as the
//! signature of a certificate, or the reverse: the signed bytes of a token begin with the fixed header (`e`), and DER begins with 0x30.

use std::collections::HashSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64URL;
use ring::error::KeyRejected;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, UnparsedPublicKey,
};
use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::AccountTokenError;
use super::encoding::{Claims, SecretClaims, TokenParts};

/// The signature algorithm.
pub const ALGORITHM: &str = "ES256";
/// The number of verified tokens that are cached. Verifying a signature takes longer than serving a typical request. A full cache is
/// emptied.
const VERIFIED_MAX: usize = 8192;
/// The size of a coordinate of a P-256 point.
const COORDINATE_BYTES: usize = 32;

/// Signs and verifies tokens with the key of one CA.
pub struct SigningKey {
    pair: EcdsaKeyPair,
    /// The key ID: the SHA-256 of the SubjectPublicKeyInfo, as in Kubernetes.
    id: String,
    /// The only valid header, encoded. It is compared and never parsed, so a client cannot choose the algorithm.
    header: String,
    /// The SHA-256 of tokens whose signature is valid.
    verified: Mutex<HashSet<[u8; 32]>>,
}

impl SigningKey {
    /// Loads a P-256 key from PKCS #8.
    pub(crate) fn new(pkcs8: &[u8], public_key_sha256: &[u8; 32]) -> Result<Self, KeyRejected> {
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8, &SystemRandom::new())?;
        let id = BASE64URL.encode(public_key_sha256);
        Ok(Self {
            pair,
            header: BASE64URL.encode(json!({ "alg": ALGORITHM, "kid": id }).to_string()),
            id,
            verified: Mutex::default(),
        })
    }

    /// Returns a token with these claims.
    pub fn sign(&self, claims: &impl Serialize) -> String {
        let claims = serde_json::to_vec(claims).expect("strings and numbers serialize to JSON");
        let signed = format!("{}.{}", self.header, BASE64URL.encode(claims));
        let signature = self.pair.sign(&SystemRandom::new(), signed.as_bytes());
        let signature = signature.expect("the kernel has random bytes once it has booted");
        format!("{signed}.{}", BASE64URL.encode(signature))
    }

    /// Verifies a token's signature and returns its claims, without validating them.
    pub(crate) fn verify(&self, token: &[u8]) -> Result<Claims, AccountTokenError> {
        let parts = TokenParts::split(token, &self.header)?;
        let digest: [u8; 32] = Sha256::digest(token).into();
        let is_cached = self.verified().contains(&digest);
        if !is_cached {
            let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, self.pair.public_key().as_ref());
            key.verify(parts.signed, &parts.signature)
                .map_err(|_| AccountTokenError::Foreign)?;
            let mut verified = self.verified();
            if verified.len() >= VERIFIED_MAX {
                verified.clear();
            }
            verified.insert(digest);
        }
        let claims = parts.decode_claims()?;
        let of_secret = || serde_json::from_slice(&claims).map(|it: SecretClaims| it.into_claims(digest));
        let parsed = serde_json::from_slice(&claims).or_else(|_| of_secret());
        parsed.map_err(|_| AccountTokenError::Foreign)
    }

    /// Returns the public key as a JSON Web Key (RFC 7518, section 6.2.1).
    pub(crate) fn to_jwk(&self) -> Value {
        // SEC 1, section 2.3.3: the byte 4, then the two coordinates.
        let (x, y) = self.pair.public_key().as_ref()[1..].split_at(COORDINATE_BYTES);
        json!({
            "use": "sig", "kty": "EC", "kid": self.id, "crv": "P-256", "alg": ALGORITHM,
            "x": BASE64URL.encode(x), "y": BASE64URL.encode(y),
        })
    }

    fn verified(&self) -> MutexGuard<'_, HashSet<[u8; 32]>> {
        self.verified.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::Authority;

    #[test]
    fn full_cache_is_emptied_and_forged_tokens_are_never_cached() {
        let ca = Authority::generate("test", 0).unwrap();
        let key = ca.signing_key();
        let claims = json!({
            "iss": "i", "sub": "s", "aud": [], "exp": 1, "iat": 0, "nbf": 0, "jti": "j",
            "kubernetes.io": { "namespace": "n", "serviceaccount": { "name": "a", "uid": "u" } },
        });
        let token = key.sign(&claims);
        let (signed, _) = token.rsplit_once('.').unwrap();
        let forged = format!("{signed}.{}", BASE64URL.encode([1; 2 * COORDINATE_BYTES]));
        assert_eq!(key.verify(forged.as_bytes()), Err(AccountTokenError::Foreign));
        assert!(key.verified().is_empty());
        let digest = |number: usize| <[u8; 32]>::from(Sha256::digest(number.to_le_bytes()));
        key.verified().extend((0..VERIFIED_MAX).map(digest));
        assert!(key.verify(token.as_bytes()).is_ok());
        assert_eq!(key.verified().len(), 1);
    }
}

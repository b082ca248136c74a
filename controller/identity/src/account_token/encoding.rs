//! The encoding of tokens: their parts, their claims and their MAC. It does not depend on the state, so a fuzzer can include it.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64URL;
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;
use serde::{Deserialize, Serialize};

use super::AccountTokenError;

/// The expiry time of a token that does not expire.
pub const NO_EXPIRY: u64 = u64::MAX;
/// The size limit of a token. A token with the longest names has half of it.
pub(crate) const TOKEN_BYTES_MAX: usize = 4 << 10;
/// The only valid header of a token with a MAC. It is compared and never parsed, so a client cannot choose the algorithm.
pub(super) const HEADER: &str = r#"{"alg":"HS256","typ":"JWT"}"#;
/// The HKDF context, which separates this key from keys for other purposes.
const PURPOSE: &[u8] = b"bulkhead service account tokens 1";

/// Signs and verifies tokens with a MAC.
#[derive(Clone)]
pub struct AccountKey(hmac::Key);

/// The claims of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Claims {
    pub(super) iss: String,
    pub(super) sub: String,
    /// The audiences. The cluster's own audience is the issuer's URL, or the cluster's id in a token with a MAC.
    pub(super) aud: Vec<String>,
    pub(super) exp: u64,
    pub(super) iat: u64,
    pub(super) nbf: u64,
    pub(super) jti: String,
    #[serde(rename = "kubernetes.io")]
    pub(super) about: KubernetesClaims,
    /// Set for the token in a Secret, whose encoded claims are [`SecretClaims`].
    #[serde(skip)]
    pub(super) secret: Option<SecretBinding>,
}

/// A token with the expected header.
pub(super) struct TokenParts<'a> {
    /// The encoded header and claims, which the signature covers.
    pub(super) signed: &'a [u8],
    claims: &'a [u8],
    pub(super) signature: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KubernetesClaims {
    pub(super) namespace: String,
    pub(super) serviceaccount: NameAndUid,
    /// The pod that the token is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) pod: Option<NameAndUid>,
    /// The pod's node, for information only. A pod never changes its node, so checking the pod's uid is sufficient.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) node: Option<NameAndUid>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NameAndUid {
    pub(super) name: String,
    pub(super) uid: String,
}

/// The claims of a token in a Secret.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretClaims {
    pub(super) iss: String,
    pub(super) sub: String,
    /// Kubernetes omits this claim. Revocation needs it.
    pub(super) iat: u64,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    pub(super) namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    pub(super) secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    pub(super) account: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    pub(super) account_uid: String,
}

/// The Secret that must contain a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SecretBinding {
    pub(super) name: String,
    pub(super) token_sha256: [u8; 32],
}

impl AccountKey {
    /// Derives the key from the CA's private key in DER.
    pub(crate) fn derive(ca_key: &[u8]) -> Self {
        let secret = Salt::new(HKDF_SHA256, &[]).extract(ca_key);
        let key = secret.expand(&[PURPOSE], hmac::HMAC_SHA256);
        Self(hmac::Key::from(key.expect("HKDF gives as much as one hash")))
    }

    /// Returns a token with these claims.
    pub fn sign(&self, claims: &Claims) -> String {
        let claims = serde_json::to_vec(claims).expect("strings and numbers serialize to JSON");
        self.encode_and_sign(HEADER.as_bytes(), &claims)
    }

    pub(super) fn encode_and_sign(&self, header: &[u8], claims: &[u8]) -> String {
        let signed = format!("{}.{}", BASE64URL.encode(header), BASE64URL.encode(claims));
        let signature = hmac::sign(&self.0, signed.as_bytes());
        format!("{signed}.{}", BASE64URL.encode(signature.as_ref()))
    }

    /// Verifies a token's signature and returns its claims, without validating them.
    pub(crate) fn verify(&self, token: &[u8]) -> Result<Claims, AccountTokenError> {
        let parts = TokenParts::split(token, &BASE64URL.encode(HEADER))?;
        hmac::verify(&self.0, parts.signed, &parts.signature).map_err(|_| AccountTokenError::Foreign)?;
        serde_json::from_slice(&parts.decode_claims()?).map_err(|_| AccountTokenError::Foreign)
    }
}

impl<'a> TokenParts<'a> {
    /// Splits a token whose encoded header is `expected`.
    pub(super) fn split(token: &'a [u8], expected: &str) -> Result<Self, AccountTokenError> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(AccountTokenError::TooLarge { bytes: token.len() });
        }
        let mut parts = token.split(|byte| *byte == b'.');
        let (Some(header), Some(claims), Some(signature), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(AccountTokenError::Foreign);
        };
        if header != expected.as_bytes() {
            return Err(AccountTokenError::Foreign);
        }
        Ok(Self {
            signed: &token[..header.len() + 1 + claims.len()],
            claims,
            signature: BASE64URL
                .decode(signature)
                .map_err(|_| AccountTokenError::Foreign)?,
        })
    }

    pub(super) fn decode_claims(&self) -> Result<Vec<u8>, AccountTokenError> {
        BASE64URL
            .decode(self.claims)
            .map_err(|_| AccountTokenError::Foreign)
    }
}

impl SecretClaims {
    /// Converts the claims of a verified token with this digest.
    pub(super) fn into_claims(self, token_sha256: [u8; 32]) -> Claims {
        Claims {
            iss: self.iss,
            sub: self.sub,
            aud: Vec::new(),
            exp: NO_EXPIRY,
            iat: self.iat,
            nbf: 0,
            jti: String::new(),
            about: KubernetesClaims {
                namespace: self.namespace,
                serviceaccount: NameAndUid {
                    name: self.account,
                    uid: self.account_uid,
                },
                pod: None,
                node: None,
            },
            secret: Some(SecretBinding {
                name: self.secret,
                token_sha256,
            }),
        }
    }
}

//! The account key: it signs requests (RFC 8555, section 6.2), and protects the key of an order in progress.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use ring::{digest, hkdf, hmac};
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject;
use serde_json::{Value, json};

use super::Error;

/// The length of a P-256 coordinate.
const COORDINATE_BYTES: usize = 32;
/// The HKDF context of the key that encrypts the keys of orders.
const ORDER_KEY_CONTEXT: &[u8] = b"bulkhead acme order key";

/// An ECDSA P-256 key.
pub(crate) struct AccountKey {
    pair: EcdsaKeyPair,
    jwk: Value,
    order_cipher: LessSafeKey,
}

/// The credentials of an external account binding.
pub(crate) struct ExternalAccount {
    id: String,
    key: hmac::Key,
}

/// Encodes bytes as base64url without padding, as ACME does everywhere.
pub(crate) fn encode(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

impl AccountKey {
    /// Parses a PKCS #8 key in PEM format.
    pub(crate) fn from_pem(pem: &[u8]) -> Option<Self> {
        let der = PrivatePkcs8KeyDer::from_pem_slice(pem).ok()?;
        let der = der.secret_pkcs8_der();
        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der, &SystemRandom::new()).ok()?;
        // An uncompressed point: a tag, then both coordinates.
        let (x, y) = pair
            .public_key()
            .as_ref()
            .get(1..)?
            .split_at_checked(COORDINATE_BYTES)?;
        // RFC 7638, section 3: the thumbprint needs the members in this order.
        let jwk = json!({ "crv": "P-256", "kty": "EC", "x": encode(x), "y": encode(y) });
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(der);
        let derived = secret.expand(&[ORDER_KEY_CONTEXT], &AES_256_GCM).ok()?;
        let order_cipher = LessSafeKey::new(UnboundKey::from(derived));
        Some(Self {
            pair,
            jwk,
            order_cipher,
        })
    }

    /// Returns the public key's thumbprint (RFC 7638).
    pub(crate) fn thumbprint(&self) -> String {
        encode(digest::digest(&digest::SHA256, self.jwk.to_string().as_bytes()).as_ref())
    }

    /// Returns a request as a flattened JWS. It contains the public key until the account has a URL.
    pub(super) fn sign(
        &self,
        url: &str,
        nonce: &str,
        account_url: Option<&str>,
        payload: Option<&Value>,
    ) -> Result<String, Error> {
        let mut header = json!({ "alg": "ES256", "nonce": nonce, "url": url });
        match account_url {
            Some(account_url) => header["kid"] = account_url.into(),
            None => header["jwk"] = self.jwk.clone(),
        }
        let input = SigningInput::new(&header, payload);
        let signature = self.pair.sign(&SystemRandom::new(), input.text().as_bytes());
        Ok(input
            .into_jws(signature.map_err(no_randomness)?.as_ref())
            .to_string())
    }

    /// Encrypts the private key of an order, so that it can be stored in a status that other users may read.
    pub(crate) fn encrypt(&self, order_url: &str, mut key: Vec<u8>) -> Result<Vec<u8>, Error> {
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).map_err(no_randomness)?;
        self.order_cipher
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(order_url),
                &mut key,
            )
            .map_err(|_| Error::Rejected("the key of the order is too long".to_owned()))?;
        Ok([&nonce[..], &key].concat())
    }

    /// Reverses [`AccountKey::encrypt`]. Returns `None` for the key of another account or order.
    pub(crate) fn decrypt(&self, order_url: &str, encrypted: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = encrypted.split_first_chunk::<NONCE_LEN>()?;
        let (nonce, mut buffer) = (Nonce::assume_unique_for_key(*nonce), rest.to_vec());
        let key = self
            .order_cipher
            .open_in_place(nonce, Aad::from(order_url), &mut buffer);
        Some(key.ok()?.to_vec())
    }
}

impl ExternalAccount {
    /// Decodes a MAC key. CAs hand it out in base64url, some with padding.
    pub(crate) fn new(id: &str, encoded_key: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(encoded_key).ok()?;
        let key = URL_SAFE_NO_PAD.decode(text.trim().trim_end_matches('=')).ok()?;
        (!key.is_empty()).then(|| Self {
            id: id.to_owned(),
            key: hmac::Key::new(hmac::HMAC_SHA256, &key),
        })
    }

    /// Signs the account's public key with the MAC key (RFC 8555, section 7.3.4).
    pub(super) fn bind(&self, account: &AccountKey, url: &str) -> Value {
        let header = json!({ "alg": "HS256", "kid": self.id, "url": url });
        let input = SigningInput::new(&header, Some(&account.jwk));
        let signature = hmac::sign(&self.key, input.text().as_bytes());
        input.into_jws(signature.as_ref())
    }
}

/// The encoded parts of a JWS (RFC 7515, section 5.1).
struct SigningInput {
    protected: String,
    payload: String,
}

impl SigningInput {
    fn new(header: &Value, payload: Option<&Value>) -> Self {
        let encode_json = |value: &Value| encode(value.to_string().as_bytes());
        Self {
            protected: encode_json(header),
            payload: payload.map(encode_json).unwrap_or_default(),
        }
    }

    fn text(&self) -> String {
        format!("{}.{}", self.protected, self.payload)
    }

    fn into_jws(self, signature: &[u8]) -> Value {
        json!({ "protected": self.protected, "payload": self.payload, "signature": encode(signature) })
    }
}

fn no_randomness(_: ring::error::Unspecified) -> Error {
    Error::Interrupted("the controller's random number generator failed".to_owned())
}

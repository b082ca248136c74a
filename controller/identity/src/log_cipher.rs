//! Encrypts the log lines that a workload's status holds as evidence. Everyone who may read the workload receives the ciphertext, and only
//! the `RolloutLogs` call decrypts it.
//!
//! The key derives from the CA's key, which all members have. A ciphertext is a random nonce, the encrypted text and the tag. The namespace
//! is the associated data, because permissions apply per namespace.

use host::random_bytes;
use rcgen::KeyPair;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};

use crate::authorities::Authorities;
use crate::ca::Authority;

/// The HKDF context, which separates this key from keys for other purposes.
const PURPOSE: &[u8] = b"bulkhead rollout logs";

/// Returns `None` if the CA's key is unusable.
pub fn encrypt(authorities: &Authorities, namespace: &str, text: &str) -> Option<Vec<u8>> {
    let (nonce, mut sealed) = (random_bytes::<NONCE_LEN>(), text.as_bytes().to_vec());
    let key = derive_key(&authorities.newest())?;
    key.seal_in_place_append_tag(
        Nonce::assume_unique_for_key(nonce),
        Aad::from(namespace),
        &mut sealed,
    )
    .ok()?;
    Some([&nonce[..], &sealed].concat())
}

/// Returns `None` if no current CA has encrypted these bytes for this namespace.
pub fn decrypt(authorities: &Authorities, namespace: &str, bytes: &[u8]) -> Option<String> {
    let (nonce, sealed) = bytes.split_first_chunk::<NONCE_LEN>()?;
    // The two differ during a CA rotation.
    [authorities.newest(), authorities.issuing(None)]
        .iter()
        .find_map(|authority| {
            let (key, mut buffer) = (derive_key(authority)?, sealed.to_vec());
            let text = key.open_in_place(
                Nonce::assume_unique_for_key(*nonce),
                Aad::from(namespace),
                &mut buffer,
            );
            Some(String::from_utf8_lossy(text.ok()?).into_owned())
        })
}

fn derive_key(authority: &Authority) -> Option<LessSafeKey> {
    let ca_key = KeyPair::from_pem(authority.key()).ok()?;
    let secret = Salt::new(HKDF_SHA256, &[]).extract(ca_key.serialized_der());
    let key = secret.expand(&[PURPOSE], &AES_256_GCM).ok()?;
    Some(LessSafeKey::new(key.into()))
}

//! Reproducible CAs for the simulation. The leader publishes CA certificates, so a random one would change the log from run to run.

#![allow(deprecated)] // ring accepts only its own generators, and has deprecated the deterministic ones

use identity::ca::{Authority, CaError, ca_params};
use rcgen::{KeyPair, PublicKeyData, SignatureAlgorithm, SigningKey};
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING as ALGORITHM, EcdsaKeyPair};
use ring::test::rand::{FixedByteRandom, FixedSliceRandom};
use sha2::{Digest, Sha256};

/// A key whose signatures depend only on the message.
struct ReproducibleKey(KeyPair);

/// Creates a CA whose key and certificate depend only on the arguments.
pub(crate) fn derive_from_name(name: &str, now: u64) -> Result<Authority, CaError> {
    let seed = Sha256::digest(name);
    let encoded = EcdsaKeyPair::generate_pkcs8(&ALGORITHM, &FixedSliceRandom { bytes: &seed });
    let encoded = encoded.map_err(|_| CaError::KeyType)?;
    let key = ReproducibleKey(KeyPair::try_from(encoded.as_ref()).map_err(CaError::Sign)?);
    let certificate = ca_params(name, 1, now).self_signed(&key).map_err(CaError::Sign)?;
    Authority::load(&certificate.pem(), &key.0.serialize_pem())
}

impl PublicKeyData for ReproducibleKey {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl SigningKey for ReproducibleKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let random = FixedByteRandom { byte: 1 };
        let pair = EcdsaKeyPair::from_pkcs8(&ALGORITHM, self.0.serialized_der(), &random).expect("a key");
        Ok(pair
            .sign(&random, message)
            .expect("a signature")
            .as_ref()
            .to_vec())
    }
}

#[test]
fn same_name_produces_the_same_certificate() {
    let [one, other] = ["a", "a"].map(|name| derive_from_name(name, 0).unwrap());
    assert_eq!(one.certificate(), other.certificate());
}

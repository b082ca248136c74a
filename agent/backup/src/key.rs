//! restic's encryption and key files (restic, "References: Design", "Keys, Encryption and MAC"), for the files that rustic does not write.

use std::io::Read;

use aes256ctr_poly1305aes::Aes256CtrPoly1305Aes;
use aes256ctr_poly1305aes::aead::Aead;
use rustic_core::repofile::{KeyFile, MasterKey};
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::password::Password;

/// scrypt's N, r and p for new repositories. OWASP's "Password Storage Cheat Sheet" rates them equal to rustic's fixed parameters, and they
/// take 32 MiB instead of 128. Tests open dozens of repositories.
const SCRYPT: (u32, u32, u32) = if cfg!(test) {
    (1 << 8, 8, 1)
} else {
    (1 << 15, 8, 3)
};
/// The limit for N × r × p of an existing key, which bounds its time and memory. restic and rustic choose about a million.
const COST_MAX: u64 = 1 << 23;
/// This byte precedes compressed JSON (restic, "Unpacked Data Format").
pub(crate) const COMPRESSED_JSON: u8 = 2;
const NONCE_BYTES: usize = 16;
const SALT_BYTES: usize = 64;

pub(crate) struct Cipher(Aes256CtrPoly1305Aes);

impl Cipher {
    pub(crate) fn new(encrypt: &[u8], mac_k: &[u8], mac_r: &[u8]) -> Result<Self, Error> {
        let key = <[u8; 64]>::try_from([encrypt, mac_k, mac_r].concat());
        let key = key.map_err(|_| Error::damaged("its key has the wrong length"))?;
        Ok(Self(Aes256CtrPoly1305Aes::new(&key.into())))
    }

    pub(crate) fn encrypt(&self, plain: &[u8]) -> Result<Vec<u8>, Error> {
        let nonce = ring::rand::generate::<[u8; NONCE_BYTES]>(&ring::rand::SystemRandom::new());
        let nonce = nonce.map_err(Error::invalid)?.expose();
        let encrypted = self.0.encrypt(&nonce.into(), plain).map_err(Error::invalid)?;
        Ok([&nonce[..], &encrypted].concat())
    }

    /// Returns `None` unless the content is authentic.
    pub(crate) fn decrypt(&self, content: &[u8]) -> Option<Vec<u8>> {
        let (nonce, encrypted) = content.split_first_chunk::<NONCE_BYTES>()?;
        self.0.decrypt(&(*nonce).into(), encrypted).ok()
    }

    /// Returns `None` unless the content is authentic JSON that decompresses to at most `bytes_max`.
    pub(crate) fn decrypt_json<T: DeserializeOwned>(&self, content: &[u8], bytes_max: u64) -> Option<T> {
        match &self.decrypt(content)?[..] {
            [COMPRESSED_JSON, compressed @ ..] => {
                let mut json = Vec::new();
                zstd::Decoder::new(compressed)
                    .ok()?
                    .take(bytes_max)
                    .read_to_end(&mut json)
                    .ok()?;
                serde_json::from_slice(&json).ok()
            }
            json => serde_json::from_slice(json).ok(),
        }
    }
}

/// Returns the content of a key file with which `password` opens `master`.
pub(crate) fn create_file(master: &MasterKey, password: &[u8]) -> Result<Vec<u8>, Error> {
    let salt = ring::rand::generate::<[u8; SALT_BYTES]>(&ring::rand::SystemRandom::new());
    let (n, r, p) = SCRYPT;
    let mut file = KeyFile {
        hostname: None,
        username: None,
        created: None,
        kdf: "scrypt".to_owned(),
        n,
        r,
        p,
        salt: salt.map_err(Error::invalid)?.expose().into(),
        data: Vec::new(),
    };
    let (encrypt, mac_k, mac_r) = file.kdf_key(&password)?.to_keys();
    let plain = serde_json::to_vec(master).map_err(Error::invalid)?;
    file.data = Cipher::new(&encrypt, &mac_k, &mac_r)?.encrypt(&plain)?;
    serde_json::to_vec(&file).map_err(Error::invalid)
}

/// Returns the master key in a key file, or `None` if the password does not open it.
pub(crate) fn open_file(name: &str, content: &[u8], password: &Password) -> Result<Option<MasterKey>, Error> {
    // Key files are not authenticated, so anyone who can write to the location chooses their parameters.
    let cost = |file: &KeyFile| (u64::from(file.n) * u64::from(file.r)).saturating_mul(file.p.into());
    let file = serde_json::from_slice::<KeyFile>(content);
    let file = file.map_err(|_| Error::damaged(format!("{name} is not a key file in JSON format")))?;
    if !(1..=COST_MAX).contains(&cost(&file)) {
        return Err(Error::damaged(format!(
            "{name} has no acceptable scrypt parameters"
        )));
    }
    for candidate in password.candidates() {
        let (encrypt, mac_k, mac_r) = file.kdf_key(&candidate)?.to_keys();
        if let Some(plain) = Cipher::new(&encrypt, &mac_k, &mac_r)?.decrypt(&file.data) {
            return serde_json::from_slice(&plain)
                .map(Some)
                .map_err(|_| Error::damaged(format!("{name} is malformed")));
        }
    }
    Ok(None)
}

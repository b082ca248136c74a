//! Authenticated encryption ("sealing") of files. A member's log and snapshots use that member's storage key, and backups use a key that
//! the operator supplies. The caller defines the layout of a file after its header.
//!
//! A file consists of a header, which identifies the storage key, and parts. Each part is written by one [`Sealer`] and has its own
//! AES-256-GCM key. HKDF-SHA256 derives that key from the storage key, the file's salt and a random 32-byte salt generated when the part
//! starts. Within a part, the nonce is the position of the sealed data, which strictly increases.
//!
//! A nonce is therefore never reused under one key, and no counter has to be persisted. A writer that reopens a file after a crash starts a
//! new part with a fresh salt, even when it overwrites a truncated tail. Random nonces under the storage key itself would be limited to
//! 2^32 messages (NIST SP 800-38D section 8.3), which is five days at 10,000 per second. 256-bit salts have no such practical limit.
//!
//! | header |                                                                     |
//! |--------|---------------------------------------------------------------------|
//! | 0      | magic number of the file type                                       |
//! | 8      | version, u32                                                        |
//! | 12     | id of the storage key, u32                                          |
//! | 16     | sequence number among files of this type, u64                       |
//! | 24     | salt of the file                                                    |
//! | 56     | tag over bytes 0 to 56, to detect a wrong key before reading data   |
//! | 72     | CRC-32C of bytes 0 to 72, u32                                       |
//! | 76     | zero, u32                                                           |

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::hkdf::{HKDF_SHA256, Salt};

/// The length of a salt in bytes.
pub const SALT_BYTES: usize = 32;
/// The length of the authentication tag that sealing appends.
pub const TAG_BYTES: usize = 16;
/// The length of a file header in bytes.
pub const HEADER_BYTES: usize = 80;
/// The format version of sealed files. Version 1 files are plaintext.
pub const VERSION: u32 = 2;
/// The maximum number of storage keys. Each rotation adds one, and a member drops keys that no file uses.
pub const KEYS_MAX: usize = 16;
/// The length of a key in bytes.
pub const SECRET_BYTES: usize = 32;
/// Header offsets of the tag and the checksum.
const TAG_OFFSET: usize = 56;
const CRC_OFFSET: usize = TAG_OFFSET + TAG_BYTES;

type SaltBytes = [u8; SALT_BYTES];

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the kernel has random bytes once it has booted");
    bytes
}

/// Identifies a storage key. It is random, so that a member that was wiped and rejoined does not reuse an ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyId(u32);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// A storage key.
#[derive(Clone)]
pub struct Key {
    id: KeyId,
    secret: [u8; SECRET_BYTES],
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id) // never the secret
    }
}

impl Key {
    /// Generates a random key.
    pub fn generate() -> Self {
        Self {
            id: KeyId(u32::from_le_bytes(random())),
            secret: random(),
        }
    }

    /// Creates a key from random bytes, deriving the ID from them.
    pub fn from_secret(secret: [u8; SECRET_BYTES]) -> Self {
        let hash = digest(&SHA256, &[&b"bulkhead key"[..], &secret].concat());
        let id = hash.as_ref()[..4].try_into().expect("four bytes");
        Self {
            id: KeyId(u32::from_le_bytes(id)),
            secret,
        }
    }

    /// Returns the key's ID.
    pub fn id(&self) -> KeyId {
        self.id
    }
}

/// A line of the key file is malformed.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("not `ID BASE64`, with 8 hexadecimal digits and 32 bytes")]
pub struct KeyLineError;

impl FromStr for Key {
    type Err = KeyLineError;

    fn from_str(line: &str) -> Result<Self, KeyLineError> {
        let (id, secret) = line.split_once(' ').ok_or(KeyLineError)?;
        if id.len() != 8 || !id.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(KeyLineError);
        }
        let id = u32::from_str_radix(id, 16).map_err(|_| KeyLineError)?;
        let secret = BASE64.decode(secret).map_err(|_| KeyLineError)?;
        Ok(Self {
            id: KeyId(id),
            secret: secret.try_into().map_err(|_| KeyLineError)?,
        })
    }
}

impl Key {
    /// Formats the key as a line of the key file.
    pub fn to_line(&self) -> String {
        format!("{} {}\n", self.id, BASE64.encode(self.secret))
    }

    /// Derives the key for one part of a file.
    fn derive_part_key(&self, file: &[u8], part: &SaltBytes) -> LessSafeKey {
        let derived = Salt::new(HKDF_SHA256, part).extract(&self.secret);
        let info = [&b"bulkhead storage"[..], file];
        let okm = derived
            .expand(&info, &AES_256_GCM)
            .expect("shorter than HKDF's 255 blocks");
        LessSafeKey::new(UnboundKey::from(okm))
    }
}

/// A member's storage keys. The first one encrypts new files, and all of them can decrypt.
#[derive(Clone, Debug)]
pub struct Keys {
    /// The path of the key file, for error messages.
    file: Arc<PathBuf>,
    keys: Arc<Vec<Key>>,
}

impl Keys {
    /// Creates a key set. `keys` must not be empty, and `file` is the path shown in error messages.
    pub fn new(file: &Path, keys: Vec<Key>) -> Self {
        assert!(!keys.is_empty(), "a key set needs at least one key");
        Self {
            file: Arc::new(file.to_owned()),
            keys: Arc::new(keys),
        }
    }

    /// Returns the key that seals new files.
    pub fn active(&self) -> &Key {
        &self.keys[0]
    }

    /// Returns all keys, starting with the one that seals new files.
    pub fn all(&self) -> &[Key] {
        &self.keys
    }

    fn get(&self, id: KeyId) -> Result<&Key, KeyError> {
        let found = self.keys.iter().find(|key| key.id == id);
        found.ok_or_else(|| KeyError::Missing {
            id,
            keys: self.file.display().to_string(),
        })
    }
}

/// The key that a file was sealed with is unavailable.
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum KeyError {
    /// No key has this ID.
    #[error(
        "it is sealed with storage key {id}, which is not in {keys}: put back the file that belongs to this data \
         directory, or add the key's line to it; if the key is lost, remove this member from the cluster, empty its data \
         directory and join it again"
    )]
    Missing {
        /// The ID in the file header.
        id: KeyId,
        /// The key file.
        keys: String,
    },
    /// A key has this ID, but its secret does not match.
    #[error(
        "storage key {id} of {keys} is not the one that it was sealed with: put back the file that belongs to this \
         data directory; if the key is lost, remove this member from the cluster, empty its data directory and join it \
         again"
    )]
    Mismatch {
        /// The ID in the file header.
        id: KeyId,
        /// The key file.
        keys: String,
    },
}

/// Why a file header was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HeaderError {
    /// The header is corrupt.
    Damaged,
    /// The file was written by a newer version.
    Version(u32),
    /// The key is unavailable.
    Key(KeyError),
}

/// Authentication failed because the sealed bytes were modified or moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuthenticationError;

/// The key material for sealing and opening one file.
#[derive(Clone)]
pub struct FileKey {
    key: Key,
    salt: SaltBytes,
}

/// Creates the header and the key material for a new file.
pub fn begin_file(key: &Key, magic: &[u8; 8], number: u64) -> ([u8; HEADER_BYTES], FileKey) {
    let mut sealer = Sealer::begin(key, b"header");
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(magic);
    header[8..12].copy_from_slice(&VERSION.to_le_bytes());
    header[12..16].copy_from_slice(&key.id.0.to_le_bytes());
    header[16..24].copy_from_slice(&number.to_le_bytes());
    header[24..TAG_OFFSET].copy_from_slice(&sealer.salt);
    let tag = sealer.seal(0, &header[..TAG_OFFSET], &mut []);
    header[TAG_OFFSET..CRC_OFFSET].copy_from_slice(&tag);
    let crc = crc32c::crc32c(&header[..CRC_OFFSET]);
    header[CRC_OFFSET..CRC_OFFSET + 4].copy_from_slice(&crc.to_le_bytes());
    let key = FileKey {
        key: key.clone(),
        salt: sealer.salt,
    };
    (header, key)
}

/// Returns the header's version and key ID, or `None` if the header is corrupt or missing.
fn parse_header(bytes: &[u8]) -> Option<(u32, KeyId)> {
    let number = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
    let whole = |bytes: &[u8]| {
        crc32c::crc32c(&bytes[..CRC_OFFSET]) == number(CRC_OFFSET) && number(CRC_OFFSET + 4) == 0
    };
    (bytes.len() >= HEADER_BYTES && whole(bytes)).then(|| (number(8), KeyId(number(12))))
}

/// Returns the key ID of a file that starts with `bytes`, or `None` if the file is not sealed.
pub fn key_id_from_header(bytes: &[u8]) -> Option<KeyId> {
    parse_header(bytes)
        .filter(|(version, _)| *version == VERSION)
        .map(|(_, id)| id)
}

/// Verifies the header at the start of `bytes` and returns the file's key material.
pub fn open_file(bytes: &[u8], magic: &[u8; 8], number: u64, keys: &Keys) -> Result<FileKey, HeaderError> {
    let (version, id) = parse_header(bytes).ok_or(HeaderError::Damaged)?;
    if &bytes[..8] != magic {
        return Err(HeaderError::Damaged);
    }
    if version != VERSION {
        return Err(HeaderError::Version(version));
    }
    if bytes[16..24] != number.to_le_bytes() {
        return Err(HeaderError::Damaged); // a file under another's name
    }
    let key = keys.get(id).map_err(HeaderError::Key)?;
    let salt: SaltBytes = bytes[24..TAG_OFFSET].try_into().expect("as long as a salt");
    let mut tag = bytes[TAG_OFFSET..CRC_OFFSET].to_vec();
    let opener = Opener(key.derive_part_key(b"header", &salt));
    if opener.open(0, &bytes[..TAG_OFFSET], &mut tag).is_err() {
        return Err(HeaderError::Key(KeyError::Mismatch {
            id,
            keys: keys.file.display().to_string(),
        }));
    }
    Ok(FileKey {
        key: key.clone(),
        salt,
    })
}

impl FileKey {
    /// Returns the ID of the storage key.
    pub fn id(&self) -> KeyId {
        self.key.id
    }

    /// Starts a new part. A part cannot be resumed after its `Sealer` is dropped.
    pub fn begin(&self) -> Sealer {
        Sealer::begin(&self.key, &self.salt)
    }

    /// Returns a reader for the part with this salt.
    pub fn opener(&self, salt: &[u8; SALT_BYTES]) -> Opener {
        Opener(self.key.derive_part_key(&self.salt, salt))
    }
}

/// Encrypts one part. It is only ever constructed with a fresh salt.
pub struct Sealer {
    key: LessSafeKey,
    salt: SaltBytes,
    /// The lowest position that is still unused.
    next: u64,
}

fn nonce(position: u32) -> Nonce {
    let mut bytes = [0; 12];
    bytes[..4].copy_from_slice(&position.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

impl Sealer {
    fn begin(key: &Key, file: &[u8]) -> Self {
        let salt = random();
        Self {
            key: key.derive_part_key(file, &salt),
            salt,
            next: 0,
        }
    }

    /// Returns the salt, which a reader needs in addition to the key. It is not secret.
    pub fn salt(&self) -> &[u8; SALT_BYTES] {
        &self.salt
    }

    /// Encrypts in place and returns the tag. `place` is associated data that binds the ciphertext to its location.
    pub fn seal(&mut self, position: u32, place: &[u8], bytes: &mut [u8]) -> [u8; TAG_BYTES] {
        assert!(
            u64::from(position) >= self.next,
            "a nonce is used once: positions rise"
        );
        self.next = u64::from(position) + 1;
        let tag = self
            .key
            .seal_in_place_separate_tag(nonce(position), Aad::from(place), bytes)
            .expect("shorter than 64 GiB");
        tag.as_ref().try_into().expect("a tag is 16 bytes")
    }
}

/// Decrypts one part.
pub struct Opener(LessSafeKey);

impl Opener {
    /// Decrypts `bytes`, which hold the ciphertext followed by its tag, and removes the tag.
    pub fn open(&self, position: u32, place: &[u8], bytes: &mut Vec<u8>) -> Result<(), AuthenticationError> {
        let opened = self.0.open_in_place(nonce(position), Aad::from(place), bytes);
        let len = opened.map_err(|_| AuthenticationError)?.len();
        bytes.truncate(len);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAGIC: &[u8; 8] = b"BHTESTED";

    fn keys(keys: &[&Key]) -> Keys {
        Keys::new(Path::new("storage.keys"), keys.iter().copied().cloned().collect())
    }

    #[test]
    fn ciphertext_decrypts_only_at_its_original_position() {
        let key = Key::generate();
        let (header, file) = begin_file(&key, MAGIC, 7);
        let mut sealer = file.begin();
        let mut bytes = b"secret".to_vec();
        let tag = sealer.seal(3, b"here", &mut bytes);
        bytes.extend(tag);
        let again = open_file(&header, MAGIC, 7, &keys(&[&Key::generate(), &key])).unwrap();
        let opened = |salt, position, place: &[u8], mut bytes: Vec<u8>| {
            again
                .opener(salt)
                .open(position, place, &mut bytes)
                .map(|()| bytes)
        };
        assert_eq!(
            opened(sealer.salt(), 3, b"here", bytes.clone()).unwrap(),
            b"secret"
        );
        assert_eq!(
            opened(sealer.salt(), 4, b"here", bytes.clone()),
            Err(AuthenticationError)
        );
        assert_eq!(
            opened(sealer.salt(), 3, b"there", bytes.clone()),
            Err(AuthenticationError)
        );
        assert_eq!(
            opened(&[0; SALT_BYTES], 3, b"here", bytes.clone()),
            Err(AuthenticationError)
        );
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert_eq!(
                opened(sealer.salt(), 3, b"here", flipped),
                Err(AuthenticationError),
                "{at}"
            );
        }
        let (_, other) = begin_file(&key, MAGIC, 7);
        let elsewhere = other.opener(sealer.salt()).open(3, b"here", &mut bytes);
        assert_eq!(
            elsewhere,
            Err(AuthenticationError),
            "another file under the same key"
        );
    }

    #[test]
    fn header_distinguishes_corruption_missing_key_and_wrong_key() {
        let key = Key::generate();
        let (header, _) = begin_file(&key, MAGIC, 7);
        assert_eq!(key_id_from_header(&header), Some(key.id()));
        let refused = |bytes: &[u8], number, with: &Key| {
            let opened = open_file(bytes, MAGIC, number, &keys(&[with]));
            opened.err().expect("it is refused")
        };
        assert_eq!(refused(&header, 8, &key), HeaderError::Damaged);
        for at in 0..HEADER_BYTES {
            let mut flipped = header;
            flipped[at] ^= 1;
            assert_eq!(refused(&flipped, 7, &key), HeaderError::Damaged, "{at}");
            assert_eq!(key_id_from_header(&flipped), None);
        }
        let missing = refused(&header, 7, &Key::generate());
        assert!(
            matches!(missing, HeaderError::Key(KeyError::Missing { .. })),
            "{missing:?}"
        );
        let mut other = Key::generate();
        other.id = key.id;
        let other = refused(&header, 7, &other);
        assert!(
            matches!(other, HeaderError::Key(KeyError::Mismatch { .. })),
            "{other:?}"
        );
    }

    #[test]
    fn key_line_round_trips_and_malformed_lines_are_rejected() {
        let key = Key::generate();
        let line = key.to_line();
        let read: Key = line.trim_end().parse().unwrap();
        assert_eq!((read.id, read.secret), (key.id, key.secret));
        let (id, secret) = line.trim_end().split_once(' ').unwrap();
        for bad in [
            "",
            id,
            &format!("x{} {secret}", &id[1..]),
            &format!("{id} {}", &secret[4..]),
        ] {
            assert_eq!(bad.parse::<Key>().err(), Some(KeyLineError), "{bad}");
        }
        assert!(!format!("{key:?}").contains(secret));
        assert_eq!(Key::from_secret(key.secret).id, Key::from_secret(key.secret).id);
        assert_ne!(
            Key::from_secret(key.secret).id,
            Key::from_secret([7; SECRET_BYTES]).id
        );
    }

    #[test]
    #[should_panic(expected = "a nonce is used once")]
    fn nonce_reuse_panics() {
        let (_, file) = begin_file(&Key::generate(), MAGIC, 1);
        let mut sealer = file.begin();
        sealer.seal(1, b"", &mut [1]);
        sealer.seal(1, b"", &mut [2]);
    }
}

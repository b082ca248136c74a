//! The key of a backup: 32 random bytes in a file, in hex or base64.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use seal::{Key, SECRET_BYTES};

use super::atomic_file::sync_directory_of;

/// The size limit of a key file. It leaves space for line breaks around the key; a longer file cannot be a key.
const FILE_BYTES_MAX: u64 = 1024;

/// Why a key file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    /// The operating system failed.
    #[error("failed to {action} the key {}", .path.display())]
    Io {
        /// `read` or `write`.
        action: &'static str,
        /// The key file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file does not contain a key.
    #[error(
        "{} holds no key: that is 32 random bytes in hex or base64, as `openssl rand -base64 32` prints them",
        .path.display()
    )]
    Invalid {
        /// The key file.
        path: PathBuf,
    },
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> KeyFileError {
    let path = path.to_owned();
    move |source| KeyFileError::Io { action, path, source }
}

/// Reads a key. Calls `warn` if other users can read the file too.
pub fn read(path: &Path, warn: impl FnOnce(String)) -> Result<Key, KeyFileError> {
    let file = File::open(path).map_err(io_error("read", path))?;
    let meta = file.metadata().map_err(io_error("read", path))?;
    if meta.is_file() && meta.mode() & 0o077 != 0 {
        warn(format!(
            "other users can read {}; run `chmod 600` on it",
            path.display()
        ));
    }
    let mut text = String::new();
    let read = file.take(FILE_BYTES_MAX).read_to_string(&mut text);
    read.map_err(io_error("read", path))?;
    parse(text.trim_start_matches('\u{feff}').trim()).ok_or_else(|| KeyFileError::Invalid {
        path: path.to_owned(),
    })
}

fn parse(text: &str) -> Option<Key> {
    let bytes = match text.len() {
        64 => hex::decode(text).ok()?,
        _ => BASE64.decode(text).ok()?,
    };
    bytes.try_into().ok().map(Key::from_secret)
}

/// A key that is not in a file yet.
pub struct GeneratedKey {
    secret: [u8; SECRET_BYTES],
}

impl GeneratedKey {
    /// Generates a key from the kernel's random bytes.
    pub fn generate() -> Self {
        let mut secret = [0; SECRET_BYTES];
        getrandom::fill(&mut secret).expect("the kernel has random bytes once it has booted");
        Self { secret }
    }

    /// Returns the key.
    pub fn key(&self) -> Key {
        Key::from_secret(self.secret)
    }

    /// Writes the key to a new file that only its owner can read.
    pub fn write(&self, path: &Path) -> Result<(), KeyFileError> {
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path);
        let mut file = file.map_err(io_error("write", path))?;
        let line = format!("{}\n", BASE64.encode(self.secret));
        let written = file.write_all(line.as_bytes()).and_then(|()| file.sync_all());
        written
            .and_then(|()| sync_directory_of(path))
            .map_err(io_error("write", path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_parses_only_from_hex_or_base64() {
        let secret = [0xa5; SECRET_BYTES];
        let id = Key::from_secret(secret).id();
        assert_eq!(parse(&hex::encode(secret)).unwrap().id(), id);
        assert_eq!(parse(&hex::encode_upper(secret)).unwrap().id(), id);
        assert_eq!(parse(&BASE64.encode(secret)).unwrap().id(), id);
        for bad in [
            "",
            "password",
            &"a".repeat(63),
            &"x".repeat(64),
            &BASE64.encode([1; 31]),
        ] {
            assert!(parse(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn new_key_file_is_private_and_never_overwrites() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        let fresh = GeneratedKey::generate();
        fresh.write(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(read(&path, drop).unwrap().id(), fresh.key().id());
        assert!(GeneratedKey::generate().write(&path).is_err());
        assert_eq!(read(&path, drop).unwrap().id(), fresh.key().id());
    }
}

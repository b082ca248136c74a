//! `CONFIG/storage.keys`: the keys with which this member encrypts its data directory.
//!
//! Each line is a key, as `ID BASE64`. The first key encrypts, and all keys decrypt. The keys never leave this member; data for other
//! members is sent over TLS.
//!
//! | found at startup                   | action                                                          |
//! |------------------------------------|-----------------------------------------------------------------|
//! | the file                           | its keys are used                                               |
//! | no file and no encrypted data      | a key is created: a new member, or an upgraded one              |
//! | no file, but encrypted data        | error: a new key could not decrypt the data                     |

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use identity::config_file::{ConfigError, read, write};
use seal::{HEADER_BYTES, KEYS_MAX, Key, KeyId, Keys};

use crate::setup::{MemberPaths, SetupError};

/// How often a member checks for unused keys. Segments are removed after snapshots, which are at least minutes apart.
const DROP_INTERVAL: Duration = Duration::from_secs(60);

/// Why the keys can't be used or changed.
#[derive(Debug, thiserror::Error)]
pub enum StorageKeysError {
    /// A line is malformed.
    #[error("{}, line {line}: {what}", .path.display())]
    Line {
        /// The file.
        path: PathBuf,
        /// The line number, from 1.
        line: usize,
        /// A description of the error.
        what: String,
    },
    /// The key file is missing, but encrypted files exist.
    #[error(
        "{} does not exist, but {} is sealed with key {id} of it: put the file back; if it is lost, remove this member \
         from the cluster, empty its data directory and join it again; if it is the only one, restore a backup of both \
         directories",
        .path.display(), .sealed.display()
    )]
    Lost {
        /// The key file.
        path: PathBuf,
        /// A file that needs it.
        sealed: PathBuf,
        /// The key.
        id: KeyId,
    },
    /// The file has the maximum number of keys.
    #[error(
        "{} has {KEYS_MAX} keys: the controller drops those that no file needs any more, while it runs; rotate again \
         when it has",
        .path.display()
    )]
    TooMany {
        /// The file.
        path: PathBuf,
    },
}

fn path_in(config: &Path) -> PathBuf {
    config.join("storage.keys")
}

/// Parses the keys of the file, in order.
fn parse(path: &Path, text: &str) -> Result<Vec<Key>, StorageKeysError> {
    let refuse = |at: usize, what: String| StorageKeysError::Line {
        path: path.to_owned(),
        line: at + 1,
        what,
    };
    let mut keys: Vec<Key> = Vec::new();
    for (at, line) in text.lines().enumerate() {
        let key: Key = line
            .parse()
            .map_err(|cause: seal::KeyLineError| refuse(at, cause.to_string()))?;
        if keys.iter().any(|other| other.id() == key.id()) {
            return Err(refuse(at, format!("key {} is listed twice", key.id())));
        }
        keys.push(key);
    }
    if keys.is_empty() {
        return Err(refuse(0, "there is no key".to_owned()));
    }
    Ok(keys)
}

fn load(config: &Path) -> Result<Vec<Key>, SetupError> {
    let path = path_in(config);
    Ok(parse(&path, &read(&path)?)?)
}

fn save(config: &Path, keys: &[Key]) -> Result<(), SetupError> {
    let text: String = keys.iter().map(Key::to_line).collect();
    Ok(write(&path_in(config), text.as_bytes())?)
}

/// Locks the file for a read-modify-write, because a rotation and the running member are separate processes. The kernel releases the lock
/// when the process exits.
fn lock(config: &Path) -> Result<fs::File, SetupError> {
    let locked = fs::File::open(config).and_then(|directory| directory.lock().map(|()| directory));
    Ok(locked.map_err(ConfigError::io("lock", config))?)
}

/// Adds a new first key and returns its id. A running member keeps using its current key.
pub fn rotate(config: &Path) -> Result<KeyId, SetupError> {
    let path = path_in(config);
    if !path.exists() {
        return Err(ConfigError::Missing { path }.into());
    }
    let _locked = lock(config)?;
    let mut keys = load(config)?;
    if keys.len() >= KEYS_MAX {
        return Err(StorageKeysError::TooMany { path }.into());
    }
    let mut fresh = Key::generate();
    while keys.iter().any(|key| key.id() == fresh.id()) {
        fresh = Key::generate(); // ids have 32 bits and can collide
    }
    let id = fresh.id();
    keys.insert(0, fresh);
    save(config, &keys)?;
    Ok(id)
}

impl MemberPaths {
    /// Loads this member's keys, or creates the first key if no file is encrypted.
    pub fn storage_keys(&self) -> Result<Keys, SetupError> {
        let path = path_in(&self.config);
        let _locked = lock(&self.config)?;
        let keys = match load(&self.config) {
            Ok(keys) => keys,
            Err(SetupError::Config(ConfigError::Missing { .. })) => {
                if let Some((sealed, id)) = self.sealed_files()?.into_iter().next() {
                    return Err(StorageKeysError::Lost { path, sealed, id }.into());
                }
                let keys = vec![Key::generate()];
                save(&self.config, &keys)?;
                keys
            }
            Err(cause) => return Err(cause),
        };
        Ok(Keys::new(&path, keys))
    }

    /// Lists the encrypted files of the data directory with their keys.
    fn sealed_files(&self) -> Result<Vec<(PathBuf, KeyId)>, SetupError> {
        let mut found = Vec::new();
        for directory in self.stores() {
            let failed = ConfigError::io("read", &directory);
            let entries = match fs::read_dir(&directory) {
                Err(cause) if cause.kind() == io::ErrorKind::NotFound => continue, // a new member has no such directory
                entries => entries.map_err(failed)?,
            };
            for entry in entries {
                let path = entry.map_err(failed)?.path();
                let mut head = Vec::with_capacity(HEADER_BYTES);
                match fs::File::open(&path)
                    .and_then(|file| file.take(HEADER_BYTES as u64).read_to_end(&mut head))
                {
                    Err(cause) if cause.kind() == io::ErrorKind::NotFound => {} // removed meanwhile
                    read => {
                        read.map_err(failed)?;
                    }
                }
                found.extend(seal::key_id_from_header(&head).map(|id| (path, id)));
            }
        }
        Ok(found)
    }

    /// Removes the keys that no file needs, and returns the number of remaining keys. `running` are the keys of the running process.
    pub(crate) fn drop_unused_storage_keys(&self, running: &Keys) -> Result<usize, SetupError> {
        let _locked = lock(&self.config)?;
        let keys = load(&self.config)?;
        // The file's first key may come from a recent rotation, while the running process still writes with its own first key.
        let mut needed = BTreeSet::from([keys[0].id(), running.active().id()]);
        needed.extend(self.sealed_files()?.into_iter().map(|(_, id)| id));
        let (kept, dropped): (Vec<Key>, Vec<Key>) =
            keys.into_iter().partition(|key| needed.contains(&key.id()));
        if !dropped.is_empty() {
            save(&self.config, &kept)?;
            for key in &dropped {
                tracing::info!(key = %key.id(), "a storage key that no file needs any more was dropped");
            }
        }
        Ok(kept.len())
    }
}

/// Removes keys as they become unused, until one is left.
pub(crate) async fn drop_unused(paths: MemberPaths, running: Keys) {
    if running.all().len() == 1 {
        return;
    }
    let mut ticks = tokio::time::interval(DROP_INTERVAL);
    loop {
        ticks.tick().await;
        let (paths, running) = (paths.clone(), running.clone());
        let dropped = tokio::task::spawn_blocking(move || paths.drop_unused_storage_keys(&running));
        match dropped.await {
            Ok(Ok(1)) => return,
            Ok(Ok(_)) => {}
            Ok(Err(cause)) => {
                tracing::warn!(error = %cause, "storage keys that are not needed were not dropped")
            }
            Err(cause) => {
                tracing::error!(error = %cause, "dropping storage keys failed");
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests;

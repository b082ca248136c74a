//! The node's image store: content-addressed, unpacked layers from pulls and imports.
//!
//! [`Store`] is the entry point. It pulls from OCI registries with the settings in [`Registries`], imports archives, and removes unused
//! layers. It knows nothing about pods and mounts nothing: the agent decides which images to keep, and the runtime mounts the layers.
//!
//! ```text
//! images.json               maps references to images; replaced atomically and synced
//! blobs/sha256/HEX          image configurations
//! layers/HEX                a completely unpacked layer; see `layer_store` for the naming scheme
//! shifted/START-COUNT/HEX   copies with shifted owners, for kernels without idmapped mounts
//! partial/HEX               an interrupted download that can be resumed
//! quarantine/BOOT_ID/       layers that a crash may have damaged; see `recovery`
//! tmp/                      work in progress; emptied when the store is opened
//! ```
//! All containers share the layers. The runtime maps their IDs 0..65535 at mount time.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod archive;
mod bounded;
mod config;
mod digest;
mod directories;
mod entry;
mod id_shift;
mod import;
mod layer;
mod layer_store;
mod lower_layers;
mod manifest;
#[cfg(test)]
mod mock_registry;
mod pipeline;
mod platform;
mod progress;
mod pull;
mod read_ahead;
mod recovery;
mod reference;
mod registry;
mod selinux;
mod unpack;
mod user;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};

use proto::v1::ContainerImage;
use serde::{Deserialize, Serialize};

pub use config::ImageConfig;
pub use digest::{Digest, InvalidDigest};
pub use import::{ImportError, RootfsDefaults, Spool};
pub use progress::PullProgress;
pub use pull::PullError;
pub use reference::normalize;
pub use registry::credentials::Credentials;
pub use registry::settings::{Registries, has_system_roots};
pub use unpack::UnpackError;
pub use unpack::remove as remove_entry;
pub use user::{User, UserError};

/// Size limit of a configuration or manifest. It matches the registries' limit of 4 MiB (distribution spec 1.1, "Pushing
/// Manifests").
pub(crate) const DOCUMENT_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of layers in an image. overlayfs supports 500 lower directories.
pub(crate) const LAYERS_MAX: usize = 500;

/// An operation of the image store failed.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// A file operation failed.
    #[error("failed to {what} {}", .path.display())]
    Io {
        /// The operation.
        what: &'static str,
        /// The affected file.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// A layer was refused or could not be written.
    #[error("failed to unpack layer {digest}")]
    Unpack {
        /// The layer.
        digest: String,
        /// Cause.
        source: UnpackError,
    },
    /// Content does not match its digest.
    #[error("{what} has the digest {found}, expected {expected}")]
    Mismatch {
        /// The object that was verified.
        what: String,
        /// The computed digest.
        found: String,
        /// The expected digest.
        expected: String,
    },
    /// A manifest or configuration is invalid.
    #[error("{what}: {reason}")]
    Invalid {
        /// The document.
        what: String,
        /// The reason why it is invalid.
        reason: String,
    },
}

impl ImageError {
    fn io(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { what, path, source }
    }
}

/// An image that is on the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Image {
    /// The normalized reference under which the image was requested.
    pub reference: String,
    /// The digest (`sha256:...`) that the reference resolves to in the registry. For a multi-platform image, this is the index's
    /// digest.
    pub digest: String,
    /// The image's defaults for its containers.
    pub config: ImageConfig,
    /// The directories of its layers, topmost first, each only once.
    pub layers: Vec<PathBuf>,
    /// The total size of the files in its layers.
    pub size_bytes: u64,
    /// The largest user or group ID that owns a file in the image.
    pub id_max: u32,
    /// When the image was added to the store, in milliseconds since the Unix epoch.
    pub created_ms: i64,
}

/// One image in `images.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ImageRecord {
    digest: String,
    config: Digest,
    /// The directory names of the layers, lowest first.
    layers: Vec<Digest>,
    size_bytes: u64,
    #[serde(default, skip_serializing_if = "is_in_default_id_range")]
    id_max: u32,
    created_ms: i64,
}

/// The node's image store. Cheap calls are synchronous. Pulls and imports protect their layers from garbage collection until they
/// finish.
#[derive(Debug)]
pub struct Store {
    dir: PathBuf,
    /// The images, keyed by normalized reference.
    index: Mutex<BTreeMap<String, ImageRecord>>,
    /// Reference counts of the layers that running pulls and imports need. Garbage collection skips these layers.
    pinned_layers: Mutex<BTreeMap<String, usize>>,
    /// One lock for each reference or blob, so that concurrent pulls download it only once.
    pull_locks: tokio::sync::Mutex<BTreeMap<String, pull::PullLock>>,
    running_pulls: progress::RunningPulls,
    /// Registries that have rate-limited this node.
    rate_limits: Mutex<BTreeMap<String, pull::RateLimit>>,
    unsynced: recovery::UnsyncedLayers,
    /// The counter for file names in `tmp`.
    next_temporary: std::sync::atomic::AtomicU64,
}

impl Store {
    /// Opens or creates the store, and cleans up after interrupted pulls and crashes.
    pub fn open(dir: &Path) -> Result<Self, ImageError> {
        let tmp = dir.join("tmp");
        if tmp.exists() {
            fs::remove_dir_all(&tmp).map_err(ImageError::io("empty", &tmp))?;
        }
        for part in ["blobs/sha256", "layers", "partial", "shifted", "tmp"] {
            let path = dir.join(part);
            fs::create_dir_all(&path).map_err(ImageError::io("create", &path))?;
        }
        selinux::label_store(dir)?;
        let store = Self {
            dir: dir.to_owned(),
            index: Mutex::default(),
            pinned_layers: Mutex::default(),
            pull_locks: tokio::sync::Mutex::default(),
            running_pulls: progress::RunningPulls::default(),
            rate_limits: Mutex::default(),
            unsynced: recovery::UnsyncedLayers::default(),
            next_temporary: 0.into(),
        };
        store.recover()?;
        store.remove_unused_layers()?;
        store.remove_stale_downloads()?;
        Ok(store)
    }

    /// Returns the image for a reference if the store has it.
    pub fn resolve(&self, reference: &str) -> Result<Option<Image>, ImageError> {
        let Ok(name) = normalize(reference) else {
            return Ok(None);
        };
        let record = lock(&self.index).get(&name).cloned();
        record.map(|record| self.load_image(name, &record)).transpose()
    }

    /// Returns all images.
    pub fn list(&self) -> Result<Vec<Image>, ImageError> {
        let records = lock(&self.index).clone();
        records
            .iter()
            .map(|(reference, record)| self.load_image(reference.clone(), record))
            .collect()
    }

    /// Lists the images for the Node status, each with its digest and tags. Returns `None` while the index is locked, because
    /// that can last seconds and the caller must keep sending heartbeats.
    pub fn list_for_node_status(&self) -> Option<Vec<ContainerImage>> {
        let index = match self.index.try_lock() {
            Ok(index) => index,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return None,
        };
        let mut by_digest: BTreeMap<&str, ContainerImage> = BTreeMap::new();
        for (reference, record) in index.iter() {
            let image = by_digest.entry(&record.digest).or_default();
            image.size_bytes = i64::try_from(record.size_bytes).unwrap_or(i64::MAX);
            let name = reference.split('@').next().unwrap_or(reference);
            image.names.push(format!("{name}@{}", record.digest));
            image.names.push(reference.clone());
        }
        Some(model::pod_spec::image::node_status_images(
            by_digest.into_values().collect(),
        ))
    }

    /// Removes a reference and the layers that no other image needs. Succeeds if the reference does not exist.
    pub fn remove(&self, reference: &str) -> Result<(), ImageError> {
        let name = normalize(reference).unwrap_or_else(|_| reference.to_owned());
        {
            let mut index = lock(&self.index);
            let Some(record) = index.remove(&name) else {
                return Ok(());
            };
            if let Err(error) = self.write_index(&index) {
                // Restore the record so that the removal can be retried. Otherwise its layers would leak.
                index.insert(name, record);
                return Err(error);
            }
        }
        self.remove_unused_layers()
    }

    /// Returns the references whose image is not in `digests`, oldest first. They are the candidates for removal under disk
    /// pressure.
    pub fn unused(&self, digests: &BTreeSet<String>) -> Vec<String> {
        let index = lock(&self.index);
        let mut unused: Vec<_> = index
            .iter()
            .filter(|(_, record)| !digests.contains(&record.digest))
            .collect();
        unused.sort_by_key(|(_, record)| record.created_ms);
        unused
            .into_iter()
            .map(|(reference, _)| reference.clone())
            .collect()
    }

    /// Returns the usage of the store's file system in percent.
    pub fn disk_used_percent(&self) -> Result<u8, ImageError> {
        let stat = rustix::fs::statvfs(&self.dir)
            .map_err(|error| ImageError::io("stat", &self.dir)(error.into()))?;
        let used = stat.f_blocks.saturating_sub(stat.f_bavail);
        let percent = used
            .saturating_mul(100)
            .checked_div(stat.f_blocks)
            .unwrap_or_default();
        Ok(u8::try_from(percent).unwrap_or(100))
    }

    fn load_image(&self, reference: String, record: &ImageRecord) -> Result<Image, ImageError> {
        let path = self.blob_path(&record.config);
        let bytes = fs::read(&path).map_err(ImageError::io("read", &path))?;
        let document: ConfigDocument = parse_document(&bytes, || path.display().to_string())?;
        // Builders repeat layers, above all the empty one, but overlayfs refuses a repeated lower directory (ELOOP). The topmost
        // occurrence shadows every entry of the lower ones, so leaving those out does not change the merged tree.
        let mut seen: BTreeSet<&Digest> = BTreeSet::new();
        let layers = record.layers.iter().rev().filter(|layer| seen.insert(layer));
        Ok(Image {
            reference,
            digest: record.digest.clone(),
            config: document.config,
            layers: layers.map(|layer| self.layer_path(layer)).collect(),
            size_bytes: record.size_bytes,
            id_max: record.id_max,
            created_ms: record.created_ms,
        })
    }

    /// Records an image whose layers are all unpacked. A previous image with the same reference is kept as NAME@DIGEST, because
    /// containers may still use it. It is garbage-collected like any other unused image.
    fn add(&self, reference: &str, record: ImageRecord, config: &[u8]) -> Result<Image, ImageError> {
        self.write_atomically(&self.blob_path(&record.config), config)?;
        let mut index = lock(&self.index);
        let before = index.insert(reference.to_owned(), record.clone());
        let differs = |before: &ImageRecord| before.config != record.config || before.layers != record.layers;
        if let Some(before) = before.filter(differs) {
            let name = reference.split('@').next().unwrap_or(reference);
            index.entry(format!("{name}@{}", before.digest)).or_insert(before);
        }
        self.write_index(&index)?;
        drop(index);
        self.load_image(reference.to_owned(), &record)
    }

    /// Adds `reference` for a complete local image that has one of `digests`. The new record gets the first digest, which is the
    /// one that the reference resolves to in the registry.
    fn reuse_local_image(&self, reference: &str, digests: &[Digest]) -> Result<Option<Image>, ImageError> {
        let [digest, ..] = digests else {
            return Ok(None);
        };
        let record = {
            let index = lock(&self.index);
            let mut all = index.get(reference).into_iter().chain(index.values());
            let known =
                |record: &&ImageRecord| digests.iter().any(|digest| record.digest == digest.to_string());
            all.find(known).cloned()
        };
        let Some(record) = record else {
            return Ok(None);
        };
        let _pin = self.pin_layers(&record.layers);
        let config = fs::read(self.blob_path(&record.config)).unwrap_or_default();
        let whole = Digest::sha256(&config) == record.config
            && record.layers.iter().all(|layer| self.layer_path(layer).is_dir());
        if !whole {
            return Ok(None); // the pull fetches the missing content
        }
        let record = ImageRecord {
            digest: digest.to_string(),
            created_ms: now_ms(),
            ..record
        };
        self.add(reference, record, &config).map(Some)
    }

    fn write_index(&self, index: &BTreeMap<String, ImageRecord>) -> Result<(), ImageError> {
        let path = self.dir.join("images.json");
        let bytes = serde_json::to_vec_pretty(index)
            .map_err(|error| ImageError::io("encode", &path)(error.into()))?;
        self.write_atomically(&path, &bytes)
    }

    /// Replaces a file atomically: a crash leaves either the old or the new content.
    fn write_atomically(&self, path: &Path, bytes: &[u8]) -> Result<(), ImageError> {
        let temporary = self.temporary_path();
        let mut file = File::create(&temporary).map_err(ImageError::io("create", &temporary))?;
        let written = file.write_all(bytes).and_then(|()| file.sync_all());
        if let Err(error) = written {
            // Report the write error. If the removal fails too, the next `Store::open` deletes the file.
            drop(fs::remove_file(&temporary));
            return Err(ImageError::io("write", &temporary)(error));
        }
        fs::rename(&temporary, path).map_err(ImageError::io("replace", path))?;
        sync_directory(path)
    }

    fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.dir.join("blobs/sha256").join(digest.hex())
    }

    fn layer_path(&self, diff_id: &Digest) -> PathBuf {
        self.dir.join("layers").join(diff_id.hex())
    }

    /// Returns a unique path in `tmp`.
    fn temporary_path(&self) -> PathBuf {
        let number = self
            .next_temporary
            .fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        self.dir.join("tmp").join(number.to_string())
    }

    /// Protects layers from garbage collection until the guard is dropped.
    fn pin_layers(&self, layers: &[Digest]) -> LayerPin<'_> {
        let names: Vec<String> = layers.iter().map(|layer| layer.hex().to_owned()).collect();
        let mut pinned = lock(&self.pinned_layers);
        for name in &names {
            *pinned.entry(name.clone()).or_default() += 1;
        }
        drop(pinned);
        LayerPin { store: self, names }
    }

    /// Removes the layers and configurations that no image references.
    fn remove_unused_layers(&self) -> Result<(), ImageError> {
        let index = lock(&self.index);
        let pinned = lock(&self.pinned_layers);
        let layers: BTreeSet<&str> = index
            .values()
            .flat_map(|record| record.layers.iter().map(Digest::hex))
            .collect();
        let configs: BTreeSet<&str> = index.values().map(|record| record.config.hex()).collect();
        let unwanted =
            |directory: PathBuf, wanted: &dyn Fn(&str) -> bool| -> Result<Vec<PathBuf>, ImageError> {
                let entries = fs::read_dir(&directory).map_err(ImageError::io("list", &directory))?;
                let mut paths = Vec::new();
                for entry in entries {
                    let path = entry.map_err(ImageError::io("list", &directory))?.path();
                    if path
                        .file_name()
                        .and_then(|name| name.to_str())
                        .is_none_or(|name| !wanted(name))
                    {
                        paths.push(path);
                    }
                }
                Ok(paths)
            };
        let wanted_layer = |name: &str| layers.contains(name) || pinned.contains_key(name);
        for path in unwanted(self.dir.join("layers"), &wanted_layer)? {
            // Rename first, so that a lookup never finds a partly removed layer.
            let temporary = self.temporary_path();
            fs::rename(&path, &temporary).map_err(ImageError::io("remove", &path))?;
            fs::remove_dir_all(&temporary).map_err(ImageError::io("remove", &temporary))?;
        }
        for path in unwanted(self.dir.join("blobs/sha256"), &|name| configs.contains(name))? {
            fs::remove_file(&path).map_err(ImageError::io("remove", &path))?;
        }
        Ok(())
    }
}

/// A guard that protects the layers of a running pull or import from garbage collection.
struct LayerPin<'a> {
    store: &'a Store,
    names: Vec<String>,
}

impl Drop for LayerPin<'_> {
    fn drop(&mut self) {
        let mut pinned = lock(&self.store.pinned_layers);
        for name in &self.names {
            if let Some(count) = pinned.get_mut(name) {
                *count -= 1;
                if *count == 0 {
                    pinned.remove(name);
                }
            }
        }
    }
}

/// The fields of an image configuration that the agent reads. The stored blob keeps all fields.
#[derive(Debug, Deserialize)]
struct ConfigDocument {
    #[serde(default, alias = "Config", deserialize_with = "config::deserialize")]
    config: ImageConfig,
    #[serde(alias = "RootFS")]
    rootfs: RootFs,
}

#[derive(Debug, Deserialize)]
struct RootFs {
    diff_ids: Vec<Digest>,
}

fn parse_document<T: for<'a> Deserialize<'a>>(
    bytes: &[u8],
    what: impl Fn() -> String,
) -> Result<T, ImageError> {
    serde_json::from_slice(bytes).map_err(|error| ImageError::Invalid {
        what: what(),
        reason: error.to_string(),
    })
}

/// Whether `id_max` is within the 65,536 IDs that every pod has. If so, `images.json` omits the field `id_max`, because earlier releases
/// reject a file that has it.
fn is_in_default_id_range(id_max: &u32) -> bool {
    *id_max < 65_536
}

fn sync_directory(path: &Path) -> Result<(), ImageError> {
    let directory = path.parent().unwrap_or(path);
    File::open(directory)
        .and_then(|opened| opened.sync_all())
        .map_err(ImageError::io("sync", directory))
}

/// Ignores poisoning. Each update of these maps is a single insertion or removal, so a panic leaves them consistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

#[cfg(test)]
mod tests;

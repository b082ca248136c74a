//! Crash safety of the image store.
//!
//! A pull does not wait for its layers to reach the disk, because syncfs(2) also waits for the writes of every other program. Instead,
//! a layer's directory carries the [`UNSYNCED_XATTR`] attribute from its creation until a later sync has completed. File systems journal
//! metadata in order, so a layer's name never becomes durable without that attribute.
//!
//! | crash | state on disk | at the next start |
//! |---|---|---|
//! | while unpacking | a directory in `tmp` | removed |
//! | before the sync has completed | a marked layer, possibly with lost content | quarantined; its images are pulled again |
//! | afterwards | a complete layer | used |
//!
//! If only the agent crashed, containers may still run from a marked layer. So it is moved to `quarantine/BOOT_ID`, which does not
//! disturb their mounts, and deleted after the next reboot.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use base::error_chain;
use rustix::fs::XattrFlags;
use rustix::io::Errno;

use super::{Digest, ImageError, ImageRecord, Store, lock};

/// Marks a layer whose content may not be on disk yet.
const UNSYNCED_XATTR: &str = "trusted.bulkhead.unsynced";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// The layers that wait for a sync.
#[derive(Debug, Default)]
pub(super) struct UnsyncedLayers {
    layers: Mutex<BTreeSet<Digest>>,
    /// Held during a sync, so that a caller cannot return while another one still syncs its layers.
    pub syncing: Mutex<()>,
}

impl UnsyncedLayers {
    /// Registers a complete layer that is already under its final name.
    pub(super) fn insert(&self, layer: Digest) {
        lock(&self.layers).insert(layer);
    }
}

/// Marks the empty directory of a new layer. Returns false if the file system has no extended attributes; the caller must then sync
/// the layer before publishing it.
pub(super) fn mark_unsynced(layer: &File) -> io::Result<bool> {
    match rustix::fs::fsetxattr(layer, UNSYNCED_XATTR, b"1", XattrFlags::empty()) {
        Ok(()) => Ok(true),
        Err(Errno::OPNOTSUPP | Errno::PERM) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

impl Store {
    /// Makes every complete layer durable.
    pub(super) fn sync_layers(&self) -> Result<(), ImageError> {
        let _syncing = lock(&self.unsynced.syncing);
        let layers: BTreeSet<Digest> = std::mem::take(&mut lock(&self.unsynced.layers));
        // Open the layers before the sync: a layer that is removed and unpacked again during the sync must keep its new mark.
        let mut roots: Vec<(PathBuf, File)> = Vec::new();
        for path in layers.iter().map(|layer| self.layer_path(layer)) {
            match File::open(&path) {
                Ok(root) => roots.push((path, root)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {} // garbage-collected
                Err(error) => return Err(ImageError::io("open", &path)(error)),
            }
        }
        if let Some((path, root)) = roots.first() {
            // After a failed sync the content is unknown, so the layers stay marked.
            rustix::fs::syncfs(root).map_err(|error| ImageError::io("sync", path)(error.into()))?;
        }
        for (path, root) in &roots {
            match rustix::fs::fremovexattr(root, UNSYNCED_XATTR) {
                Ok(()) | Err(Errno::NODATA) => {}
                Err(error) => return Err(ImageError::io("unmark", path)(error.into())),
            }
        }
        roots
            .iter()
            .try_for_each(|(path, root)| root.sync_all().map_err(ImageError::io("sync", path)))
    }

    /// Runs [`Store::sync_layers`] without waiting for it.
    pub(super) fn sync_layers_in_background(self: &Arc<Self>) {
        if lock(&self.unsynced.layers).is_empty() {
            return;
        }
        let store = Arc::clone(self);
        let thread = std::thread::Builder::new().name("image-sync".to_owned());
        let started = thread.spawn(move || {
            if let Err(error) = store.sync_layers() {
                let error = error_chain(&error);
                tracing::warn!(
                    error,
                    "image layers are not durable and will be pulled again after a restart"
                );
            }
        });
        if let Err(error) = started {
            tracing::warn!(%error, "cannot start the sync of image layers; the next pull retries it");
        }
    }

    /// Loads `images.json` and withdraws every layer and image that a crash may have damaged.
    pub(super) fn recover(&self) -> Result<(), ImageError> {
        let quarantine = self.prepare_quarantine()?;
        let stored = self.read_index(&quarantine)?;
        for layer in list_directory(&self.dir.join("layers"))? {
            if stored.is_none() || is_unsynced(&layer)? {
                move_into(&quarantine, &layer)?;
            } else {
                reset_root_mode(&layer).map_err(ImageError::io("set the mode of", &layer))?;
            }
        }
        let mut index = stored.unwrap_or_default();
        let count = index.len();
        index.retain(|image, record| {
            let is_complete = record.layers.iter().all(|layer| self.layer_path(layer).is_dir());
            if !is_complete {
                tracing::warn!(
                    image,
                    "a layer of the image is missing or was never synced; it must be pulled again"
                );
            }
            is_complete
        });
        if index.len() < count {
            self.write_index(&index)?;
        }
        *lock(&self.index) = index;
        Ok(())
    }

    /// Deletes the files quarantined before the last reboot, and returns the directory for this boot.
    fn prepare_quarantine(&self) -> Result<PathBuf, ImageError> {
        let boot = fs::read_to_string(BOOT_ID).map_err(ImageError::io("read", Path::new(BOOT_ID)))?;
        let all = self.dir.join("quarantine");
        let current = all.join(boot.trim());
        if all.exists() {
            for earlier in list_directory(&all)?.iter().filter(|path| **path != current) {
                fs::remove_dir_all(earlier).map_err(ImageError::io("remove", earlier))?;
            }
        }
        Ok(current)
    }

    /// Returns `None` if the index is damaged. It is then unknown which layers are in use.
    fn read_index(&self, quarantine: &Path) -> Result<Option<BTreeMap<String, ImageRecord>>, ImageError> {
        let path = self.dir.join("images.json");
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Some(BTreeMap::new())),
            Err(error) => return Err(ImageError::io("read", &path)(error)),
        };
        match serde_json::from_slice(&bytes) {
            Ok(index) => Ok(Some(index)),
            Err(error) => {
                tracing::error!(path = %path.display(), %error, moved_to = %quarantine.display(),
                    "the image index is damaged; all images must be pulled or imported again"
                );
                move_into(quarantine, &path).map(|()| None)
            }
        }
    }
}

fn list_directory(directory: &Path) -> Result<Vec<PathBuf>, ImageError> {
    fs::read_dir(directory)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .map_err(ImageError::io("list", directory))
}

fn is_unsynced(layer: &Path) -> Result<bool, ImageError> {
    match rustix::fs::lgetxattr(layer, UNSYNCED_XATTR, &mut [0; 1]) {
        Ok(_) => Ok(true),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(ImageError::io("read the attributes of", layer)(error.into())),
    }
}

fn move_into(quarantine: &Path, path: &Path) -> Result<(), ImageError> {
    // The same layer may be quarantined several times in one boot.
    let inode = fs::symlink_metadata(path)
        .map_err(ImageError::io("stat", path))?
        .ino();
    let name = format!("{}.{inode}", path.file_name().unwrap_or_default().display());
    fs::create_dir_all(quarantine).map_err(ImageError::io("create", quarantine))?;
    fs::rename(path, quarantine.join(name)).map_err(ImageError::io("quarantine", path))
}

/// Resets the mode of a layer's root directory. Earlier releases applied the mode of an archive's `./` entry, which can lock out non-root
/// users.
fn reset_root_mode(layer: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(layer)?;
    if metadata.is_dir() && metadata.mode() & 0o7777 != 0o755 {
        fs::set_permissions(layer, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

//! Names, verifies and publishes the directories of unpacked layers.
//!
//! Images share layers. The directory name of a self-contained layer depends only on its diff ID. A layer that inherited anything
//! from lower layers (see `unpack`) is valid only on top of them, so its name also depends on their diff IDs. The name of the
//! lowest layer is its diff ID. Earlier releases named every layer by its diff ID, and the images that they unpacked keep those
//! directories.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::layer::{self, Layer};
use super::lower_layers::{LowerLayers, is_opaque};
use super::recovery::mark_unsynced;
use super::{Digest, ImageError, ImageRecord, LAYERS_MAX, Store, now_ms, sync_directory};

/// An unpacked layer in the store.
#[derive(Debug)]
pub(super) struct StoredLayer {
    /// The name of its directory.
    pub name: Digest,
    pub bytes: u64,
    /// The largest user or group ID that owns a file in the layer.
    pub id_max: u32,
}

/// The digests that a layer must match.
#[derive(Clone, Copy)]
pub(super) struct ExpectedLayer<'a> {
    /// The digest of the blob, if known.
    pub blob: Option<&'a Digest>,
    /// The diff IDs of all lower layers, followed by this layer's.
    pub diff_ids: &'a [Digest],
    pub lower_layers: &'a LowerLayers,
}

/// Accumulates the layers of an image, lowest first.
#[derive(Debug, Default)]
pub(super) struct LayerStack {
    pub names: Vec<Digest>,
    bytes: u64,
    id_max: u32,
}

impl LayerStack {
    pub(super) fn push(&mut self, layer: StoredLayer) {
        self.names.push(layer.name);
        self.bytes += layer.bytes;
        self.id_max = self.id_max.max(layer.id_max);
    }
}

/// Returns the two possible directory names of the last layer: the self-contained name, and the name tied to these lower layers.
fn directory_names(diff_ids: &[Digest]) -> [Digest; 2] {
    match diff_ids {
        [.., last] if diff_ids.len() > 1 => {
            let all: Vec<String> = diff_ids.iter().map(Digest::to_string).collect();
            let self_contained = format!("layer {last}");
            [self_contained, all.join(" ")].map(|text| Digest::sha256(text.as_bytes()))
        }
        [only] => [only.clone(), only.clone()],
        _ => unreachable!("callers pass at least one diff ID"),
    }
}

/// Returns every possible directory name of an image's layers.
pub(super) fn all_directory_names(diff_ids: &[Digest]) -> Vec<Digest> {
    (1..=diff_ids.len())
        .filter_map(|count| diff_ids.get(..count))
        .flat_map(directory_names)
        .collect()
}

impl Store {
    /// Returns the last layer of `diff_ids` if the store has it.
    pub(super) fn find_layer(&self, diff_ids: &[Digest]) -> Result<Option<StoredLayer>, ImageError> {
        let found = directory_names(diff_ids)
            .into_iter()
            .find(|name| self.layer_path(name).is_dir());
        found.map(|name| self.measure_layer(name)).transpose()
    }

    /// Recomputes the size and the largest owner ID of an unpacked layer.
    fn measure_layer(&self, name: Digest) -> Result<StoredLayer, ImageError> {
        let (mut bytes, mut id_max) = (0, 0);
        let mut directories = vec![self.layer_path(&name)];
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(&directory).map_err(ImageError::io("list", &directory))? {
                let entry = entry.map_err(ImageError::io("list", &directory))?;
                let meta = entry.metadata().map_err(ImageError::io("stat", &directory))?;
                id_max = id_max.max(meta.uid()).max(meta.gid());
                if meta.is_dir() {
                    directories.push(entry.path());
                } else if meta.is_file() {
                    bytes += meta.len();
                }
            }
        }
        Ok(StoredLayer { name, bytes, id_max })
    }

    /// Unpacks a layer under `tmp`, verifies it and publishes it atomically. The layer is durable only after [`Store::sync_layers`]. If
    /// `expected` is `None`, the layer is treated as the lowest layer of its image.
    pub(super) fn add_layer(
        &self,
        compressed: impl Read + Send,
        compressed_bytes: u64,
        expected: Option<ExpectedLayer>,
    ) -> Result<StoredLayer, ImageError> {
        let temporary = self.temporary_path();
        fs::create_dir(&temporary).map_err(ImageError::io("create", &temporary))?;
        let result = self.unpack_and_publish(&temporary, compressed, compressed_bytes, expected);
        if result.is_err() {
            // Return the original error. The next `Store::open` removes any leftovers.
            if let Err(error) = fs::remove_dir_all(&temporary) {
                tracing::warn!(path = %temporary.display(), %error, "failed to remove a partial layer");
            }
        }
        result
    }

    fn unpack_and_publish(
        &self,
        directory: &Path,
        compressed: impl Read + Send,
        compressed_bytes: u64,
        expected: Option<ExpectedLayer>,
    ) -> Result<StoredLayer, ImageError> {
        let shown = || match expected.and_then(|expected| expected.diff_ids.last()) {
            Some(diff_id) => diff_id.to_string(),
            None => "of the archive".to_owned(),
        };
        let root = File::open(directory).map_err(ImageError::io("open", directory))?;
        rustix::fs::fchmod(&root, rustix::fs::Mode::from_raw_mode(0o755))
            .map_err(|error| ImageError::io("set the mode of", directory)(error.into()))?;
        let is_marked = mark_unsynced(&root).map_err(ImageError::io("mark", directory))?;
        let no_layers = LowerLayers::default();
        let read = layer::read(
            root.as_fd(),
            expected.map_or(&no_layers, |expected| expected.lower_layers),
            compressed,
            compressed_bytes,
            expected.is_some(),
        );
        let read = read.map_err(|source| ImageError::Unpack {
            digest: shown(),
            source,
        })?;
        let name = verify_digests(&read, expected)?;
        let unpacked = read.unpacked;
        if unpacked.skipped_devices > 0 {
            tracing::info!(layer = %read.diff_id, devices = unpacked.skipped_devices, "skipped the device nodes of a layer");
        }
        if !is_marked {
            rustix::fs::syncfs(&root).map_err(|error| ImageError::io("sync", directory)(error.into()))?;
        }
        let path = self.layer_path(&name);
        match fs::rename(directory, &path) {
            // A concurrent pull has already published the same content.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::AlreadyExists
                ) =>
            {
                fs::remove_dir_all(directory).map_err(ImageError::io("remove", directory))?;
            }
            other => other.map_err(ImageError::io("publish", &path))?,
        }
        match is_marked {
            true => self.unsynced.insert(name.clone()),
            false => sync_directory(&path)?,
        }
        Ok(StoredLayer {
            name,
            bytes: unpacked.bytes,
            id_max: unpacked.id_max,
        })
    }

    /// Builds the `images.json` record of an image whose layers are all unpacked.
    pub(super) fn build_record(
        &self,
        digest: String,
        config: Digest,
        stack: LayerStack,
    ) -> Result<ImageRecord, ImageError> {
        let mut layers = stack.names;
        // overlayfs ignores the opaque mark on a layer's root, so drop the layers below such a layer here.
        for number in (1..layers.len()).rev() {
            let path = layers
                .get(number)
                .map(|name| self.layer_path(name))
                .unwrap_or_default();
            let root = File::open(&path).map_err(ImageError::io("open", &path))?;
            if is_opaque(&root).map_err(|error| ImageError::io("read", &path)(error.into()))? {
                layers.drain(..number);
                break;
            }
        }
        Ok(ImageRecord {
            digest,
            config,
            layers,
            size_bytes: stack.bytes,
            id_max: stack.id_max,
            created_ms: now_ms(),
        })
    }
}

/// Verifies the digests of a layer and returns its directory name.
fn verify_digests(read: &Layer, expected: Option<ExpectedLayer>) -> Result<Digest, ImageError> {
    let Some(expected) = expected else {
        return Ok(read.diff_id.clone());
    };
    let same = |what: &str, found: &Digest, expected: Option<&Digest>| match expected {
        Some(expected) if expected != found => Err(ImageError::Mismatch {
            what: what.to_owned(),
            found: found.to_string(),
            expected: expected.to_string(),
        }),
        _ => Ok(()),
    };
    same("the layer's blob", &read.blob_digest, expected.blob)?;
    same("the unpacked layer", &read.diff_id, expected.diff_ids.last())?;
    let [self_contained, dependent] = directory_names(expected.diff_ids);
    Ok(if read.unpacked.depends_on_lower_layers {
        dependent
    } else {
        self_contained
    })
}

pub(super) fn check_layer_count(what: &str, diff_ids: usize, layers: usize) -> Result<(), ImageError> {
    if diff_ids != layers || layers > LAYERS_MAX {
        let reason = format!(
            "{layers} layers and {diff_ids} diff ids; the counts must be equal and at most {LAYERS_MAX}"
        );
        return Err(ImageError::Invalid {
            what: format!("image {what}"),
            reason,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests;

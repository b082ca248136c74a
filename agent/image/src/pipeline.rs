//! Downloads and unpacks the layers of an image concurrently.
//!
//! Each layer has its own directory, so it waits for the layers below only when it links to their files or inherits the attributes of
//! their directories. Layers start in order, each holding the lock of its blob. A layer therefore waits only for layers that already
//! run, and concurrent pulls of images with shared layers cannot deadlock.

use std::fs::{self, File};
use std::io::{self, Seek};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{OwnedMutexGuard, oneshot};

use super::layer_store::{ExpectedLayer, LayerStack, StoredLayer, all_directory_names};
use super::lower_layers::LowerLayers;
use super::manifest::Descriptor;
use super::progress::LayerProgress;
use super::pull::{Pull, PullError, declared_size, run_blocking};
use super::registry::RegistryError;
use super::registry::auth::Login;
use super::{Digest, ImageError, Store};

/// Layers of one pull in progress at once; containerd downloads three. Each takes a connection and two threads.
const CONCURRENT_LAYERS_MAX: usize = 4;
/// Size limit of a compressed layer.
const LAYER_BYTES_MAX: u64 = 32 << 30;
/// How long an interrupted download is kept for the next pull to resume.
const PARTIAL_AGE_MAX: Duration = Duration::from_secs(60 * 60);

/// The state that the layers of one pull share.
struct Progress {
    diff_ids: Vec<Digest>,
    /// Every directory name that the layers can have.
    directory_names: Vec<Digest>,
    /// The directory name of each finished layer; `None` if it failed.
    names: Vec<OnceLock<Option<Digest>>>,
}

/// The work on one layer. Dropping it releases the layers that wait for it, also after a failure or cancellation.
struct LayerTask {
    progress: Arc<Progress>,
    position: usize,
    name: Option<Digest>,
    _blob_lock: OwnedMutexGuard<Vec<Login>>,
}

impl Drop for LayerTask {
    fn drop(&mut self) {
        if let Some(slot) = self.progress.names.get(self.position) {
            slot.get_or_init(|| self.name.take());
        }
    }
}

impl LayerTask {
    /// The diff ids from the lowest layer up to this one.
    fn diff_ids(&self) -> &[Digest] {
        self.progress.diff_ids.get(..=self.position).unwrap_or_default()
    }

    fn lower_layers(&self, store: &Arc<Store>) -> LowerLayers {
        let (progress, position, store) = (Arc::clone(&self.progress), self.position, Arc::clone(store));
        LowerLayers::deferred(move || {
            let names = progress.names.iter().take(position).rev();
            names
                .map(|name| Some(store.layer_path(name.wait().as_ref()?)))
                .collect()
        })
    }

    fn unpack(
        &self,
        store: &Arc<Store>,
        mut file: File,
        blob: &Digest,
        size: u64,
    ) -> Result<StoredLayer, ImageError> {
        // This thread can outlive a cancelled pull, so it pins the layers itself.
        let _pin = store.pin_layers(&self.progress.directory_names);
        let path = store.partial_path(blob);
        file.rewind().map_err(ImageError::io("read", &path))?;
        let expected = ExpectedLayer {
            blob: Some(blob),
            diff_ids: self.diff_ids(),
            lower_layers: &self.lower_layers(store),
        };
        let layer = store.add_layer(file, size, Some(expected));
        remove_if_exists(&path)?;
        layer
    }
}

impl Pull<'_> {
    /// Brings all layers of an image into the store. The caller pins them against garbage collection.
    pub(super) async fn pull_layers(
        &self,
        layers: &[Descriptor],
        diff_ids: Vec<Digest>,
        reported: &[LayerProgress],
    ) -> Result<LayerStack, PullError> {
        let progress = Arc::new(Progress {
            directory_names: all_directory_names(&diff_ids),
            names: layers.iter().map(|_| OnceLock::new()).collect(),
            diff_ids,
        });
        let mut finished: Vec<(usize, StoredLayer)> = Vec::new();
        let mut running = FuturesUnordered::new();
        for (position, (descriptor, reported)) in layers.iter().zip(reported).enumerate() {
            let blob = descriptor.digest.to_string();
            let blob_lock = loop {
                tokio::select! {
                    lock = self.store.lock_pull(&blob), if running.len() < CONCURRENT_LAYERS_MAX => break lock,
                    Some(layer) = running.next() => finished.push(layer?),
                }
            };
            let task = LayerTask {
                progress: Arc::clone(&progress),
                position,
                name: None,
                _blob_lock: blob_lock,
            };
            running.push(async move {
                let layer = self.pull_layer(descriptor, task, reported).await?;
                reported.mark_stored();
                Ok::<_, PullError>((position, layer))
            });
        }
        while let Some(layer) = running.next().await {
            finished.push(layer?);
        }
        finished.sort_by_key(|(position, _)| *position);
        let mut stack = LayerStack::default();
        finished.into_iter().for_each(|(_, layer)| stack.push(layer));
        Ok(stack)
    }

    async fn pull_layer(
        &self,
        descriptor: &Descriptor,
        mut task: LayerTask,
        reported: &LayerProgress,
    ) -> Result<StoredLayer, PullError> {
        let (store, diff_ids) = (Arc::clone(self.store), task.diff_ids().to_vec());
        if let Some(layer) = run_blocking(self.store, move || store.find_layer(&diff_ids)).await? {
            task.name = Some(layer.name.clone());
            drop(task);
            return Ok(layer);
        }
        let size = declared_size(descriptor, LAYER_BYTES_MAX)?;
        let file = self.download(descriptor, size).await?;
        reported.mark_downloaded();
        let (store, blob) = (Arc::clone(self.store), descriptor.digest.clone());
        let (sender, receiver) = oneshot::channel();
        // Use a dedicated thread. In tokio's blocking pool, waiting layers could occupy all threads and starve the lower layers that they
        // wait for.
        let thread = std::thread::Builder::new().name("image-unpack".to_owned());
        let started = thread.spawn(move || {
            let layer = task.unpack(&store, file, &blob, size);
            task.name = layer.as_ref().ok().map(|layer| layer.name.clone());
            // Send the result before the task is dropped and wakes the layers above, so that the pull reports this layer's failure and not
            // theirs. The send fails only if the pull was cancelled.
            drop(sender.send(layer));
            drop(task);
        });
        let failed = || ImageError::io("unpack a layer in", &self.store.dir);
        started.map_err(failed())?;
        Ok(receiver.await.map_err(io::Error::other).map_err(failed())??)
    }

    async fn download(&self, descriptor: &Descriptor, size: u64) -> Result<File, PullError> {
        let path = self.store.partial_path(&descriptor.digest);
        let mut options = tokio::fs::File::options();
        options.read(true).write(true).create(true).truncate(false);
        let mut file = options
            .open(&path)
            .await
            .map_err(ImageError::io("create", &path))?;
        if let Err(error) = self.registry.download_blob(descriptor, size, &mut file).await {
            // Delete the partial download if the disk is full, to free its space, or if the blob has the wrong size and cannot be resumed.
            if matches!(
                error,
                RegistryError::Write { .. } | RegistryError::SizeMismatch { .. }
            ) {
                remove_if_exists(&path)?;
            }
            return Err(self.to_pull_error(error));
        }
        Ok(file.into_std().await)
    }
}

impl Store {
    pub(super) fn partial_path(&self, blob: &Digest) -> PathBuf {
        self.dir.join("partial").join(blob.hex())
    }

    /// Removes interrupted downloads that no pull has resumed.
    pub fn remove_stale_downloads(&self) -> Result<(), ImageError> {
        let directory = self.dir.join("partial");
        for entry in fs::read_dir(&directory).map_err(ImageError::io("list", &directory))? {
            let path = entry.map_err(ImageError::io("list", &directory))?.path();
            let changed = fs::metadata(&path).and_then(|meta| meta.modified());
            let age = changed.map(|changed| SystemTime::now().duration_since(changed).unwrap_or_default());
            if age.is_ok_and(|age| age > PARTIAL_AGE_MAX) {
                remove_if_exists(&path)?;
            }
        }
        Ok(())
    }
}

fn remove_if_exists(path: &Path) -> Result<(), ImageError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(ImageError::io("remove", path)(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;

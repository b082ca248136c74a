//! The progress of running pulls. It is computed on request from the sizes of the partial downloads, so a pull that has no observer costs
//! nothing more.

use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use super::manifest::Descriptor;
use super::{Digest, Store, lock, normalize};

/// How far the layers of an image have been pulled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PullProgress {
    /// The compressed bytes that were downloaded or were already in the store.
    pub bytes: u64,
    /// The compressed size of all layers.
    pub total_bytes: u64,
    /// The number of layers that are in the store.
    pub layers: u32,
    /// The number of all layers.
    pub total_layers: u32,
}

/// The layers of each running pull, by normalized reference.
#[derive(Debug, Default)]
pub(super) struct RunningPulls(Mutex<BTreeMap<String, Weak<[LayerProgress]>>>);

/// One layer of a running pull.
#[derive(Debug)]
pub(super) struct LayerProgress {
    blob: Digest,
    size: u64,
    is_downloaded: AtomicBool,
    is_stored: AtomicBool,
}

impl RunningPulls {
    /// Registers a pull. It is reported until the result is dropped.
    pub(super) fn register(&self, reference: String, layers: &[Descriptor]) -> Arc<[LayerProgress]> {
        let layers = layers.iter().map(|layer| LayerProgress {
            blob: layer.digest.clone(),
            size: u64::try_from(layer.size).unwrap_or(0),
            is_downloaded: AtomicBool::new(false),
            is_stored: AtomicBool::new(false),
        });
        let layers: Arc<[LayerProgress]> = layers.collect();
        let mut pulls = lock(&self.0);
        pulls.retain(|_, pull| pull.strong_count() > 0);
        pulls.insert(reference, Arc::downgrade(&layers));
        layers
    }
}

impl LayerProgress {
    pub(super) fn mark_downloaded(&self) {
        self.is_downloaded.store(true, Ordering::Relaxed);
    }

    pub(super) fn mark_stored(&self) {
        self.mark_downloaded();
        self.is_stored.store(true, Ordering::Relaxed);
    }
}

impl Store {
    /// Returns the progress of the pull of `reference`. `None` if no pull of it has reached the layers.
    pub fn pull_progress(&self, reference: &str) -> Option<PullProgress> {
        let name = normalize(reference).ok()?;
        let layers = lock(&self.running_pulls.0).get(&name)?.upgrade()?;
        let mut progress = PullProgress::default();
        for layer in layers.iter() {
            let bytes = match layer.is_downloaded.load(Ordering::Relaxed) {
                true => layer.size,
                // The file is missing until the download starts.
                false => fs::metadata(self.partial_path(&layer.blob)).map_or(0, |file| file.len()),
            };
            progress.bytes = progress.bytes.saturating_add(bytes.min(layer.size));
            progress.total_bytes = progress.total_bytes.saturating_add(layer.size);
            progress.layers += u32::from(layer.is_stored.load(Ordering::Relaxed));
            progress.total_layers += 1;
        }
        Some(progress)
    }
}

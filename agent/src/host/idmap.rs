//! Probes whether the kernel can idmap image layers and the sources of volumes.

use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use base::error_chain;
use runtime::container::IdmapProbe;

use super::files::remove_tree;

/// Returns whether an overlay with an idmapped layer can be mounted in the image store at `directory`. If the trial fails for another
/// reason, this returns true, and each container then finds out at its own start.
pub(crate) fn probe(directory: &Path) -> bool {
    // The store empties `tmp` when it is opened, so a crash leaves nothing behind.
    let scratch = directory.join(format!("tmp/idmap-{}", std::process::id()));
    let result = shared_probe().and_then(|probe| {
        let result = probe.maps_layers(&scratch);
        result.map_err(|error| io::Error::other(error_chain(&error)))
    });
    if let Err(error) = remove_tree(&scratch) {
        tracing::warn!(cause = error_chain(&error), "failed to remove a trial layer");
    }
    let directory = directory.display();
    match &result {
        Ok(true) => {}
        Ok(false) => tracing::info!("no idmapped mounts in {directory}: copies with shifted owners are used"),
        Err(error) => tracing::warn!(%error, "failed to probe for idmapped mounts in {directory}"),
    }
    result.unwrap_or(true)
}

/// Whether a bind mount of `source` can be idmapped. `recursive` includes submounts.
pub(crate) fn maps_mount(source: BorrowedFd<'_>, recursive: bool) -> io::Result<bool> {
    shared_probe()?.maps_mount(source, recursive)
}

/// Returns the probe of this process. It is created once, because that forks the agent.
fn shared_probe() -> io::Result<Arc<IdmapProbe>> {
    static PROBE: Mutex<Option<Arc<IdmapProbe>>> = Mutex::new(None);
    let mut cached = PROBE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(probe) = &*cached {
        return Ok(Arc::clone(probe));
    }
    let probe = IdmapProbe::new().map_err(|error| io::Error::other(error_chain(&error)))?;
    Ok(Arc::clone(cached.insert(Arc::new(probe))))
}

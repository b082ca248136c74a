//! Executes the orders to remove volumes, and deletes the files that removed volumes and interrupted work leave behind.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use base::error_chain;
use tokio::sync::watch;

use super::{
    CREATING_PREFIX, DATA, REMOVING_PREFIX, VolumeError, VolumeStore, check_uid, file_error, list_directory,
    lock_ignoring_poison, quota, remove_volume_dir, staging, sync_dir,
};
use crate::items::ClusterItems;
use crate::ledger::{Ledger, VolumeState};

/// The pause before a failed removal is retried.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The interval for checking whether a disk with pending removals is back.
pub(super) const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The removed volumes that are remembered. A call that is delayed beyond so many removals leaves a staged volume for a day.
const TOMBSTONES_MAX: usize = 1024;

/// Acknowledges each revision at once, because Services do not depend on removals.
pub(super) async fn watch_removals(
    node_name: &str,
    volumes: &Arc<VolumeStore>,
    ledger: &Arc<Ledger>,
    mut services: watch::Receiver<Arc<ClusterItems>>,
    reached: watch::Sender<u64>,
) {
    loop {
        let items = services.borrow_and_update().clone();
        reached.send_replace(items.revision);
        let own = items
            .removals
            .values()
            .filter(|removal| removal.node == node_name);
        let orders: BTreeSet<String> = own.map(|removal| removal.uid.clone()).collect();
        let (volumes, ledger) = (volumes.clone(), ledger.clone());
        let done = tokio::task::spawn_blocking(move || execute_removals(&volumes, &ledger, &orders)).await;
        let again = done.unwrap_or_else(|error| {
            tracing::error!(%error, "removing volumes failed");
            Some(RETRY_DELAY)
        });
        tokio::select! {
            changed = services.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(again.unwrap_or_default()), if again.is_some() => {}
        }
    }
}

/// Returns the delay before a retry, or `None` if all orders were executed.
pub(super) fn execute_removals(
    volumes: &VolumeStore,
    ledger: &Ledger,
    orders: &BTreeSet<String>,
) -> Option<Duration> {
    // A withdrawn order means that the controller has recorded the removal.
    volumes.removed().retain(|uid| orders.contains(uid));
    let mut again = None;
    // Log each cause once, not at every attempt.
    let mut kept = lock_ignoring_poison(&volumes.removal_errors);
    kept.retain(|uid, _| orders.contains(uid));
    for uid in orders {
        let Err(error) = volumes.remove(ledger, uid) else {
            kept.remove(uid);
            continue;
        };
        let cause = error_chain(&error);
        if kept.get(uid) != Some(&cause) {
            tracing::info!(uid, cause, "a volume is not removed yet");
            kept.insert(uid.clone(), cause);
        }
        again = Some(RETRY_DELAY);
    }
    drop(kept);
    match volumes.clean_up(ledger) {
        Ok(waits) => again.or(waits.then_some(DISK_CHECK_INTERVAL)),
        Err(error) => {
            let cause = error_chain(&error);
            tracing::warn!(cause, "failed to delete the files of removed volumes");
            Some(RETRY_DELAY)
        }
    }
}

impl VolumeStore {
    /// Executes a removal order. The volume is renamed at once, and its files are deleted later.
    pub(super) fn remove(&self, ledger: &Ledger, uid: &str) -> Result<(), VolumeError> {
        let _turn = lock_ignoring_poison(&self.operation_lock);
        check_uid(uid)?;
        if self.jobs.cancel(uid) {
            return Err(VolumeError::Busy);
        }
        if let Some(pod) = self.terminating_pod_using_volume(ledger, uid, "")? {
            return Err(VolumeError::InUse { pod });
        }
        if ledger.volume_state(uid)?.is_some() && !self.has_disk(ledger)? {
            // Store the order, because the controller withdraws it before the disk is back.
            ledger.set_volume_state(uid, VolumeState::PendingRemoval)?;
            tracing::warn!(uid, "deferring the removal of a volume until its disk is mounted");
        } else {
            self.rename_for_removal(uid)?;
            ledger.remove_volume_state(uid)?;
        }
        if self.removed().insert(uid.to_owned()) {
            let mut tombstones = lock_ignoring_poison(&self.tombstones);
            tombstones.push_front(uid.to_owned());
            tombstones.truncate(TOMBSTONES_MAX);
            self.changed.notify_one();
        }
        Ok(())
    }

    fn rename_for_removal(&self, uid: &str) -> Result<(), VolumeError> {
        if self.retire(uid)? {
            tracing::info!(
                uid,
                "removed a volume, as its claim was deleted or has a new volume"
            );
        }
        self.retire(&staging::name(uid))?;
        self.remove_fence(uid)
    }

    /// Durably renames an entry of the volumes' directory, so that `clean_up` deletes it. Returns whether it existed.
    pub(super) fn retire(&self, name: &str) -> Result<bool, VolumeError> {
        let path = self.directory.join(name);
        match fs::rename(&path, self.directory.join(format!("{REMOVING_PREFIX}{name}"))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            renamed => {
                renamed.map_err(file_error("remove", &path))?;
                sync_dir(&self.directory)?;
                Ok(true)
            }
        }
    }

    /// Executes the removals that waited for the disk, and deletes the files of removed or incomplete volumes, also those of an
    /// earlier agent. Returns whether removals still wait for the disk.
    pub(super) fn clean_up(&self, ledger: &Ledger) -> Result<bool, VolumeError> {
        let late = ledger.volumes_to_remove()?;
        let waits = !late.is_empty() && !self.has_disk(ledger)?;
        if !waits {
            for uid in late {
                self.rename_for_removal(&uid)?;
                ledger.remove_volume_state(&uid)?;
            }
        }
        let list = || list_directory(&self.directory).map_err(file_error("inspect", &self.directory));
        let mut present = list()?;
        if self.retire_abandoned(&present)? {
            present = list()?;
        }
        // Try every entry, so that one failure does not keep the space of the others.
        let cleared: Vec<_> = present.iter().map(|name| self.clean_up_entry(name)).collect();
        cleared.into_iter().collect::<Result<(), _>>()?;
        Ok(waits)
    }

    /// Deletes an entry of the volumes' directory if it is a removed or incomplete volume.
    fn clean_up_entry(&self, name: &str) -> Result<(), VolumeError> {
        let path = self.directory.join(name);
        if name.starts_with(CREATING_PREFIX) {
            let _turn = lock_ignoring_poison(&self.operation_lock); // wait for a creation in progress to rename it
            remove_volume_dir(&path)?;
        } else if name.starts_with(REMOVING_PREFIX) {
            self.delete(&path)?;
        } else if self.jobs.is_leftover_scratch(name) {
            remove_volume_dir(&path)?;
        }
        Ok(())
    }

    /// Deletes a volume's files, and releases its quota.
    pub(super) fn delete(&self, path: &Path) -> Result<(), VolumeError> {
        let project = quota::project(&path.join(DATA));
        remove_volume_dir(path)?;
        if let Some(project) = project {
            let given = quota::release_project(&self.directory, project);
            given.map_err(file_error("release the quota of", path))?;
        }
        Ok(())
    }
}

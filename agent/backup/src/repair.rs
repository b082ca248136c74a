//! Removes the causes of a failed backup that would also fail every later one: damaged data, and remains that fill the location.

use std::collections::HashSet;

use rustic_core::RusticProgress;

use crate::error::{Error, damage_as_none};
use crate::index::{Compaction, Index};
use crate::lock::Mode;
use crate::pack::{Pack, PackWriter};
use crate::prune;
use crate::repository::Repository;

/// Runs a backup. If it fails and a repair removes the cause, the error makes the controller repeat the job.
pub(crate) fn repair_on_failure<T>(
    repository: &Repository,
    backup: impl FnOnce(&Repository) -> Result<T, Error>,
) -> Result<T, Error> {
    let attempt = repository.begin_attempt()?;
    let failure = match backup(&attempt) {
        Ok(result) => return Ok(result),
        Err(error) => attempt.tracker.fail(error),
    };
    let repaired = match &failure {
        Error::Damaged { cause } => {
            unlist_damaged_data(repository).map(|is_changed| is_changed.then(|| cause.clone()))
        }
        failure if failure.is_location_full() => delete_remains(repository).map(|freed| {
            // Without more space than this attempt had, the next one would fail too.
            (freed > attempt.backend.pack_bytes_written())
                .then(|| "unused data filled its location".to_owned())
        }),
        _ => Ok(None),
    };
    match repaired {
        Ok(Some(cause)) => {
            tracing::warn!(path = %repository.backend.store.path, %cause, "repaired a repository");
            Err(Error::Repaired { cause })
        }
        Ok(None) => Err(failure),
        Err(error) => {
            tracing::warn!(%error, "failed to repair a repository");
            Err(failure)
        }
    }
}

/// Reads all data, and removes the damaged blobs from the index, so that the next backup uploads them again. That also completes the older
/// snapshots that share them. It deletes no pack. Returns whether it changed the index.
fn unlist_damaged_data(repository: &Repository) -> Result<bool, Error> {
    let _lock = repository.lock(Mode::Exclusive)?;
    let (index, stored) = (Index::load(repository)?, repository.list_packs()?);
    repository
        .tracker
        .begin_step("Verifying", index.packs.iter().map(Pack::size).sum());
    let (mut dropped, mut writer) = (HashSet::new(), PackWriter::new(repository));
    for pack in &index.packs {
        let read = |()| {
            pack.blobs
                .iter()
                .try_for_each(|blob| pack.read(repository, blob).map(drop))
        };
        if damage_as_none(pack.check_size(&stored).and_then(read))?.is_none() {
            if stored.contains_key(&pack.id) {
                writer.copy_intact(pack, &pack.blobs)?;
            }
            dropped.insert(pack.id);
        }
        repository.tracker.inc(pack.size());
    }
    index.replace(repository, &dropped, &writer.finish()?, Compaction::Off)?;
    Ok(!dropped.is_empty() || !index.damaged_files.is_empty())
}

/// Deletes the data of failed backups, and returns its size.
fn delete_remains(repository: &Repository) -> Result<u64, Error> {
    let store = &repository.backend.store;
    let size = || {
        store
            .list("data")
            .map(|files| files.iter().map(|(_, size)| size).sum::<u64>())
    };
    repository.tracker.begin_step("Pruning", 0);
    let before = size()?;
    store.remove_partial_files()?; // the lock needs space too
    let _lock = repository.lock(Mode::Exclusive)?;
    if let Some(warning) = prune::prune(repository)? {
        tracing::warn!(path = %store.path, %warning, "pruned a damaged repository");
    }
    Ok(before.saturating_sub(size()?))
}

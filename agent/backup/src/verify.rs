//! Checks a new snapshot before it is published: all of its structure, and a share of its data.
//!
//! The share rotates through the snapshot's packs in the order of their IDs. Each snapshot records the last pack that was read, so the next
//! backup continues there, also on another node.

use rpc::v1::SnapshotVerification;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{Id, RusticProgress};

use crate::error::Error;
use crate::index::Index;
use crate::pack::{Blob, Pack};
use crate::repository::Repository;
use crate::usage::Usage;

/// The number of backups that together read all data: a month of daily backups.
const SHARES: u64 = 30;
/// The smallest share. A small volume is read whole each time.
const SHARE_BYTES_MIN: u64 = if cfg!(test) { 50_000 } else { 16 << 20 };
/// The largest share, which bounds the time and the download fees of a backup.
const SHARE_BYTES_MAX: u64 = 4 << 30;
/// The start of a snapshot's description. The ID of a pack follows.
const CURSOR_PREFIX: &str = "read back up to pack ";
/// While a repository has this file, a backup reads back all of its data. restic ignores the file.
const DAMAGE_MARKER: &str = "damage-found";

/// A snapshot whose trees are intact, and whose blobs are all in the stored index.
pub(crate) struct Structure {
    index: Index,
    usage: Usage,
}

impl Structure {
    /// Reads the index and the trees back from the location, and stores the blobs that rustic has skipped.
    pub(crate) fn complete(repository: &Repository, snapshot: &SnapshotFile) -> Result<Self, Error> {
        let (mut index, mut usage) = (Index::load(repository)?, Usage::default());
        if let Some(id) = index.damaged_files.first() {
            return Err(Error::damaged(format!("the index file {id} is unreadable")));
        }
        usage.add(repository, &index, snapshot)?;
        match usage.store_missing_types(repository, &mut index)? {
            0 => Ok(Self { index, usage }),
            missing => Err(Error::damaged(format!(
                "the index lacks {missing} blobs of the new snapshot"
            ))),
        }
    }

    /// Checks the size of every pack, and reads the share after that of `previous`. Also returns the description for the new snapshot.
    pub(crate) fn read_share(
        &self,
        repository: &Repository,
        previous: Option<&SnapshotFile>,
    ) -> Result<(SnapshotVerification, String), Error> {
        let store = &repository.backend.store;
        let packs = self.index.packs.iter();
        let mut packs: Vec<_> = packs
            .filter(|pack| self.used_blobs(pack).next().is_some())
            .collect();
        let stored = repository.list_packs()?;
        packs.iter().try_for_each(|pack| pack.check_size(&stored))?;

        let bytes_total: u64 = packs
            .iter()
            .flat_map(|pack| self.used_blobs(pack))
            .map(Blob::size)
            .sum();
        let is_marked = store.read(DAMAGE_MARKER)?.is_some();
        let share = match is_marked {
            true => bytes_total,
            false => bytes_total
                .div_ceil(SHARES)
                .clamp(SHARE_BYTES_MIN, SHARE_BYTES_MAX),
        };
        repository.tracker.begin_step("Verifying", share.min(bytes_total));
        let mut cursor = previous.and_then(read_cursor).unwrap_or_else(Id::random);
        let start = packs.partition_point(|pack| pack.id <= cursor);
        packs.rotate_left(start);
        let mut bytes_read = 0;
        for pack in packs {
            for blob in self.used_blobs(pack) {
                pack.read(repository, blob)?;
                repository
                    .tracker
                    .inc(blob.size().min(share.saturating_sub(bytes_read)));
                bytes_read += blob.size();
            }
            cursor = pack.id;
            if bytes_read >= share {
                break;
            }
        }
        // Append-only credentials cannot remove the file.
        if is_marked && let Err(error) = store.remove(DAMAGE_MARKER) {
            tracing::warn!(%error, "failed to remove the file {DAMAGE_MARKER}; the next backup reads all data again");
        }
        let description = format!("{CURSOR_PREFIX}{}", cursor.to_hex().as_str());
        Ok((
            SnapshotVerification {
                bytes_read,
                bytes_total,
            },
            description,
        ))
    }

    fn used_blobs<'a>(&'a self, pack: &'a Pack) -> impl Iterator<Item = &'a Blob> {
        pack.blobs
            .iter()
            .filter(|blob| self.usage.blobs.contains(&blob.key()))
    }
}

/// Makes the next backup read back all of its data, so that it does not reuse damaged blobs. The location may be read-only.
pub(crate) fn record_damage(repository: &Repository) {
    let text =
        b"Bulkhead found damaged data. The next backup reads all of its data back, and removes this file.\n";
    if let Err(error) = repository.backend.store.write(DAMAGE_MARKER, text) {
        tracing::warn!(%error, "failed to record that a repository is damaged");
    }
}

fn read_cursor(snapshot: &SnapshotFile) -> Option<Id> {
    snapshot
        .description
        .as_ref()?
        .strip_prefix(CURSOR_PREFIX)?
        .parse()
        .ok()
}

//! Deletes the data that no snapshot uses.
//!
//! rustic_core 0.13 is not used for this, because it treats a tree and a data blob with one ID as duplicates and deletes one of them
//! (commands/prune.rs, `PrunePlan::used_ids`).
//!
//! The order is: write new packs, write new index files, remove old index files, remove old packs. After a crash at any point, every used
//! blob is in a pack that the index lists, and the next prune removes the remains.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};

use rustic_core::{FileType, Id};

use crate::error::{Error, damage_as_none};
use crate::index::{Compaction, Index};
use crate::pack::{Blob, PACK_BYTES, Pack, PackWriter};
use crate::repository::Repository;
use crate::usage::Usage;
use crate::{snapshots, verify};

/// The unused data that remains in partly used packs, relative to the used data. restic's `--max-unused` has the same default.
const UNUSED_PERCENT_MAX: u64 = 5;
/// Packs below this size are merged when there are more than `SMALL_PACKS_MAX`. Most backups add two.
const SMALL_PACK_BYTES: u64 = PACK_BYTES as u64 / 8;
const SMALL_PACKS_MAX: usize = 10;

/// A pack and those of its blobs that must be kept.
struct PackUse<'a> {
    pack: &'a Pack,
    kept: Vec<&'a Blob>,
}

/// Returns a warning if damage made it keep data. The caller must have the exclusive lock.
pub(crate) fn prune(repository: &Repository) -> Result<Option<String>, Error> {
    repository.backend.store.remove_partial_files()?;
    match delete_unused(repository, Compaction::On) {
        Err(error) if error.is_location_full() => delete_unused(repository, Compaction::Off),
        result => result,
    }
}

fn delete_unused(repository: &Repository, compaction: Compaction) -> Result<Option<String>, Error> {
    // An unreadable snapshot or tree may refer to any blob, and its file may be recoverable from a copy.
    let snapshots = snapshots::read_all(repository)?;
    if let Some(warning) = snapshots.warning {
        return Ok(Some(format!("no data was deleted, because {warning}")));
    }
    let mut index = Index::load(repository)?;
    let find_usage = |index: &Index| {
        let mut usage = Usage::default();
        for snapshot in &snapshots.intact {
            if damage_as_none(usage.add(repository, index, snapshot))?.is_none() {
                return Ok((usage, Some(snapshot.id)));
            }
        }
        Ok::<_, Error>((usage, None))
    };
    let (mut usage, mut damaged) = find_usage(&index)?;
    if damaged.is_some() {
        // An index file may have been lost. `Index::replace` lists its packs again.
        index.insert_unlisted_packs(repository)?;
        (usage, damaged) = find_usage(&index)?;
        if damaged.is_none() {
            // A repair may have unlisted one of those packs because of damage.
            verify::record_damage(repository);
        }
    }
    if let Some(id) = damaged {
        let path = &repository.backend.store.path;
        return Ok(Some(format!(
            "no data was deleted, because snapshot {id} is damaged: let it expire, or run `restic -r LOCATION/{path} forget {id}`"
        )));
    }
    let mut is_damaged = usage.store_missing_types(repository, &mut index)? > 0;
    let stored = repository.list_packs()?;
    let packs = select_copies(repository, &index, &usage, &stored)?;
    let (unused, used): (Vec<_>, Vec<_>) = packs.into_iter().partition(|pack| pack.kept.is_empty());
    is_damaged |= used.iter().any(|used| used.pack.check_size(&stored).is_err());
    // Unlisted packs are the remains of interrupted jobs, unless blobs are missing: then an index file may have been lost.
    if !is_damaged {
        let mut unlisted = stored.keys().filter(|id| !index.has_pack(id));
        unlisted.try_for_each(|id| repository.backend.remove_file(FileType::Pack, id))?;
    }

    let mut dropped: HashSet<_> = unused.iter().map(|unused| unused.pack.id).collect();
    let mut writer = PackWriter::new(repository);
    if compaction == Compaction::On {
        for PackUse { pack, kept } in select_for_repacking(used) {
            match writer.copy_intact(pack, kept)? {
                0 => dropped.extend([pack.id]),
                _ => {
                    verify::record_damage(repository);
                    is_damaged = true;
                }
            }
        }
    }
    index.replace(repository, &dropped, &writer.finish()?, compaction)?;
    dropped
        .iter()
        .try_for_each(|id| repository.backend.remove_file(FileType::Pack, id))?;
    Ok(is_damaged.then(|| {
        "some snapshots have damaged or missing data: find them with `ctl volume verify --snapshot ID`"
            .to_owned()
    }))
}

/// Keeps one copy of each used blob. Of several copies, it keeps the first intact one, or all if none is intact.
fn select_copies<'a>(
    repository: &Repository,
    index: &'a Index,
    usage: &Usage,
    stored: &BTreeMap<Id, u64>,
) -> Result<Vec<PackUse<'a>>, Error> {
    let used_blobs = |pack: &'a Pack| pack.blobs.iter().filter(|blob| usage.blobs.contains(&blob.key()));
    let mut chosen = HashMap::new();
    for pack in index.packs.iter().filter(|pack| pack.check_size(stored).is_ok()) {
        for blob in used_blobs(pack).filter(|blob| index.copies(blob.key()).nth(1).is_some()) {
            if !chosen.contains_key(&blob.key()) && damage_as_none(pack.read(repository, blob))?.is_some() {
                chosen.insert(blob.key(), (pack.id, blob));
            }
        }
    }
    let select = |pack: &'a Pack| {
        let kept = used_blobs(pack).filter(|blob| {
            chosen
                .get(&blob.key())
                .is_none_or(|copy| *copy == (pack.id, *blob))
        });
        PackUse {
            pack,
            kept: kept.collect(),
        }
    };
    Ok(index.packs.iter().map(select).collect())
}

/// Returns the packs with the largest unused fractions, and the small ones.
fn select_for_repacking(mut packs: Vec<PackUse<'_>>) -> Vec<PackUse<'_>> {
    let is_small = |used: &PackUse<'_>| used.pack.size() < SMALL_PACK_BYTES;
    let merges = packs.iter().filter(|used| is_small(used)).count() > SMALL_PACKS_MAX;
    let allowed = packs.iter().map(PackUse::kept_bytes).sum::<u64>() * UNUSED_PERCENT_MAX / 100;
    let mut unused: u64 = packs.iter().map(PackUse::unused_bytes).sum();
    packs.sort_by_cached_key(|used| Reverse(used.unused_bytes().saturating_mul(1 << 20) / used.pack.size()));
    packs.retain(|used| {
        let is_selected = unused > allowed || (merges && is_small(used));
        if is_selected {
            unused -= used.unused_bytes();
        }
        is_selected
    });
    packs
}

impl PackUse<'_> {
    fn kept_bytes(&self) -> u64 {
        self.kept.iter().map(|blob| blob.size()).sum()
    }

    fn unused_bytes(&self) -> u64 {
        self.pack.blobs.iter().map(Blob::size).sum::<u64>() - self.kept_bytes()
    }
}

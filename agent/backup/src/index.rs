//! The index, which locates each blob by its type and its ID (restic, "References: Design", "Indexing").

use std::collections::{BTreeMap, HashMap, HashSet};

use rustic_core::repofile::BlobType;
use rustic_core::{FileType, Id};
use serde::{Deserialize, Serialize};

use crate::error::{Error, damage_as_none};
use crate::pack::{Blob, BlobKey, CheckedBlob, Pack};
use crate::repository::Repository;

/// The number of blobs that completes an index file, which then has about 7 MiB of JSON.
const FILE_BLOBS: usize = 50_000;
/// The incomplete index files that a prune leaves. Each backup adds some, and each costs every job a request.
const SMALL_FILES_MAX: usize = 8;

#[derive(Default)]
pub(crate) struct Index {
    /// Sorted by ID. The blobs of a pack are sorted by their offsets.
    pub(crate) packs: Vec<Pack>,
    /// The position of each blob in `packs`, sorted by its key.
    positions: Vec<(u32, u32)>,
    files: Vec<IndexFile>,
    pub(crate) damaged_files: Vec<Id>,
}

/// Whether to copy data in order to get fewer and fuller files. Copying needs free space.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Compaction {
    On,
    Off,
}

struct IndexFile {
    id: Id,
    packs: Vec<Id>,
    is_small: bool,
}

/// The JSON of an index file.
#[derive(Serialize, Deserialize)]
struct Content<P> {
    packs: Option<Vec<P>>,
}

impl Index {
    /// Reads all index files. The headers of the packs substitute for a damaged one.
    pub(crate) fn load(repository: &Repository) -> Result<Self, Error> {
        let (files, damaged_files) = repository.read_all_json::<Content<Pack>>(FileType::Index)?;
        let mut index = Self {
            damaged_files,
            ..Self::default()
        };
        let mut all = Vec::new();
        for (id, content) in files {
            let packs = content.packs.unwrap_or_default();
            index.files.push(IndexFile::new(id, &Vec::from_iter(&packs)));
            all.extend(packs);
        }
        index.insert(all);
        if !index.damaged_files.is_empty() {
            index.insert_unlisted_packs(repository)?;
        }
        Ok(index)
    }

    /// Adds the stored packs that no index file lists. It writes nothing.
    pub(crate) fn insert_unlisted_packs(&mut self, repository: &Repository) -> Result<(), Error> {
        let mut packs = Vec::new();
        for (id, size) in repository.list_packs()? {
            repository.tracker.check()?;
            if !self.has_pack(&id) {
                packs.extend(damage_as_none(Pack::read_header(repository, id, size))?);
            }
        }
        self.insert(packs);
        Ok(())
    }

    pub(crate) fn has_pack(&self, id: &Id) -> bool {
        self.packs.binary_search_by_key(id, |pack| pack.id).is_ok()
    }

    pub(crate) fn has_blob(&self, key: BlobKey) -> bool {
        self.copies(key).next().is_some()
    }

    /// Returns the stored copies of a blob. Concurrent backups and interrupted prunes leave more than one.
    pub(crate) fn copies(&self, key: BlobKey) -> impl Iterator<Item = (&Pack, &Blob)> {
        let first = self
            .positions
            .partition_point(|position| self.locate(*position).1.key() < key);
        let following = self.positions[first..]
            .iter()
            .map(|position| self.locate(*position));
        following.take_while(move |(_, blob)| blob.key() == key)
    }

    /// Reads the first intact copy of a blob. A blob of the other type with the same ID has the same bytes, so it counts as a copy.
    pub(crate) fn read(&self, repository: &Repository, (kind, id): BlobKey) -> Result<CheckedBlob, Error> {
        let other = match kind {
            BlobType::Data => BlobType::Tree,
            BlobType::Tree => BlobType::Data,
        };
        let mut damage = None;
        for (pack, blob) in [kind, other].into_iter().flat_map(|kind| self.copies((kind, id))) {
            match pack.read(repository, blob) {
                Err(error @ Error::Damaged { .. }) => damage = Some(error),
                result => return result,
            }
        }
        Err(damage.unwrap_or_else(|| Error::damaged(format!("the index lacks blob {id}"))))
    }

    /// Lists new packs in new index files. A shared lock is sufficient.
    pub(crate) fn append(&mut self, repository: &Repository, packs: Vec<Pack>) -> Result<(), Error> {
        if !packs.is_empty() {
            self.files.extend(write_files(repository, packs.iter())?);
            self.insert(packs);
        }
        Ok(())
    }

    /// Replaces packs in the stored index, and rewrites its damaged files. The caller must have the exclusive lock.
    ///
    /// The new files are written and read back before any old one is removed. After a crash, some packs may be listed twice, and the next
    /// call corrects that.
    pub(crate) fn replace(
        &self,
        repository: &Repository,
        dropped: &HashSet<Id>,
        added: &[Pack],
        compaction: Compaction,
    ) -> Result<(), Error> {
        let mut listings = HashMap::<Id, usize>::new();
        for pack in self.files.iter().flat_map(|file| &file.packs) {
            *listings.entry(*pack).or_default() += 1;
        }
        let small_files = self.files.iter().filter(|file| file.is_small).count();
        let merges = compaction == Compaction::On && small_files > SMALL_FILES_MAX;
        let (obsolete, kept): (Vec<_>, Vec<_>) = self.files.iter().partition(|file| {
            (merges && file.is_small)
                || file
                    .packs
                    .iter()
                    .any(|pack| dropped.contains(pack) || listings[pack] > 1)
        });
        let listed: HashSet<_> = kept.iter().flat_map(|file| &file.packs).collect();
        let unlisted = self
            .packs
            .iter()
            .filter(|pack| !listed.contains(&pack.id) && !dropped.contains(&pack.id));
        write_files(repository, unlisted.chain(added))?;
        let mut removed = obsolete.iter().map(|file| &file.id).chain(&self.damaged_files);
        removed.try_for_each(|id| repository.backend.remove_file(FileType::Index, id))
    }

    fn insert(&mut self, packs: Vec<Pack>) {
        let mut merged = BTreeMap::<Id, Vec<Blob>>::new();
        for pack in self.packs.drain(..).chain(packs) {
            merged.entry(pack.id).or_default().extend(pack.blobs);
        }
        let mut positions = Vec::new();
        for (number, (id, mut blobs)) in (0..).zip(merged) {
            blobs.sort_unstable();
            blobs.dedup();
            positions.extend((0..).take(blobs.len()).map(|blob| (number, blob)));
            self.packs.push(Pack { id, blobs });
        }
        positions.sort_unstable_by_key(|position| (self.locate(*position).1.key(), *position));
        self.positions = positions;
    }

    fn locate(&self, (pack, blob): (u32, u32)) -> (&Pack, &Blob) {
        let pack = &self.packs[pack as usize];
        (pack, &pack.blobs[blob as usize])
    }
}

impl IndexFile {
    fn new(id: Id, packs: &[&Pack]) -> Self {
        Self {
            id,
            packs: packs.iter().map(|pack| pack.id).collect(),
            is_small: packs.iter().map(|pack| pack.blobs.len()).sum::<usize>() < FILE_BLOBS,
        }
    }
}

fn write_files<'a>(
    repository: &Repository,
    packs: impl Iterator<Item = &'a Pack>,
) -> Result<Vec<IndexFile>, Error> {
    let (mut files, mut batch, mut blobs) = (Vec::new(), Vec::new(), 0);
    let mut packs = packs.peekable();
    while let Some(pack) = packs.next() {
        batch.push(pack);
        blobs += pack.blobs.len();
        if blobs >= FILE_BLOBS || packs.peek().is_none() {
            let id = repository.write_json(
                FileType::Index,
                &Content {
                    packs: Some(batch.clone()),
                },
            )?;
            files.push(IndexFile::new(id, &batch));
            (batch, blobs) = (Vec::new(), 0);
        }
    }
    Ok(files)
}

//! Finds the blobs that snapshots use.

use std::collections::HashSet;

use rustic_core::Id;
use rustic_core::repofile::{BlobType, SnapshotFile};
use serde::Deserialize;

use crate::error::{Error, damage_as_none};
use crate::index::Index;
use crate::pack::{BlobKey, PackWriter};
use crate::repository::Repository;

/// The blobs that some snapshots refer to.
#[derive(Default)]
pub(crate) struct Usage {
    pub(crate) blobs: HashSet<BlobKey>,
}

/// The references of a tree. Skipping the metadata saves most of the time of parsing.
#[derive(Deserialize)]
struct Tree {
    nodes: Option<Vec<Node>>,
}

#[derive(Deserialize)]
struct Node {
    content: Option<Vec<Id>>,
    subtree: Option<Id>,
}

impl Usage {
    /// Adds the blobs of a snapshot. It reads and checks each tree that is not included yet.
    pub(crate) fn add(
        &mut self,
        repository: &Repository,
        index: &Index,
        snapshot: &SnapshotFile,
    ) -> Result<(), Error> {
        let mut pending = vec![*snapshot.tree];
        while let Some(id) = pending.pop() {
            if !self.blobs.insert((BlobType::Tree, id)) {
                continue;
            }
            let tree = serde_json::from_slice::<Tree>(&index.read(repository, (BlobType::Tree, id))?.plain);
            let tree =
                tree.map_err(|error| Error::damaged(format!("the tree {id} is malformed: {error}")))?;
            for node in tree.nodes.into_iter().flatten() {
                self.blobs
                    .extend(node.content.into_iter().flatten().map(|id| (BlobType::Data, id)));
                pending.extend(node.subtree);
            }
        }
        Ok(())
    }

    /// Copies each blob that the repository has only with the other type. Returns the number of blobs that remain missing.
    ///
    /// Within one upload, rustic_core 0.13 deduplicates blobs by ID and ignores their type (index/indexer.rs, `Indexer::has`). Of an empty
    /// directory and a file with the line `{"nodes":[]}`, it may therefore store only one.
    pub(crate) fn store_missing_types(
        &self,
        repository: &Repository,
        index: &mut Index,
    ) -> Result<usize, Error> {
        let (mut writer, mut missing) = (PackWriter::new(repository), 0);
        for key in self.blobs.iter().filter(|key| !index.has_blob(**key)) {
            match damage_as_none(index.read(repository, *key))? {
                Some(mut copy) => {
                    copy.blob.kind = key.0;
                    writer.add(&copy)?;
                }
                None => missing += 1,
            }
        }
        index.append(repository, writer.finish()?)?;
        Ok(missing)
    }
}

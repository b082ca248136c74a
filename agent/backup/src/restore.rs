//! Reads a snapshot, checks every blob against its ID, and writes the files. A verification is a restore that writes nothing.
//!
//! A repository is as hostile as a volume. rustic's own restore resolves paths and follows symbolic links, so it is not used.

use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use agent_transfer::tree::{DEPTH_MAX, Kind, TreeError, Writer};
use bytes::Bytes;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{BlobType, Node, SnapshotFile, Tree};
use rustic_core::{Id, RusticProgress};

use crate::create::HOSTNAME;
use crate::error::Error;
use crate::index::Index;
use crate::node;
use crate::repository::Repository;
use crate::tracker::Tracker;

/// The entries of one snapshot. Trees can share subtrees, so a tiny repository can describe any number.
const ENTRIES_MAX: u64 = 50_000_000;
/// The characters of a path in the summary.
const PATH_CHARS_MAX: usize = 200;
/// VolSync runs `restic backup .` in /data with this host name (mover-restic/entry.sh). If a volume has only a directory `data`, nothing
/// else distinguishes its snapshot from one of the absolute path.
const VOLSYNC_HOSTNAME: &str = "volsync";

struct Restore<'a> {
    repository: &'a Repository,
    index: Index,
    /// Whether the index also has the packs that no index file lists.
    has_unlisted_packs: bool,
    tracker: &'a Tracker,
    writer: Option<Writer>,
    /// The first path of each inode with several names, by device, inode and mtime. A live backup can see an inode number being reused.
    links: HashMap<(u64, u64, Option<Timestamp>), PathBuf>,
    /// The last blob, which repeats in a hole.
    last_blob: Option<(Id, Bytes)>,
    entries: u64,
}

/// Reads a snapshot into `writer`, or only checks it. Returns a summary for the user.
///
/// `directory` is the part of the snapshot to read. If it is empty, that is the directory that was backed up.
pub(crate) fn read_snapshot(
    repository: &Repository,
    snapshot: &SnapshotFile,
    directory: &str,
    writer: Option<Writer>,
) -> Result<String, Error> {
    let tracker = &repository.tracker;
    let mut restore = Restore {
        repository,
        index: Index::load(repository)?,
        has_unlisted_packs: false,
        tracker,
        writer,
        links: HashMap::new(),
        last_blob: None,
        entries: 0,
    };
    if let (None, Some(id)) = (&restore.writer, restore.index.damaged_files.first()) {
        return Err(Error::damaged(format!("the index file {id} is unreadable")));
    }
    let step = if restore.writer.is_some() {
        "Restoring"
    } else {
        "Verifying"
    };
    tracker.begin_step(
        step,
        snapshot
            .summary
            .as_ref()
            .map_or(0, |summary| summary.total_bytes_processed),
    );
    let root = match directory {
        "" => restore.find_root(snapshot)?,
        _ => restore.find_directory(snapshot, directory)?,
    };
    match &root {
        Some(root) => restore.read_node(Path::new(""), root, 0)?,
        None => restore.read_directory(Path::new(""), &snapshot.tree, 0)?,
    }
    let mut warnings = restore
        .writer
        .map(Writer::finish)
        .transpose()?
        .unwrap_or_default();
    // The snapshot does not record whether restic's argument was relative, so the user must be able to check the choice.
    if directory.is_empty() && root.is_some() && snapshot.hostname != HOSTNAME {
        let path = snapshot.paths.to_string();
        warnings.push(format!(
            "without --path, the snapshot's directory {:.PATH_CHARS_MAX$} is the root of the volume",
            path.escape_debug().to_string()
        ));
    }
    let read = format!(
        "read and checked {} entries with {} bytes",
        restore.entries,
        tracker.progress().bytes_done
    );
    Ok([vec![read], warnings].concat().join("; "))
}

impl Restore<'_> {
    /// Returns the directory that was backed up. A snapshot that restic made of several paths or of a relative path has none.
    ///
    /// `restic backup .` records the absolute path too, but its top tree is the directory itself. The path therefore counts only if each
    /// tree on it has no other entry, so a restore never leaves out a file.
    fn find_root(&mut self, snapshot: &SnapshotFile) -> Result<Option<Node>, Error> {
        let [path] = snapshot.paths.iter().collect::<Vec<_>>()[..] else {
            return Ok(None);
        };
        if snapshot.hostname == VOLSYNC_HOSTNAME {
            return Ok(None);
        }
        let (mut tree, mut root) = (snapshot.tree, None);
        for name in Path::new(path).iter().filter(|name| *name != "/") {
            let mut nodes = self.read_tree(&tree)?.nodes;
            root = nodes
                .pop()
                .filter(|node| nodes.is_empty() && node.is_dir() && *node.name() == *name);
            match root.as_ref().and_then(|node| node.subtree) {
                Some(subtree) => tree = subtree,
                None => return Ok(None),
            }
        }
        Ok(root)
    }

    /// Returns `None` for the top tree, which has no node.
    fn find_directory(&mut self, snapshot: &SnapshotFile, path: &str) -> Result<Option<Node>, Error> {
        let (mut tree, mut found) = (snapshot.tree, None);
        for name in Path::new(path).iter().filter(|name| *name != "/") {
            found = self
                .read_tree(&tree)?
                .nodes
                .into_iter()
                .find(|node| node.is_dir() && *node.name() == *name);
            let missing = || {
                Error::invalid(format!(
                    "the snapshot has no directory {path:?}; `restic ls` shows its paths"
                ))
            };
            tree = found.as_ref().and_then(|node| node.subtree).ok_or_else(missing)?;
        }
        Ok(found)
    }

    fn read_directory(&mut self, path: &Path, tree: &Id, depth: usize) -> Result<(), Error> {
        for node in self.read_tree(tree)?.nodes {
            let name = node.name();
            if matches!(name.as_bytes(), b"" | b"." | b"..")
                || name.as_bytes().iter().any(|byte| b"/\0".contains(byte))
            {
                return Err(Error::damaged(format!(
                    "the directory {path:?} has the invalid name {name:?}"
                )));
            }
            self.read_node(&path.join(name), &node, depth + 1)?;
        }
        Ok(())
    }

    fn read_node(&mut self, path: &Path, node: &Node, depth: usize) -> Result<(), Error> {
        self.tracker.check()?;
        self.entries += 1;
        Error::check_limit(self.entries, ENTRIES_MAX, "entries in a snapshot")?;
        Error::check_limit(depth as u64, DEPTH_MAX as u64, "directory levels")?;
        let kind = node::kind(node);
        if let Some(first) = self.find_first_link(path, node, &kind) {
            self.tracker.inc(node.meta.size);
            return self.write(|writer| writer.hard_link(path, &first));
        }
        if kind == Kind::File {
            return self.read_file(path, node);
        }
        self.write(|writer| writer.create(path, &kind, &node::attributes(&node.meta)))?;
        match (kind, node.subtree) {
            (Kind::Directory, Some(tree)) => self.read_directory(path, &tree, depth),
            (Kind::Directory, None) => Err(Error::damaged(format!("the directory {path:?} has no tree"))),
            _ => Ok(()),
        }
    }

    fn read_file(&mut self, path: &Path, node: &Node) -> Result<(), Error> {
        let file = self
            .writer
            .as_mut()
            .map(|writer| writer.create_file(path))
            .transpose()?;
        // The size in the node is that at the time of the listing, so a live backup may have read another.
        let mut size = 0;
        for id in node.content.iter().flatten() {
            let blob = self.read_blob(BlobType::Data, id)?;
            if let Some(file) = &file {
                self.write(|writer| writer.write_sparse(path, file, size, &blob))?;
            }
            size += blob.len() as u64;
            self.tracker.inc(blob.len() as u64);
        }
        let Some(file) = &file else { return Ok(()) };
        self.write(|writer| writer.finish_file(path, file, size, &node::attributes(&node.meta)))
    }

    /// Returns an earlier name of the node's inode, or records this one as the first.
    fn find_first_link(&mut self, path: &Path, node: &Node, kind: &Kind) -> Option<PathBuf> {
        // The writer leaves out devices.
        if node.meta.links < 2 || matches!(kind, Kind::Directory | Kind::CharDevice(_) | Kind::BlockDevice(_))
        {
            return None;
        }
        let inode = (node.meta.device_id, node.meta.inode, node.meta.mtime);
        let first = self.links.entry(inode).or_insert_with(|| path.to_owned());
        (first != path).then(|| first.clone())
    }

    fn write(&mut self, write: impl FnOnce(&mut Writer) -> Result<(), TreeError>) -> Result<(), Error> {
        Ok(self.writer.as_mut().map_or(Ok(()), write)?)
    }

    fn read_tree(&mut self, id: &Id) -> Result<Tree, Error> {
        let tree = serde_json::from_slice(&self.read_blob(BlobType::Tree, id)?);
        tree.map_err(|error| Error::damaged(format!("the tree {id} is malformed: {error}")))
    }

    fn read_blob(&mut self, kind: BlobType, id: &Id) -> Result<Bytes, Error> {
        self.tracker.check()?;
        if let Some((_, blob)) = self.last_blob.as_ref().filter(|(last, _)| last == id) {
            return Ok(blob.clone());
        }
        // An index file may have been lost. A verification reports that, because restic could not read the snapshot.
        if self.writer.is_some() && !self.has_unlisted_packs && !self.index.has_blob((kind, *id)) {
            self.index.insert_unlisted_packs(self.repository)?;
            self.has_unlisted_packs = true;
        }
        let blob = self.index.read(self.repository, (kind, *id))?.plain;
        self.last_blob = Some((*id, blob.clone()));
        Ok(blob)
    }
}

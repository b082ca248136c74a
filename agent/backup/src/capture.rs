//! Records the state of a volume while its pods are frozen: the metadata of every entry, and a copy of each file that the repository lacks.
//!
//! The copies are reflinks where the file system supports them. Nothing here uses the network, so the repository cannot prolong a freeze.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use agent_transfer::tree::{self, Entry, Kind, Reader};
use rustic_core::jiff::{SignedDuration, Timestamp};
use rustic_core::repofile::Node;

use crate::create::Pause;
use crate::error::Error;
use crate::node;
use crate::source::{Content, Item, Items};
use crate::tracker::Tracker;

/// A change this long before a pass may still be in progress, or be followed by another with the same ctime: file systems round times
/// to a tick or a second.
const SETTLE_TIME: SignedDuration = SignedDuration::from_secs(2);
/// The bytes that are copied between two checks of the time limit.
const PIECE_BYTES: u64 = 8 << 20;
/// The bytes that may be copied into the reserved space, so that a nearly full node can still back up volumes with few changes.
const SMALL_CAPTURE_BYTES: u64 = 8 << 20;
/// The file with one record for each entry: its path, a NUL, and a line of JSON with its node and the number of its copy.
const MANIFEST: &str = "manifest";

/// Identifies the entries that a pass has read and that have not changed since.
pub(crate) struct Baseline {
    settled_before: Timestamp,
    hasher: RandomState,
    fingerprints: HashSet<u64>,
}

impl Baseline {
    /// Starts a pass. Writing through a shared mapping updates the ctime only if the page was clean, so the file system is synced.
    pub(crate) fn begin(root: BorrowedFd<'_>) -> Result<Self, Error> {
        let settled_before = Timestamp::now() - SETTLE_TIME;
        rustix::fs::syncfs(root).map_err(|error| Error::file("sync", "the volume".as_ref(), error))?;
        Ok(Self {
            settled_before,
            hasher: RandomState::new(),
            fingerprints: HashSet::new(),
        })
    }

    /// Whether any later change of the entry gives it another ctime.
    pub(crate) fn is_settled(&self, entry: &Entry) -> bool {
        node::to_timestamp(entry.stat.ctime) < self.settled_before
    }

    /// Returns the node of an entry. An unsettled entry gets a ctime that matches no file, so that the next pass or backup reads it again.
    pub(crate) fn node(&self, entry: &Entry) -> Result<Node, Error> {
        let mut node = node::from_entry(entry)?;
        if !self.is_settled(entry) {
            node.meta.ctime = Some(Timestamp::now());
        }
        Ok(node)
    }

    pub(crate) fn insert(&mut self, entry: &Entry) {
        self.fingerprints.insert(self.fingerprint(entry));
    }

    fn contains(&self, entry: &Entry) -> bool {
        self.fingerprints.contains(&self.fingerprint(entry))
    }

    fn fingerprint(&self, entry: &Entry) -> u64 {
        let stat = &entry.stat;
        self.hasher
            .hash_one((&entry.path, stat.inode, stat.size, stat.mtime, stat.ctime))
    }
}

/// The recorded state, in a scratch directory.
pub(crate) struct Capture {
    directory: PathBuf,
    pause: Pause,
    /// The bytes that plain copies may still take.
    space: u64,
    bytes_copied: u64,
    tracker: Tracker,
    /// Whether any entry differs from the baseline.
    pub(crate) has_changes: bool,
    pub(crate) files_cloned: u64,
    pub(crate) files_copied: u64,
}

impl Capture {
    /// Records the volume at `root` in an empty directory.
    pub(crate) fn record(
        root: BorrowedFd<'_>,
        baseline: &Baseline,
        directory: &Path,
        pause: Pause,
        tracker: &Tracker,
    ) -> Result<Self, Error> {
        let mut capture = Self {
            directory: directory.to_owned(),
            pause,
            // The volumes on the same disk need the other half.
            space: free_bytes(directory)? / 2,
            bytes_copied: 0,
            tracker: tracker.clone(),
            has_changes: false,
            files_cloned: 0,
            files_copied: 0,
        };
        capture.record_entries(root, baseline)?;
        Ok(capture)
    }

    fn record_entries(&mut self, root: BorrowedFd<'_>, baseline: &Baseline) -> Result<(), Error> {
        let path = self.directory.join(MANIFEST);
        let failed = |error| Error::file("write", &path, error);
        let mut manifest = BufWriter::new(File::create(&path).map_err(failed)?);
        for entry in Reader::new(root)? {
            let entry = entry?;
            self.check_time()?;
            let is_changed = !baseline.contains(&entry);
            self.has_changes |= is_changed;
            let mut copy = None;
            if is_changed && entry.kind == Kind::File {
                // Only a process outside the frozen pods can delete the file now.
                let Some(file) = entry.open()? else { continue };
                copy = Some(self.copy_file(&file, entry.stat.size)?);
            }
            let json = serde_json::to_vec(&(baseline.node(&entry)?, copy)).map_err(Error::invalid)?;
            let record = [entry.path.as_os_str().as_bytes(), b"\0", &json, b"\n"];
            manifest.write_all(&record.concat()).map_err(failed)?;
        }
        manifest.flush().map_err(failed)
    }

    /// Returns the recorded entries.
    pub(crate) fn items(&self) -> Result<Items, Error> {
        let (directory, path) = (self.directory.clone(), self.directory.join(MANIFEST));
        let manifest = File::open(&path).map_err(|error| Error::file("open", &path, error))?;
        let mut manifest = BufReader::new(manifest);
        Ok(Box::new(std::iter::from_fn(move || {
            let item = read_item(&mut manifest, &directory);
            item.map_err(|error| Error::file("read", &path, error))
                .transpose()
        })))
    }

    /// Returns the number that names the copy.
    fn copy_file(&mut self, source: &File, size: u64) -> Result<u64, Error> {
        let number = self.files_cloned + self.files_copied;
        let path = self.directory.join(number.to_string());
        let failed = |error| Error::file("write", &path, error);
        let target = File::create(&path).map_err(failed)?;
        // Any failure means that a reflink is impossible here. A plain copy reports those that matter.
        if rustix::fs::ioctl_ficlone(&target, source).is_ok() {
            self.files_cloned += 1;
            return Ok(number);
        }
        let mut offset = 0;
        while let Some(data) = tree::next_data(source, offset).map_err(failed)? {
            let length = (data.end - data.start).min(PIECE_BYTES);
            self.check_time()?;
            self.space = self.space.checked_sub(length).ok_or_else(|| Error::Capture {
                cause: "needed more than half of the node's free space".to_owned(),
                remedy: "free space on the node",
            })?;
            self.check_reserve(length)?;
            copy_range(source, &target, data.start, length).map_err(failed)?;
            offset = data.start + length;
        }
        target.set_len(size).map_err(failed)?;
        self.files_copied += 1;
        Ok(number)
    }

    /// Counts a piece that is about to be copied. The disk is measured each time, because pods and other backups write to it too.
    fn check_reserve(&mut self, length: u64) -> Result<(), Error> {
        self.bytes_copied += length;
        if self.bytes_copied <= SMALL_CAPTURE_BYTES
            || free_bytes(&self.directory)?.saturating_sub(length) >= self.pause.reserved_bytes
        {
            return Ok(());
        }
        Err(Error::Capture {
            cause: "would have made the node evict pods for lack of space".to_owned(),
            remedy: "free space on the node",
        })
    }

    fn check_time(&self) -> Result<(), Error> {
        match self.pause.started.elapsed() < self.pause.freeze_limit {
            true => self.tracker.check(),
            false => Err(Error::Capture {
                cause: format!("took more than {:?}", self.pause.freeze_limit),
                remedy: "raise the pod's annotation bulkhead.io/backup-freeze-limit",
            }),
        }
    }
}

fn free_bytes(directory: &Path) -> Result<u64, Error> {
    let disk = rustix::fs::statvfs(directory).map_err(|error| Error::file("inspect", directory, error))?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

fn copy_range(mut source: &File, mut target: &File, offset: u64, length: u64) -> io::Result<()> {
    source.seek(SeekFrom::Start(offset))?;
    target.seek(SeekFrom::Start(offset))?;
    io::copy(&mut source.take(length), &mut target).map(drop)
}

fn read_item(manifest: &mut BufReader<File>, directory: &Path) -> io::Result<Option<Item>> {
    let (mut path, mut json) = (Vec::new(), String::new());
    manifest.read_until(0, &mut path)?;
    if path.pop().is_none() {
        return Ok(None);
    }
    manifest.read_line(&mut json)?;
    let (node, copy): (Node, Option<u64>) = serde_json::from_str(&json)?;
    Ok(Some(Item {
        path: OsString::from_vec(path).into(),
        node,
        content: copy.map_or(Content::ParentSnapshot, |number| {
            Content::Copy(directory.join(number.to_string()))
        }),
    }))
}

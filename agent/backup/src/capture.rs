//! Records the state of a volume while its pods are frozen: the metadata of every entry, and a copy of each file that the repository lacks.
//!
//! The copies are reflinks where the file system supports them. Elsewhere, large files get a `Mirror` before the freeze.
//! Nothing here uses the network, so the repository cannot prolong a freeze.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use agent_transfer::tree::{self, Entry, Kind, Reader};
use rustic_core::jiff::{SignedDuration, Timestamp};
use rustic_core::repofile::Node;

use crate::budget::Budget;
use crate::create::Pause;
use crate::error::Error;
use crate::mirror::Mirror;
use crate::node;
use crate::source::{Content, Item, Items};
use crate::tracker::Tracker;

/// A change this long before a pass may still be in progress, or be followed by another with the same ctime: file systems round times
/// to a tick or a second.
const SETTLE_TIME: SignedDuration = SignedDuration::from_secs(2);
/// The bytes that are copied between two checks of the time limit.
const PIECE_BYTES: u64 = 8 << 20;
/// The size from which a changed file is copied before the freeze.
const MIRROR_BYTES_MIN: u64 = if cfg!(test) { 200_000 } else { 4 << 20 };
/// The file with one record for each entry: its path, a NUL, and a line of JSON with its node and the number of its copy.
const MANIFEST: &str = "manifest";

/// Identifies the entries that a pass has read and that have not changed since.
pub(crate) struct Baseline {
    settled_before: Timestamp,
    hasher: RandomState,
    fingerprints: HashSet<u64>,
    /// The size of the largest entry, settled or not.
    pub(crate) largest_bytes: u64,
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
            largest_bytes: 0,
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
    budget: Budget,
    /// The number and the mirror of each inode that was copied before the freeze.
    mirrors: HashMap<u64, (u64, Mirror)>,
    next_number: u64,
    /// Whether any entry differs from the baseline.
    pub(crate) has_changes: bool,
    pub(crate) files_cloned: u64,
    pub(crate) files_copied: u64,
    pub(crate) files_compared: u64,
}

impl Capture {
    /// `directory` is empty, and `reserved_bytes` must stay free on its disk.
    pub(crate) fn new(directory: &Path, reserved_bytes: u64, tracker: &Tracker) -> Result<Self, Error> {
        Ok(Self {
            directory: directory.to_owned(),
            budget: Budget::new(directory, reserved_bytes, tracker)?,
            mirrors: HashMap::new(),
            next_number: 0,
            has_changes: false,
            files_cloned: 0,
            files_copied: 0,
            files_compared: 0,
        })
    }

    /// Copies the large changed files while the pods run.
    pub(crate) fn prepare(&mut self, root: BorrowedFd<'_>, baseline: &Baseline) -> Result<(), Error> {
        if baseline.largest_bytes < MIRROR_BYTES_MIN {
            return Ok(());
        }
        let mut result = self.update_mirrors(root, baseline);
        if result.is_ok() && !self.mirrors.is_empty() {
            // The second round is shorter, so it leaves fewer changes for the freeze.
            result = self.update_mirrors(root, baseline);
        }
        let Err(Error::Capture { .. }) = result else {
            return result;
        };
        // The files of the freeze may still fit, for example after a pre hook has truncated a log.
        self.budget.release_all();
        self.mirrors
            .drain()
            .try_for_each(|(_, (_, mirror))| remove_copy(&mirror.path))
    }

    fn update_mirrors(&mut self, root: BorrowedFd<'_>, baseline: &Baseline) -> Result<(), Error> {
        for entry in Reader::new(root)? {
            let entry = entry?;
            self.budget.check_time()?;
            if entry.kind != Kind::File || entry.stat.size < MIRROR_BYTES_MIN || baseline.contains(&entry) {
                continue;
            }
            let Some(source) = entry.open()? else { continue };
            let (number, mut mirror) = match self.mirrors.remove(&entry.stat.inode) {
                Some(existing) => existing,
                None => {
                    let (number, path, target) = self.create_copy()?;
                    if reflink(&source, &target).is_ok() {
                        return remove_copy(&path); // reflinks need no preparation
                    }
                    // A failed reflink may have cloned a part.
                    target
                        .set_len(0)
                        .map_err(|error| Error::file("write", &path, error))?;
                    (number, Mirror::new(path))
                }
            };
            let updated = mirror.update(&source, entry.stat.size, &self.budget);
            self.mirrors.insert(entry.stat.inode, (number, mirror));
            updated?;
        }
        Ok(())
    }

    /// Records the volume at `root`, whose pods are frozen.
    pub(crate) fn record(
        &mut self,
        root: BorrowedFd<'_>,
        baseline: &Baseline,
        pause: Pause,
    ) -> Result<(), Error> {
        self.budget.pause = Some(pause);
        let path = self.directory.join(MANIFEST);
        let failed = |error| Error::file("write", &path, error);
        let mut manifest = BufWriter::new(File::create(&path).map_err(failed)?);
        for entry in Reader::new(root)? {
            let entry = entry?;
            self.budget.check_time()?;
            let is_changed = !baseline.contains(&entry);
            self.has_changes |= is_changed;
            let mut copy = None;
            if is_changed && entry.kind == Kind::File {
                // Only a process outside the frozen pods can delete the file now.
                let Some(file) = entry.open()? else { continue };
                copy = Some(match self.mirrors.remove(&entry.stat.inode) {
                    Some((number, mut mirror)) => {
                        mirror.update(&file, entry.stat.size, &self.budget)?;
                        self.files_compared += 1;
                        number
                    }
                    None => self.copy_file(&file, entry.stat.size)?,
                });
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
        let (number, path, target) = self.create_copy()?;
        let failed = |error| Error::file("write", &path, error);
        // Any failure means that a reflink is impossible here. A plain copy reports those that matter.
        if reflink(source, &target).is_ok() {
            self.files_cloned += 1;
            return Ok(number);
        }
        let mut offset = 0;
        while let Some(data) = tree::next_data(source, offset).map_err(failed)? {
            let length = (data.end - data.start).min(PIECE_BYTES);
            self.budget.check_time()?;
            self.budget.allocate(length)?;
            copy_range(source, &target, data.start, length).map_err(failed)?;
            offset = data.start + length;
        }
        target.set_len(size).map_err(failed)?;
        self.files_copied += 1;
        Ok(number)
    }

    /// Creates an empty file, whose name is a new number.
    fn create_copy(&mut self) -> Result<(u64, PathBuf, File), Error> {
        let number = self.next_number;
        self.next_number += 1;
        let path = self.directory.join(number.to_string());
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)
            .map_err(|error| Error::file("write", &path, error))?;
        Ok((number, path, file))
    }
}

fn reflink(source: &File, target: &File) -> io::Result<()> {
    match rustix::fs::ioctl_ficlone(target, source) {
        Err(rustix::io::Errno::XDEV) => reflink_across_mounts(source, target),
        result => Ok(result?),
    }
}

/// Before Linux 5.18, FICLONE fails between two mounts of one file system, such as the worker's. copy_file_range(2) creates reflinks
/// there, but silently copies the data if the file system has none. Cloning the empty target onto itself detects that case.
pub(crate) fn reflink_across_mounts(source: &File, target: &File) -> io::Result<()> {
    let status = source.metadata()?;
    if status.dev() != target.metadata()?.dev() {
        return Err(io::ErrorKind::CrossesDevices.into());
    }
    rustix::fs::ioctl_ficlone(target, target)?;
    copy_range(source, target, 0, status.len())
}

fn remove_copy(path: &Path) -> Result<(), Error> {
    fs::remove_file(path).map_err(|error| Error::file("remove", path, error))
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

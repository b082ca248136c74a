//! Finds the regular files of a walk that share an inode.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use crate::tree::{Entry, Kind, Time, TreeError, check_limit};

/// The memory for the first paths of files with several links. It holds about two million of them.
const BYTES_MAX: usize = 256 << 20;
/// The memory that a file takes in addition to its path.
const OVERHEAD_BYTES: usize = 80;

#[derive(Default)]
pub(super) struct HardLinks {
    /// The key includes the birth time, because an inode number can be reused during the walk.
    first_paths: HashMap<(u64, u64, Time), PathBuf>,
    bytes: usize,
}

impl HardLinks {
    /// Returns the path under which the entry's inode was added.
    pub(super) fn first_path(&self, entry: &Entry) -> Option<&Path> {
        self.first_paths.get(&key(entry)?).map(PathBuf::as_path)
    }

    /// Remembers an entry that is part of the copy.
    pub(super) fn add(&mut self, entry: &Entry) -> Result<(), TreeError> {
        if let Some(key) = key(entry).filter(|key| !self.first_paths.contains_key(key)) {
            self.bytes += entry.path.as_os_str().len() + OVERHEAD_BYTES;
            check_limit(&entry.path, self.bytes, BYTES_MAX, "bytes of hard links' paths")?;
            self.first_paths.insert(key, entry.path.clone());
        }
        Ok(())
    }
}

fn key(entry: &Entry) -> Option<(u64, u64, Time)> {
    let stat = &entry.stat;
    (entry.kind == Kind::File && stat.links > 1).then_some((stat.device, stat.inode, stat.btime))
}

//! Read access to the statistics and limits of a cgroup. Kernels differ in their files, and a cgroup can be removed at any time, so a
//! missing file reads as empty.

use std::cell::OnceCell;
use std::path::Path;

use super::{Cgroup, CgroupError, Layout, read_if_supported};

/// v1 writes "no limit" as the largest multiple of the page size. This is the lowest such value, for 64 KiB pages.
const V1_UNLIMITED: u64 = 0x7fff_ffff_ffff_0000;

/// The files of one cgroup.
pub struct Files<'a> {
    /// Determines the names and formats of the files. A hybrid layout has its controllers in v1.
    pub layout: &'a Layout,
    /// The cgroup's path below the root of each hierarchy.
    pub path: &'a Path,
    /// Receives the error of each unreadable file, which then reads as empty.
    pub on_error: &'a dyn Fn(CgroupError),
}

impl Cgroup {
    /// Returns the result of `parse`, or the error of the first unreadable file.
    pub fn read<T>(&self, parse: impl FnOnce(&Files<'_>) -> T) -> Result<T, CgroupError> {
        let first_error = OnceCell::new();
        let value = parse(&Files {
            layout: &self.layout,
            path: &self.path,
            on_error: &|error| drop(first_error.set(error)),
        });
        first_error.into_inner().map_or(Ok(value), Err)
    }
}

impl Files<'_> {
    /// Returns the content of a controller's file.
    pub fn text(&self, controller: &str, file: &str) -> String {
        let Some(mount) = self.layout.controller(controller) else {
            return String::new();
        };
        let directory = mount.join(self.path.strip_prefix("/").unwrap_or(self.path));
        let text = read_if_supported(&directory.join(file));
        text.map_err(self.on_error).unwrap_or_default()
    }

    /// Reads a file that contains one number. Returns `None` for `max`, -1, the v1 "no limit" value and a missing file.
    pub fn number(&self, controller: &str, file: &str) -> Option<u64> {
        let number = self.text(controller, file).trim().parse().ok();
        number.filter(|number| *number < V1_UNLIMITED)
    }

    /// Selects the name that a file or a key has in this cgroup version.
    pub(super) fn name(&self, v1: &'static str, v2: &'static str) -> &'static str {
        if self.layout.is_v2() { v2 } else { v1 }
    }
}

/// Returns the number in the line `KEY NUMBER`, or 0.
pub fn keyed(text: &str, key: &str) -> u64 {
    let mut lines = text.lines();
    let found = lines.find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse().ok());
    found.unwrap_or(0)
}

/// Returns the number in a line's word `KEY=NUMBER`.
pub(super) fn nested_key(line: &str, key: &str) -> Option<u64> {
    let mut words = line.split(' ');
    words.find_map(|word| word.strip_prefix(key)?.strip_prefix('=')?.parse().ok())
}

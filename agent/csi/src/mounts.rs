//! The mounts in the kubelet directory. Reading the mount table never waits for a file system's server.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use nix::mount::{MsFlags, mount};

use crate::error::{CsiError, file_error};
use crate::layout::create_directories;

/// Makes the kubelet directory a shared mount, unless it is on one. The mounts of a driver's container then propagate to the node.
pub fn make_shared(root: &Path) -> Result<(), CsiError> {
    /// Two concurrent callers would stack two mounts, and hide the first caller's peer group.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let table = MountTable::read(root)?;
    let containing = table.containing(Path::new(""));
    if containing.is_some_and(|mount| mount.is_shared) {
        return Ok(());
    }
    let change = |flags| {
        mount(
            Some(root),
            root,
            None::<&str>,
            flags | MsFlags::MS_REC,
            None::<&str>,
        )
    };
    if containing.is_none_or(|mount| mount.point != table.root) {
        change(MsFlags::MS_BIND).map_err(file_error("bind-mount", root))?;
    }
    change(MsFlags::MS_SHARED).map_err(file_error("share the mount", root))
}

/// A snapshot of the mount table. Its methods take paths relative to the kubelet directory.
pub(crate) struct MountTable {
    /// The kubelet directory, without symbolic links.
    root: PathBuf,
    mounts: Vec<Mount>,
}

pub(crate) struct Mount {
    point: PathBuf,
    is_shared: bool,
    pub(crate) is_read_only: bool,
    /// The file system stores an SELinux label for each file.
    pub(crate) has_labels: bool,
}

impl MountTable {
    pub(crate) fn read(root: &Path) -> Result<Self, CsiError> {
        create_directories(root)?;
        let file = Path::new("/proc/thread-self/mountinfo");
        let bytes = fs::read(file).map_err(file_error("read", file))?;
        Ok(Self {
            root: fs::canonicalize(root).map_err(file_error("resolve", root))?,
            mounts: String::from_utf8_lossy(&bytes)
                .lines()
                .filter_map(parse_line)
                .collect(),
        })
    }

    /// Whether something is mounted at or below a path.
    pub(crate) fn has_mount_within(&self, path: &Path) -> bool {
        let path = self.root.join(path);
        self.mounts.iter().any(|mount| mount.point.starts_with(&path))
    }

    /// Returns the mount that provides a path.
    pub(crate) fn containing(&self, path: &Path) -> Option<&Mount> {
        let path = self.root.join(path);
        let ancestors = self.mounts.iter().filter(|mount| path.starts_with(&mount.point));
        ancestors.max_by_key(|mount| mount.point.as_os_str().len())
    }
}

/// Parses a line of proc_pid_mountinfo(5).
fn parse_line(line: &str) -> Option<Mount> {
    let (mount, file_system) = line.split_once(" - ")?;
    let mut fields = mount.split(' ').skip(4);
    let point = unescape(fields.next()?);
    let options = Vec::from_iter(
        fields
            .next()?
            .split(',')
            .chain(file_system.split(' ').nth(2)?.split(',')),
    );
    Some(Mount {
        point,
        is_shared: fields.any(|field| field.starts_with("shared:")),
        is_read_only: options.contains(&"ro"),
        has_labels: options.contains(&"seclabel")
            && !options.iter().any(|option| option.starts_with("context=")),
    })
}

/// Decodes octal escapes. The kernel also escapes the backslash, so each one starts an escape.
fn unescape(field: &str) -> PathBuf {
    let mut parts = field.split('\\');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        bytes.extend(u8::from_str_radix(digits, 8));
        bytes.extend(rest.bytes());
    }
    OsString::from_vec(bytes).into()
}

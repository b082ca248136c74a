//! Tracks the directories of a layer during unpacking. An explicit directory has its own archive entry; an implicit one does not.
//!
//! An implicit directory inherits its metadata from the lower layers, so a layer that contains only `tmp/x` does not change
//! `/tmp`. See the OCI image specification 1.1, layer.md, "Applying Changesets": the archive is extracted over the existing tree.
//! containerd copies the same metadata (`archive/tar.go`, `mkparent`).

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid, XattrFlags, fchmod,
    fchown, fgetxattr, flistxattr, fsetxattr, fstat, futimens, mkdirat, openat, openat2, readlinkat, statat,
    unlinkat,
};
use rustix::io::Errno;

use super::lower_layers::{DIRECTORY_FLAGS, LowerLayers, is_opaque, mark_opaque, normalize_path};
use super::unpack::UnpackError;

/// Maximum number of entries in a layer. The largest public images have about 300,000.
const ENTRIES_MAX: u64 = 2_000_000;
/// Maximum directory depth. Removing a layer holds one open descriptor for each level.
pub(super) const DEPTH_MAX: usize = 256;
/// Maximum length of a directory path in a layer. Other code opens it by path, and PATH_MAX (4096) must also cover the store's
/// prefix.
const PATH_BYTES_MAX: usize = 3072;
/// Maximum total size of the directory paths, which stay in memory until their timestamps are set. The largest public images need
/// about 30 MB.
const DIRECTORIES_BYTES_MAX: usize = 128 << 20;
/// Maximum number of symlinks to implicit directories in the path of an entry (path_resolution(7) has the same limit).
const LINKS_MAX: usize = 40;
/// Maximum size of an extended attribute's value, and of a file's list of attribute names (xattr(7), "Filesystem differences").
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

pub(super) struct DirectoryTracker<'a> {
    root: BorrowedFd<'a>,
    /// The path of `root`.
    root_path: PathBuf,
    lower_layers: &'a LowerLayers,
    /// The number of archive entries plus implicit directories.
    entries: u64,
    /// Explicit directories and their timestamps. The timestamps are set last, because creating a child changes them.
    timestamps: Vec<(PathBuf, Timespec)>,
    /// Implicit directories by inode. Their metadata is also set last, when all whiteouts are known.
    implicit: BTreeMap<u64, PathBuf>,
    bytes: usize,
}

impl<'a> DirectoryTracker<'a> {
    pub(super) fn new(root: BorrowedFd<'a>, below: &'a LowerLayers) -> io::Result<Self> {
        Ok(Self {
            root,
            root_path: fd_path(root)?,
            lower_layers: below,
            entries: 0,
            timestamps: Vec::new(),
            implicit: BTreeMap::new(),
            bytes: 0,
        })
    }

    /// Counts a new entry and enforces the entry limit.
    pub(super) fn count_entry(&mut self) -> Result<(), UnpackError> {
        self.entries += 1;
        if self.entries > ENTRIES_MAX {
            return Err(UnpackError::TooLarge {
                reason: format!("more than {ENTRIES_MAX} entries"),
            });
        }
        Ok(())
    }

    /// Records an explicit directory, so that `finish` sets its timestamps.
    pub(super) fn record_explicit(
        &mut self,
        directory: BorrowedFd,
        path: PathBuf,
        time: Timespec,
    ) -> Result<(), UnpackError> {
        self.stop_inheriting(directory)
            .map_err(|source| write_error(&path, source))?;
        self.count_path_bytes(&path)?;
        self.timestamps.push((path, time));
        Ok(())
    }

    fn count_path_bytes(&mut self, path: &Path) -> Result<(), UnpackError> {
        self.bytes += path.as_os_str().len() + size_of::<(PathBuf, Timespec)>();
        if self.bytes > DIRECTORIES_BYTES_MAX {
            return Err(UnpackError::TooLarge {
                reason: format!("more than {DIRECTORIES_BYTES_MAX} bytes of directory names"),
            });
        }
        Ok(())
    }

    /// Stops a directory from inheriting metadata, because it has its own entry or the lower directory was deleted.
    pub(super) fn stop_inheriting(&mut self, directory: BorrowedFd) -> Result<(), Errno> {
        if !self.implicit.is_empty() {
            self.implicit.remove(&fstat(directory)?.st_ino);
        }
        Ok(())
    }

    /// Creates a directory. If it replaces a whiteout or a file, it is marked opaque.
    pub(super) fn create(
        &self,
        parent: BorrowedFd,
        name: &OsStr,
        replaces: bool,
        display_path: &Path,
    ) -> Result<OwnedFd, UnpackError> {
        self.real_path(parent, name, display_path)?;
        let make = || {
            mkdirat(parent, name, Mode::from_raw_mode(0o755))?;
            let directory = openat(parent, name, DIRECTORY_FLAGS, Mode::empty())?;
            // mkdir(2) applies the umask.
            fchmod(&directory, Mode::from_raw_mode(0o755))?;
            if replaces {
                mark_opaque(&directory)?;
            }
            Ok(directory)
        };
        make().map_err(|source| write_error(display_path, source))
    }

    /// Opens the parent directory of an entry and creates any missing ancestors.
    pub(super) fn open_parent(&mut self, path: &Path, display_path: &Path) -> Result<OwnedFd, UnpackError> {
        let mut path = path.to_owned();
        'links: for _ in 0..LINKS_MAX {
            match open_directory(self.root, &path) {
                Err(Errno::NOENT | Errno::NOTDIR) => {}
                other => return other.map_err(|source| write_error(display_path, source)),
            }
            let mut so_far = PathBuf::new();
            let mut parent =
                open_directory(self.root, &so_far).map_err(|source| write_error(display_path, source))?;
            let mut parts = path.components();
            while let Some(part) = parts.next() {
                so_far.push(part);
                parent = match open_directory(self.root, &so_far) {
                    Err(Errno::NOENT | Errno::NOTDIR) => {
                        let name = part.as_os_str();
                        // The symlink's target may exist only in a lower layer. Follow it, as extracting over the lower layers
                        // would.
                        if let Ok(target) = readlinkat(&parent, name, Vec::<u8>::new()) {
                            so_far.pop();
                            so_far.push(OsStr::from_bytes(target.as_bytes()));
                            path = normalize_path(&so_far.join(parts.as_path()));
                            continue 'links;
                        }
                        self.create_implicit(parent.as_fd(), name, display_path)?
                    }
                    other => other.map_err(|source| write_error(display_path, source))?,
                };
            }
            return Ok(parent);
        }
        Err(write_error(display_path, Errno::LOOP))
    }

    /// Creates an implicit directory. The archive may still contain its entry later.
    fn create_implicit(
        &mut self,
        parent: BorrowedFd,
        name: &OsStr,
        display_path: &Path,
    ) -> Result<OwnedFd, UnpackError> {
        self.count_entry()?;
        let removed = match statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) if FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice => {
                unlinkat(parent, name, AtFlags::empty())
                    .map_err(|source| write_error(display_path, source))?;
                true
            }
            Ok(_) => return Err(write_error(display_path, Errno::NOTDIR)),
            Err(Errno::NOENT) => false,
            Err(source) => return Err(write_error(display_path, source)),
        };
        let directory = self.create(parent, name, removed, display_path)?;
        if !removed {
            let path = self.real_path(parent, name, display_path)?;
            self.count_path_bytes(&path)?;
            let stat = fstat(&directory).map_err(|source| write_error(display_path, source))?;
            self.implicit.insert(stat.st_ino, path);
        }
        Ok(directory)
    }

    /// Returns a directory's path relative to the root, with symlinks resolved. Fails if the path is too deep or too long.
    fn real_path(
        &self,
        parent: BorrowedFd,
        name: &OsStr,
        display_path: &Path,
    ) -> Result<PathBuf, UnpackError> {
        let refused = |reason: String| UnpackError::Refused {
            path: display_path.to_owned(),
            reason,
        };
        let too_long = || {
            refused(format!(
                "its directory's path is longer than {PATH_BYTES_MAX} bytes"
            ))
        };
        let parent = match fd_path(parent) {
            // readlink(2) on `/proc/self/fd/N` fails with ENAMETOOLONG if the path is longer than a page.
            Err(error) if error.raw_os_error() == Some(Errno::NAMETOOLONG.raw_os_error()) => {
                return Err(too_long());
            }
            parent => parent.map_err(|source| UnpackError::Write {
                path: display_path.to_owned(),
                source,
            })?,
        };
        let below = parent.strip_prefix(&self.root_path).unwrap_or(&parent);
        if below.components().count() >= DEPTH_MAX {
            return Err(refused(format!("deeper than {DEPTH_MAX} directories")));
        }
        if below.as_os_str().len() + name.len() > PATH_BYTES_MAX {
            return Err(too_long());
        }
        Ok(below.join(name))
    }

    /// Sets the final metadata of all directories. Returns true if any are implicit; the layer is then valid only on these lower
    /// layers.
    pub(super) fn finish(&self) -> Result<bool, UnpackError> {
        for (path, time) in self.timestamps.iter().rev() {
            let set = |directory: OwnedFd| futimens(&directory, &timestamps(*time));
            match open_directory(self.root, path).and_then(set) {
                // The errors mean that a later archive entry has replaced the directory.
                Ok(()) | Err(Errno::NOENT | Errno::NOTDIR) => {}
                Err(source) => return Err(write_error(path, source)),
            }
        }
        for (inode, path) in &self.implicit {
            self.inherit_metadata(*inode, path)
                .map_err(|source| write_error(path, source))?;
        }
        Ok(!self.implicit.is_empty())
    }

    fn inherit_metadata(&self, inode: u64, path: &Path) -> Result<(), Errno> {
        let mut directory = open_directory(self.root, Path::new("."))?;
        for part in path.components() {
            // The lower directory was deleted, so this one is new and inherits nothing.
            if is_opaque(&directory)? {
                return Ok(());
            }
            directory = match openat(&directory, part.as_os_str(), DIRECTORY_FLAGS, Mode::empty()) {
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(()), // a later entry replaced it
                other => other?,
            };
        }
        if fstat(&directory)?.st_ino != inode {
            return Ok(());
        }
        match self.lower_layers.find(path)? {
            Some(found) if found.kind == FileType::Directory => copy_metadata(
                openat(&found.parent, &found.name, DIRECTORY_FLAGS, Mode::empty())?,
                directory,
            ),
            _ => Ok(()),
        }
    }
}

/// Copies the owner, mode, extended attributes and timestamps of a directory.
fn copy_metadata(from: OwnedFd, to: OwnedFd) -> Result<(), Errno> {
    let stat = fstat(&from)?;
    fchown(
        &to,
        Some(Uid::from_raw(stat.st_uid)),
        Some(Gid::from_raw(stat.st_gid)),
    )?;
    fchmod(&to, Mode::from_raw_mode(stat.st_mode & 0o7777))?;
    let (mut names, mut value) = (vec![0; ATTRIBUTE_BYTES_MAX], vec![0; ATTRIBUTE_BYTES_MAX]);
    let length = flistxattr(&from, &mut names[..])?;
    let names = names.get(..length).unwrap_or_default();
    for name in names.split(|byte| *byte == 0).map(OsStr::from_bytes) {
        if is_allowed_xattr(name.as_bytes()) {
            let length = fgetxattr(&from, name, &mut value[..])?;
            let value = value.get(..length).unwrap_or_default();
            fsetxattr(&to, name, value, XattrFlags::empty())?;
        }
    }
    let time = |seconds: i64, nanoseconds: i64| Timespec {
        tv_sec: seconds,
        tv_nsec: nanoseconds,
    };
    let times = Timestamps {
        last_access: time(stat.st_atime, stat.st_atime_nsec as i64), // nanoseconds always fit an i64
        last_modification: time(stat.st_mtime, stat.st_mtime_nsec as i64),
    };
    futimens(&to, &times)
}

/// Whether an extended attribute is allowed in a layer: only file capabilities and `user.*` are.
pub(super) fn is_allowed_xattr(attribute: &[u8]) -> bool {
    attribute == b"security.capability" || attribute.starts_with(b"user.")
}

/// Returns the path of an open directory.
fn fd_path(directory: BorrowedFd) -> io::Result<PathBuf> {
    std::fs::read_link(format!("/proc/self/fd/{}", directory.as_raw_fd()))
}

/// Opens a directory inside the root. Symlinks resolve as they would in the container and cannot escape the root.
pub(super) fn open_directory(root: BorrowedFd, path: &Path) -> Result<OwnedFd, Errno> {
    let path = if path.as_os_str().is_empty() {
        Path::new(".")
    } else {
        path
    };
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    openat2(
        root,
        path,
        flags,
        Mode::empty(),
        ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS,
    )
}

pub(super) fn timestamps(time: Timespec) -> Timestamps {
    Timestamps {
        last_access: time,
        last_modification: time,
    }
}

fn write_error(path: &Path, source: Errno) -> UnpackError {
    UnpackError::Write {
        path: path.to_owned(),
        source: source.into(),
    }
}

//! Unpacks one image layer into a directory. The archive is untrusted input.
//!
//! No operation uses a full path. openat2(2) opens each entry's parent with RESOLVE_IN_ROOT and without magic links. The entry is
//! then created by its final component, never through a symlink. Owners, modes and timestamps are set on descriptors. Whiteouts
//! are converted to the overlayfs format (kernel, overlayfs.rst, "whiteouts and opaque directories"). Device nodes are skipped,
//! because a container has its own /dev.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, ResolveFlags, XattrFlags, chmodat, chownat, fchmod, fchown, fsetxattr,
    futimens, linkat, mknodat, openat, openat2, statat, symlinkat, unlinkat, utimensat,
};
use rustix::io::Errno;
use tar::EntryType;

use super::archive::{self, Entry};
use super::bounded::LimitExceeded;
use super::directories::{DEPTH_MAX, DirectoryTracker, is_allowed_xattr, open_directory, timestamps};
use super::entry::{Attributes, escape_for_display, link_target, parse_attributes, sanitize_path};
use super::lower_layers::{DIRECTORY_FLAGS, LowerLayers, create_whiteout, mark_opaque};

/// Size limit of an unpacked layer.
const BYTES_MAX: u64 = 64 << 30;
/// Maximum compression ratio beyond the first gigabyte. gzip cannot exceed 1,032.
const RATIO_MAX: u64 = 1_100;
const RATIO_FREE_BYTES: u64 = 1 << 30;
/// The size of the buffer for copying file content.
const COPY_BYTES: usize = 128 << 10;

/// The content of a hole, for detecting chunks that need not be written.
static ZEROS: [u8; COPY_BYTES] = [0; COPY_BYTES];

/// Unpacking a layer failed.
#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    /// The archive is not readable.
    #[error("the archive is damaged")]
    Archive {
        /// Cause.
        source: io::Error,
    },
    /// The archive contains a forbidden entry.
    #[error("entry `{}` is refused: {reason}", .path.display())]
    Refused {
        /// The entry's name in the archive.
        path: PathBuf,
        /// The reason for the rejection.
        reason: String,
    },
    /// The archive exceeds a limit.
    #[error("the layer is refused: {reason}")]
    TooLarge {
        /// The exceeded limit.
        reason: String,
    },
    /// Writing an entry failed.
    #[error("failed to write `{}`", .path.display())]
    Write {
        /// The entry's name.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
}

impl UnpackError {
    /// Classifies an error from reading the archive.
    pub(super) fn archive(source: io::Error) -> Self {
        match LimitExceeded::find_in(&source) {
            Some(reason) => Self::TooLarge {
                reason: reason.to_owned(),
            },
            None => Self::Archive { source },
        }
    }
}

/// A summary of an unpacked layer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct UnpackSummary {
    /// Bytes of file content.
    pub bytes: u64,
    /// The number of skipped device nodes.
    pub skipped_devices: u64,
    /// The largest user or group ID that owns a file.
    pub id_max: u32,
    /// Whether the result depends on the lower layers, and is therefore valid only on top of them.
    pub depends_on_lower_layers: bool,
}

/// Unpacks a layer's uncompressed tar stream into the empty directory `root`, on top of the layers `below`. `compressed_bytes` is
/// the size of the blob, which determines the limit on the unpacked size. After an error, the caller must remove the partial
/// content.
pub(super) fn unpack(
    root: BorrowedFd,
    below: &LowerLayers,
    layer: impl Read,
    compressed_bytes: u64,
) -> Result<UnpackSummary, UnpackError> {
    let directories = DirectoryTracker::new(root, below).map_err(|source| UnpackError::Write {
        path: PathBuf::from("/"),
        source,
    })?;
    let mut target = Unpacker {
        root,
        lower_layers: below,
        summary: UnpackSummary::default(),
        directories,
        buffer: vec![0; COPY_BYTES],
    };
    let limit = unpacked_bytes_max(compressed_bytes);
    let mut bytes = 0u64;
    archive::walk(layer, UnpackError::archive, |entry| {
        // Count every entry: skipped content must still be read, and the holes of a sparse file also take time.
        bytes = bytes.saturating_add(entry.size);
        if bytes > limit {
            return Err(UnpackError::TooLarge {
                reason: format!("it expands from {compressed_bytes} bytes to at least {bytes} bytes"),
            });
        }
        target.directories.count_entry()?;
        target.unpack_entry(entry)?;
        Ok(ControlFlow::Continue(()))
    })?;
    target.summary.depends_on_lower_layers |= target.directories.finish()?;
    Ok(target.summary)
}

/// Returns the limit on the unpacked size for a compressed size.
pub(super) fn unpacked_bytes_max(compressed_bytes: u64) -> u64 {
    compressed_bytes
        .saturating_mul(RATIO_MAX)
        .saturating_add(RATIO_FREE_BYTES)
        .min(BYTES_MAX)
}

struct Unpacker<'a> {
    root: BorrowedFd<'a>,
    lower_layers: &'a LowerLayers,
    summary: UnpackSummary,
    directories: DirectoryTracker<'a>,
    buffer: Vec<u8>,
}

impl Unpacker<'_> {
    fn unpack_entry(&mut self, entry: &mut Entry<impl Read>) -> Result<(), UnpackError> {
        let display_path = escape_for_display(entry.path());
        let kind = entry.kind();
        let path = sanitize_path(entry.path(), &display_path)?;
        let attributes = parse_attributes(entry, &display_path)?;
        self.summary.id_max = self.summary.id_max.max(attributes.id_max());
        let failed = |source: Errno| UnpackError::Write {
            path: display_path.clone(),
            source: source.into(),
        };
        let Some(name) = path.file_name().map(OsStr::to_owned) else {
            // containerd ignores the root's entry (pkg/archive/tar.go, `applyNaive`). An archive of a temporary directory has mode
            // 0700 there, which would lock out non-root users.
            return Ok(());
        };
        let parent = self
            .directories
            .open_parent(path.parent().unwrap_or(Path::new("")), &display_path)?;
        if let Some(hidden) = name.as_bytes().strip_prefix(b".wh.") {
            return self.apply_whiteout(parent.as_fd(), hidden, &display_path);
        }
        let existing = file_type_at(parent.as_fd(), &name).map_err(failed)?;
        let keeps = existing == Some(FileType::Directory) && kind == EntryType::Directory;
        if existing.is_some() && !keeps {
            remove(parent.as_fd(), &name, 0).map_err(failed)?;
        }
        match kind {
            EntryType::Directory => {
                let directory = if keeps {
                    openat(&parent, &name, DIRECTORY_FLAGS, Mode::empty()).map_err(failed)?
                } else {
                    self.directories
                        .create(parent.as_fd(), &name, existing.is_some(), &display_path)?
                };
                set_owner_and_mode(directory.as_fd(), attributes).map_err(failed)?;
                self.set_xattrs(entry, directory.as_fd(), &display_path)?;
                self.directories
                    .record_explicit(directory.as_fd(), path, attributes.time)?;
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                self.create_file(entry, parent.as_fd(), &name, attributes, &display_path)?;
            }
            EntryType::Symlink => {
                let link = link_target(entry, &display_path)?;
                symlinkat(&link, &parent, &name).map_err(failed)?;
                set_owner(parent.as_fd(), &name, attributes).map_err(failed)?;
                let flags = AtFlags::SYMLINK_NOFOLLOW;
                utimensat(&parent, &name, &timestamps(attributes.time), flags).map_err(failed)?;
            }
            EntryType::Link => self.create_hard_link(entry, parent.as_fd(), &name, &display_path)?,
            EntryType::Fifo => {
                mknodat(&parent, &name, FileType::Fifo, attributes.mode, 0).map_err(failed)?;
                set_owner(parent.as_fd(), &name, attributes).map_err(failed)?;
                // mknod(2) applies the umask. The name cannot be a link: only this thread writes to the layer.
                chmodat(&parent, &name, attributes.mode, AtFlags::empty()).map_err(failed)?;
            }
            EntryType::Char | EntryType::Block => {
                self.summary.skipped_devices += 1;
                // The skipped device node still hides any earlier file at this path.
                self.summary.depends_on_lower_layers = true;
                if existing.is_some() || self.lower_layers.find(&path).map_err(failed)?.is_some() {
                    create_whiteout(parent.as_fd(), &name).map_err(failed)?;
                }
            }
            other => {
                let reason = format!("its type {:?} is not supported", char::from(other.as_byte()));
                return Err(UnpackError::Refused {
                    path: display_path,
                    reason,
                });
            }
        }
        Ok(())
    }

    /// Creates a hard link. The target may be in this layer or in a lower one, where most tools would fail (OCI image
    /// specification 1.1, layer.md, "Hardlinks": "may fail"). The same layer may also delete the target, which is how a layer
    /// moves a file.
    fn create_hard_link(
        &mut self,
        entry: &Entry<impl Read>,
        parent: BorrowedFd,
        name: &OsStr,
        display_path: &Path,
    ) -> Result<(), UnpackError> {
        let link = sanitize_path(Path::new(&link_target(entry, display_path)?), display_path)?;
        let refused = |reason: String| UnpackError::Refused {
            path: display_path.to_owned(),
            reason,
        };
        let Some(file) = link.file_name() else {
            return Err(refused("a hard link to the root".to_owned()));
        };
        let failed = |error: Errno| refused(format!("a hard link to {}: {error}", link.display()));
        // No AT_SYMLINK_FOLLOW: a hard link to a symlink refers to the symlink itself.
        match open_directory(self.root, link.parent().unwrap_or(Path::new(""))) {
            Ok(source) => match file_type_at(source.as_fd(), file).map_err(failed)? {
                None | Some(FileType::CharacterDevice) => {}
                Some(_) => return linkat(&source, file, parent, name, AtFlags::empty()).map_err(failed),
            },
            Err(Errno::NOENT | Errno::NOTDIR) => {}
            Err(error) => return Err(failed(error)),
        }
        let found = self.lower_layers.find(&link).map_err(failed)?;
        let found = found.ok_or_else(|| failed(Errno::NOENT))?;
        self.summary.depends_on_lower_layers = true;
        linkat(&found.parent, &found.name, parent, name, AtFlags::empty()).map_err(failed)
    }

    fn create_file(
        &mut self,
        entry: &mut Entry<impl Read>,
        parent: BorrowedFd,
        name: &OsStr,
        attributes: Attributes,
        display_path: &Path,
    ) -> Result<(), UnpackError> {
        let failed = |source: Errno| UnpackError::Write {
            path: display_path.to_owned(),
            source: source.into(),
        };
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut file = File::from(openat(parent, name, flags, Mode::from_raw_mode(0o600)).map_err(failed)?);
        let (mut hole, mut size) = (false, 0);
        loop {
            let count = entry.read(&mut self.buffer).map_err(UnpackError::archive)?;
            let Some(chunk) = self.buffer.get(..count).filter(|chunk| !chunk.is_empty()) else {
                break;
            };
            // Write zeros as holes, so that a small archive cannot fill the disk with them.
            hole = ZEROS.starts_with(chunk);
            let written = if hole {
                io::Seek::seek_relative(&mut file, chunk.len() as i64)
            } else {
                io::Write::write_all(&mut file, chunk)
            };
            written.map_err(|source| UnpackError::Write {
                path: display_path.to_owned(),
                source,
            })?;
            self.summary.bytes += chunk.len() as u64;
            size += chunk.len() as u64;
        }
        if hole {
            rustix::fs::ftruncate(&file, size).map_err(failed)?;
        }
        // Set the owner before the mode and extended attributes, because chown(2) clears setuid bits and file capabilities.
        set_owner_and_mode(file.as_fd(), attributes).map_err(failed)?;
        self.set_xattrs(entry, file.as_fd(), display_path)?;
        futimens(&file, &timestamps(attributes.time)).map_err(failed)
    }

    /// Sets capabilities and `user.*` attributes. The rest is ignored: `trusted.overlay.*` would control overlayfs and `security.*` the
    /// host's security modules. containerd ignores `trusted.*` and unsupported attributes too (pkg/archive, `setxattr`).
    fn set_xattrs(
        &self,
        entry: &mut Entry<impl Read>,
        file: BorrowedFd,
        display_path: &Path,
    ) -> Result<(), UnpackError> {
        for record in entry.records() {
            let (key, value) = record.map_err(UnpackError::archive)?;
            let Some(name) = key
                .strip_prefix(b"SCHILY.xattr.")
                .filter(|name| is_allowed_xattr(name))
            else {
                continue;
            };
            match fsetxattr(file, OsStr::from_bytes(name), value, XattrFlags::empty()) {
                Ok(()) | Err(Errno::OPNOTSUPP) => {}
                Err(source) => {
                    let (path, source) = (display_path.to_owned(), source.into());
                    return Err(UnpackError::Write { path, source });
                }
            }
        }
        Ok(())
    }

    /// Applies a whiteout. `.wh.NAME` hides NAME in the lower layers, and `.wh..wh..opq` hides all lower content of its
    /// directory. Neither hides entries of the same layer, whatever their order (OCI image specification 1.1, layer.md,
    /// "Whiteouts").
    fn apply_whiteout(
        &mut self,
        parent: BorrowedFd,
        hidden: &[u8],
        display_path: &Path,
    ) -> Result<(), UnpackError> {
        let failed = |source: Errno| UnpackError::Write {
            path: display_path.to_owned(),
            source: source.into(),
        };
        if hidden == b".wh..opq" {
            return mark_opaque(parent).map_err(failed);
        }
        if hidden.starts_with(b".wh.") {
            return Ok(()); // aufs metadata, such as .wh..wh.plnk
        }
        let hidden = OsStr::from_bytes(hidden);
        if hidden.is_empty() || hidden == "." || hidden == ".." {
            let reason = "the whiteout names no file".to_owned();
            return Err(UnpackError::Refused {
                path: display_path.to_owned(),
                reason,
            });
        }
        match file_type_at(parent, hidden).map_err(failed)? {
            None => create_whiteout(parent, hidden).map_err(failed),
            // This layer's directory replaces the deleted lower one.
            Some(FileType::Directory) => {
                let directory = openat(parent, hidden, DIRECTORY_FLAGS, Mode::empty()).map_err(failed)?;
                mark_opaque(&directory).map_err(failed)?;
                self.directories
                    .stop_inheriting(directory.as_fd())
                    .map_err(failed)
            }
            Some(_) => Ok(()),
        }
    }
}

fn file_type_at(parent: BorrowedFd, name: &OsStr) -> Result<Option<FileType>, Errno> {
    match statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(Some(FileType::from_raw_mode(stat.st_mode))),
        Err(Errno::NOENT) => Ok(None),
        Err(error) => Err(error),
    }
}

fn set_owner(parent: BorrowedFd, name: &OsStr, attributes: Attributes) -> Result<(), Errno> {
    let (user, group) = (Some(attributes.uid), Some(attributes.gid));
    chownat(parent, name, user, group, AtFlags::SYMLINK_NOFOLLOW)
}

fn set_owner_and_mode(file: BorrowedFd, attributes: Attributes) -> Result<(), Errno> {
    fchown(file, Some(attributes.uid), Some(attributes.gid))?;
    fchmod(file, attributes.mode)
}

/// Removes a file or a directory tree. Fails on a tree that is deeper than a layer may be. Also fails at a mount point, because
/// the mount may hold shared data from a file server.
pub fn remove(parent: BorrowedFd, name: &OsStr, depth: usize) -> Result<(), Errno> {
    match unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR | Errno::PERM) => {}
        other => return other,
    }
    if depth >= DEPTH_MAX {
        return Err(Errno::NAMETOOLONG);
    }
    let directory = openat2(
        parent,
        name,
        DIRECTORY_FLAGS,
        Mode::empty(),
        ResolveFlags::NO_XDEV,
    )?;
    let mut entries = rustix::fs::Dir::read_from(&directory)?;
    while let Some(entry) = entries.read() {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name != "." && name != ".." {
            remove(directory.as_fd(), name, depth + 1)?;
        }
    }
    unlinkat(parent, name, AtFlags::REMOVEDIR)
}

#[cfg(test)]
mod tests;

//! Unpacks one layer of an image into a directory. The archive is hostile input.
//!
//! Nothing is done by path: each entry's parent directory is opened inside the root by openat2(2) with RESOLVE_IN_ROOT
//! and without magic links, and the entry itself is made by its last name alone, never through a link. Owners, modes and
//! times are set on descriptors. Whiteouts become what overlayfs reads (kernel, overlayfs.rst, "whiteouts and opaque
//! directories"). Device nodes are left out: a container has a /dev of its own.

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
use super::below::{Below, DIRECTORY, make_opaque, white_out};
use super::bounded::TooLarge;
use super::directories::{DEPTH_MAX, Directories, is_taken, open_directory, times};
use super::entry::{Attributes, attributes, inside, link_name, shown};

/// Most bytes of a layer when unpacked.
const BYTES_MAX: u64 = 64 << 30;
/// Most bytes that one compressed byte may become beyond the first gigabyte; gzip itself ends at 1,032.
const RATIO_MAX: u64 = 1_100;
const RATIO_FREE_BYTES: u64 = 1 << 30;
/// Most of a layer's bytes kept in the page cache while copying.
const COPY_BYTES: usize = 128 << 10;

/// What a hole reads as.
static ZEROS: [u8; COPY_BYTES] = [0; COPY_BYTES];

/// Why a layer was not unpacked.
#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    /// The archive is not readable.
    #[error("the archive is damaged")]
    Archive {
        /// Cause.
        source: io::Error,
    },
    /// The archive holds what no image may hold.
    #[error("entry `{}` is refused: {reason}", .path.display())]
    Refused {
        /// The entry's name as it stands in the archive.
        path: PathBuf,
        /// Why.
        reason: String,
    },
    /// The archive is larger than is allowed.
    #[error("the layer is refused: {reason}")]
    TooLarge {
        /// Which limit.
        reason: String,
    },
    /// The file system refused.
    #[error("failed to write `{}`", .path.display())]
    Write {
        /// The entry's name.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
}

impl UnpackError {
    /// Why the archive could not be read on.
    pub(super) fn archive(source: io::Error) -> Self {
        match TooLarge::of(&source) {
            Some(reason) => Self::TooLarge {
                reason: reason.to_owned(),
            },
            None => Self::Archive { source },
        }
    }
}

/// What was unpacked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Unpacked {
    /// Bytes of file content.
    pub bytes: u64,
    /// Device nodes that were left out.
    pub devices_left_out: u64,
    /// Largest user or group that owns something.
    pub id_max: u32,
    /// Whether what was made hangs on the layers below, so that it is right on them alone.
    pub leans: bool,
}

/// Unpacks an uncompressed tar stream of a layer into `root`, an empty directory, as it is to lie on those `below`.
/// `compressed_bytes` is the size of the archive as it was sent, against which its growth is judged. On an error the
/// directory holds a part, for the caller to remove.
pub(super) fn unpack(
    root: BorrowedFd,
    below: &Below,
    layer: impl Read,
    compressed_bytes: u64,
) -> Result<Unpacked, UnpackError> {
    let directories = Directories::new(root, below).map_err(|source| UnpackError::Write {
        path: PathBuf::from("/"),
        source,
    })?;
    let mut target = Target {
        root,
        below,
        done: Unpacked::default(),
        directories,
        buffer: vec![0; COPY_BYTES],
    };
    let limit = bytes_max(compressed_bytes);
    let mut bytes = 0u64;
    archive::walk(layer, UnpackError::archive, |entry| {
        // Of every entry: what is not a file's is read over, and holes of a sparse file take their time too.
        bytes = bytes.saturating_add(entry.size);
        if bytes > limit {
            return Err(UnpackError::TooLarge {
                reason: format!("{bytes} bytes and more from an archive of {compressed_bytes}"),
            });
        }
        target.directories.count()?;
        target.entry(entry)?;
        Ok(ControlFlow::Continue(()))
    })?;
    target.done.leans |= target.directories.finish()?;
    Ok(target.done)
}

/// Most bytes that an archive of a size may become.
pub(super) fn bytes_max(compressed_bytes: u64) -> u64 {
    compressed_bytes
        .saturating_mul(RATIO_MAX)
        .saturating_add(RATIO_FREE_BYTES)
        .min(BYTES_MAX)
}

struct Target<'a> {
    root: BorrowedFd<'a>,
    below: &'a Below,
    done: Unpacked,
    directories: Directories<'a>,
    buffer: Vec<u8>,
}

impl Target<'_> {
    fn entry(&mut self, entry: &mut Entry<impl Read>) -> Result<(), UnpackError> {
        let shown = shown(entry.path());
        let kind = entry.kind();
        let path = inside(entry.path(), &shown)?;
        let attributes = attributes(entry, &shown)?;
        self.done.id_max = self.done.id_max.max(attributes.id_max());
        let failed = |source: Errno| UnpackError::Write {
            path: shown.clone(),
            source: source.into(),
        };
        let Some(name) = path.file_name().map(OsStr::to_owned) else {
            // containerd ignores the root's entry (pkg/archive/tar.go, `applyNaive`). An archive of a temporary directory has mode
            // 0700 there, which would lock out non-root users.
            return Ok(());
        };
        let parent = self
            .directories
            .parent(path.parent().unwrap_or(Path::new("")), &shown)?;
        if let Some(hidden) = name.as_bytes().strip_prefix(b".wh.") {
            return self.whiteout(parent.as_fd(), hidden, &shown);
        }
        let existing = kind_of(parent.as_fd(), &name).map_err(failed)?;
        let keeps = existing == Some(FileType::Directory) && kind == EntryType::Directory;
        if existing.is_some() && !keeps {
            remove(parent.as_fd(), &name, 0).map_err(failed)?;
        }
        match kind {
            EntryType::Directory => {
                let directory = if keeps {
                    openat(&parent, &name, DIRECTORY, Mode::empty()).map_err(failed)?
                } else {
                    self.directories
                        .make(parent.as_fd(), &name, existing.is_some(), &shown)?
                };
                set(directory.as_fd(), attributes).map_err(failed)?;
                self.xattrs(entry, directory.as_fd(), &shown)?;
                self.directories
                    .remember(directory.as_fd(), path, attributes.time)?;
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                self.file(entry, parent.as_fd(), &name, attributes, &shown)?;
            }
            EntryType::Symlink => {
                let link = link_name(entry, &shown)?;
                symlinkat(&link, &parent, &name).map_err(failed)?;
                own(parent.as_fd(), &name, attributes).map_err(failed)?;
                let flags = AtFlags::SYMLINK_NOFOLLOW;
                utimensat(&parent, &name, &times(attributes.time), flags).map_err(failed)?;
            }
            EntryType::Link => self.link(entry, parent.as_fd(), &name, &shown)?,
            EntryType::Fifo => {
                mknodat(&parent, &name, FileType::Fifo, attributes.mode, 0).map_err(failed)?;
                own(parent.as_fd(), &name, attributes).map_err(failed)?;
                // mknod(2) applies the umask. The name cannot be a link: only this thread writes to the layer.
                chmodat(&parent, &name, attributes.mode, AtFlags::empty()).map_err(failed)?;
            }
            EntryType::Char | EntryType::Block => {
                self.done.devices_left_out += 1;
                // It took the place of what was there, and nothing shows instead.
                self.done.leans = true;
                if existing.is_some() || self.below.find(&path).map_err(failed)?.is_some() {
                    white_out(parent.as_fd(), &name).map_err(failed)?;
                }
            }
            other => {
                let reason = format!("entries of type {:?} are not known", char::from(other.as_byte()));
                return Err(UnpackError::Refused { path: shown, reason });
            }
        }
        Ok(())
    }

    /// One more name of a file: of the layer, or of those below, where most tools would fail (OCI image specification 1.1,
    /// layer.md, "Hardlinks": "may fail"). Also of one that the same layer removes, which is how a file is moved.
    fn link(
        &mut self,
        entry: &Entry<impl Read>,
        parent: BorrowedFd,
        name: &OsStr,
        shown: &Path,
    ) -> Result<(), UnpackError> {
        let link = inside(Path::new(&link_name(entry, shown)?), shown)?;
        let refused = |reason: String| UnpackError::Refused {
            path: shown.to_owned(),
            reason,
        };
        let Some(file) = link.file_name() else {
            return Err(refused("a hard link to the root".to_owned()));
        };
        let failed = |error: Errno| refused(format!("a hard link to {}: {error}", link.display()));
        // No AT_SYMLINK_FOLLOW: a link to a symbolic link is one more name of that link.
        match open_directory(self.root, link.parent().unwrap_or(Path::new(""))) {
            Ok(source) => match kind_of(source.as_fd(), file).map_err(failed)? {
                None | Some(FileType::CharacterDevice) => {}
                Some(_) => return linkat(&source, file, parent, name, AtFlags::empty()).map_err(failed),
            },
            Err(Errno::NOENT | Errno::NOTDIR) => {}
            Err(error) => return Err(failed(error)),
        }
        let found = self.below.find(&link).map_err(failed)?;
        let found = found.ok_or_else(|| failed(Errno::NOENT))?;
        self.done.leans = true;
        linkat(&found.parent, &found.name, parent, name, AtFlags::empty()).map_err(failed)
    }

    fn file(
        &mut self,
        entry: &mut Entry<impl Read>,
        parent: BorrowedFd,
        name: &OsStr,
        attributes: Attributes,
        shown: &Path,
    ) -> Result<(), UnpackError> {
        let failed = |source: Errno| UnpackError::Write {
            path: shown.to_owned(),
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
            // Zeros are left out, or a small archive would fill the disk with them.
            hole = ZEROS.starts_with(chunk);
            let written = if hole {
                io::Seek::seek_relative(&mut file, chunk.len() as i64)
            } else {
                io::Write::write_all(&mut file, chunk)
            };
            written.map_err(|source| UnpackError::Write {
                path: shown.to_owned(),
                source,
            })?;
            self.done.bytes += chunk.len() as u64;
            size += chunk.len() as u64;
        }
        if hole {
            rustix::fs::ftruncate(&file, size).map_err(failed)?;
        }
        // Owner, then mode, then attributes: chown(2) takes away set-user-id bits and file capabilities.
        set(file.as_fd(), attributes).map_err(failed)?;
        self.xattrs(entry, file.as_fd(), shown)?;
        futimens(&file, &times(attributes.time)).map_err(failed)
    }

    /// Sets capabilities and `user.*` attributes. The rest is ignored: `trusted.overlay.*` would control overlayfs and `security.*` the
    /// host's security modules. containerd ignores `trusted.*` and unsupported attributes too (pkg/archive, `setxattr`).
    fn xattrs(
        &self,
        entry: &mut Entry<impl Read>,
        file: BorrowedFd,
        shown: &Path,
    ) -> Result<(), UnpackError> {
        for record in entry.records() {
            let (key, value) = record.map_err(UnpackError::archive)?;
            let Some(name) = key.strip_prefix(b"SCHILY.xattr.").filter(|name| is_taken(name)) else {
                continue;
            };
            match fsetxattr(file, OsStr::from_bytes(name), value, XattrFlags::empty()) {
                Ok(()) | Err(Errno::OPNOTSUPP) => {}
                Err(source) => {
                    let (path, source) = (shown.to_owned(), source.into());
                    return Err(UnpackError::Write { path, source });
                }
            }
        }
        Ok(())
    }

    /// `.wh.NAME` hides NAME of the layers below, `.wh..wh..opq` all that its directory has there, and neither hides what
    /// the same layer has, before or after it (OCI image specification 1.1, layer.md, "Whiteouts").
    fn whiteout(&mut self, parent: BorrowedFd, hidden: &[u8], shown: &Path) -> Result<(), UnpackError> {
        let failed = |source: Errno| UnpackError::Write {
            path: shown.to_owned(),
            source: source.into(),
        };
        if hidden == b".wh..opq" {
            return make_opaque(parent).map_err(failed);
        }
        if hidden.starts_with(b".wh.") {
            return Ok(()); // aufs's own book-keeping, as .wh..wh.plnk
        }
        let hidden = OsStr::from_bytes(hidden);
        if hidden.is_empty() || hidden == "." || hidden == ".." {
            let reason = "a whiteout of no file".to_owned();
            return Err(UnpackError::Refused {
                path: shown.to_owned(),
                reason,
            });
        }
        match kind_of(parent, hidden).map_err(failed)? {
            None => white_out(parent, hidden).map_err(failed),
            // A new one in the place of that which is removed.
            Some(FileType::Directory) => {
                let directory = openat(parent, hidden, DIRECTORY, Mode::empty()).map_err(failed)?;
                make_opaque(&directory).map_err(failed)?;
                self.directories.states_itself(directory.as_fd()).map_err(failed)
            }
            Some(_) => Ok(()),
        }
    }
}

fn kind_of(parent: BorrowedFd, name: &OsStr) -> Result<Option<FileType>, Errno> {
    match statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(Some(FileType::from_raw_mode(stat.st_mode))),
        Err(Errno::NOENT) => Ok(None),
        Err(error) => Err(error),
    }
}

fn own(parent: BorrowedFd, name: &OsStr, attributes: Attributes) -> Result<(), Errno> {
    let (user, group) = (Some(attributes.uid), Some(attributes.gid));
    chownat(parent, name, user, group, AtFlags::SYMLINK_NOFOLLOW)
}

fn set(file: BorrowedFd, attributes: Attributes) -> Result<(), Errno> {
    fchown(file, Some(attributes.uid), Some(attributes.gid))?;
    fchmod(file, attributes.mode)
}

/// Removes a file, or a directory with all that is in it; refuses one that is nested deeper than a layer's, and one on which something is
/// mounted: what is there may be a server's, and others'.
pub(crate) fn remove(parent: BorrowedFd, name: &OsStr, depth: usize) -> Result<(), Errno> {
    match unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR | Errno::PERM) => {}
        other => return other,
    }
    if depth >= DEPTH_MAX {
        return Err(Errno::NAMETOOLONG);
    }
    let directory = openat2(parent, name, DIRECTORY, Mode::empty(), ResolveFlags::NO_XDEV)?;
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
#[path = "unpack_test.rs"]
mod tests;

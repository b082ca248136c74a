//! Unpacks an archive into one local directory.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Permissions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, futimens, linkat, mkdirat, openat, symlinkat, unlinkat,
};
use rustix::io::Errno;
use tar::{Archive, EntryType};

/// A block of this many zeros becomes a hole. It is the usual block size of a file system.
const HOLE_BYTES: usize = 4096;
/// The size of the read buffer.
const BUFFER_BYTES: usize = 16 * HOLE_BYTES;
/// The maximum directory depth. Only a malicious archive nests deeper.
const DEPTH_MAX: usize = 256;
/// Directories are opened only to resolve names in them. With `O_PATH`, which only Linux has, that needs no read permission.
#[cfg(target_os = "linux")]
const DIRECTORY_ACCESS: OFlags = OFlags::PATH;
#[cfg(not(target_os = "linux"))]
const DIRECTORY_ACCESS: OFlags = OFlags::RDONLY;

/// The destination of an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Destination {
    /// An existing directory.
    pub(crate) directory: PathBuf,
    /// The new name of the archive's top-level entry. With `None`, its content goes directly into the directory.
    pub(crate) name: Option<OsString>,
}

/// The result of unpacking.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct UnpackReport {
    /// The skipped entries, each with the reason.
    pub(crate) skipped: Vec<String>,
    /// The target of the top-level entry, if that entry is a symlink.
    pub(crate) root_symlink_target: Option<PathBuf>,
}

/// Unpacks an archive. If `top` is set, all entries must be below it.
pub(crate) fn unpack(
    archive: impl Read,
    top: Option<&str>,
    target: &Destination,
) -> io::Result<UnpackReport> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC | DIRECTORY_ACCESS;
    let root = openat(CWD, &target.directory, flags, Mode::empty());
    let root = root.map_err(with_path(&target.directory))?;
    let mut archive = Archive::new(archive);
    let mut unpacked = UnpackReport::default();
    let skipped = &mut unpacked.skipped;
    for entry in archive.entries()? {
        let mut entry = entry?;
        let entry_path = entry.path()?.into_owned();
        let place = destination_components(&entry_path, top, target)?;
        let Some((name, parents)) = place.split_last() else {
            continue; // the directory itself
        };
        let parent = create_directories(root.as_fd(), parents).map_err(with_path(&entry_path))?;
        let header = entry.header();
        let (mode, mtime) = (header.mode()? & 0o777, header.mtime()?);
        match header.entry_type() {
            EntryType::Directory => {
                let made = open_or_create_directory(parent.as_fd(), name).map_err(with_path(&entry_path))?;
                drop(made);
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                let flags =
                    OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                remove_existing(parent.as_fd(), name).map_err(with_path(&entry_path))?;
                let file = openat(&parent, name, flags, Mode::from_raw_mode(0o600))
                    .map_err(with_path(&entry_path))?;
                let mut file = File::from(file);
                write_sparse(&mut entry, &mut file).map_err(with_path(&entry_path))?;
                file.set_permissions(Permissions::from_mode(mode))
                    .map_err(with_path(&entry_path))?;
                set_time(&file, mtime).map_err(with_path(&entry_path))?;
            }
            EntryType::Symlink => {
                let link_target = entry.link_name()?.unwrap_or_default().into_owned();
                let above = usize::from(target.name.is_some());
                if place.len() <= above {
                    unpacked.root_symlink_target = Some(link_target);
                    continue;
                }
                if !symlink_stays_inside(&link_target, parents.len() - above) {
                    let (entry_path, link_target) = (entry_path.display(), link_target.display());
                    skipped.push(format!(
                        "{entry_path}: symlink to {link_target}, which is outside the copied directory"
                    ));
                    continue;
                }
                remove_existing(parent.as_fd(), name).map_err(with_path(&entry_path))?;
                symlinkat(&link_target, &parent, name).map_err(with_path(&entry_path))?;
            }
            EntryType::Link => {
                let other = entry.link_name()?.unwrap_or_default().into_owned();
                let other = destination_components(&other, top, target)?;
                let Some((other, parents)) = other.split_last() else {
                    return Err(invalid_entry(&entry_path, "is a hard link without a target"));
                };
                let there = create_directories(root.as_fd(), parents).map_err(with_path(&entry_path))?;
                remove_existing(parent.as_fd(), name).map_err(with_path(&entry_path))?;
                linkat(&there, other, &parent, name, AtFlags::empty()).map_err(with_path(&entry_path))?;
            }
            EntryType::XGlobalHeader => {}
            _ => skipped.push(format!(
                "{}: not a regular file, directory or link",
                entry_path.display()
            )),
        }
    }
    Ok(unpacked)
}

/// Returns the components of an entry's path, relative to the target directory.
fn destination_components(
    entry_path: &Path,
    top: Option<&str>,
    target: &Destination,
) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for component in entry_path.components() {
        match component {
            Component::Normal(name) => names.push(name.to_owned()),
            Component::CurDir => {}
            Component::RootDir | Component::ParentDir | Component::Prefix(_) => {
                return Err(invalid_entry(
                    entry_path,
                    "would escape the destination directory",
                ));
            }
        }
    }
    if names.len() > DEPTH_MAX {
        return Err(invalid_entry(entry_path, "is nested too deeply"));
    }
    if let Some(top) = top {
        if names.first().is_none_or(|first| first != OsStr::new(top)) {
            return Err(invalid_entry(entry_path, "is outside the requested path"));
        }
        names.remove(0);
    }
    Ok(target.name.iter().cloned().chain(names).collect())
}

/// Returns whether a symlink at this depth stays inside the copied tree. A `..` after a name is rejected: the name could be a symlink.
fn symlink_stays_inside(link_target: &Path, depth: usize) -> bool {
    let above = link_target
        .components()
        .take_while(|part| *part == Component::ParentDir)
        .count();
    let mut rest = link_target.components().skip(above);
    above <= depth && rest.all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
}

/// Opens the directory at these components, and creates missing ones. No symlink is followed.
fn create_directories(root: BorrowedFd, names: &[OsString]) -> io::Result<OwnedFd> {
    let mut at = root.try_clone_to_owned()?;
    for name in names {
        at = open_or_create_directory(at.as_fd(), name)?;
    }
    Ok(at)
}

fn open_or_create_directory(at: BorrowedFd, name: &OsStr) -> io::Result<OwnedFd> {
    match mkdirat(at, name, Mode::from_raw_mode(0o755)) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC | DIRECTORY_ACCESS;
    Ok(openat(at, name, flags, Mode::empty())?)
}

/// Removes an existing entry of this name, as tar does. An existing directory is kept and causes an error.
fn remove_existing(at: BorrowedFd, name: &OsStr) -> io::Result<()> {
    match unlinkat(at, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Copies all data, and leaves holes for blocks of zeros.
fn write_sparse(from: &mut impl Read, file: &mut File) -> io::Result<()> {
    let mut piece = vec![0; BUFFER_BYTES];
    let mut length = 0_u64;
    loop {
        let mut filled = 0;
        while filled < piece.len() {
            match from.read(&mut piece[filled..])? {
                0 => break,
                count => filled += count,
            }
        }
        if filled == 0 {
            return file.set_len(length);
        }
        for block in piece[..filled].chunks(HOLE_BYTES) {
            match block.iter().all(|byte| *byte == 0) {
                true => {
                    let hole = i64::try_from(block.len()).unwrap_or(i64::MAX);
                    file.seek(SeekFrom::Current(hole))?;
                }
                false => file.write_all(block)?,
            }
        }
        length += filled as u64;
    }
}

fn set_time(file: &File, seconds: u64) -> io::Result<()> {
    let time = Timespec {
        tv_sec: i64::try_from(seconds).unwrap_or(i64::MAX),
        tv_nsec: 0,
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    Ok(futimens(file, &times)?)
}

fn invalid_entry(entry_path: &Path, reason: &str) -> io::Error {
    let name = model::text::escape_unprintable(&String::from_utf8_lossy(entry_path.as_os_str().as_bytes()));
    io::Error::other(format!(
        "the container's archive contains {name}, which {reason}; the copy was aborted"
    ))
}

fn with_path<E: Into<io::Error>>(path: &Path) -> impl FnOnce(E) -> io::Error {
    let path = path.display().to_string();
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("{path}: {error}"))
    }
}

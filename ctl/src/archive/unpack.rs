//! Unpacks an archive into one local directory.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, fchmod, futimens, linkat, mkdirat, openat, symlinkat,
    unlinkat,
};
use rustix::io::Errno;
use tar::{Archive, EntryType};

/// A block of this many zeros becomes a hole. It is the usual block size of a file system.
const HOLE: usize = 4096;
/// The size of the read buffer.
const PIECE: usize = 16 * HOLE;
/// The maximum directory depth. Only a malicious archive nests deeper.
const DEPTH_MAX: usize = 256;

/// The destination of an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    /// An existing directory.
    pub(crate) directory: PathBuf,
    /// The new name of the archive's top-level entry. With `None`, its content goes directly into the directory.
    pub(crate) name: Option<OsString>,
}

/// The result of unpacking.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Unpacked {
    /// The skipped entries, each with the reason.
    pub(crate) left_out: Vec<String>,
    /// The target of the top-level entry, if that entry is a symlink.
    pub(crate) is_link_to: Option<PathBuf>,
}

/// Unpacks an archive. If `top` is set, all entries must be below it.
pub(crate) fn unpack(archive: impl Read, top: Option<&str>, target: &Target) -> io::Result<Unpacked> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC | OFlags::PATH;
    let root = openat(CWD, &target.directory, flags, Mode::empty());
    let root = root.map_err(about(&target.directory))?;
    let mut archive = Archive::new(archive);
    let mut unpacked = Unpacked::default();
    let left_out = &mut unpacked.left_out;
    for entry in archive.entries()? {
        let mut entry = entry?;
        let said = entry.path()?.into_owned();
        let place = place(&said, top, target)?;
        let Some((name, parents)) = place.split_last() else {
            continue; // the directory itself
        };
        let parent = descend(root.as_fd(), parents).map_err(about(&said))?;
        let header = entry.header();
        let (mode, mtime) = (header.mode()? & 0o777, header.mtime()?);
        match header.entry_type() {
            EntryType::Directory => {
                let made = step(parent.as_fd(), name).map_err(about(&said))?;
                drop(made);
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                let flags =
                    OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                make_way(parent.as_fd(), name).map_err(about(&said))?;
                let file = openat(&parent, name, flags, Mode::from_raw_mode(0o600)).map_err(about(&said))?;
                let mut file = File::from(file);
                write(&mut entry, &mut file).map_err(about(&said))?;
                fchmod(&file, Mode::from_raw_mode(mode)).map_err(about(&said))?;
                set_time(&file, mtime).map_err(about(&said))?;
            }
            EntryType::Symlink => {
                let leads_to = entry.link_name()?.unwrap_or_default().into_owned();
                let above = usize::from(target.name.is_some());
                if place.len() <= above {
                    unpacked.is_link_to = Some(leads_to);
                    continue;
                }
                if !stays(&leads_to, parents.len() - above) {
                    let (said, leads_to) = (said.display(), leads_to.display());
                    left_out.push(format!(
                        "{said}: symlink to {leads_to}, which is outside the copied directory"
                    ));
                    continue;
                }
                make_way(parent.as_fd(), name).map_err(about(&said))?;
                symlinkat(&leads_to, &parent, name).map_err(about(&said))?;
            }
            EntryType::Link => {
                let other = entry.link_name()?.unwrap_or_default().into_owned();
                let other = self::place(&other, top, target)?;
                let Some((other, parents)) = other.split_last() else {
                    return Err(refused(&said, "is a hard link without a target"));
                };
                let there = descend(root.as_fd(), parents).map_err(about(&said))?;
                make_way(parent.as_fd(), name).map_err(about(&said))?;
                linkat(&there, other, &parent, name, AtFlags::empty()).map_err(about(&said))?;
            }
            EntryType::XGlobalHeader => {}
            _ => left_out.push(format!(
                "{}: not a regular file, directory or link",
                said.display()
            )),
        }
    }
    Ok(unpacked)
}

/// Returns the components of an entry's path, relative to the target directory.
fn place(said: &Path, top: Option<&str>, target: &Target) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for component in said.components() {
        match component {
            Component::Normal(name) => names.push(name.to_owned()),
            Component::CurDir => {}
            Component::RootDir | Component::ParentDir | Component::Prefix(_) => {
                return Err(refused(said, "would escape the destination directory"));
            }
        }
    }
    if names.len() > DEPTH_MAX {
        return Err(refused(said, "is nested too deeply"));
    }
    if let Some(top) = top {
        if names.first().is_none_or(|first| first != OsStr::new(top)) {
            return Err(refused(said, "is outside the requested path"));
        }
        names.remove(0);
    }
    Ok(target.name.iter().cloned().chain(names).collect())
}

/// Returns whether a symlink at this depth stays inside the copied tree. A `..` after a name is rejected: the name could be a symlink.
fn stays(leads_to: &Path, depth: usize) -> bool {
    let above = leads_to
        .components()
        .take_while(|part| *part == Component::ParentDir)
        .count();
    let mut rest = leads_to.components().skip(above);
    above <= depth && rest.all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
}

/// Opens the directory at these components, and creates missing ones. No symlink is followed.
fn descend(root: BorrowedFd, names: &[OsString]) -> io::Result<OwnedFd> {
    let mut at = root.try_clone_to_owned()?;
    for name in names {
        at = step(at.as_fd(), name)?;
    }
    Ok(at)
}

fn step(at: BorrowedFd, name: &OsStr) -> io::Result<OwnedFd> {
    match mkdirat(at, name, Mode::from_raw_mode(0o755)) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::PATH;
    Ok(openat(at, name, flags, Mode::empty())?)
}

/// Removes an existing entry of this name, as tar does. An existing directory is kept and causes an error.
fn make_way(at: BorrowedFd, name: &OsStr) -> io::Result<()> {
    match unlinkat(at, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Copies all data, and leaves holes for blocks of zeros.
fn write(from: &mut impl Read, file: &mut File) -> io::Result<()> {
    let mut piece = vec![0; PIECE];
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
        for block in piece[..filled].chunks(HOLE) {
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

fn refused(said: &Path, why: &str) -> io::Error {
    let name = model::text::printable(&String::from_utf8_lossy(said.as_os_str().as_bytes()));
    io::Error::other(format!(
        "the container's archive contains {name}, which {why}; the copy was aborted"
    ))
}

fn about<E: Into<io::Error>>(path: &Path) -> impl FnOnce(E) -> io::Error {
    let path = path.display().to_string();
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("{path}: {error}"))
    }
}

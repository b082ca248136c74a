//! Builds a tree from entries with untrusted paths.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Gid, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT, Uid};
use rustix::io::Errno;

use super::{
    Attributes, Kind, Time, TreeError, check_path, file_error, is_zero, open_beneath, proc_path, xattr,
};

/// The smallest hole that is created: the block size of common file systems.
const HOLE_BYTES: usize = 4096;
/// The mode of a file until its attributes are set.
const PRIVATE: Mode = Mode::RUSR.union(Mode::WUSR);

/// Where the entries come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A volume on another node.
    Node,
    /// An archive or a backup. Device nodes and attributes that a container could not create are left out.
    User,
}

/// Writes entries in any order. A missing parent is created, and a directory keeps its modification time when entries are added.
///
/// No other process may change the tree meanwhile. Nothing is synced.
#[derive(Debug)]
pub struct Writer {
    root: OwnedFd,
    origin: Origin,
    /// The directory of the last entry.
    parent: Option<Parent>,
    /// For each reason to leave something out: how often it applied, and the first path.
    omissions: BTreeMap<&'static str, (u64, PathBuf)>,
}

#[derive(Debug)]
struct Parent {
    path: PathBuf,
    directory: OwnedFd,
    mtime: Time,
}

impl Writer {
    /// Starts writing below a directory.
    pub fn new(root: BorrowedFd<'_>, origin: Origin) -> Result<Self, TreeError> {
        let path = Path::new("");
        Ok(Self {
            root: open_beneath(root, path, OFlags::DIRECTORY).map_err(file_error("open", path))?,
            origin,
            parent: None,
            omissions: BTreeMap::new(),
        })
    }

    /// Creates an entry in place of any existing one. An existing directory keeps its content. The empty path is the root, and a regular
    /// file is created empty.
    pub fn create(&mut self, path: &Path, kind: &Kind, attributes: &Attributes) -> Result<(), TreeError> {
        if self.origin == Origin::User && matches!(kind, Kind::CharDevice(_) | Kind::BlockDevice(_)) {
            self.omit("device nodes", path);
            return Ok(());
        }
        if path.as_os_str().is_empty() && *kind == Kind::Directory {
            self.leave_parent()?;
            let root = self.root.try_clone().map_err(file_error("open", path))?;
            return self.set_attributes(path, root.as_fd(), kind, attributes);
        }
        let created = self.replace(path, |parent, name| {
            create_inode(parent, name, kind)?;
            open_beneath(parent, name, OFlags::PATH)
        })?;
        self.set_attributes(path, created.as_fd(), kind, attributes)
    }

    /// Creates an empty regular file in place of any existing entry. Complete it with [`Writer::finish_file`].
    pub fn create_file(&mut self, path: &Path) -> Result<File, TreeError> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let create = |parent: BorrowedFd<'_>, name: &Path| rustix::fs::openat(parent, name, flags, PRIVATE);
        Ok(self.replace(path, create)?.into())
    }

    /// Opens an existing regular file for writing. Complete it with [`Writer::finish_file`].
    pub fn open_file(&mut self, path: &Path) -> Result<File, TreeError> {
        check_path(path)?;
        let open = || {
            let named = open_beneath(&self.root, path, OFlags::PATH)?;
            if FileType::from_raw_mode(rustix::fs::fstat(&named)?.st_mode) != FileType::RegularFile {
                return Err(Errno::INVAL);
            }
            rustix::fs::open(proc_path(&named), OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())
        };
        Ok(open().map_err(file_error("open", path))?.into())
    }

    /// Writes to a part of a file that has no data yet. Blocks of zeros stay holes.
    pub fn write_sparse(&self, path: &Path, file: &File, offset: u64, data: &[u8]) -> Result<(), TreeError> {
        let write = |start: usize, end: usize| {
            let written = file.write_all_at(&data[start..end], offset.saturating_add(start as u64));
            written.map_err(file_error("write", path))
        };
        let (mut start, mut position) = (0, 0);
        while position < data.len() {
            let within_block = (offset.wrapping_add(position as u64) % HOLE_BYTES as u64) as usize;
            let end = data.len().min(position + HOLE_BYTES - within_block);
            if is_zero(&data[position..end]) {
                write(start, position)?;
                start = end;
            }
            position = end;
        }
        write(start, data.len())
    }

    /// Sets the size and the attributes of a file whose data is written.
    pub fn finish_file(
        &mut self,
        path: &Path,
        file: &File,
        size: u64,
        attributes: &Attributes,
    ) -> Result<(), TreeError> {
        rustix::fs::ftruncate(file, size).map_err(file_error("set the size of", path))?;
        self.set_attributes(path, file.as_fd(), &Kind::File, attributes)
    }

    /// Creates a hard link to the earlier entry `first`.
    pub fn hard_link(&mut self, path: &Path, first: &Path) -> Result<(), TreeError> {
        check_path(first)?;
        if path == first {
            return Ok(()); // tar(1) writes this for a file that is named twice
        }
        let inode = match open_beneath(&self.root, first, OFlags::PATH) {
            Err(Errno::LOOP | Errno::NOTDIR) => return Err(TreeError::Escape { path: first.into() }),
            opened => opened.map_err(file_error("link to", first))?,
        };
        self.replace(path, |parent, name| {
            rustix::fs::linkat(CWD, proc_path(&inode), parent, name, AtFlags::SYMLINK_FOLLOW)
        })
    }

    /// Whether an entry exists.
    pub(crate) fn contains(&self, path: &Path) -> Result<bool, TreeError> {
        check_path(path)?;
        match open_beneath(&self.root, path, OFlags::PATH) {
            Err(Errno::NOENT) => Ok(false),
            opened => opened.map(|_| true).map_err(file_error("open", path)),
        }
    }

    /// Removes an entry, and its content if it is a directory.
    pub fn remove(&mut self, path: &Path) -> Result<(), TreeError> {
        let (parent, name) = self.enter_parent(path)?;
        remove_entry(parent, name).map_err(file_error("remove", path))
    }

    /// Completes the tree. Returns a warning for each type of entry or attribute that was left out.
    pub fn finish(mut self) -> Result<Vec<String>, TreeError> {
        self.leave_parent()?;
        let warning = |(what, (count, first))| format!("left out {what}: {count}, the first at {first:?}");
        Ok(self.omissions.into_iter().map(warning).collect())
    }

    /// Records that something was left out. `what` is a plural noun.
    pub(crate) fn omit(&mut self, what: &'static str, path: &Path) {
        let first = || (0, Path::new(".").join(path));
        self.omissions.entry(what).or_insert_with(first).0 += 1;
    }

    /// Runs `create` in the entry's directory. If the name is taken, removes that entry and tries again.
    fn replace<T>(
        &mut self,
        path: &Path,
        create: impl Fn(BorrowedFd<'_>, &Path) -> Result<T, Errno>,
    ) -> Result<T, TreeError> {
        let (parent, name) = self.enter_parent(path)?;
        let created = match create(parent, name) {
            Err(Errno::EXIST) => {
                remove_entry(parent, name).map_err(file_error("replace", path))?;
                create(parent, name)
            }
            created => created,
        };
        created.map_err(file_error("create", path))
    }

    /// Returns the directory of an entry, and the entry's name in it.
    fn enter_parent<'a>(&mut self, path: &'a Path) -> Result<(BorrowedFd<'_>, &'a Path), TreeError> {
        check_path(path)?;
        let (Some(above), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(file_error("replace", path)(Errno::ISDIR)); // the root
        };
        if self.parent.as_ref().is_some_and(|parent| parent.path != above) {
            self.leave_parent()?;
        }
        let parent = match self.parent.take() {
            Some(parent) => parent,
            None => match self.open_parent(above) {
                Err(Errno::LOOP | Errno::NOTDIR) => return Err(TreeError::Escape { path: path.into() }),
                opened => opened.map_err(file_error("open", above))?,
            },
        };
        Ok((self.parent.insert(parent).directory.as_fd(), Path::new(name)))
    }

    fn open_parent(&self, path: &Path) -> Result<Parent, Errno> {
        let directory = match open_beneath(&self.root, path, OFlags::DIRECTORY) {
            Err(Errno::NOENT) if path.file_name().is_some() => {
                let above = self.open_parent(path.parent().unwrap_or(path))?;
                let name = Path::new(path.file_name().unwrap_or_default());
                rustix::fs::mkdirat(&above.directory, name, Mode::RWXU)?;
                let created = open_beneath(&above.directory, name, OFlags::DIRECTORY)?;
                rustix::fs::fchmod(&created, Mode::from_raw_mode(0o755))?; // regardless of the umask
                rustix::fs::futimens(&above.directory, &only_mtime(above.mtime))?;
                created
            }
            opened => opened?,
        };
        let found = rustix::fs::fstat(&directory)?;
        Ok(Parent {
            path: path.into(),
            directory,
            mtime: Time {
                seconds: found.st_mtime,
                nanos: found.st_mtime_nsec as u32, // below 1,000,000,000
            },
        })
    }

    fn leave_parent(&mut self) -> Result<(), TreeError> {
        let Some(parent) = self.parent.take() else {
            return Ok(());
        };
        rustix::fs::futimens(&parent.directory, &only_mtime(parent.mtime))
            .map_err(file_error("set the time of", &parent.path))
    }

    /// chown(2) comes first, because it clears set-id bits and file capabilities. The mode follows the ACL, which changes it too.
    fn set_attributes(
        &mut self,
        path: &Path,
        inode: BorrowedFd<'_>,
        kind: &Kind,
        attributes: &Attributes,
    ) -> Result<(), TreeError> {
        let is_allowed = match self.origin {
            Origin::Node => xattr::is_portable,
            Origin::User => xattr::is_unprivileged,
        };
        let (xattrs, others): (Vec<_>, Vec<_>) =
            attributes.xattrs.iter().partition(|(name, _)| is_allowed(name));
        // Volumes are labelled when a pod starts, so the loss of a label needs no warning.
        if others.iter().any(|(name, _)| name != b"security.selinux") {
            self.omit("privileged extended attributes", path);
        }
        let place = proc_path(inode);
        set_owner(inode, attributes).map_err(file_error("set the owner of", path))?;
        xattr::replace(&place, &xattrs).map_err(file_error("set the extended attributes of", path))?;
        if !matches!(kind, Kind::Symlink(_)) {
            let mode = Mode::from_raw_mode(attributes.mode & 0o7777);
            rustix::fs::chmod(&place, mode).map_err(file_error("set the mode of", path))?;
        }
        rustix::fs::utimensat(CWD, &place, &only_mtime(attributes.mtime), AtFlags::empty())
            .map_err(file_error("set the time of", path))
    }
}

fn create_inode(parent: BorrowedFd<'_>, name: &Path, kind: &Kind) -> Result<(), Errno> {
    let node = |file_type, device| rustix::fs::mknodat(parent, name, file_type, PRIVATE, device);
    match kind {
        Kind::Directory => match rustix::fs::mkdirat(parent, name, Mode::RWXU) {
            Err(Errno::EXIST) if open_beneath(parent, name, OFlags::PATH | OFlags::DIRECTORY).is_ok() => {
                Ok(())
            }
            created => created,
        },
        Kind::Symlink(target) => rustix::fs::symlinkat(target, parent, name),
        Kind::File => node(FileType::RegularFile, 0),
        Kind::Fifo => node(FileType::Fifo, 0),
        Kind::Socket => node(FileType::Socket, 0),
        Kind::CharDevice(device) => node(FileType::CharacterDevice, *device),
        Kind::BlockDevice(device) => node(FileType::BlockDevice, *device),
    }
}

fn remove_entry(parent: BorrowedFd<'_>, name: &Path) -> io::Result<()> {
    match rustix::fs::unlinkat(parent, name, AtFlags::empty()) {
        // `remove_dir_all` works on descriptors and follows no symbolic link.
        Err(Errno::ISDIR) => fs::remove_dir_all(proc_path(parent).join(name)),
        removed => Ok(removed?),
    }
}

fn set_owner(inode: BorrowedFd<'_>, attributes: &Attributes) -> Result<(), Errno> {
    if attributes.uid == u32::MAX || attributes.gid == u32::MAX {
        return Err(Errno::INVAL); // chown(2) would leave the id unchanged
    }
    let (uid, gid) = (Uid::from_raw(attributes.uid), Gid::from_raw(attributes.gid));
    rustix::fs::chownat(inode, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)
}

fn only_mtime(mtime: Time) -> Timestamps {
    Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
        last_modification: Timespec {
            tv_sec: mtime.seconds,
            tv_nsec: mtime.nanos.into(),
        },
    }
}

//! Walks a tree that changes during the walk.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Statx, StatxFlags, StatxTimestamp, makedev};
use rustix::io::Errno;

use super::{
    Attributes, Kind, Time, TreeError, check_limit, check_path, file_error, open_beneath, or_dot, proc_path,
    xattr,
};

/// The memory for the sorted names of a directory and its ancestors. It holds about four million names.
const NAME_BYTES_MAX: usize = 256 << 20;
/// The memory that a name takes in addition to its bytes.
const NAME_OVERHEAD_BYTES: usize = 40;

/// Yields the root, whose path is empty, and then its entries depth first, in the order of [`Path::cmp`].
///
/// An entry that is deleted during the walk is left out, and a directory that is replaced appears empty.
#[derive(Debug)]
pub struct Reader {
    root: Option<Entry>,
    levels: Vec<Level>,
}

/// An entry of a tree. It keeps its directory open.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The path below the root.
    pub path: PathBuf,
    /// The type.
    pub kind: Kind,
    /// The status at the time of the listing.
    pub stat: Stat,
    parent: Arc<OwnedFd>,
}

/// The result of statx(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)] // inode(7) describes the fields
pub struct Stat {
    pub uid: u32,
    pub gid: u32,
    /// The permissions, without the type.
    pub mode: u32,
    pub size: u64,
    pub links: u64,
    pub device: u64,
    pub inode: u64,
    pub atime: Time,
    pub mtime: Time,
    pub ctime: Time,
    /// Zero if the file system does not record it.
    pub btime: Time,
}

/// A directory whose entries are being yielded.
#[derive(Debug)]
struct Level {
    directory: Arc<OwnedFd>,
    path: PathBuf,
    /// The remaining names, the next one last.
    names: Vec<OsString>,
    /// The memory of this listing and those of the ancestors.
    bytes: usize,
}

impl Reader {
    /// Starts a walk of a directory.
    pub fn new(root: BorrowedFd<'_>) -> Result<Self, TreeError> {
        let path = Path::new("");
        let root = open_beneath(root, path, OFlags::DIRECTORY).map_err(file_error("open", path))?;
        let root = Entry::find(Arc::new(root), path.into()).map_err(file_error("inspect", path))?;
        Ok(Self {
            root: Some(root),
            levels: Vec::new(),
        })
    }

    fn next_entry(&mut self) -> Result<Option<Entry>, TreeError> {
        while let Some(level) = self.levels.last_mut() {
            let Some(name) = level.names.pop() else {
                self.levels.pop();
                continue;
            };
            let path = level.path.join(name);
            check_path(&path)?;
            match Entry::find(level.directory.clone(), path.clone()) {
                // EINVAL: a symbolic link was replaced before it was read.
                Err(Errno::NOENT | Errno::INVAL) => {}
                found => return found.map(Some).map_err(file_error("inspect", &path)),
            }
        }
        Ok(None)
    }

    fn descend(&mut self, entry: &Entry) -> Result<(), TreeError> {
        let Some(directory) = entry.open_as(OFlags::DIRECTORY)? else {
            return Ok(());
        };
        let failed = |error| file_error("list", &entry.path)(error);
        let mut bytes = self.levels.last().map_or(0, |level| level.bytes);
        let mut names = Vec::new();
        let listing = match Dir::read_from(&directory) {
            Err(Errno::NOENT) => return Ok(()),
            listing => listing.map_err(failed)?,
        };
        for found in listing {
            let found = found.map_err(failed)?;
            let name = found.file_name().to_bytes();
            if !matches!(name, b"." | b"..") {
                bytes += name.len() + NAME_OVERHEAD_BYTES;
                check_limit(&entry.path, bytes, NAME_BYTES_MAX, "bytes of file names")?;
                names.push(OsStr::from_bytes(name).to_owned());
            }
        }
        names.sort_unstable_by(|left, right| right.cmp(left));
        names.dedup(); // a name that is recreated during the listing can appear twice
        self.levels.push(Level {
            directory: Arc::new(directory),
            path: entry.path.clone(),
            names,
            bytes,
        });
        Ok(())
    }

    fn advance(&mut self) -> Result<Option<Entry>, TreeError> {
        let entry = match self.root.take() {
            Some(root) => Some(root),
            None => self.next_entry()?,
        };
        if let Some(entry) = entry.as_ref().filter(|entry| entry.kind == Kind::Directory) {
            self.descend(entry)?;
        }
        Ok(entry)
    }
}

impl Iterator for Reader {
    type Item = Result<Entry, TreeError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().transpose()
    }
}

impl Entry {
    /// Reads the extended attributes, and returns them with the other metadata.
    pub fn attributes(&self) -> Result<Attributes, TreeError> {
        Ok(Attributes {
            uid: self.stat.uid,
            gid: self.stat.gid,
            mode: self.stat.mode,
            mtime: self.stat.mtime,
            xattrs: xattr::read(&proc_path(&self.parent).join(name(&self.path)), &self.path)?,
        })
    }

    /// Opens a regular file for reading. Returns `None` if its name was deleted or is no longer a regular file. If another regular file
    /// has replaced it, that file is returned, and `stat` is outdated.
    pub fn open(&self) -> Result<Option<File>, TreeError> {
        // Opening a device or a pipe has effects, so the type is checked on a descriptor that only names the inode.
        let Some(named) = self.open_as(OFlags::PATH)? else {
            return Ok(None);
        };
        let found = rustix::fs::fstat(&named).map_err(file_error("inspect", &self.path))?;
        if FileType::from_raw_mode(found.st_mode) != FileType::RegularFile {
            return Ok(None);
        }
        let open = |flags| rustix::fs::open(proc_path(&named), flags | OFlags::CLOEXEC, Mode::empty());
        let file = match open(OFlags::RDONLY | OFlags::NOATIME) {
            // O_NOATIME needs CAP_FOWNER. A backup lacks it, but its read-only mount preserves access times too.
            Err(Errno::PERM) => open(OFlags::RDONLY),
            opened => opened,
        };
        Ok(Some(file.map_err(file_error("open", &self.path))?.into()))
    }

    fn open_as(&self, flags: OFlags) -> Result<Option<OwnedFd>, TreeError> {
        match open_beneath(&self.parent, name(&self.path), flags) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
            Err(Errno::XDEV) => Err(TreeError::MountPoint {
                path: self.path.clone(),
            }),
            opened => opened.map(Some).map_err(file_error("open", &self.path)),
        }
    }

    fn find(parent: Arc<OwnedFd>, path: PathBuf) -> Result<Self, Errno> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
        let wanted = StatxFlags::BASIC_STATS | StatxFlags::BTIME;
        let found = rustix::fs::statx(&parent, name(&path), flags, wanted)?;
        let device = makedev(found.stx_rdev_major, found.stx_rdev_minor);
        let kind = match FileType::from_raw_mode(found.stx_mode.into()) {
            FileType::Directory => Kind::Directory,
            FileType::RegularFile => Kind::File,
            FileType::Symlink => {
                let target = rustix::fs::readlinkat(&parent, name(&path), Vec::new())?;
                Kind::Symlink(OsString::from_vec(target.into_bytes()).into())
            }
            FileType::Fifo => Kind::Fifo,
            FileType::Socket => Kind::Socket,
            FileType::CharacterDevice => Kind::CharDevice(device),
            FileType::BlockDevice => Kind::BlockDevice(device),
            FileType::Unknown => return Err(Errno::OPNOTSUPP),
        };
        Ok(Self {
            path,
            kind,
            stat: Stat::from(found),
            parent,
        })
    }
}

impl From<Statx> for Stat {
    fn from(found: Statx) -> Self {
        let time = |time: StatxTimestamp| Time {
            seconds: time.tv_sec,
            nanos: time.tv_nsec,
        };
        Self {
            uid: found.stx_uid,
            gid: found.stx_gid,
            mode: u32::from(found.stx_mode) & 0o7777,
            size: found.stx_size,
            links: found.stx_nlink.into(),
            device: makedev(found.stx_dev_major, found.stx_dev_minor),
            inode: found.stx_ino,
            atime: time(found.stx_atime),
            mtime: time(found.stx_mtime),
            ctime: time(found.stx_ctime),
            btime: time(found.stx_btime),
        }
    }
}

/// The name of an entry in its directory. The root is its own directory.
fn name(path: &Path) -> &Path {
    or_dot(Path::new(path.file_name().unwrap_or_default()))
}

//! What the layers below one show together, as overlayfs merges them (kernel, overlayfs.rst, "Merged objects" and "whiteouts
//! and opaque directories").

use std::ffi::{OsStr, OsString};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, XattrFlags, fgetxattr, fsetxattr, mknodat, openat, statat,
};
use rustix::io::Errno;

/// overlayfs's word for a directory that shows nothing of the same one below, and its value.
const OPAQUE: (&str, &[u8]) = ("trusted.overlay.opaque", b"y");
/// With it on a directory, empty here, overlayfs looks for whiteouts in it; else it lists them, as names of nothing, where no
/// other layer has that directory (fs/overlayfs/inode.c, `ovl_get_inode`, "non-merge dir that may have whiteouts").
const HAS_WHITEOUTS: &str = "trusted.overlay.origin";
/// Never through a link: what is opened is the directory that was asked for.
pub(super) const DIRECTORY: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);

/// Returns the directories of complete layers, topmost first; `None` if one of them failed.
type Wait = Box<dyn FnOnce() -> Option<Vec<PathBuf>> + Send>;

/// The lower layers of a layer or an image.
pub(super) struct Below(LazyLock<Option<Vec<PathBuf>>, Wait>);

impl Default for Below {
    fn default() -> Self {
        Self::new(Vec::new())
    }
}

/// A file or directory of a layer.
pub(super) struct Found {
    pub parent: OwnedFd,
    pub name: OsString,
    pub kind: FileType,
}

impl Below {
    /// Takes complete layers, topmost first.
    pub(super) fn new(layers: Vec<PathBuf>) -> Self {
        Self::deferred(|| Some(layers))
    }

    /// Takes layers that are still being unpacked. The first lookup calls `wait`; most layers need none.
    pub(super) fn deferred(wait: impl FnOnce() -> Option<Vec<PathBuf>> + Send + 'static) -> Self {
        Self(LazyLock::new(Box::new(wait)))
    }

    /// What shows at a path of plain names; links on the way are not followed.
    pub(super) fn find(&self, path: &Path) -> Result<Option<Found>, Errno> {
        'layers: for layer in self.0.as_ref().ok_or(Errno::CANCELED)? {
            let mut at = openat(CWD, layer, DIRECTORY, Mode::empty())?;
            let mut parts = path.components().peekable();
            let mut hides = is_opaque(&at)?;
            while let Some(part) = parts.next() {
                let name = part.as_os_str();
                let kind = match statat(&at, name, AtFlags::SYMLINK_NOFOLLOW) {
                    Ok(stat) => FileType::from_raw_mode(stat.st_mode),
                    Err(Errno::NOENT) if hides => return Ok(None),
                    Err(Errno::NOENT) => continue 'layers,
                    Err(error) => return Err(error),
                };
                // Layers have no other devices than whiteouts.
                if kind == FileType::CharacterDevice {
                    return Ok(None);
                }
                if parts.peek().is_none() {
                    let (parent, name) = (at, name.to_owned());
                    return Ok(Some(Found { parent, name, kind }));
                }
                if kind != FileType::Directory {
                    return Ok(None);
                }
                at = openat(&at, name, DIRECTORY, Mode::empty())?;
                hides |= is_opaque(&at)?;
            }
        }
        Ok(None)
    }
}

/// Whether a directory shows nothing of the layers below.
pub(super) fn is_opaque(directory: impl AsFd) -> Result<bool, Errno> {
    let mut value = [0; 2];
    match fgetxattr(directory, OPAQUE.0, &mut value) {
        Ok(length) => Ok(value.get(..length) == Some(OPAQUE.1)),
        Err(Errno::NODATA | Errno::RANGE | Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Hides a name of the layers below.
pub(super) fn white_out(directory: impl AsFd, name: &OsStr) -> Result<(), Errno> {
    mknodat(&directory, name, FileType::CharacterDevice, Mode::empty(), 0)?;
    fsetxattr(directory, HAS_WHITEOUTS, b"", XattrFlags::empty())
}

/// Hides what the same directory has in the layers below.
pub(super) fn make_opaque(directory: impl AsFd) -> Result<(), Errno> {
    fsetxattr(directory, OPAQUE.0, OPAQUE.1, XattrFlags::empty())
}

/// `..` by name, and nothing out of the root.
pub(super) fn plain(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => plain.push(name),
            Component::ParentDir => {
                plain.pop();
            }
            _ => {}
        }
    }
    plain
}

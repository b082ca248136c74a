//! Path lookup in the merged view of the lower layers, following the rules of overlayfs (kernel, overlayfs.rst, "Merged objects"
//! and "whiteouts and opaque directories").

use std::ffi::{OsStr, OsString};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, XattrFlags, fgetxattr, fsetxattr, mknodat, openat, statat,
};
use rustix::io::Errno;

/// The name and value of the extended attribute that marks an opaque directory, which hides the same directory in lower layers.
pub(super) const OPAQUE_XATTR: (&str, &[u8]) = ("trusted.overlay.opaque", b"y");
/// Set with an empty value, this attribute makes overlayfs check a directory for whiteouts. Without it, a directory that exists
/// in only one layer lists its whiteouts as dangling entries (fs/overlayfs/inode.c, `ovl_get_inode`, "non-merge dir that may have
/// whiteouts").
const HAS_WHITEOUTS_XATTR: &str = "trusted.overlay.origin";
/// Flags that open a directory without following a symlink.
pub(super) const DIRECTORY_FLAGS: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);

/// A function that waits until the lower layers are unpacked and returns their directories, topmost first. It returns `None` if one of them
/// failed.
type WaitForLayers = Box<dyn FnOnce() -> Option<Vec<PathBuf>> + Send>;

/// The lower layers of a layer or an image.
pub(super) struct LowerLayers(LazyLock<Option<Vec<PathBuf>>, WaitForLayers>);

impl Default for LowerLayers {
    fn default() -> Self {
        Self::new(Vec::new())
    }
}

/// A file or directory of a layer.
pub(super) struct LayerEntry {
    pub parent: OwnedFd,
    pub name: OsString,
    pub kind: FileType,
}

impl LowerLayers {
    /// Creates the view from the directories of completely unpacked layers, topmost first.
    pub(super) fn new(layers: Vec<PathBuf>) -> Self {
        Self::deferred(|| Some(layers))
    }

    /// Creates the view for layers that are still being unpacked. The first lookup calls `wait`. Most layers are unpacked without any
    /// lookup, and therefore never wait.
    pub(super) fn deferred(wait: impl FnOnce() -> Option<Vec<PathBuf>> + Send + 'static) -> Self {
        Self(LazyLock::new(Box::new(wait)))
    }

    /// Looks up a normalized path in the merged view. Does not follow symlinks.
    pub(super) fn find(&self, path: &Path) -> Result<Option<LayerEntry>, Errno> {
        'layers: for layer in self.0.as_ref().ok_or(Errno::CANCELED)? {
            let mut at = openat(CWD, layer, DIRECTORY_FLAGS, Mode::empty())?;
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
                // The only device nodes in a layer are whiteouts.
                if kind == FileType::CharacterDevice {
                    return Ok(None);
                }
                if parts.peek().is_none() {
                    let (parent, name) = (at, name.to_owned());
                    return Ok(Some(LayerEntry { parent, name, kind }));
                }
                if kind != FileType::Directory {
                    return Ok(None);
                }
                at = openat(&at, name, DIRECTORY_FLAGS, Mode::empty())?;
                hides |= is_opaque(&at)?;
            }
        }
        Ok(None)
    }
}

/// Whether a directory hides the content of the lower layers.
pub(super) fn is_opaque(directory: impl AsFd) -> Result<bool, Errno> {
    let mut value = [0; 2];
    match fgetxattr(directory, OPAQUE_XATTR.0, &mut value) {
        Ok(length) => Ok(value.get(..length) == Some(OPAQUE_XATTR.1)),
        Err(Errno::NODATA | Errno::RANGE | Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Creates a whiteout, which hides `name` in the lower layers.
pub(super) fn create_whiteout(directory: impl AsFd, name: &OsStr) -> Result<(), Errno> {
    mknodat(&directory, name, FileType::CharacterDevice, Mode::empty(), 0)?;
    fsetxattr(directory, HAS_WHITEOUTS_XATTR, b"", XattrFlags::empty())
}

/// Hides the content of the same directory in the lower layers.
pub(super) fn mark_opaque(directory: impl AsFd) -> Result<(), Errno> {
    fsetxattr(directory, OPAQUE_XATTR.0, OPAQUE_XATTR.1, XattrFlags::empty())
}

/// Normalizes a path lexically. `..` cannot escape the root.
pub(super) fn normalize_path(path: &Path) -> PathBuf {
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

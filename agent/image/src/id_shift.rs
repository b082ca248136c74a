//! Copies of layers with shifted owners, for kernels and file systems without idmapped mounts.
//!
//! Each ID range has its own copy, which is created on first use and removed with the range.
//!
//! A copy normally has only metadata. Its files are sparse, and overlayfs reads their contents from the original layer directly below
//! (Documentation/filesystems/overlayfs.rst, `metacopy`). That feature trusts the `trusted.overlay.*` attributes of all layers. An image
//! cannot forge them, because unpacking drops them, and a container in a user namespace cannot set them.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{XattrFlags, lgetxattr, lremovexattr, lsetxattr};
use rustix::io::Errno;

use super::lower_layers::OPAQUE_XATTR;
use super::{ImageError, Store};

/// Maximum directory depth of the walk.
const DEPTH_MAX: usize = 1_000;

/// Marks a file whose contents are in a lower layer.
const METACOPY_XATTR: &str = "trusted.overlay.metacopy";

/// The parts of a layer's files that a copy has.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CopyScope {
    Everything,
    Metadata,
}

impl Store {
    /// Returns a copy of a layer in which the IDs `0..count` are shifted to `start..start + count`.
    pub fn shifted_copy(&self, layer: &Path, start: u32, count: u32) -> Result<PathBuf, ImageError> {
        self.copy_layer(layer, start, count, CopyScope::Everything)
    }

    /// Returns the layers, topmost first, each preceded by a copy of its metadata with shifted IDs. They need `metacopy=on`.
    pub fn with_shifted_metadata(
        &self,
        layers: &[PathBuf],
        start: u32,
        count: u32,
    ) -> Result<Vec<PathBuf>, ImageError> {
        let mut stack = Vec::new();
        for layer in layers {
            stack.push(self.copy_layer(layer, start, count, CopyScope::Metadata)?);
            stack.push(layer.clone());
        }
        Ok(stack)
    }

    fn copy_layer(
        &self,
        layer: &Path,
        start: u32,
        count: u32,
        scope: CopyScope,
    ) -> Result<PathBuf, ImageError> {
        let is_metadata = scope == CopyScope::Metadata;
        let mut name = layer.file_name().unwrap_or_default().to_owned();
        if is_metadata {
            name.push(".metadata");
        }
        let range = self.dir.join("shifted").join(format!("{start}-{count}"));
        let target = range.join(name);
        if target.is_dir() {
            return Ok(target);
        }
        fs::create_dir_all(&range).map_err(ImageError::io("create", &range))?;
        let temporary = self.temporary_path();
        // cp(1) preserves hard links, extended attributes, sparse files and timestamps, and copies whiteouts as device nodes.
        let status = Command::new("cp")
            .args(["--archive", "--no-target-directory"])
            .args(is_metadata.then_some("--attributes-only"))
            .arg(layer)
            .arg(&temporary)
            .status();
        let status = status.map_err(ImageError::io("copy", layer))?;
        if !status.success() {
            remove_tree(&temporary)?;
            return Err(ImageError::io("copy", layer)(io::Error::other(format!(
                "cp failed with {status}"
            ))));
        }
        if let Err(error) = shift_owners(&temporary, layer, scope, start, count, 0) {
            remove_tree(&temporary)?;
            return Err(error);
        }
        // A pod keeps its range of ids across a power cut, and would reuse a copy that lost content.
        fs::File::open(&temporary)
            .and_then(|copy| Ok(rustix::fs::syncfs(copy)?))
            .map_err(ImageError::io("sync", &temporary))?;
        fs::rename(&temporary, &target).map_err(ImageError::io("publish", &target))?;
        Ok(target)
    }

    /// Removes the copies for an ID range. Succeeds if there are none.
    pub fn remove_shifted(&self, start: u32, count: u32) -> Result<(), ImageError> {
        remove_tree(&self.dir.join("shifted").join(format!("{start}-{count}")))
    }
}

fn remove_tree(path: &Path) -> Result<(), ImageError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(ImageError::io("remove", path)(error)),
        _ => Ok(()),
    }
}

const CAPABILITIES: &str = "security.capability";
/// linux/capability.h: `struct vfs_cap_data` is revision 2. Revision 3, `struct vfs_ns_cap_data`, appends the root user ID of the
/// namespace. The revision is in the highest byte of the first field.
const REVISION_2_BYTES: usize = 20;
const REVISION_3_BYTES: usize = 24;

/// Returns a file's capabilities, converted for the user namespace whose root is `root`. Returns `None` if it has none.
fn shifted_capabilities(path: &Path, root: u32) -> io::Result<Option<[u8; REVISION_3_BYTES]>> {
    let mut value = [0; REVISION_3_BYTES];
    match lgetxattr(path, CAPABILITIES, &mut value) {
        Ok(REVISION_2_BYTES) => {
            value[3] = 3;
            value[REVISION_2_BYTES..].copy_from_slice(&root.to_le_bytes());
            Ok(Some(value))
        }
        // Capabilities for another namespace's root have no effect here.
        Ok(_) | Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Makes overlayfs take the contents of a copied file or directory from `original`.
fn share_contents(copy: &Path, original: &Path) -> io::Result<()> {
    let meta = fs::symlink_metadata(original)?;
    if meta.is_dir() {
        // An opaque copy would hide the original directory. The original still hides the layers below it.
        match lremovexattr(copy, OPAQUE_XATTR.0) {
            Ok(()) | Err(Errno::NODATA) => {}
            Err(error) => return Err(error.into()),
        }
    } else if meta.is_file() && meta.len() > 0 {
        let file = fs::File::options().write(true).open(copy)?;
        file.set_len(meta.len())?;
        file.set_modified(meta.modified()?)?;
        lsetxattr(copy, METACOPY_XATTR, b"", XattrFlags::empty())?;
    }
    Ok(())
}

/// Shifts the owners of a copy of `original`. The tree is private to the store, so it cannot change during the walk.
fn shift_owners(
    path: &Path,
    original: &Path,
    scope: CopyScope,
    start: u32,
    count: u32,
    depth: usize,
) -> Result<(), ImageError> {
    let failed = || ImageError::io("shift the owner of", path);
    let meta = fs::symlink_metadata(path).map_err(failed())?;
    if depth > DEPTH_MAX {
        let message = format!("directories are nested deeper than {DEPTH_MAX} levels");
        return Err(failed()(io::Error::other(message)));
    }
    let shifted = |id: u32| {
        id.checked_sub(start)
            .filter(|id| *id < count)
            .map_or(id.saturating_add(start), |id| id + start)
    };
    // Skip a hard link to a file that has already been shifted: its IDs are in the target range.
    let (uid, gid) = (shifted(meta.uid()), shifted(meta.gid()));
    if (uid, gid) != (meta.uid(), meta.gid()) {
        let capabilities = shifted_capabilities(original, start).map_err(failed())?;
        if scope == CopyScope::Metadata {
            share_contents(path, original).map_err(failed())?;
        }
        lchown(path, Some(uid), Some(gid)).map_err(failed())?;
        // Restore the setuid and setgid bits and the capabilities, which chown(2) clears.
        if meta.is_file() {
            fs::set_permissions(path, meta.permissions()).map_err(failed())?;
        }
        if let Some(value) = capabilities {
            lsetxattr(path, CAPABILITIES, &value, XattrFlags::empty())
                .map_err(|error| failed()(error.into()))?;
        }
    }
    if meta.is_dir() {
        for entry in fs::read_dir(path).map_err(ImageError::io("list", path))? {
            let name = entry.map_err(ImageError::io("list", path))?.file_name();
            let (path, original) = (path.join(&name), original.join(&name));
            shift_owners(&path, &original, scope, start, count, depth + 1)?;
        }
    }
    Ok(())
}

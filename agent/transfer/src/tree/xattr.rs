//! Extended attributes. Those that describe the node or its file system, such as SELinux labels, are neither read nor written.

use std::path::Path;

use rustix::fs::{XattrFlags, lgetxattr, listxattr, llistxattr, removexattr, setxattr};
use rustix::io::Errno;

use super::{TreeError, check_limit, file_error};

/// The limit for the names and values of one entry. XFS and btrfs allow many more attributes than fit into memory.
const BYTES_MAX: usize = 1 << 20;
/// The kernel's limit for one value, and for the list of names (xattr(7)).
const BUFFER_BYTES: usize = 64 << 10;

pub(super) type Xattr = (Vec<u8>, Vec<u8>);

/// Whether a container can set the attribute.
pub(super) fn is_unprivileged(name: &[u8]) -> bool {
    name.starts_with(b"user.")
        || matches!(
            name,
            b"security.capability" | b"system.posix_acl_access" | b"system.posix_acl_default"
        )
}

/// Whether the attribute has the same meaning on another node. XFS lists its ACLs a second time, as `trusted.SGI_*`.
pub(super) fn is_portable(name: &[u8]) -> bool {
    is_unprivileged(name) || (name.starts_with(b"trusted.") && !name.starts_with(b"trusted.SGI_"))
}

fn portable_names(list: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<Vec<u8>>, Errno> {
    // Most files have no attributes, and need no buffer.
    if matches!(list(&mut [0]), Ok(0) | Err(Errno::OPNOTSUPP)) {
        return Ok(Vec::new());
    }
    let mut buffer = vec![0; BUFFER_BYTES];
    let length = list(&mut buffer)?;
    let names = buffer[..length].split(|byte| *byte == 0);
    Ok(names.filter(|name| is_portable(name)).map(Vec::from).collect())
}

/// Reads the attributes of `place` without following it. A deleted entry has none. `path` is its name in errors.
pub(super) fn read(place: &Path, path: &Path) -> Result<Vec<Xattr>, TreeError> {
    let failed = |error| file_error("read the extended attributes of", path)(error);
    let mut names = match portable_names(|buffer| llistxattr(place, buffer)) {
        Err(Errno::NOENT) => Vec::new(),
        names => names.map_err(failed)?,
    };
    names.sort_unstable();
    let (mut xattrs, mut buffer, mut bytes) = (Vec::new(), Vec::new(), 0);
    for name in names {
        buffer.resize(BUFFER_BYTES, 0);
        let length = match lgetxattr(place, &name[..], &mut buffer[..]) {
            Err(Errno::NOENT | Errno::NODATA) => continue, // removed since the listing
            length => length.map_err(failed)?,
        };
        bytes += name.len() + length;
        check_limit(path, bytes, BYTES_MAX, "bytes of extended attributes")?;
        xattrs.push((name, buffer[..length].to_vec()));
    }
    Ok(xattrs)
}

/// Sets exactly these portable attributes. A new file may have inherited an ACL from its directory.
pub(super) fn replace(place: &Path, xattrs: &[&Xattr]) -> Result<(), Errno> {
    for name in portable_names(|buffer| listxattr(place, buffer))? {
        removexattr(place, &name[..])?;
    }
    let set = |(name, value): &&Xattr| setxattr(place, &name[..], value, XattrFlags::empty());
    xattrs.iter().try_for_each(set)
}

//! Reads the file capabilities of a program in a container's root file system.

use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags, getxattr, openat2};

/// The directories that are searched for a bare name. The stored specification has no `PATH`, because the environment may hold Secrets.
const SEARCH_PATH: [&str; 6] = [
    "/usr/local/sbin",
    "/usr/local/bin",
    "/usr/sbin",
    "/usr/bin",
    "/sbin",
    "/bin",
];
/// The size of `struct vfs_ns_cap_data`, the largest format (linux/capability.h).
const ATTRIBUTE_BYTES_MAX: usize = 24;
/// `VFS_CAP_FLAGS_EFFECTIVE`.
const EFFECTIVE: u32 = 1;

/// Finds a program in the layers, topmost first. Returns its path and the capabilities without which execve(2) fails with EPERM
/// (capabilities(7), "Safety checking for capability-dumb binaries").
pub(super) fn required_by(layers: &[PathBuf], program: &str) -> Option<(PathBuf, u64)> {
    let candidates = match program.strip_prefix('/') {
        // With a merged /usr, the link /bin may be in another layer than the program.
        Some(relative) => vec![PathBuf::from(program), Path::new("/usr").join(relative)],
        None => Vec::from(SEARCH_PATH.map(|directory| Path::new(directory).join(program))),
    };
    let (file, path) = candidates.into_iter().find_map(|path| {
        let file = layers.iter().find_map(|layer| open_in_layer(layer, &path))?;
        Some((file, path))
    })?;
    let mut value = [0; ATTRIBUTE_BYTES_MAX];
    // Most files have no such attribute. fgetxattr(2) rejects an O_PATH descriptor.
    let length = getxattr(
        format!("/proc/self/fd/{}", file.as_raw_fd()),
        "security.capability",
        &mut value[..],
    )
    .ok()?;
    Some((path, parse_required(value.get(..length)?)?))
}

/// Resolves a path without leaving the layer and without opening the file, because the container chooses the path and the image the links.
fn open_in_layer(layer: &Path, path: &Path) -> Option<OwnedFd> {
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    openat2(
        File::open(layer).ok()?,
        path,
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
        resolve,
    )
    .ok()
}

/// Returns the permitted set of `struct vfs_cap_data` if its effective bit is set.
fn parse_required(value: &[u8]) -> Option<u64> {
    let (words, _) = value.as_chunks::<4>();
    let word = |index: usize| words.get(index).copied().map(u32::from_le_bytes);
    let permitted = u64::from(word(1)?) | u64::from(word(3).unwrap_or(0)) << 32;
    (word(0)? & EFFECTIVE != 0).then_some(permitted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_effective_file_capabilities_are_required() {
        // `setcap cap_net_raw+ep`, as on Debian's ping.
        let mut value = [1, 0, 0, 2, 0, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(parse_required(&value), Some(1 << 13));
        value[0] = 0; // `cap_net_raw+p`
        assert_eq!(parse_required(&value), None);
        assert_eq!(parse_required(&value[..3]), None);
    }
}

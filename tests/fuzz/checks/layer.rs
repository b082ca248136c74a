//! Invariants of the layer unpacker for arbitrary input. The fuzzer checks them, and a test of `agent-image` replays the corpus.

#![allow(
    unreachable_pub,
    reason = "shared between tests and the fuzz library, which exports it"
)]

use std::collections::BTreeSet;
use std::fs;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;

/// Unpacks an archive into a directory, and returns the total size of its files.
pub type Unpack = fn(BorrowedFd<'_>, &[u8]) -> Result<u64, String>;

const OUTSIDE: &str = "untouched";
/// The unpacker's limit on directory depth.
const DEPTH_MAX: usize = 256;

/// Checks that unpacking writes nothing outside the directory and creates no forbidden file in it, whether it succeeds or fails. It needs
/// root, like the image store.
pub fn layer(bytes: &[u8], unpack: Unpack) {
    let place = tempfile::tempdir().expect("a temporary directory can be made");
    let (root, outside) = (place.path().join("root"), place.path().join("outside"));
    fs::create_dir(&root).expect("a directory can be made");
    fs::write(&outside, OUTSIDE).expect("a file can be written");
    fs::set_permissions(&outside, fs::Permissions::from_mode(0o640)).expect("a mode can be set");
    let before = fs::metadata(&outside).expect("a file can be looked at");
    let directory = fs::File::open(&root).expect("a directory can be opened");

    let result = unpack(directory.as_fd(), bytes);

    let names: BTreeSet<_> = fs::read_dir(place.path())
        .expect("a directory can be listed")
        .map(|entry| entry.expect("a directory can be listed").file_name())
        .collect();
    assert_eq!(
        names,
        ["outside".into(), "root".into()].into(),
        "something appeared beside the root"
    );
    let after = fs::symlink_metadata(&outside).expect("the file outside is there");
    assert_eq!(
        (
            after.ino(),
            after.nlink(),
            after.mode(),
            after.uid(),
            after.mtime_nsec()
        ),
        (before.ino(), 1, before.mode(), before.uid(), before.mtime_nsec()),
        "the file outside was changed"
    );
    assert_eq!(
        fs::read(&outside).expect("the file outside is there"),
        OUTSIDE.as_bytes()
    );
    let mut seen = BTreeSet::new();
    let held = look(&root, 0, &mut seen);
    if let Ok(bytes) = result {
        assert!(
            held <= bytes,
            "{held} bytes in files of an archive that had {bytes}"
        );
    }
}

/// Checks a directory tree, and returns the total size of its files. Hard links count once.
fn look(directory: &Path, depth: usize, seen: &mut BTreeSet<u64>) -> u64 {
    assert!(depth <= DEPTH_MAX, "{} is too deep", directory.display());
    attributes(directory, depth > 0);
    let mut bytes = 0;
    for entry in fs::read_dir(directory).expect("a directory can be listed") {
        let path = entry.expect("a directory can be listed").path();
        let meta = fs::symlink_metadata(&path).expect("an entry can be looked at");
        let kind = meta.file_type();
        let shown = path.display();
        assert!(
            !kind.is_block_device() && !kind.is_socket(),
            "{shown} is a device or a socket"
        );
        // The only allowed character device is a whiteout.
        assert!(!kind.is_char_device() || meta.rdev() == 0, "{shown} is a device");
        if kind.is_dir() {
            bytes += look(&path, depth + 1, seen);
        } else if kind.is_file() {
            attributes(&path, true);
            bytes += if seen.insert(meta.ino()) { meta.len() } else { 0 };
        }
    }
    bytes
}

/// Checks that a file has only extended attributes that an image may set, or overlayfs's marks for opaque directories and whiteouts. `all`
/// is false for the root, which the host may label; only its `trusted.*` attributes are checked.
fn attributes(path: &Path, all: bool) {
    let mut names = vec![0; 64 << 10];
    let length = rustix::fs::llistxattr(path, &mut names[..]).expect("attributes can be listed");
    for name in names[..length]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
    {
        let name = str::from_utf8(name).expect("the kernel's prefixes are ASCII, and ours UTF-8");
        if name == "trusted.overlay.origin" {
            let length = rustix::fs::lgetxattr(path, name, &mut [0; 1][..]);
            assert_eq!(length, Ok(0), "{}", path.display());
            continue;
        }
        if name == "trusted.overlay.opaque" {
            let mut value = [0; 2];
            let length = rustix::fs::lgetxattr(path, name, &mut value[..]).expect("an attribute can be read");
            assert_eq!(&value[..length], b"y", "{}", path.display());
            continue;
        }
        let allowed = name.starts_with("user.") || matches!(name, "security.capability" | "security.selinux");
        assert!(
            allowed || !all && !name.starts_with("trusted."),
            "{name} of {}",
            path.display()
        );
    }
}

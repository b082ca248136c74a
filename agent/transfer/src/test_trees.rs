//! Builds and describes trees for tests, without the code under test.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, XattrFlags};
use tempfile::TempDir;

/// A directory in memory, because a pass syncs its whole file system.
pub(crate) fn temporary() -> TempDir {
    tempfile::tempdir_in("/dev/shm").unwrap()
}

pub(crate) fn open(path: &Path) -> File {
    File::open(path).unwrap()
}

/// Returns false if the file system has no `user.*` attributes, like tmpfs before Linux 6.6.
pub(crate) fn set_xattr(path: &Path, name: &str, value: &[u8]) -> bool {
    rustix::fs::lsetxattr(path, name, value, XattrFlags::empty()).is_ok()
}

/// Gives new entries of a directory an ACL for the user 7. The copies of its existing entries must not inherit it.
pub(crate) fn set_default_acl(directory: &Path) {
    // linux/posix_acl_xattr.h: the version, then a tag, permissions and an id for the owner, a user, the group, the mask and others.
    let entries = [1, 2, 4, 0x10, 0x20].map(|tag| [tag, 0, 7, 0, 7, 0, 0, 0]);
    set_xattr(
        directory,
        "system.posix_acl_default",
        &[&[2, 0, 0, 0], entries.as_flattened()].concat(),
    );
}

/// Fills a directory with every kind of entry that needs no privileges.
pub(crate) fn fill(root: &Path) {
    let long = root.join("d".repeat(120)).join("e".repeat(120));
    fs::create_dir_all(&long).unwrap();
    fs::create_dir(root.join("empty")).unwrap();
    fs::write(long.join("f".repeat(200)), "long").unwrap();
    fs::write(root.join("new\nline é"), "").unwrap();
    fs::write(root.join("program"), "#!").unwrap();
    fs::hard_link(root.join("program"), long.join("link")).unwrap();
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::chown(root.join("program"), Some(999), Some(3_000_000)).unwrap();
    }
    fs::set_permissions(root.join("program"), fs::Permissions::from_mode(0o6751)).unwrap();
    fs::set_permissions(root, fs::Permissions::from_mode(0o750)).unwrap();
    symlink("/etc/passwd", root.join("absolute")).unwrap();
    symlink("t".repeat(300), root.join("dangling")).unwrap();
    rustix::fs::mknodat(CWD, root.join("pipe"), FileType::Fifo, Mode::RWXU, 0).unwrap();
    let sparse = File::create(root.join("sparse")).unwrap();
    sparse.set_len(4 << 20).unwrap();
    // More parts than the header of an old GNU sparse file holds.
    for part in 0..30 {
        sparse.write_all_at(b"data", part * (100 << 10) + 7).unwrap();
    }
}

/// Returns the metadata, the hard links and a hash of the content of each path.
pub(crate) fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    let paths = list(root);
    let inode = |path: &Path| fs::symlink_metadata(root.join(path)).unwrap().ino();
    let inodes: Vec<u64> = paths.iter().map(|path| inode(path)).collect();
    let describe_one = |path: &PathBuf| {
        let place = root.join(path);
        let found = fs::symlink_metadata(&place).unwrap();
        let first = &paths[inodes.iter().position(|other| *other == found.ino()).unwrap()];
        let content = found.is_file().then(|| blake3::hash(&fs::read(&place).unwrap()));
        let text = format!(
            "{:o} {}:{} {}.{} {first:?} {content:?} {:?} {:?}",
            found.mode(),
            found.uid(),
            found.gid(),
            found.mtime(),
            found.mtime_nsec(),
            fs::read_link(&place).ok(),
            xattrs(&place),
        );
        (path.clone(), text)
    };
    paths.iter().map(describe_one).collect()
}

/// Returns the sorted paths below a directory, including the empty one.
pub(crate) fn list(root: &Path) -> Vec<PathBuf> {
    let (mut paths, mut rest) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(path) = rest.pop() {
        if fs::symlink_metadata(root.join(&path)).unwrap().is_dir() {
            let entries = fs::read_dir(root.join(&path)).unwrap();
            rest.extend(entries.map(|entry| path.join(entry.unwrap().file_name())));
        }
        paths.push(path);
    }
    paths.sort();
    paths
}

fn xattrs(path: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut buffer = [0; 1024];
    let length = rustix::fs::llistxattr(path, &mut buffer[..]).unwrap();
    let names = String::from_utf8(buffer[..length].to_vec()).unwrap();
    let read = |name: &str| {
        let length = rustix::fs::lgetxattr(path, name, &mut buffer[..]).unwrap();
        (name.to_owned(), buffer[..length].to_vec())
    };
    let names = names.split_terminator('\0');
    names
        .filter(|name| *name != "security.selinux")
        .map(read)
        .collect()
}

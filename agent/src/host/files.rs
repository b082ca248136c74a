//! Creates, lists and removes the node's files and directories, with errors that name the path.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use agent_image::remove_entry;

/// A failed operation on a file of the node.
#[derive(Debug, thiserror::Error)]
#[error("failed to {action} {}", .path.display())]
pub struct FileError {
    action: &'static str,
    path: PathBuf,
    pub(crate) source: io::Error,
}

pub(crate) fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FileError {
    let path = path.to_owned();
    move |source| FileError { action, path, source }
}

/// Creates the missing directories of a path with this mode. Existing directories keep their mode.
pub(crate) fn create_missing_dirs(path: &Path, mode: u32) -> Result<(), FileError> {
    let created = fs::DirBuilder::new().recursive(true).mode(mode).create(path);
    created.map_err(file_error("create", path))
}

/// Creates a directory and its parents, and sets its mode regardless of the umask. An existing directory is not an error.
pub(crate) fn create_dir(path: &Path, mode: u32) -> Result<(), FileError> {
    fs::create_dir_all(path).map_err(file_error("create", path))?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(file_error("set the mode of", path))
}

/// Removes a file. A missing file is not an error.
pub(crate) fn remove_file(path: &Path) -> Result<(), FileError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error("remove", path)(error)),
        _ => Ok(()),
    }
}

/// Removes a tree. A missing tree is not an error.
pub(crate) fn remove_tree(path: &Path) -> Result<(), FileError> {
    let name = path.file_name().unwrap_or_default();
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let parent = rustix::fs::open(path.parent().unwrap_or(path), flags, Mode::empty());
    match parent.and_then(|parent| remove_entry(parent.as_fd(), name, 0)) {
        Ok(()) => return Ok(()),
        Err(Errno::NOENT) if !path.exists() => return Ok(()),
        Err(_) => {}
    }
    // Containers can nest directories deeper than the agent's stack and descriptors allow. rm(1) needs few of either.
    let status = Command::new("rm")
        .args(["-rf", "--one-file-system", "--"])
        .arg(path)
        .status()
        .map_err(file_error("remove", path))?;
    match status.success() {
        true => Ok(()),
        false => Err(file_error("remove", path)(io::Error::other(format!(
            "rm exited with {status}"
        )))),
    }
}

/// Lists the subdirectories of a directory. A missing directory is empty.
pub(crate) fn list_subdirectories(directory: &Path) -> BTreeSet<String> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) => {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "failed to list {}", directory.display());
            }
            return BTreeSet::new();
        }
    };
    let directories = entries
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    directories
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deeply_nested_tree_is_removed() {
        let temp = tempfile::tempdir().unwrap();
        let top = temp.path().join("top");
        fs::create_dir(&top).unwrap();
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let mut here = rustix::fs::open(&top, flags, Mode::empty()).unwrap();
        for _ in 0..2_000 {
            rustix::fs::mkdirat(&here, "d", Mode::from_raw_mode(0o700)).unwrap();
            here = rustix::fs::openat(&here, "d", flags, Mode::empty()).unwrap();
        }
        remove_tree(&top).unwrap();
        assert!(!top.exists());
        remove_tree(&top).unwrap();
    }
}

//! Selects the directories that a worker needs, if a directory location contains symbolic links.
//!
//! An unresolved link would dangle in the worker, where the backups behind it would appear to be missing. A hostile file server can
//! point a link to any directory of the node, though. So the worker gets only directories that contain nothing but backups.
//!
//! The server can also change a link at any time. So each link is resolved to a canonical path, which is checked and then opened without
//! following links.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};

use super::directory::PARTIAL_SUFFIX;
use crate::error::Error;

/// The entries of a repository (restic's design document, "Repository Layout").
const PARTS: [&str; 6] = ["config", "keys", "data", "index", "snapshots", "locks"];
/// An empty directory looks like a new repository. Below these paths, a file in it could configure the node or reach a pod.
const SYSTEM_DIRECTORIES: &str = "/boot /dev /etc /lib /proc /root /run /sys /usr /var/lib /var/spool";
/// The worker's own mounts are below these paths (`crate::confinement`), and no link may hide them.
const RESERVED: [&str; 4] = ["/.bulkhead", "/proc", "/etc", "/usr/share/zoneinfo"];

/// The canonical path of a directory of the node, and its path in the worker.
pub(crate) type MountPaths = (PathBuf, PathBuf);

/// Returns the links on the way to the repository `key`, and among its parts.
pub(super) fn find(location: &Path, key: &str) -> Vec<PathBuf> {
    let repository = location.join(key);
    let parents = repository
        .ancestors()
        .take_while(|path| *path != location)
        .map(Path::to_owned);
    let parts = PARTS.map(|name| repository.join(name));
    parents.chain(parts).filter(|path| path.is_symlink()).collect()
}

/// Returns the mounts that a job for `key` needs. A backup may create its repository's directory.
pub(super) fn resolve(location: &Path, key: &str, is_backup: bool) -> Result<Vec<MountPaths>, Error> {
    let repository = location.join(key);
    let links = find(location, key).into_iter();
    let (parents, parts): (Vec<_>, Vec<_>) = links.partition(|link| repository.starts_with(link));
    let canonical = fs::canonicalize(location).map_err(|error| Error::file("open", location, error))?;
    let whole = vec![(canonical, location.to_owned())];
    let mut mounts = match parents.first() {
        Some(link) => follow(link, |target| match is_backup || repository.try_exists()? {
            true => find_repositories(link, target, &repository),
            false => Ok(whole),
        })?,
        None => whole,
    };
    for link in &parts {
        mounts = follow(link, |target| add_part(mounts, link, target))?;
    }
    Ok(mounts)
}

/// Adds the mount for a part of a repository that is a link. Returns no mounts if that is unsafe.
fn add_part(mut mounts: Vec<MountPaths>, link: &Path, target: &Path) -> io::Result<Vec<MountPaths>> {
    // Outside the mounts, the worker's root has no links, so `..` removes one component there.
    let mut path = PathBuf::new();
    for component in link.with_file_name(fs::read_link(link)?).components() {
        match component {
            Component::ParentDir => {
                path.pop();
            }
            other => path.push(other),
        }
    }
    for (source, mounted) in &mounts {
        if let Ok(inner) = path.strip_prefix(mounted)
            && source.join(inner) == target
        {
            return Ok(mounts); // the link also works in the worker
        }
    }
    // Inside another mount, the file server could redirect the mount point.
    let overlaps = |other: &Path| other.starts_with(&path) || path.starts_with(other);
    let is_taken =
        mounts.iter().any(|(_, it)| overlaps(it)) || RESERVED.iter().any(|it| overlaps(Path::new(it)));
    if is_taken || !has_only(target, is_id)? {
        return Ok(Vec::new());
    }
    mounts.push((target.to_owned(), path));
    Ok(mounts)
}

/// Passes the link's target to `select`, and fails if that returns no directory.
fn follow<T>(link: &Path, select: impl FnOnce(&Path) -> io::Result<Vec<T>>) -> Result<Vec<T>, Error> {
    match fs::canonicalize(link).and_then(|target| select(&target)) {
        Ok(selected) if selected.is_empty() => Err(Error::Link {
            path: link.display().to_string(),
        }),
        selected => selected.map_err(|error| Error::file("follow the symbolic link", link, error)),
    }
}

/// Returns the repository at `path`, which may be new, or else the repositories in it. Its last link is `link`, which led to `target`.
fn find_repositories(link: &Path, target: &Path, path: &Path) -> io::Result<Vec<MountPaths>> {
    let relative = path.strip_prefix(link).map_err(io::Error::other)?;
    let source = target.join(relative);
    if !source.try_exists()? {
        let is_system = is_system_directory(target) || is_system_directory(&source);
        if is_system && !list(target)?.iter().any(|it| is_repository(it)) {
            return Ok(Vec::new());
        }
        create_directories(target.to_owned(), &relative.join("keys"))?;
    }
    let mut inner = list(&source)?;
    inner.retain(|it| !it.is_symlink() && is_repository(it));
    // An interrupted first backup leaves only keys and locks.
    let is_new = || -> io::Result<bool> {
        let mut files = Vec::new();
        for part in ["keys", "locks"]
            .map(|name| source.join(name))
            .iter()
            .filter(|it| it.is_dir())
        {
            files.extend(list_names(part)?);
        }
        Ok(files.iter().all(|it| is_id(it)) && has_only(&source, |it| matches!(it, "keys" | "locks"))?)
    };
    if is_repository(&source) || is_new()? {
        return Ok(vec![(source, path.to_owned())]);
    }
    let mount = |it: &PathBuf| Some((it.clone(), path.join(it.file_name()?)));
    Ok(inner.iter().filter_map(mount).collect())
}

/// Creates and syncs the missing directories of `relative` in `parent`, without following links.
fn create_directories(mut parent: PathBuf, relative: &Path) -> io::Result<()> {
    for name in relative {
        let opened = agent_process::open_canonical(&parent)?;
        let path = PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd())).join(name);
        match DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => opened.sync_all()?,
        }
        parent.push(name);
    }
    Ok(())
}

/// Whether a directory has only the expected names. A system directory also needs at least one of them.
fn has_only(directory: &Path, is_expected: impl Fn(&str) -> bool) -> io::Result<bool> {
    let names = list_names(directory)?;
    Ok(names.iter().all(|it| is_expected(it)) && !(names.is_empty() && is_system_directory(directory)))
}

/// Files are named by their SHA-256, and the subdirectories of `data` by its first byte.
fn is_id(name: &str) -> bool {
    matches!(name.len(), 2 | 64) && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn is_repository(path: &Path) -> bool {
    path.join("config").is_file() && path.join("keys").is_dir()
}

fn is_system_directory(path: &Path) -> bool {
    path.parent().is_none()
        || SYSTEM_DIRECTORIES
            .split(' ')
            .any(|system| path.starts_with(system))
}

fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
}

fn list_names(directory: &Path) -> io::Result<Vec<String>> {
    let entries = list(directory)?.into_iter();
    let names = entries.filter_map(|it| Some(it.file_name()?.to_string_lossy().into_owned()));
    Ok(names
        .filter(|it| it != "lost+found" && !it.ends_with(PARTIAL_SUFFIX))
        .collect())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn new_repository_behind_a_link_is_mounted_without_its_neighbours() {
        let [location, disk] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        fs::write(disk.path().join("private"), "").unwrap();
        symlink(disk.path(), location.path().join("team")).unwrap();
        resolve(location.path(), "team/db", false).unwrap();
        assert!(!disk.path().join("db").exists());
        let expected = [(disk.path().join("db"), location.path().join("team/db"))];
        assert_eq!(resolve(location.path(), "team/db", true).unwrap(), expected);
        fs::write(disk.path().join("db/config"), "").unwrap();
        assert_eq!(resolve(location.path(), "team", false).unwrap(), expected);
    }

    #[test]
    fn link_that_changes_after_its_resolution_is_not_followed() {
        let [location, disk, private] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let link = location.path().join("team");
        symlink(private.path(), &link).unwrap();
        // The link led to `disk` when it was resolved.
        let mounts = find_repositories(&link, disk.path(), &link.join("db")).unwrap();
        assert_eq!(mounts, [(disk.path().join("db"), link.join("db"))]);
        // The target itself has become a link.
        let target = disk.path().join("replaced");
        symlink(private.path(), &target).unwrap();
        let error = find_repositories(&link, &target, &link.join("db")).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ELOOP));
        assert!(list(private.path()).unwrap().is_empty());
    }

    #[test]
    fn relative_link_cannot_hide_the_volume_in_the_worker() {
        let location = tempfile::tempdir().unwrap();
        let deep = location.path().join("d/".repeat(20));
        fs::create_dir_all(deep.join("db/keys")).unwrap();
        fs::create_dir_all(location.path().join(".bulkhead/volume")).unwrap();
        fs::write(deep.join("db/config"), "").unwrap();
        symlink(&deep, location.path().join("team")).unwrap();
        symlink("../".repeat(21) + ".bulkhead/volume", deep.join("db/locks")).unwrap();
        assert!(matches!(
            resolve(location.path(), "team/db", false),
            Err(Error::Link { .. })
        ));
    }

    #[test]
    fn link_to_an_empty_system_directory_is_refused() {
        let location = tempfile::tempdir().unwrap();
        let system = tempfile::tempdir_in("/dev/shm").unwrap();
        symlink(system.path(), location.path().join("team")).unwrap();
        for key in ["team", "team/db"] {
            assert!(
                matches!(resolve(location.path(), key, true), Err(Error::Link { .. })),
                "{key}"
            );
        }
        assert!(list(system.path()).unwrap().is_empty());
    }
}

//! A location in a directory of the node.
//!
//! A file is written under a temporary name, synced, renamed, and its directory is synced. After a crash it is complete or absent, and the
//! next prune removes the temporary file.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use rustic_core::Id;
use s3_client::Listing;

use super::Medium;
use super::links::{self, MountPaths};
use crate::error::Error;

/// The end of a temporary name. restic ignores names that are not IDs.
pub(super) const PARTIAL_SUFFIX: &str = ".partial";
const MOUNTS: &str = "/proc/self/mounts";

pub(crate) struct Directory {
    path: PathBuf,
    device: u64,
    /// The inode number and the creation time, which survive a remount and differ between disks. Empty without a creation time.
    pub(super) id: String,
    is_mount_point: bool,
    is_on_root_disk: bool,
    /// A mount point at or above the directory that /etc/fstab lists and that is not mounted.
    missing_mount: Option<PathBuf>,
}

impl Directory {
    /// The directory is never created: a missing one may be a file system that is not mounted.
    ///
    /// This inspects the node's mounts, so it must precede the confinement. The returned file keeps the file system busy.
    pub(crate) fn open(path: &Path) -> Result<(Self, File), Error> {
        if !path.is_absolute() || !path.is_dir() {
            return Err(Error::NoDirectory {
                path: path.display().to_string(),
            });
        }
        let failed = |error| Error::file("open", path, error);
        let handle = File::open(path).map_err(failed)?;
        let status = handle.metadata().map_err(failed)?;
        let created = status
            .created()
            .ok()
            .and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let created = created.filter(|time| !time.is_zero());
        let (canonical, mounts) = (fs::canonicalize(path).map_err(failed)?, read_table(MOUNTS)?);
        let directory = Self {
            path: path.to_owned(),
            device: status.dev(),
            id: created.map_or_else(String::new, |time| {
                format!("{}-{}", status.ino(), time.as_nanos())
            }),
            is_mount_point: nearest_mount(&canonical, &mounts).is_some_and(|target| target == canonical),
            is_on_root_disk: fs::metadata("/").map_err(failed)?.dev() == status.dev(),
            missing_mount: find_missing_mount(&canonical, &read_table("/etc/fstab")?, &mounts),
        };
        Ok((directory, handle))
    }

    /// Returns each directory of the node that a worker needs for the repository `key`, and its path in the worker.
    pub(crate) fn mounts(&self, key: &str, is_backup: bool) -> Result<Vec<MountPaths>, Error> {
        self.check_link_targets(key, &read_table("/etc/fstab")?, &read_table(MOUNTS)?)?;
        links::resolve(&self.path, key, is_backup)
    }

    /// Fails if a link leads to a disk that is not mounted.
    fn check_link_targets(&self, key: &str, fstab: &str, mounts: &str) -> Result<(), Error> {
        for link in links::find(&self.path, key) {
            let target = fs::canonicalize(&link)
                .map_err(|error| Error::file("follow the symbolic link", &link, error))?;
            if let Some(missing) = find_missing_mount(&target, fstab, mounts) {
                return Err(not_mounted(&missing));
            }
        }
        Ok(())
    }

    /// Fails if the disk was lazily unmounted before the worker mounted `source`, which would then be on the disk below.
    pub(crate) fn check_same_disk(&self, source: &Path) -> Result<(), Error> {
        let status = fs::metadata(source).map_err(|error| Error::file("open", source, error))?;
        if source == self.path && status.dev() != self.device {
            let cause = format!("the file system of {} changed during the job", source.display());
            return Err(Error::NotMounted { cause });
        }
        Ok(())
    }

    pub(super) fn find_medium(&self, scratch: &Path) -> Result<Medium, Error> {
        let volumes = fs::metadata(scratch).map_err(|error| Error::file("inspect", scratch, error))?;
        Ok(if self.is_mount_point {
            Medium::MountPoint
        } else if self.is_on_root_disk || volumes.dev() == self.device {
            Medium::NodeDisk
        } else {
            Medium::OtherDisk
        })
    }

    /// Fails if the directory appears to be a bare mount point, or to lie below one.
    pub(super) fn check_mounted(&self, medium: Medium, had_backups: bool) -> Result<(), Error> {
        if let Some(target) = &self.missing_mount {
            return Err(not_mounted(target));
        }
        if medium != Medium::MountPoint && had_backups && self.list("")?.directories.is_empty() {
            let cause = format!("{} has none of the earlier backups", self.path.display());
            return Err(Error::UnexpectedLocation { cause });
        }
        Ok(())
    }

    pub(super) fn list(&self, key: &str) -> Result<Listing, Error> {
        let path = self.path.join(key);
        let listing = missing_as_none(list(&path)).map_err(|error| Error::file("list", &path, error))?;
        Ok(listing.unwrap_or_default())
    }

    pub(super) fn list_two_levels(&self, key: &str) -> Result<Listing, Error> {
        let mut listing = self.list(key)?;
        for directory in &listing.directories {
            let files = self.list(&format!("{key}/{directory}"))?.objects.into_iter();
            listing
                .objects
                .extend(files.map(|(name, size)| (format!("{directory}/{name}"), size)));
        }
        Ok(listing)
    }

    pub(super) fn read(&self, key: &str, range: Range<u64>) -> Result<Option<Vec<u8>>, Error> {
        let path = self.path.join(key);
        let read = || {
            let (mut file, mut content) = (File::open(&path)?, Vec::new());
            file.seek(SeekFrom::Start(range.start))?;
            file.take(range.end - range.start).read_to_end(&mut content)?;
            Ok(content)
        };
        missing_as_none(read()).map_err(|error| Error::file("read", &path, error))
    }

    pub(super) fn write(&self, key: &str, content: &[u8]) -> Result<(), Error> {
        let path = self.path.join(key);
        let partial = format!("{key}-{}{PARTIAL_SUFFIX}", Id::random());
        let write = || {
            let parent = self.create_parents(key)?;
            let mut options = OpenOptions::new();
            let mut file = options
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(self.path.join(&partial))?;
            file.write_all(content)?;
            file.sync_all()?;
            fs::rename(self.path.join(&partial), &path)?;
            sync(&parent)
        };
        write().map_err(|error| {
            if let Err(error) = self.remove(&partial) {
                tracing::warn!(%error, "failed to remove a partial file");
            }
            match Error::file("write", &path, error) {
                Error::NoSpace { cause } => Error::LocationFull { cause },
                error => error,
            }
        })
    }

    /// The removal is synced, because a prune must remove an index before the packs that it lists.
    pub(super) fn remove(&self, key: &str) -> Result<(), Error> {
        let path = self.path.join(key);
        let removed = fs::remove_file(&path).and_then(|()| sync(path.parent().unwrap_or(&self.path)));
        missing_as_none(removed)
            .map(drop)
            .map_err(|error| Error::file("remove", &path, error))
    }

    /// Creates the directories of a file below the location, and returns the last one.
    fn create_parents(&self, key: &str) -> io::Result<PathBuf> {
        let mut directory = self.path.clone();
        for name in Path::new(key).parent().into_iter().flatten() {
            match DirBuilder::new().mode(0o700).create(directory.join(name)) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                created => created.and_then(|()| sync(&directory))?,
            }
            directory.push(name);
        }
        Ok(directory)
    }
}

fn not_mounted(target: &Path) -> Error {
    let cause = format!("/etc/fstab lists a file system at {}", target.display());
    Error::NotMounted { cause }
}

/// Returns the nearest mount point above `path` in `fstab`, unless `mounts` has it or a nearer one. Both have the format of fstab(5).
fn find_missing_mount(path: &Path, fstab: &str, mounts: &str) -> Option<PathBuf> {
    nearest_mount(path, fstab)
        .filter(|target| nearest_mount(path, mounts).is_none_or(|mounted| !mounted.starts_with(target)))
}

/// Returns the nearest mount point at or above `path`, except the root.
fn nearest_mount(path: &Path, table: &str) -> Option<PathBuf> {
    let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    let targets = entries.filter_map(|line| line.split_whitespace().nth(1));
    let targets = targets.map(|target| PathBuf::from(target.replace("\\040", " ")));
    targets
        .filter(|target| path.starts_with(target) && target.parent().is_some())
        .max()
}

fn read_table(path: &str) -> Result<String, Error> {
    let content =
        missing_as_none(fs::read(path)).map_err(|error| Error::file("read", path.as_ref(), error))?;
    Ok(String::from_utf8_lossy(&content.unwrap_or_default()).into_owned())
}

fn list(path: &Path) -> io::Result<Listing> {
    let mut listing = Listing::default();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        // Another process may remove its lock during the listing.
        let (Ok(name), Some(status)) = (
            entry.file_name().into_string(),
            missing_as_none(entry.metadata())?,
        ) else {
            continue;
        };
        if status.is_dir() {
            listing.directories.insert(name);
        } else {
            listing.objects.push((name, status.len()));
        }
    }
    Ok(listing)
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

fn missing_as_none<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_to_an_unmounted_disk_is_refused() {
        let [location, disk] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        std::os::unix::fs::symlink(disk.path(), location.path().join("team")).unwrap();
        let (directory, _) = Directory::open(location.path()).unwrap();
        let entry = format!("/dev/b {} ext4", disk.path().display());
        let unmounted = directory.check_link_targets("team/db", &entry, "");
        assert!(matches!(unmounted, Err(Error::NotMounted { .. })));
        directory.check_link_targets("team/db", &entry, &entry).unwrap();
        directory.check_link_targets("other/db", &entry, "").unwrap();
    }

    #[test]
    fn directory_below_an_unmounted_entry_of_fstab_is_detected() {
        let fstab =
            "/dev/a / ext4\n#/dev/b /srv ext4\n/dev/c /mnt ext4\nnas:/x\t/mnt/my\\040disk/ nfs nofail\n";
        let find = |path: &str, mounts: &str| find_missing_mount(path.as_ref(), fstab, mounts);
        assert_eq!(find("/mnt/my disk/a", "c /mnt ext4"), Some("/mnt/my disk".into()));
        assert_eq!(find("/mnt/my disk/a", "x /mnt/my\\040disk nfs"), None);
        assert_eq!(find("/mnt/my disk2", "c /mnt ext4"), None);
        assert_eq!(find("/mnt/usb", "d /mnt/usb ext4"), None);
        assert_eq!(find("/srv/backups", ""), None);
    }
}

//! A location in a directory of the node.
//!
//! A file is written under a temporary name, synced, renamed, and its directory is synced. After a crash it is complete or absent, and the
//! next prune removes the temporary file.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustic_core::Id;
use s3_client::Listing;

use crate::error::Error;

/// The end of a temporary name. restic ignores names that are not IDs.
pub(super) const PARTIAL_SUFFIX: &str = ".partial";

pub(super) struct Directory(PathBuf);

impl Directory {
    /// The directory is never created: a missing one may be a file system that is not mounted.
    pub(super) fn open(path: &Path) -> Result<Self, Error> {
        match path.is_absolute() && path.is_dir() {
            true => Ok(Self(path.to_owned())),
            false => Err(Error::NoDirectory {
                path: path.display().to_string(),
            }),
        }
    }

    pub(super) fn list(&self, key: &str) -> Result<Listing, Error> {
        let path = self.0.join(key);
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
        let path = self.0.join(key);
        let read = || {
            let (mut file, mut content) = (File::open(&path)?, Vec::new());
            file.seek(SeekFrom::Start(range.start))?;
            file.take(range.end - range.start).read_to_end(&mut content)?;
            Ok(content)
        };
        missing_as_none(read()).map_err(|error| Error::file("read", &path, error))
    }

    pub(super) fn write(&self, key: &str, content: &[u8]) -> Result<(), Error> {
        let path = self.0.join(key);
        let partial = format!("{key}-{}{PARTIAL_SUFFIX}", Id::random());
        let write = || {
            let parent = self.create_parents(key)?;
            let mut options = OpenOptions::new();
            let mut file = options
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(self.0.join(&partial))?;
            file.write_all(content)?;
            file.sync_all()?;
            fs::rename(self.0.join(&partial), &path)?;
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
        let path = self.0.join(key);
        let removed = fs::remove_file(&path).and_then(|()| sync(path.parent().unwrap_or(&self.0)));
        missing_as_none(removed)
            .map(drop)
            .map_err(|error| Error::file("remove", &path, error))
    }

    /// Creates the directories of a file below the location, and returns the last one.
    fn create_parents(&self, key: &str) -> io::Result<PathBuf> {
        let mut directory = self.0.clone();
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

//! Creates a file atomically: a temporary file in the same directory is written, synced and renamed.
//!
//! | crash before       | files on disk                              |
//! |--------------------|--------------------------------------------|
//! | the rename         | the old file or none, and a temporary file |
//! | the directory sync | the old file or none, or the new one       |

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};

/// The temporary file. It is removed if it is dropped before the rename.
pub struct AtomicFile {
    path: PathBuf,
    temporary: PathBuf,
    done: bool,
}

impl AtomicFile {
    /// Creates a temporary file beside `path` that only its owner can read.
    pub fn create(path: &Path) -> io::Result<(Self, File)> {
        let name = path
            .file_name()
            .ok_or_else(|| io::Error::other("the path has no file name"))?;
        let name = format!(".{}.{}.tmp", name.to_string_lossy(), std::process::id());
        let temporary = path.with_file_name(name); // rename(2) works within one file system only
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&temporary)?;
        let target = Self {
            path: path.to_owned(),
            temporary,
            done: false,
        };
        Ok((target, file))
    }

    /// The path of the temporary file.
    pub fn temporary(&self) -> &Path {
        &self.temporary
    }

    /// Renames the synced file, and replaces an existing file.
    pub fn replace(mut self) -> io::Result<()> {
        fs::rename(&self.temporary, &self.path)?;
        self.done = true;
        sync_directory_of(&self.path)
    }

    /// As [`Self::replace`], but fails if the file exists.
    pub fn persist_noclobber(mut self) -> io::Result<()> {
        renameat_with(CWD, &self.temporary, CWD, &self.path, RenameFlags::NOREPLACE)?;
        self.done = true;
        sync_directory_of(&self.path)
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if !self.done
            && let Err(cause) = fs::remove_file(&self.temporary)
        {
            eprintln!("warning: failed to remove {}: {cause}", self.temporary.display());
        }
    }
}

/// Syncs the directory that contains `path`, so that the file's name is durable (fsync(2): syncing a file does not sync its directory
/// entry).
pub fn sync_directory_of(path: &Path) -> io::Result<()> {
    let directory = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn write_temporary(path: &Path, text: &str) -> AtomicFile {
        let (target, mut file) = AtomicFile::create(path).unwrap();
        file.write_all(text.as_bytes()).unwrap();
        target
    }

    #[test]
    fn only_replace_overwrites_an_existing_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a");
        let names = || fs::read_dir(directory.path()).unwrap().count();
        drop(write_temporary(&path, "given up"));
        assert_eq!(names(), 0, "a dropped file is removed");
        write_temporary(&path, "first").persist_noclobber().unwrap();
        assert!(write_temporary(&path, "second").persist_noclobber().is_err());
        assert_eq!(
            (fs::read_to_string(&path).unwrap().as_str(), names()),
            ("first", 1)
        );
        write_temporary(&path, "third").replace().unwrap();
        assert_eq!(
            (fs::read_to_string(&path).unwrap().as_str(), names()),
            ("third", 1)
        );
    }
}

//! Changes to small files and directories that survive a power failure.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::files::{FileError, file_error};

/// Replaces `path`. After a crash at any point the file has either its complete old or its complete new content. The next
/// replacement overwrites a leftover `.tmp` file.
pub(crate) fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(".tmp");
    let temporary = Path::new(&name);
    match fs::remove_file(temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let written = write_new(temporary, bytes, mode).and_then(|()| fs::rename(temporary, path));
    if let Err(error) = written {
        // The first error is returned. A temporary file that cannot be removed is overwritten next time.
        drop(fs::remove_file(temporary));
        return Err(error);
    }
    // fsync(2): the file's own sync does not cover its directory entry.
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

/// Makes the creation, renaming and removal of a directory's entries durable.
pub(crate) fn sync_dir(directory: &Path) -> Result<(), FileError> {
    let synced = File::open(directory).and_then(|file| file.sync_all());
    synced.map_err(file_error("sync", directory))
}

fn write_new(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    // The mode is set at creation, so that a key is never readable by other users.
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn file_is_replaced_atomically_with_its_mode() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("node.json");
        fs::write(top.path().join("node.json.tmp"), "left by a crash").unwrap();
        replace(&path, b"one", 0o600).unwrap();
        replace(&path, b"two", 0o600).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(top.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_failed_replacement_leaves_nothing() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("node.json");
        fs::create_dir(&path).unwrap(); // rename(2) refuses to replace a directory by a file
        assert!(replace(&path, b"one", 0o600).is_err());
        assert_eq!(fs::read_dir(top.path()).unwrap().count(), 1);
    }
}

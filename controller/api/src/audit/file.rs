//! The append-only audit log file and its size-based rotation.

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The maximum file size, unless a single batch of lines is larger.
pub(crate) const FILE_BYTES_MAX: u64 = 32 << 20;
/// The number of files kept, including the current one.
pub(crate) const FILES_MAX: usize = 8;
const NAME: &str = "audit.log";

/// `audit.log` and its rotated predecessors, of which `audit.log.1` is the newest.
pub(super) struct File {
    directory: PathBuf,
    bytes_max: u64,
    files_max: usize,
    file: fs::File,
    bytes: u64,
}

impl File {
    pub(super) fn open(directory: &Path, bytes_max: u64, files_max: usize) -> io::Result<Self> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;
        let (file, bytes) = open(directory)?;
        Ok(Self {
            directory: directory.to_owned(),
            bytes_max,
            files_max,
            file,
            bytes,
        })
    }

    /// Appends complete lines. After an error, some of them may have been written.
    pub(super) fn append(&mut self, lines: &[Vec<u8>]) -> io::Result<()> {
        let batch = lines.concat();
        if self.bytes > 0 && self.bytes + batch.len() as u64 > self.bytes_max {
            self.rotate()?;
        }
        if let Err(cause) = self.file.write_all(&batch) {
            // Reopen the file to terminate a partially written line.
            (self.file, self.bytes) = open(&self.directory)?;
            return Err(cause);
        }
        self.bytes += batch.len() as u64;
        Ok(())
    }

    fn path(&self, number: usize) -> PathBuf {
        match number {
            0 => self.directory.join(NAME),
            number => self.directory.join(format!("{NAME}.{number}")),
        }
    }

    /// Renames the oldest file first, so that an interruption never overwrites a newer file. Only the files before the first unused number
    /// move. A full disk may reject the new file repeatedly, and each attempt would otherwise evict another file.
    fn rotate(&mut self) -> io::Result<()> {
        self.file.sync_all()?;
        let last = self.files_max.saturating_sub(1);
        let mut free = 0;
        while free < last && self.path(free).try_exists()? {
            free += 1;
        }
        for number in (0..free).rev() {
            fs::rename(self.path(number), self.path(number + 1))?;
        }
        (self.file, self.bytes) = open(&self.directory)?;
        Ok(())
    }
}

/// Opens the current file and terminates a line that a crash truncated.
fn open(directory: &Path) -> io::Result<(fs::File, u64)> {
    let mut file = OpenOptions::new()
        .create(true)
        .read(true)
        .append(true)
        .mode(0o600)
        .open(directory.join(NAME))?;
    let mut bytes = file.metadata()?.len();
    if bytes > 0 {
        file.seek(SeekFrom::End(-1))?;
        let mut last = [0];
        file.read_exact(&mut last)?;
        if last != *b"\n" {
            file.write_all(b"\n")?;
            bytes += 1;
        }
    }
    Ok((file, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).unwrap();
        let mut names: Vec<String> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn files_are_bounded_in_size_and_number() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = File::open(directory.path(), 100, 3).unwrap();
        for number in 0..50 {
            file.append(&[format!("{number:>39}\n").into_bytes()]).unwrap();
        }
        assert_eq!(
            names(directory.path()),
            ["audit.log", "audit.log.1", "audit.log.2"]
        );
        let mut last = Vec::new();
        for name in ["audit.log.2", "audit.log.1", "audit.log"] {
            let text = fs::read_to_string(directory.path().join(name)).unwrap();
            assert!(text.len() <= 100, "{name}: {}", text.len());
            last.extend(text.lines().map(|line| line.trim().parse::<u32>().unwrap()));
        }
        assert_eq!(last, [44, 45, 46, 47, 48, 49]);
    }

    #[test]
    fn retried_rotation_evicts_no_extra_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let mut file = File::open(directory.path(), 10, 3).unwrap();
        file.append(&[b"the newest\n".to_vec()]).unwrap();
        // Simulate a rotation that failed to create the new file.
        fs::rename(path("audit.log"), path("audit.log.1")).unwrap();
        fs::write(path("audit.log.2"), "the oldest\n").unwrap();
        file.append(&[b"next\n".to_vec()]).unwrap();
        let text = |name: &str| fs::read_to_string(path(name)).unwrap();
        assert_eq!(text("audit.log"), "next\n");
        assert_eq!(text("audit.log.1"), "the newest\n");
        assert_eq!(text("audit.log.2"), "the oldest\n");
    }

    #[test]
    fn truncated_line_is_terminated_on_open() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join(NAME), "{\"half").unwrap();
        let mut file = File::open(directory.path(), 100, 2).unwrap();
        file.append(&[b"{}\n".to_vec()]).unwrap();
        let text = fs::read_to_string(directory.path().join(NAME)).unwrap();
        assert_eq!(text, "{\"half\n{}\n");
    }
}

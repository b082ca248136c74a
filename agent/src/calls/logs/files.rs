//! Reads the files of a run's log as one text, also during rotation.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use runtime::monitor::log::rotated_files;

use crate::pod::cri_log::{FileOffset, LINE_BYTES_MAX};

/// Bytes of a file read at once.
const READ_BYTES: usize = 64 << 10;
/// The timestamp of a file's first line fits in this many bytes.
const TIME_BYTES: u64 = 64;
/// Most attempts to find a file, because rotation may rename it after it was listed.
const LIST_ATTEMPTS_MAX: u32 = 3;

/// The files of a run's log, the rotated ones first, read line by line across rotations.
pub(super) struct LogReader {
    path: PathBuf,
    current: Option<File>,
    inode: u64,
    /// The next file. Once it exists, the current file is no longer written to.
    next: Option<File>,
    /// The start of a line whose end has not been written yet.
    partial_line: Vec<u8>,
    /// The timestamp of the current file's first line, once it is known.
    first_timestamp: Option<String>,
    /// The offset of `partial_line` in the current file.
    offset: u64,
    /// The position after the last line that was returned.
    place: FileOffset,
}

impl LogReader {
    /// Reads the log at this path from its start.
    pub(super) fn new(path: PathBuf) -> Self {
        Self {
            path,
            current: None,
            inode: 0,
            next: None,
            partial_line: Vec::new(),
            first_timestamp: None,
            offset: 0,
            place: FileOffset::default(),
        }
    }

    /// Reads from `place`, and returns whether that position still exists. Otherwise reading starts at the oldest file.
    pub(super) fn resume_at(path: PathBuf, place: &FileOffset) -> io::Result<(Self, bool)> {
        let mut files = Self::new(path);
        for _ in 0..LIST_ATTEMPTS_MAX {
            let mut paths = rotated_files(&files.path)?;
            paths.push(files.path.clone());
            for path in paths {
                let mut file = match File::open(path) {
                    Ok(file) => file,
                    // Renamed or removed since it was listed.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    Err(error) => return Err(error),
                };
                let meta = file.metadata()?;
                let mut begin = Vec::new();
                Read::by_ref(&mut file).take(TIME_BYTES).read_to_end(&mut begin)?;
                if leading_timestamp(&begin) == place.file && place.offset <= meta.len() {
                    file.seek(SeekFrom::Start(place.offset))?;
                    (files.current, files.inode) = (Some(file), meta.ino());
                    (files.first_timestamp, files.offset) = (Some(place.file.clone()), place.offset);
                    files.place = place.clone();
                    return Ok((files, true));
                }
            }
        }
        Ok((files, false))
    }

    /// Returns the position after the last line that was returned.
    pub(super) fn place(&self) -> FileOffset {
        self.place.clone()
    }

    /// Reads one block and passes its lines with their positions to `take`. Returns false if nothing more can be read now.
    pub(super) fn read(&mut self, mut take: impl FnMut(&[u8], &dyn Fn() -> FileOffset)) -> io::Result<bool> {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let count = match &mut self.current {
                Some(file) => file.read(&mut buffer)?,
                None => 0,
            };
            if count == 0 {
                if let Some(file) = &mut self.current
                    && file.stream_position()? > file.metadata()?.len()
                {
                    // If the disk has no space for a new file, the writer truncates the current one.
                    file.rewind()?;
                    self.partial_line.clear();
                    (self.first_timestamp, self.offset) = (None, 0);
                    continue;
                }
                if let Some(next) = self.next.take() {
                    self.inode = next.metadata()?.ino();
                    self.current = Some(next);
                    self.partial_line.clear();
                    (self.first_timestamp, self.offset) = (None, 0);
                    continue;
                }
                self.next = self.find_next()?;
                if self.next.is_none() {
                    return Ok(false);
                }
                // The current file is read once more, because lines may have been written between the read and the rotation.
                continue;
            }
            self.partial_line
                .extend_from_slice(buffer.get(..count).unwrap_or_default());
            let mut begin = 0;
            while let Some(length) = self.partial_line.get(begin..).and_then(end_of_line) {
                let line = self.partial_line.get(begin..begin + length).unwrap_or_default();
                let file = self
                    .first_timestamp
                    .get_or_insert_with(|| leading_timestamp(line));
                let place = |at: usize| FileOffset {
                    file: file.clone(),
                    offset: self.offset + at as u64,
                };
                take(line, &|| place(begin));
                begin += length + 1;
                self.place = place(begin);
            }
            self.partial_line.drain(..begin);
            self.offset += begin as u64;
            if self.partial_line.len() > LINE_BYTES_MAX {
                self.offset += self.partial_line.len() as u64;
                self.partial_line.clear(); // the monitor never writes such long lines
            }
            return Ok(true);
        }
    }

    /// Returns the file after the current one, if there is one.
    fn find_next(&self) -> io::Result<Option<File>> {
        let inode = |path: &Path| match std::fs::metadata(path) {
            Ok(meta) => Ok(Some(meta.ino())),
            // The file was removed or is being renamed. The next attempt finds it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        };
        let current = self.current.as_ref().map(|_| self.inode);
        // Check the current file before listing the directory. A file that is rotated during the listing would seem removed, and the whole
        // log would be read again.
        if current.is_some() && inode(&self.path)? == current {
            return Ok(None);
        }
        let mut paths = rotated_files(&self.path)?;
        paths.push(self.path.clone());
        // If the current file was removed, reading continues with the oldest remaining file.
        let mut next = 0;
        for (at, path) in paths.iter().enumerate() {
            if current.is_some() && inode(path)? == current {
                next = at + 1;
            }
        }
        for path in paths.iter().skip(next) {
            match File::open(path) {
                Ok(file) => return Ok(Some(file)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }
}

/// Returns the timestamp at the start of a line or file.
fn leading_timestamp(bytes: &[u8]) -> String {
    let time = bytes.split(|byte| *byte == b' ').next().unwrap_or_default();
    String::from_utf8_lossy(time).into_owned()
}

fn end_of_line(bytes: &[u8]) -> Option<usize> {
    bytes.iter().position(|byte| *byte == b'\n')
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn line(text: &str) -> String {
        format!("2026-11-24T10:00:00.000000000Z stdout F {text}\n")
    }

    fn read_all(files: &mut LogReader) -> Vec<String> {
        let mut lines = Vec::new();
        while files
            .read(|line, _| {
                lines.push(
                    String::from_utf8_lossy(line)
                        .rsplit(' ')
                        .next()
                        .unwrap()
                        .to_owned(),
                )
            })
            .unwrap()
        {}
        lines
    }

    #[test]
    fn rotated_files_are_read_in_order_without_loss() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("0.log");
        std::fs::write(top.path().join("0.log.20261124-100000.000000001"), line("a")).unwrap();
        std::fs::write(&path, line("b")).unwrap();
        let mut files = LogReader::new(path.clone());
        assert_eq!(read_all(&mut files), ["a", "b"]);
        // A partly written line is returned once it is complete.
        let mut file = File::options().append(true).open(&path).unwrap();
        let text = line("c");
        file.write_all(&text.as_bytes()[..20]).unwrap();
        assert!(read_all(&mut files).is_empty());
        file.write_all(&text.as_bytes()[20..]).unwrap();
        // Two rotations between two reads.
        std::fs::rename(&path, top.path().join("0.log.20261124-100000.000000002")).unwrap();
        std::fs::write(top.path().join("0.log.20261124-100000.000000003"), line("d")).unwrap();
        std::fs::write(&path, line("e")).unwrap();
        assert_eq!(read_all(&mut files), ["c", "d", "e"]);
        assert!(read_all(&mut files).is_empty());
    }

    #[test]
    fn lines_written_just_before_a_rotation_are_read() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("0.log");
        std::fs::write(&path, line("a")).unwrap();
        let mut files = LogReader::new(path.clone());
        assert_eq!(read_all(&mut files), ["a"]);
        // A line is written between the read that reached the end and the search for the next file.
        let mut old = File::options().append(true).open(&path).unwrap();
        old.write_all(line("b").as_bytes()).unwrap();
        std::fs::rename(&path, top.path().join("0.log.20261124-100000.000000001")).unwrap();
        std::fs::write(&path, line("c")).unwrap();
        files.next = files.find_next().unwrap();
        assert!(files.next.is_some());
        assert_eq!(read_all(&mut files), ["b", "c"]);
    }

    #[test]
    fn truncated_log_is_read_from_its_start() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("0.log");
        std::fs::write(&path, [line("a"), line("b")].concat()).unwrap();
        let mut files = LogReader::new(path.clone());
        assert_eq!(read_all(&mut files), ["a", "b"]);
        std::fs::write(&path, line("c")).unwrap();
        assert_eq!(read_all(&mut files), ["c"]);
    }

    #[test]
    fn missing_log_has_no_lines() {
        let top = tempfile::tempdir().unwrap();
        assert!(read_all(&mut LogReader::new(top.path().join("0.log"))).is_empty());
    }

    #[test]
    fn position_survives_rotations() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("0.log");
        let at = |second: usize, text: &str| line(text).replace("10:00:00", &format!("10:00:0{second}"));
        std::fs::write(&path, at(1, "a") + &at(2, "b")).unwrap();
        let mut files = LogReader::new(path.clone());
        assert_eq!(read_all(&mut files), ["a", "b"]);
        let behind = files.place();
        let mut places = Vec::new();
        LogReader::new(path.clone())
            .read(|_, place| places.push(place()))
            .unwrap();
        let mut old = File::options().append(true).open(&path).unwrap();
        old.write_all(at(3, "c").as_bytes()).unwrap();
        let name = top.path().join("0.log.20261124-100000.000000001");
        std::fs::rename(&path, &name).unwrap();
        std::fs::write(&path, at(4, "d")).unwrap();
        for (place, lines) in [(&places[1], &["b", "c", "d"][..]), (&behind, &["c", "d"])] {
            let (mut files, is_there) = LogReader::resume_at(path.clone(), place).unwrap();
            assert!(is_there);
            assert_eq!(read_all(&mut files), lines);
        }
        std::fs::remove_file(name).unwrap();
        let (mut files, is_there) = LogReader::resume_at(path, &behind).unwrap();
        assert!(!is_there);
        assert_eq!(read_all(&mut files), ["d"]);
    }
}

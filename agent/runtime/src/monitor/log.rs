//! Writes a container's log in the CRI format, with rotation by size. Writing never blocks or fails the container. On a full
//! disk, lines are dropped and counted, and the count is logged when space is available again. If rotation fails, the log still
//! stays within its limits and records that lines were dropped.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use jiff::Timestamp;

use crate::spec::LogSpec;

/// Maximum content of one log line, as in other CRI implementations. Log shippers join the partial lines marked `P`.
pub const LINE_BYTES_MAX: usize = 16 << 10;
/// Minimum file size limit, so that one line always fits and rotation cannot loop.
const FILE_BYTES_MIN: u64 = 2 * LINE_BYTES_MAX as u64;
/// Mode of log files. The directory's group (the operator's) can read them.
const FILE_MODE: u32 = 0o640;
/// Extra space for the monitor's notices in an otherwise full file.
const NOTICE_BYTES_MAX: u64 = 1 << 10;
/// Buffer capacity that an idle stream may keep for its next partial line.
const IDLE_BYTES_MAX: usize = 512;

/// An output stream of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

impl Output {
    fn name(self) -> &'static str {
        match self {
            Output::Stdout => "stdout",
            Output::Stderr => "stderr",
        }
    }
}

/// An error from opening a log.
#[derive(Debug, thiserror::Error)]
#[error("failed to open log {}", .path.display())]
pub struct LogError {
    /// The file.
    pub path: PathBuf,
    source: io::Error,
}

/// Writes one container's log.
#[derive(Debug)]
pub struct LogWriter {
    spec: LogSpec,
    file: File,
    /// Bytes in `file`.
    size: u64,
    /// The incomplete last line of each stream.
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    dropped: DroppedLines,
    /// The last rotation failed, and the failure was logged.
    rotation_failed: bool,
}

/// Lines dropped since the last successful write.
#[derive(Debug, Default)]
struct DroppedLines {
    lines: u64,
    cause: Option<io::Error>,
}

impl LogWriter {
    /// Opens the log for appending. Its directory must exist.
    pub fn open(mut spec: LogSpec) -> Result<Self, LogError> {
        spec.bytes_max = spec.bytes_max.max(FILE_BYTES_MIN);
        spec.files_max = spec.files_max.max(1);
        let fail = |source| LogError {
            path: spec.path.clone(),
            source,
        };
        let file = open(&spec.path).map_err(fail)?;
        let size = file.metadata().map_err(fail)?.len();
        Ok(LogWriter {
            spec,
            file,
            size,
            stdout: Vec::new(),
            stderr: Vec::new(),
            dropped: DroppedLines::default(),
            rotation_failed: false,
        })
    }

    /// Logs data from a stream. Complete lines are written immediately, and an incomplete line is buffered.
    pub fn write(&mut self, output: Output, bytes: &[u8], now: Timestamp) {
        let mut rest = bytes;
        let mut pending = std::mem::take(self.pending(output));
        let mut batch = Batch {
            bytes: Vec::new(),
            lines: 0,
        };
        while !rest.is_empty() {
            let remaining = LINE_BYTES_MAX - pending.len();
            let (piece, whole) = match rest.iter().take(remaining + 1).position(|byte| *byte == b'\n') {
                Some(at) => {
                    let piece = &rest[..at];
                    rest = &rest[at + 1..];
                    (piece, true)
                }
                None => {
                    let (piece, after) = rest.split_at(remaining.min(rest.len()));
                    rest = after;
                    (piece, false)
                }
            };
            pending.extend_from_slice(piece);
            if whole || pending.len() == LINE_BYTES_MAX {
                self.rotate_if_full(&mut batch, pending.len(), now);
                batch.push_line(output, whole, &pending, now);
                pending.clear();
            }
        }
        if pending.is_empty() && pending.capacity() > IDLE_BYTES_MAX {
            pending = Vec::new();
        }
        *self.pending(output) = pending;
        self.append(batch, now);
    }

    /// Writes the buffered incomplete line, marked as partial. Call it when the stream closes.
    pub fn flush(&mut self, output: Output, now: Timestamp) {
        let pending = std::mem::take(self.pending(output));
        if pending.is_empty() {
            return;
        }
        let mut batch = Batch {
            bytes: Vec::new(),
            lines: 0,
        };
        self.rotate_if_full(&mut batch, pending.len(), now);
        batch.push_line(output, false, &pending, now);
        self.append(batch, now);
    }

    fn pending(&mut self, output: Output) -> &mut Vec<u8> {
        match output {
            Output::Stdout => &mut self.stdout,
            Output::Stderr => &mut self.stderr,
        }
    }

    /// Writes the batch and rotates if another line of length `bytes` would exceed the limit.
    fn rotate_if_full(&mut self, batch: &mut Batch, bytes: usize, now: Timestamp) {
        let line = (bytes + PREFIX_BYTES_MAX) as u64;
        if self.size + batch.bytes.len() as u64 + line <= self.spec.bytes_max {
            return;
        }
        self.append(
            std::mem::replace(
                batch,
                Batch {
                    bytes: Vec::new(),
                    lines: 0,
                },
            ),
            now,
        );
        if self.size == 0 {
            return;
        }
        let lost = match self.rotate(now) {
            Ok(lost) => {
                self.rotation_failed = false;
                lost
            }
            Err(error) => {
                // Log only once, not per line, because the monitor's own log is stored in memory.
                if !self.rotation_failed {
                    eprintln!("failed to rotate {}: {error}", self.spec.path.display());
                }
                self.rotation_failed = true;
                // Truncate the file and continue. If that also fails, `write_all_or_nothing` rejects further lines.
                self.file.set_len(0).is_ok().then(|| {
                    self.size = 0;
                    error
                })
            }
        };
        if let Some(cause) = lost {
            let text = format!(
                "bulkhead: older log lines were dropped, because a new log file could not be created: {cause}"
            );
            batch.push_line(Output::Stderr, true, text.as_bytes(), now);
        }
    }

    fn append(&mut self, batch: Batch, now: Timestamp) {
        if batch.lines == 0 {
            return;
        }
        if self.dropped.lines > 0 {
            let mut notice = Batch {
                bytes: Vec::new(),
                lines: 0,
            };
            let cause = self
                .dropped
                .cause
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default();
            let text = format!("bulkhead: {} log lines were dropped: {cause}", self.dropped.lines);
            notice.push_line(Output::Stderr, true, text.as_bytes(), now);
            match self.write_all_or_nothing(&notice.bytes) {
                Ok(()) => self.dropped = DroppedLines::default(),
                Err(error) => {
                    self.dropped = DroppedLines {
                        lines: self.dropped.lines + batch.lines,
                        cause: Some(error),
                    };
                    return;
                }
            }
        }
        if let Err(error) = self.write_all_or_nothing(&batch.bytes) {
            self.dropped = DroppedLines {
                lines: self.dropped.lines + batch.lines,
                cause: Some(error),
            };
        }
    }

    /// Appends all of `bytes` or nothing, because readers would mistake a truncated line for real output.
    fn write_all_or_nothing(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.size + bytes.len() as u64 > self.spec.bytes_max + NOTICE_BYTES_MAX {
            return Err(io::Error::other("the log is full and can't be rotated"));
        }
        match self.file.write_all(bytes) {
            Ok(()) => {
                self.size += bytes.len() as u64;
                Ok(())
            }
            Err(error) => {
                self.file.set_len(self.size)?;
                Err(error)
            }
        }
    }

    /// Removes the oldest files beyond `files_max`, renames the log with a timestamp suffix, and creates a new file. If creation
    /// fails, reuses the oldest rotated file and returns the cause. On error, the log keeps its previous file.
    fn rotate(&mut self, now: Timestamp) -> io::Result<Option<io::Error>> {
        let keep = self.spec.files_max as usize - 1;
        let old = rotated_files(&self.spec.path)?;
        // Remove first; otherwise the number of files would grow without bound when removal fails.
        for path in old.iter().take((old.len() + 1).saturating_sub(keep.max(1))) {
            remove(path)?;
        }
        let mut name = self.spec.path.clone().into_os_string();
        name.push(now.strftime(".%Y%m%d-%H%M%S.%9f").to_string());
        let name = PathBuf::from(name);
        match fs::rename(&self.spec.path, &name) {
            // The file was deleted to free space. Continue with a new one, because the deleted file would grow invisibly.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
        let mut lost = None;
        self.file = match open(&self.spec.path) {
            Ok(file) => file,
            Err(error) => match reuse_oldest_file(&self.spec.path) {
                Ok(file) => {
                    lost = Some(error);
                    file
                }
                Err(_) => {
                    fs::rename(&name, &self.spec.path)?;
                    return Err(error);
                }
            },
        };
        self.size = 0;
        if keep == 0 {
            remove(&name)?;
        }
        Ok(lost)
    }
}

/// Truncates the oldest rotated file and renames it to `path`. This works even if the disk has no free inodes.
fn reuse_oldest_file(path: &Path) -> io::Result<File> {
    let oldest = rotated_files(path)?
        .into_iter()
        .next()
        .ok_or(io::ErrorKind::NotFound)?;
    let file = OpenOptions::new().append(true).open(&oldest)?;
    file.set_len(0)?;
    fs::rename(&oldest, path)?;
    Ok(file)
}

/// Removes a file. A missing file is not an error.
fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(FILE_MODE)
        .open(path)
}

/// The rotated files of a log, oldest first.
pub fn rotated_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
        return Ok(Vec::new());
    };
    let mut prefix = name.as_encoded_bytes().to_vec();
    prefix.push(b'.');
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let is_stamp = entry
            .file_name()
            .as_encoded_bytes()
            .strip_prefix(&prefix[..])
            .is_some_and(|stamp| {
                !stamp.is_empty()
                    && stamp
                        .iter()
                        .all(|byte| byte.is_ascii_digit() || matches!(byte, b'-' | b'.'))
            });
        if is_stamp {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}

/// Bytes added to each line: nanosecond timestamp, stream, tag, three spaces and newline.
const PREFIX_BYTES_MAX: usize = 30 + 6 + 1 + 3 + 1;

struct Batch {
    bytes: Vec<u8>,
    lines: u64,
}

impl Batch {
    fn push_line(&mut self, output: Output, whole: bool, text: &[u8], now: Timestamp) {
        let tag = if whole { 'F' } else { 'P' };
        self.bytes
            .extend_from_slice(format!("{now:.9} {} {tag} ", output.name()).as_bytes());
        self.bytes.extend_from_slice(text);
        self.bytes.push(b'\n');
        self.lines += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: &str = "2026-11-24T10:00:00.123456789Z";

    fn writer(directory: &Path, bytes_max: u64, files_max: u32) -> LogWriter {
        LogWriter::open(LogSpec {
            path: directory.join("0.log"),
            bytes_max,
            files_max,
        })
        .unwrap()
    }

    fn now() -> Timestamp {
        NOW.parse().unwrap()
    }

    #[test]
    fn unterminated_last_line_is_tagged_partial() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = writer(directory.path(), 1 << 20, 2);
        log.write(Output::Stdout, b"one\ntw", now());
        log.write(Output::Stderr, b"oops\n\n", now());
        log.write(Output::Stdout, b"o\nthree", now());
        log.flush(Output::Stdout, now());
        let text = fs::read_to_string(directory.path().join("0.log")).unwrap();
        let expected = format!(
            "{NOW} stdout F one\n{NOW} stderr F oops\n{NOW} stderr F \n{NOW} stdout F two\n{NOW} stdout P three\n"
        );
        assert_eq!(text, expected);
    }

    #[test]
    fn overlong_line_is_split_into_partial_lines() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = writer(directory.path(), 1 << 20, 2);
        let mut line = vec![b'x'; LINE_BYTES_MAX * 2 + 5];
        line.push(b'\n');
        for part in line.chunks(1000) {
            log.write(Output::Stdout, part, now());
        }
        let text = fs::read_to_string(directory.path().join("0.log")).unwrap();
        let tags: Vec<&str> = text.lines().map(|line| line.split(' ').nth(2).unwrap()).collect();
        assert_eq!(tags, ["P", "P", "F"]);
        let joined: usize = text
            .lines()
            .map(|line| line.split(' ').nth(3).unwrap().len())
            .sum();
        assert_eq!(joined, line.len() - 1);
    }

    #[test]
    fn a_line_of_exactly_the_limit_is_not_lost() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = writer(directory.path(), 1 << 20, 2);
        let mut line = vec![b'y'; LINE_BYTES_MAX];
        line.extend_from_slice(b"\nnext\n");
        log.write(Output::Stdout, &line, now());
        let text = fs::read_to_string(directory.path().join("0.log")).unwrap();
        assert!(
            text.ends_with(&format!("{NOW} stdout F next\n")),
            "{}",
            text.len()
        );
        assert_eq!(text.bytes().filter(|byte| *byte == b'y').count(), LINE_BYTES_MAX);
    }

    #[test]
    fn rotation_respects_limits_and_leaves_no_gaps() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = writer(directory.path(), FILE_BYTES_MIN, 3);
        let start = now();
        let mut lines = 0u64;
        for step in 0..200i64 {
            let at = start + jiff::SignedDuration::from_micros(step);
            let mut text = String::new();
            for _ in 0..20 {
                text.push_str(&format!("{lines:0100}\n"));
                lines += 1;
            }
            log.write(Output::Stdout, text.as_bytes(), at);
        }
        let path = directory.path().join("0.log");
        let mut files = rotated_files(&path).unwrap();
        assert_eq!(files.len(), 2);
        files.push(path);
        let mut numbers = Vec::new();
        for file in &files {
            let text = fs::read_to_string(file).unwrap();
            assert!(text.len() as u64 <= FILE_BYTES_MIN && !text.is_empty());
            numbers.extend(
                text.lines()
                    .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()),
            );
        }
        assert_eq!(numbers.last(), Some(&(lines - 1)));
        assert!(numbers.windows(2).all(|pair| pair[1] == pair[0] + 1));
        assert_eq!(
            fs::read_dir(directory.path()).unwrap().count(),
            3,
            "nothing else is left"
        );
    }

    #[test]
    fn deleted_log_file_is_recreated() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = writer(directory.path(), FILE_BYTES_MIN, 3);
        let path = directory.path().join("0.log");
        log.write(Output::Stdout, b"old\n", now());
        fs::remove_file(&path).unwrap();
        let line = [&[b'x'; 1000][..], b"\n"].concat();
        for _ in 0..40 {
            log.write(Output::Stdout, &line, now());
        }
        assert!(fs::metadata(&path).unwrap().len() > 0);
    }

    /// Writes `steps` batches of twenty numbered lines, one microsecond apart.
    fn fill(log: &mut LogWriter, steps: i64) {
        let line = "x".repeat(100);
        for step in 0..steps {
            let at = now() + jiff::SignedDuration::from_micros(step);
            let text: String = (0..20)
                .map(|index| format!("{line} {}\n", step * 20 + index))
                .collect();
            log.write(Output::Stdout, text.as_bytes(), at);
        }
    }

    fn bytes_in(directory: &Path) -> u64 {
        let files = fs::read_dir(directory).unwrap();
        files.map(|file| file.unwrap().metadata().unwrap().len()).sum()
    }

    #[test]
    fn inode_exhaustion_drops_the_oldest_lines() {
        use std::os::fd::AsRawFd;
        let disk = sys::mount::FsContext::open(c"tmpfs").unwrap();
        // The root directory uses one inode.
        disk.string(c"nr_inodes", c"3").unwrap();
        let disk = disk.mount(0).unwrap();
        let directory = PathBuf::from(format!("/proc/self/fd/{}", disk.as_raw_fd()));
        let mut log = writer(&directory, FILE_BYTES_MIN, 5);
        fill(&mut log, 100);
        assert!(bytes_in(&directory) <= 2 * (FILE_BYTES_MIN + NOTICE_BYTES_MAX));
        let path = directory.join("0.log");
        let old = rotated_files(&path).unwrap();
        assert_eq!(old.len(), 1);
        let text = [&old[0], &path]
            .map(|path| fs::read_to_string(path).unwrap())
            .concat();
        let told = text
            .lines()
            .filter(|line| line.contains("bulkhead: older log lines were dropped"));
        assert_eq!(told.count(), 2);
        let own = text.lines().filter(|line| line.contains(" stdout F "));
        let numbers: Vec<u64> = own
            .map(|line| line.rsplit(' ').next().unwrap().parse().unwrap())
            .collect();
        assert_eq!(numbers.last(), Some(&1_999));
        assert!(numbers.windows(2).all(|pair| pair[1] == pair[0] + 1), "no hole");
    }

    #[test]
    fn log_is_truncated_when_rename_fails() {
        let directory = tempfile::tempdir().unwrap();
        // With a timestamp suffix, the name exceeds NAME_MAX.
        let spec = LogSpec {
            path: directory.path().join("n".repeat(250)),
            bytes_max: FILE_BYTES_MIN,
            files_max: 5,
        };
        let mut log = LogWriter::open(spec.clone()).unwrap();
        fill(&mut log, 100);
        assert!(bytes_in(directory.path()) <= FILE_BYTES_MIN + NOTICE_BYTES_MAX);
        let text = fs::read_to_string(&spec.path).unwrap();
        assert!(
            text.lines()
                .next()
                .unwrap()
                .contains("older log lines were dropped"),
            "{text}"
        );
        assert!(text.ends_with(" 1999\n"));
        // If the file cannot be truncated either, further lines are dropped.
        log.file = OpenOptions::new().write(true).open("/dev/null").unwrap();
        fill(&mut log, 100);
        assert!(log.size <= FILE_BYTES_MIN + NOTICE_BYTES_MAX);
        assert!(log.dropped.lines > 1_000);
    }

    #[test]
    fn full_disk_drops_lines_and_logs_the_count() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = writer(directory.path(), 1 << 20, 2);
        let good = std::mem::replace(
            &mut log.file,
            OpenOptions::new().write(true).open("/dev/full").unwrap(),
        );
        log.write(Output::Stdout, b"a\nb\n", now());
        log.write(Output::Stdout, b"c\n", now());
        log.file = good;
        log.write(Output::Stdout, b"d\n", now());
        let text = fs::read_to_string(directory.path().join("0.log")).unwrap();
        assert!(
            text.starts_with(&format!("{NOW} stderr F bulkhead: 3 log lines were dropped: ")),
            "{text}"
        );
        assert!(text.ends_with(&format!("{NOW} stdout F d\n")), "{text}");
        assert_eq!(text.lines().count(), 2);
    }
}

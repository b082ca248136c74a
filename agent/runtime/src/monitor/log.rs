//! Writes a container's log in the CRI format, with rotation by size. Writing never blocks or fails the container. On a full
//! disk, lines are dropped and counted, and the count is logged when space is available again. If rotation fails, the log still
//! stays within its limits and records that lines were dropped.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use jiff::{SignedDuration, Timestamp};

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
    /// The timestamp in the name of the file that was rotated last.
    last_rotation: Timestamp,
    clock: LineClock,
}

/// Gives each line its own timestamp, as containerd does (internal/cri/io/logger.go, redirectLogs). Log stores such as Loki drop a
/// line whose time and text they already have.
#[derive(Debug, Default)]
struct LineClock {
    /// The last reading of the wall clock.
    reading: Timestamp,
    last_line: Timestamp,
}

impl LineClock {
    /// Returns `now`, or a nanosecond after the previous line if that is later. The timestamps follow a clock that is set back.
    fn stamp(&mut self, now: Timestamp) -> Timestamp {
        self.last_line = match self.last_line.checked_add(SignedDuration::from_nanos(1)) {
            Ok(next) if now >= self.reading => next.max(now),
            _ => now,
        };
        self.reading = now;
        self.last_line
    }
}

/// Lines dropped since the last successful write.
#[derive(Debug, Default)]
struct DroppedLines {
    lines: u64,
    cause: Option<io::Error>,
    /// The timestamp of the last dropped line, which the notice takes over.
    time: Timestamp,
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
            last_rotation: Timestamp::UNIX_EPOCH,
            clock: LineClock::default(),
        })
    }

    /// Logs data from a stream. Complete lines are written immediately, and an incomplete line is buffered.
    pub fn write(&mut self, output: Output, bytes: &[u8], now: Timestamp) {
        let mut rest = bytes;
        let mut pending = std::mem::take(self.partial_line_mut(output));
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
            // A terminal writes CR LF, which containerd logs as a plain line end (internal/cri/io/logger.go, readLine).
            if whole && pending.ends_with(b"\r") {
                pending.pop();
            }
            if whole || pending.len() == LINE_BYTES_MAX {
                self.rotate_if_full(&mut batch, pending.len(), now);
                batch.push_line(output, whole, &pending, self.clock.stamp(now));
                pending.clear();
            }
        }
        if pending.is_empty() && pending.capacity() > IDLE_BYTES_MAX {
            pending = Vec::new();
        }
        *self.partial_line_mut(output) = pending;
        self.append(batch);
    }

    /// Writes the buffered incomplete line, marked as partial. Call it when the stream closes.
    pub fn flush(&mut self, output: Output, now: Timestamp) {
        let pending = std::mem::take(self.partial_line_mut(output));
        if pending.is_empty() {
            return;
        }
        let mut batch = Batch {
            bytes: Vec::new(),
            lines: 0,
        };
        self.rotate_if_full(&mut batch, pending.len(), now);
        batch.push_line(output, false, &pending, self.clock.stamp(now));
        self.append(batch);
    }

    fn partial_line_mut(&mut self, output: Output) -> &mut Vec<u8> {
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
        self.append(std::mem::replace(
            batch,
            Batch {
                bytes: Vec::new(),
                lines: 0,
            },
        ));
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
            batch.push_line(Output::Stderr, true, text.as_bytes(), self.clock.stamp(now));
        }
    }

    fn append(&mut self, batch: Batch) {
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
            notice.push_line(Output::Stderr, true, text.as_bytes(), self.dropped.time);
            match self.write_all_or_nothing(&notice.bytes) {
                Ok(()) => self.dropped = DroppedLines::default(),
                Err(error) => {
                    self.dropped = DroppedLines {
                        lines: self.dropped.lines + batch.lines,
                        cause: Some(error),
                        time: self.clock.last_line,
                    };
                    return;
                }
            }
        }
        if let Err(error) = self.write_all_or_nothing(&batch.bytes) {
            self.dropped = DroppedLines {
                lines: self.dropped.lines + batch.lines,
                cause: Some(error),
                time: self.clock.last_line,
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
        // The suffix is the kubelet's (pkg/kubelet/logs/container_log_manager.go, `timestampFormat`). Names must be unique and ascending,
        // but a log can rotate twice in a second, and the clock can be set back.
        let next = self.last_rotation.checked_add(SignedDuration::from_secs(1));
        self.last_rotation = next.map_or(now, |next| next.max(now));
        name.push(self.last_rotation.strftime(".%Y%m%d-%H%M%S").to_string());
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
mod tests;

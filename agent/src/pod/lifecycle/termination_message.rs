//! Reads a container's termination message, or the tail of its log as a fallback.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use runtime::transient;

use crate::pod::cri_log;

/// The maximum size of a termination message; Kubernetes' limit.
const MESSAGE_BYTES_MAX: u64 = 4_096;
/// The maximum lines and bytes of the log fallback; the kubelet's limits.
const LOG_LINES_MAX: usize = 80;
const LOG_BYTES_MAX: usize = 2_048;
/// The bytes that are read from the end of the log. That is more than those lines need with their timestamps.
const LOG_READ_BYTES: u64 = 64 << 10;

/// Reads the termination message, if the container wrote one. Its white space is preserved. A long message loses its
/// beginning (Kubernetes, pkg/kubelet/kuberuntime, getTerminationMessage).
pub(crate) fn read_message(path: &Path) -> io::Result<Option<String>> {
    match read_suffix(path, MESSAGE_BYTES_MAX) {
        Ok((_, bytes)) => Ok(non_empty_text(&bytes)),
        Err(error) if transient::is_transient(&error) => Err(error),
        // A missing or permanently unreadable file must not keep the termination from being recorded.
        Err(_) => Ok(None),
    }
}

/// Returns the last lines of both streams, or `None` if the log is empty or was just rotated.
pub(crate) fn read_log_tail(log: &Path) -> io::Result<Option<String>> {
    read_last_lines(log, LOG_LINES_MAX, LOG_BYTES_MAX)
}

/// Like `read_log_tail`, with other limits.
pub(crate) fn read_last_lines(log: &Path, lines_max: usize, bytes_max: usize) -> io::Result<Option<String>> {
    let (from, bytes) = match read_suffix(log, LOG_READ_BYTES) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        suffix => suffix?,
    };
    let written = bytes.split(|byte| *byte == b'\n');
    // The first line may be truncated.
    let written = written.skip(usize::from(from > 0)).filter_map(cri_log::parse);
    let mut lines: Vec<Vec<u8>> = vec![Vec::new()];
    for piece in written {
        if let Some(line) = lines.last_mut() {
            line.extend_from_slice(piece.text);
        }
        if piece.is_last_piece {
            lines.push(Vec::new());
        }
    }
    let begun = lines.last().is_some_and(Vec::is_empty);
    let most = lines_max + usize::from(begun);
    let lines = lines.split_off(lines.len().saturating_sub(most)).join(&b'\n');
    let end = lines.get(lines.len().saturating_sub(bytes_max)..);
    Ok(non_empty_text(end.unwrap_or_default()))
}

/// Returns the offset and the contents of a file's last bytes.
fn read_suffix(path: &Path, bytes_max: u64) -> io::Result<(u64, Vec<u8>)> {
    let mut file = File::open(path)?;
    let from = file.metadata()?.len().saturating_sub(bytes_max);
    file.seek(SeekFrom::Start(from))?;
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    Ok((from, bytes))
}

fn non_empty_text(bytes: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(bytes).into_owned();
    (!text.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tail_of(log: &str) -> Option<String> {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("0.log");
        std::fs::write(&path, log).unwrap();
        read_log_tail(&path).unwrap()
    }

    fn line(stream: &str, tag: &str, text: &str) -> String {
        format!("2026-12-20T10:00:00.000000000Z {stream} {tag} {text}\n")
    }

    #[test]
    fn message_keeps_its_white_space() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(read_message(file.path()).unwrap(), None);
        for message in [" done \n", "\n"] {
            std::fs::write(&file, message).unwrap();
            assert_eq!(read_message(file.path()).unwrap().unwrap(), message);
        }
    }

    #[test]
    fn long_message_keeps_its_last_bytes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "x".repeat(5_000) + "cause").unwrap();
        assert_eq!(
            read_message(file.path()).unwrap(),
            Some("x".repeat(4_091) + "cause")
        );
    }

    #[test]
    fn log_tail_includes_both_streams() {
        let log =
            line("stdout", "F", "going on") + &line("stderr", "P", "no ") + &line("stderr", "F", "disk");
        assert_eq!(tail_of(&log).unwrap(), "going on\nno disk\n");
        assert_eq!(tail_of(""), None);
        assert_eq!(read_log_tail(Path::new("/nowhere/0.log")).unwrap(), None);
    }

    #[test]
    fn log_tail_is_limited_in_lines_and_bytes() {
        let short: String = (0..100)
            .map(|number| line("stdout", "F", &number.to_string()))
            .collect();
        let short = tail_of(&short).unwrap();
        assert_eq!((short.lines().count(), short.lines().next()), (80, Some("20")));
        let long: String = (0..2_000).map(|_| line("stdout", "F", &"x".repeat(99))).collect();
        assert_eq!(tail_of(&long).unwrap().len(), LOG_BYTES_MAX);
    }
}

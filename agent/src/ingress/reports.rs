//! Fetches request metrics and access log lines from the proxy, and writes the log.
//!
//! The log is `LOG_DIR/ingress/access.log`. A slow or full disk delays neither requests nor changes of routes: lines wait in a bounded
//! buffer, and are dropped and counted beyond it.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rpc::v1::ProxyReport;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::process::ProxyProcess;
use super::traffic::SharedTraffic;

/// The time between two reports, and the shorter time while log lines arrive.
const INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_WHILE_LOGGING: Duration = Duration::from_millis(100);
/// The time limit for a report. A proxy that exceeds it is treated as failed, so the limit allows for an overloaded node.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of the lines that may wait for the disk.
const PENDING_BYTES_MAX: usize = 32 << 20;
/// The size at which the log is rotated, and the number of rotated files that are kept.
const FILE_BYTES_MAX: u64 = 32 << 20;
const ROTATED_FILES: u32 = 3;
const FILE_NAME: &str = "access.log";

/// The destination of the proxy's reports.
pub(super) struct ReportSink {
    traffic: SharedTraffic,
    directory: PathBuf,
    pending: Vec<u8>,
    writing: Option<JoinHandle<io::Result<()>>>,
    /// The previous write failed, and that was logged.
    is_failing: bool,
    /// When to call [`Self::fetch`] next.
    pub(super) due: Instant,
}

impl ReportSink {
    pub(super) fn new(traffic: SharedTraffic, log_dir: &Path) -> Self {
        Self {
            traffic,
            directory: log_dir.join("ingress"),
            pending: Vec::new(),
            writing: None,
            is_failing: false,
            due: Instant::now(),
        }
    }

    /// Fetches one report. After an error or a cancellation, the connection to the proxy is unusable.
    pub(super) async fn fetch(&mut self, process: &mut ProxyProcess) -> io::Result<()> {
        let ProxyReport {
            series,
            access_log,
            dropped_lines,
            endpoints,
        } = timeout(REPORT_TIMEOUT, process.report()).await??;
        self.due = Instant::now()
            + if access_log.is_empty() {
                INTERVAL
            } else {
                INTERVAL_WHILE_LOGGING
            };
        self.traffic.record(series, &endpoints);
        self.traffic.count_dropped_lines(dropped_lines);
        match self.pending.len() < PENDING_BYTES_MAX {
            true => self.pending.extend(access_log),
            false => self.traffic.count_dropped_lines(count_lines(&access_log)),
        }
        if let Some(finished) = self.writing.take_if(|writing| writing.is_finished()) {
            self.log_failure(finished.await.unwrap_or_else(|error| Err(error.into())));
        }
        if self.writing.is_none() && !self.pending.is_empty() {
            self.start_write();
        }
        Ok(())
    }

    fn start_write(&mut self) {
        let lines = std::mem::take(&mut self.pending);
        let (directory, traffic) = (self.directory.clone(), self.traffic.clone());
        self.writing = Some(tokio::task::spawn_blocking(move || {
            append(&directory, &lines, FILE_BYTES_MAX)
                .inspect_err(|_| traffic.count_dropped_lines(count_lines(&lines)))
        }));
    }

    /// Logs only the first of consecutive failures.
    fn log_failure(&mut self, written: io::Result<()>) {
        let was_failing = std::mem::replace(&mut self.is_failing, written.is_err());
        if let (Err(error), false) = (written, was_failing) {
            let path = self.directory.join(FILE_NAME);
            tracing::warn!(%error, path = %path.display(), "cannot write the access log; dropping its lines");
        }
    }
}

/// Appends whole lines or nothing. The file is opened for each call, so an operator may move or delete it.
fn append(directory: &Path, lines: &[u8], file_bytes_max: u64) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o750).create(directory)?;
    let open = || {
        OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o640)
            .open(directory.join(FILE_NAME))
    };
    let mut file = open()?;
    if file.metadata()?.len() >= file_bytes_max {
        rotate(directory)?;
        file = open()?;
    }
    let length = file.metadata()?.len();
    file.write_all(lines)
        .or_else(|error| file.set_len(length).and(Err(error)))
}

/// Renames the log to `access.log.1`, and each older file to the next number.
fn rotate(directory: &Path) -> io::Result<()> {
    let path = |number| match number {
        0 => directory.join(FILE_NAME),
        number => directory.join(format!("{FILE_NAME}.{number}")),
    };
    for number in (0..ROTATED_FILES).rev() {
        match fs::rename(path(number), path(number + 1)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

fn count_lines(lines: &[u8]) -> u64 {
    lines.iter().map(|byte| u64::from(*byte == b'\n')).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_log_is_rotated_and_the_oldest_file_deleted() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path().join("ingress");
        for number in 0..11 {
            append(&directory, format!("{number}\n").as_bytes(), 4).unwrap();
        }
        let read = |suffix: &str| fs::read_to_string(directory.join(format!("{FILE_NAME}{suffix}"))).unwrap();
        assert_eq!(
            ["", ".1", ".2", ".3"].map(read),
            ["10\n", "8\n9\n", "6\n7\n", "4\n5\n"]
        );
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 4);
    }
}

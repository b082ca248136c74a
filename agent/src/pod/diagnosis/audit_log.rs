//! Reads the node's audit records, in which SELinux and AppArmor log their denials.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;

/// auditd's log. Without auditd, the kernel writes the records to its own log.
const AUDIT_LOG: &str = "/var/log/audit/audit.log";
const KERNEL_LOG: &str = "/dev/kmsg";
/// The bytes that are read from the end of auditd's log: several thousand records.
const AUDIT_LOG_BYTES_MAX: u64 = 2 << 20;
/// The most reads of the kernel's log, each of one record. Its default buffer holds fewer.
const KERNEL_RECORDS_MAX: usize = 20_000;
/// The kernel's `CONSOLE_EXT_LOG_MAX`. A read into a smaller buffer fails.
const KERNEL_RECORD_BYTES_MAX: usize = 8 << 10;
/// Audit records use the kernel's coarse clock, and a run's start time is taken after its exec.
pub(super) const TIME_TOLERANCE_MS: i64 = 1_000;

/// Returns the recent records that `parse` accepts. A record can appear twice. Blocks.
pub(super) fn read_records<T>(parse: fn(&str) -> Option<T>) -> Vec<T> {
    let mut records = Vec::new();
    for (log, text) in [(AUDIT_LOG, read_audit_log()), (KERNEL_LOG, read_kernel_log())] {
        match text {
            Ok(text) => records.extend(text.lines().filter_map(parse)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(log, %error, "failed to read audit records"),
        }
    }
    records
}

/// Returns the ID and the time in milliseconds of an AVC record, from the text before its `): `.
pub(super) fn parse_header(head: &str) -> Option<(&str, i64)> {
    // auditd writes `type=AVC msg=audit(`, and the kernel `audit: type=1400 audit(`. Other types can contain text from user space.
    let (kind, id) = head.rsplit_once("audit(")?;
    if !kind.ends_with("type=AVC msg=") && !kind.ends_with("audit: type=1400 ") {
        return None;
    }
    let (seconds, millis) = id.split_once(':')?.0.split_once('.')?;
    let whole_ms = seconds.parse::<i64>().ok()?.checked_mul(1_000)?;
    Some((id, whole_ms.checked_add(millis.parse().ok()?)?))
}

/// Returns a field's value. The kernel hex-encodes a name that contains a space or a quote (kernel/audit.c,
/// `audit_log_n_untrustedstring`), so a container cannot forge a field.
pub(super) fn field<'a>(fields: &'a str, name: &str) -> Option<&'a str> {
    let mut words = fields.split_whitespace();
    words.find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
}

pub(super) fn decode_name(value: &str) -> String {
    match hex::decode(value) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(_) => value.trim_matches('"').to_owned(),
    }
}

fn read_audit_log() -> io::Result<String> {
    let mut file = File::open(AUDIT_LOG)?;
    file.seek(SeekFrom::Start(
        file.metadata()?.len().saturating_sub(AUDIT_LOG_BYTES_MAX),
    ))?;
    let mut bytes = Vec::new();
    file.take(AUDIT_LOG_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn read_kernel_log() -> io::Result<String> {
    let mut log = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(KERNEL_LOG)?;
    let (mut text, mut record) = (String::new(), vec![0; KERNEL_RECORD_BYTES_MAX]);
    for _ in 0..KERNEL_RECORDS_MAX {
        match log.read(&mut record) {
            Ok(0) => break,
            Ok(count) => text.push_str(&String::from_utf8_lossy(&record[..count])),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            // Records were overwritten during the scan. The next read continues with the oldest remaining one.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            Err(error) => return Err(error),
        }
    }
    Ok(text)
}

//! The audit log: one JSON line for each write and each denied request. It records the caller but never object contents.
//!
//! One thread writes the file, and requests submit lines through a bounded queue. If the disk is too slow, a request waits one second for
//! space and then drops its line. The loss is counted and logged. Blocking instead would let anyone who can fill the audit log stall the
//! API. Lines are not synced individually, so a power failure loses the most recent ones and a killed process loses those still queued.

mod file;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{io, thread};

use host::clock;
use serde::Serialize;
use state::rbac::Access;
use tokio::sync::mpsc;

use file::File;
pub(crate) use file::{FILE_BYTES_MAX, FILES_MAX};

/// The queue capacity in lines, about half a second of writes at the API's peak rate.
const QUEUE_MAX: usize = 4096;
/// How long a request waits for space in the queue.
const ENQUEUE_TIMEOUT: Duration = Duration::from_secs(1);
/// Lines that arrive within this interval are batched, because waking the writer costs more than writing a line.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of objects listed in one line. The rest are only counted.
const OBJECTS_MAX: usize = 100;
/// The initial buffer capacity, which fits most lines.
const LINE_BYTES: usize = 384;
/// The maximum length of a string field, since callers control the names.
const STRING_BYTES_MAX: usize = 512;

/// A handle to the audit log. Clones write to the same file.
#[derive(Clone)]
pub struct Audit {
    member: Arc<str>,
    lines: mpsc::Sender<Vec<u8>>,
    lost: Arc<AtomicU64>,
}

/// The audit record of one request.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Entry {
    time: String,
    /// The controller that received the request.
    member: String,
    user: String,
    groups: Vec<String>,
    /// The impersonated user, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    impersonated_user: Option<Impersonated>,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<SocketAddr>,
    call: String,
    objects: Vec<AuditedObject>,
    /// The number of objects omitted from `objects`.
    #[serde(skip_serializing_if = "is_zero")]
    more_objects: usize,
    /// Either `allowed` or `refused`.
    decision: &'static str,
    /// The reason for a denial.
    #[serde(rename = "reason", skip_serializing_if = "Option::is_none")]
    pub(crate) refused: Option<String>,
    /// The gRPC status code of the response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) outcome: Option<String>,
    #[serde(rename = "requestID", skip_serializing_if = "String::is_empty")]
    pub(crate) request_id: String,
    /// Objects that violate the Pod Security `audit` level of their namespace. The key is Kubernetes' audit annotation.
    #[serde(
        rename = "pod-security.kubernetes.io/audit-violations",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub(crate) pod_security_violations: Vec<String>,
    /// The audit annotations of admission webhooks and policies.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) annotations: BTreeMap<String, String>,
    /// Whether to record the request even if it was allowed.
    #[serde(skip)]
    pub(crate) noted: bool,
}

/// Uses the field names of the Kubernetes audit log.
#[derive(Debug, Serialize)]
struct Impersonated {
    username: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    uid: String,
    groups: Vec<String>,
}

/// A verb and the object it applies to.
#[derive(Debug, Serialize)]
pub(crate) struct AuditedObject {
    verb: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    group: String,
    resource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde asks for it")]
fn is_zero(count: &usize) -> bool {
    *count == 0
}

/// Truncates a user's groups to the limits of one line.
fn truncate_groups(groups: &[String]) -> Vec<String> {
    groups
        .iter()
        .take(OBJECTS_MAX)
        .map(|group| truncate(group))
        .collect()
}

fn truncate(text: &str) -> String {
    text[..text.floor_char_boundary(STRING_BYTES_MAX)].to_owned()
}

impl AuditedObject {
    pub(crate) fn from_access(access: &Access) -> Self {
        Self {
            verb: truncate(&access.verb),
            group: truncate(&access.group),
            resource: truncate(&access.resource),
            namespace: truncate(&access.namespace),
            name: truncate(&access.name),
        }
    }
}

impl Entry {
    pub(crate) fn new(call: &str, user: &str, groups: &[String], address: Option<SocketAddr>) -> Self {
        Self {
            user: truncate(user),
            groups: truncate_groups(groups),
            address,
            call: truncate(call),
            ..Self::default()
        }
    }

    /// Records that the caller impersonated `user`.
    pub(crate) fn set_impersonated_user(&mut self, user: &state::rbac::RbacUser) {
        self.impersonated_user = Some(Impersonated {
            username: truncate(&user.name),
            uid: truncate(&user.uid),
            groups: truncate_groups(&user.groups),
        });
    }

    /// Records the objects that the request accesses.
    pub(crate) fn add_objects(&mut self, objects: impl Iterator<Item = AuditedObject>) {
        for object in objects {
            if self.objects.len() < OBJECTS_MAX {
                self.objects.push(object);
            } else {
                self.more_objects += 1;
            }
        }
    }
}

impl Audit {
    /// Returns a log that discards every line, for simulations without a file system.
    pub fn discarding() -> Self {
        let (lines, mut queue) = mpsc::channel(QUEUE_MAX);
        tokio::spawn(async move { while queue.recv().await.is_some() {} });
        Self {
            member: "simulated".into(),
            lines,
            lost: Arc::default(),
        }
    }

    /// Opens the log in `directory` for appending, creating the directory if necessary.
    pub fn open(directory: &Path, member: &str) -> io::Result<Self> {
        let file = File::open(directory, FILE_BYTES_MAX, FILES_MAX)?;
        let (lines, queue) = mpsc::channel(QUEUE_MAX);
        let lost = Arc::new(AtomicU64::new(0));
        let counted = lost.clone();
        thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || write(file, queue, &counted))?;
        Ok(Self {
            member: member.into(),
            lines,
            lost,
        })
    }

    /// Returns the number of lines dropped since startup.
    pub fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }

    /// Records a request, waiting up to `ENQUEUE_TIMEOUT` for space in the queue.
    pub(crate) async fn record(&self, entry: Entry) {
        let Some(line) = self.encode_line(entry) else {
            return;
        };
        let line = match self.lines.try_send(line) {
            Ok(()) => return,
            Err(refused) => refused.into_inner(),
        };
        if Box::pin(self.lines.send_timeout(line, ENQUEUE_TIMEOUT))
            .await
            .is_err()
        {
            self.count_lost_line("the writer is too slow");
        }
    }

    /// Records an unauthenticated request. Drops the line instead of waiting if the queue is full.
    pub(crate) fn record_unauthenticated(&self, entry: Entry) {
        let Some(line) = self.encode_line(entry) else {
            return;
        };
        if self.lines.try_send(line).is_err() {
            self.count_lost_line("the writer is too slow");
        }
    }

    fn encode_line(&self, mut entry: Entry) -> Option<Vec<u8>> {
        entry.time = clock::format_rfc3339(clock::now_ms());
        entry.member = self.member.as_ref().to_owned();
        entry.decision = if entry.refused.is_some() {
            "refused"
        } else {
            "allowed"
        };
        entry.refused = entry.refused.map(|reason| truncate(&reason));
        let mut line = Vec::with_capacity(LINE_BYTES);
        match serde_json::to_writer(&mut line, &entry) {
            Ok(()) => {
                line.push(b'\n');
                Some(line)
            }
            Err(cause) => {
                tracing::error!(error = %cause, "a line of the audit log can't be written");
                self.count_lost_line("it has no JSON form");
                None
            }
        }
    }

    fn count_lost_line(&self, why: &str) {
        let lost = self.lost.fetch_add(1, Ordering::Relaxed) + 1;
        tracing::error!(lost, why, "a line of the audit log was lost");
    }
}

/// Runs the writer thread until the last sender is dropped.
fn write(mut file: File, mut queue: mpsc::Receiver<Vec<u8>>, lost: &AtomicU64) {
    let mut lines = Vec::new();
    while queue.blocking_recv_many(&mut lines, QUEUE_MAX) > 0 {
        if let Err(cause) = file.append(&lines) {
            let lost = lost.fetch_add(lines.len() as u64, Ordering::Relaxed) + lines.len() as u64;
            tracing::error!(error = %cause, lost, "the audit log can't be written: lines were lost");
        }
        lines.clear();
        thread::sleep(BATCH_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn line_records_user_objects_and_decision() {
        let directory = tempfile::tempdir().unwrap();
        let audit = Audit::open(directory.path(), "c1").unwrap();
        let mut entry = Entry::new("Apply", "ann", &["devs".to_owned()], None);
        let access = Access::for_object("create", model::Kind::Secret, "shop", "db");
        entry.add_objects(
            std::iter::repeat_n(access, OBJECTS_MAX + 2).map(|access| AuditedObject::from_access(&access)),
        );
        entry.outcome = Some("Ok".to_owned());
        audit.record(entry).await;
        let mut refused = Entry::new("Get", &"x".repeat(10_000), &[], None);
        refused.refused = Some("user x may not".to_owned());
        audit.record_unauthenticated(refused);
        let path = directory.path().join("audit.log");
        let lines = testkit::eventually("two complete lines", async || {
            let text = std::fs::read_to_string(&path).unwrap();
            (text.lines().count() == 2 && text.ends_with('\n')).then_some(text)
        })
        .await;
        let lines: Vec<serde_json::Value> = lines
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert_eq!(lines[0]["user"], "ann");
        assert_eq!(lines[0]["decision"], "allowed");
        assert_eq!(lines[0]["objects"][0]["name"], "db");
        assert_eq!(lines[0]["objects"].as_array().unwrap().len(), OBJECTS_MAX);
        assert_eq!(lines[0]["moreObjects"], 2);
        assert_eq!(lines[1]["decision"], "refused");
        assert_eq!(lines[1]["user"].as_str().unwrap().len(), STRING_BYTES_MAX);
        assert_eq!(audit.lost(), 0);
    }

    #[tokio::test]
    async fn stalled_writer_drops_and_counts_lines_after_timeout() {
        let (lines, _queue) = mpsc::channel(1);
        let audit = Audit {
            member: "c1".into(),
            lines,
            lost: Arc::default(),
        };
        let entry = || Entry::new("Apply", "ann", &[], None);
        audit.record(entry()).await;
        audit.record_unauthenticated(entry());
        assert_eq!(audit.lost(), 1);
        tokio::time::timeout(20 * ENQUEUE_TIMEOUT, audit.record(entry()))
            .await
            .unwrap();
        assert_eq!(audit.lost(), 2);
    }
}

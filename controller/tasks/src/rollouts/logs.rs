//! Stores the failed probe's output and the last log lines of the pod that failed a rollout, before the rollback deletes the pod.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use identity::log_cipher;
use model::Kind;
use model::text::escape_unprintable;
use proto::v1::RolloutFailure;
use rpc::v1::carry_up::Frame;
use rpc::v1::{LogsRequest, PodRef, open};
use state::key::ObjectKey;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{EvidenceCollector, Workloads, stored_status};

/// The number of log lines that are kept.
const LINES_MAX: i32 = 20;
/// The bytes that are kept of the log, and of a probe's output. A status holds five failures and is sent to every watcher.
const TEXT_BYTES_MAX: usize = 2048;
/// The time for reading a log. It is shorter than the time for which the reconciler delays the rollback.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of logs that are read concurrently.
const CONCURRENT_READS_MAX: usize = 16;

impl EvidenceCollector {
    pub(super) async fn collect_logs(&self, mut failed: watch::Receiver<Workloads>) {
        loop {
            let keys = failed.borrow_and_update().clone();
            let each = |key: ObjectKey| async move { self.collect_log(&key).await };
            stream::iter(keys)
                .for_each_concurrent(CONCURRENT_READS_MAX, each)
                .await;
            if failed.changed().await.is_err() {
                return;
            }
        }
    }

    async fn collect_log(&self, key: &ObjectKey) {
        let Some((failure, node, uid)) = self.find_failed_pod(key) else {
            return;
        };
        let mut text = String::new();
        if let Some(probe) = self
            .events
            .for_object(&uid)
            .iter()
            .rfind(|it| it.reason == "Unhealthy")
        {
            append_lines(
                &mut text,
                &probe.message[..probe.message.floor_char_boundary(TEXT_BYTES_MAX)],
            );
        }
        let pod = PodRef {
            namespace: key.namespace().to_owned(),
            name: failure.pod.clone(),
            container: failure.container.clone(),
        };
        match timeout(READ_TIMEOUT, self.read_log(&node, &uid, pod)).await {
            Ok(Ok(log)) => append_lines(&mut text, &String::from_utf8_lossy(&log)),
            Ok(Err(status)) => append_lines(&mut text, &format!("(no log: {})", status.code().description())),
            Err(_) => append_lines(&mut text, &format!("(no log: node {node} did not respond)")),
        }
        let Some(encrypted) = log_cipher::encrypt(&self.authorities, key.namespace(), &text) else {
            return tracing::warn!(%key, "cannot encrypt the log of a failed rollout");
        };
        self.update_status(key, &|status| {
            let stored = status.failures.iter_mut().find(|it| **it == failure);
            stored
                .map(|stored| stored.encrypted_log.clone_from(&encrypted))
                .is_some()
        })
        .await;
    }

    /// Returns a workload's last failure if it still needs a log, with the node and the uid of its pod.
    fn find_failed_pod(&self, key: &ObjectKey) -> Option<(RolloutFailure, String, String)> {
        let state = self.term.node.local_state();
        let failure = stored_status(&state, key)?.failures.last()?;
        let pod_key = ObjectKey::new(Kind::Pod, key.namespace(), &failure.pod);
        let pod = state.records().get(&pod_key)?.pod()?;
        failure
            .encrypted_log
            .is_empty()
            .then(|| (failure.clone(), pod.node.to_string(), pod.uid.to_string()))
    }

    /// Returns the end of a container's log, which is empty if the container has never started.
    async fn read_log(&self, node: &str, uid: &str, pod: PodRef) -> Result<Vec<u8>, Status> {
        let mut log = Vec::new();
        if node.is_empty() {
            return Ok(log);
        }
        let request = LogsRequest {
            pod: Some(pod),
            tail_lines: LINES_MAX,
            ..LogsRequest::default()
        };
        let mut call = self.call_node(node, open::Call::Logs(request), uid).await?;
        while let Some(received) = call.up.recv().await {
            match received.map(|it| it.frame) {
                Ok(Some(Frame::Logs(chunk))) => log.extend(chunk.data),
                Ok(_) => return Err(Status::internal("unexpected frame")),
                Err(status) if status.code() == Code::FailedPrecondition => break,
                Err(status) => return Err(status),
            }
            log.drain(..log.len().saturating_sub(TEXT_BYTES_MAX));
        }
        Ok(log)
    }
}

/// Appends untrusted text, without its control characters. Escapes make text longer, so the limit applies again.
fn append_lines(text: &mut String, untrusted: &str) {
    let lines: String = untrusted
        .lines()
        .map(|line| escape_unprintable(line) + "\n")
        .collect();
    text.push_str(&lines[lines.floor_char_boundary(lines.len().saturating_sub(TEXT_BYTES_MAX))..]);
}

//! Batches the pod and node status reports of agents into log entries. The latest report for each object wins.
//!
//! Only one entry is in flight at a time. An idle member therefore proposes a report immediately, and a busy one accumulates reports while
//! it waits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use host::clock;
use proto::Message;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::{Command, NodeStatusUpdate, PodStatusUpdate, StatusBatch, command};
use proto::v1::NodeStatus;
use raft::{Node, ProposeError};
use rpc::v1::PodReport;
use state::record::timestamp;
use state::{STATUS_BYTES_MAX, State};
use tokio::sync::Notify;

/// The maximum number of reports per entry, which keeps applying it fast.
const BATCH_MAX: usize = 1000;
/// The maximum size of a batch, excluding its last report. It is far below the entry size limit.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The delay after a failed proposal. Reports that arrive meanwhile replace the queued ones.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Reports waiting to be proposed. Sessions only accept reports for pods bound to their node, which bounds the size.
#[derive(Debug, Default)]
struct PendingReports {
    /// Nodes with a session on this member. Reports of other nodes are dropped, because they are older than the reports of that node's new
    /// session.
    connected: BTreeSet<String>,
    /// Keyed by node name and pod UID.
    pods: BTreeMap<(String, String), PodStatusUpdate>,
    nodes: BTreeMap<String, NodeStatus>,
    /// The key at which the next batch starts, so that no pod is starved.
    after: (String, String),
}

impl PendingReports {
    fn add_pods(&mut self, node: &str, reports: Vec<PodReport>) {
        for report in reports {
            let gone_before = |waiting: &PodStatusUpdate| waiting.gone;
            let key = (node.to_owned(), report.uid.clone());
            let gone = report.gone || self.pods.get(&key).is_some_and(gone_before);
            let update = PodStatusUpdate {
                uid: report.uid,
                node: node.to_owned(),
                status: report.status,
                gone,
            };
            self.pods.insert(key, update);
        }
    }

    /// Removes and returns as many reports as fit into one entry.
    fn take_batch(&mut self) -> StatusBatch {
        let mut batch = StatusBatch::default();
        let mut bytes = 0;
        let full = |batch: &StatusBatch, bytes: usize| {
            batch.pods.len() + batch.nodes.len() >= BATCH_MAX || bytes >= BATCH_BYTES_MAX
        };
        while !full(&batch, bytes) {
            let Some((name, status)) = self.nodes.pop_first() else {
                break;
            };
            bytes += status.encoded_len();
            batch.nodes.push(NodeStatusUpdate {
                name,
                status: Some(status),
            });
        }
        while !full(&batch, bytes) {
            let next = self.pods.range(self.after.clone()..).next();
            let next = next.or_else(|| self.pods.iter().next());
            let Some(key) = next.map(|(key, _)| key.clone()) else {
                break;
            };
            if let Some(update) = self.pods.remove(&key) {
                bytes += update.encoded_len();
                batch.pods.push(update);
            }
            self.after = key;
        }
        batch
    }

    /// Requeues a failed batch, except for reports that were superseded or whose node's session has moved.
    fn requeue(&mut self, batch: StatusBatch) {
        for update in batch.pods {
            if self.connected.contains(&update.node) {
                let gone = update.gone;
                let key = (update.node.clone(), update.uid.clone());
                self.pods.entry(key).or_insert(update).gone |= gone;
            }
        }
        for update in batch.nodes {
            if let Some(status) = update.status
                && self.connected.contains(&update.name)
            {
                self.nodes.entry(update.name).or_insert(status);
            }
        }
    }
}

/// The queue to which sessions submit their agents' reports. Clones share state.
#[derive(Clone, Default)]
pub(crate) struct StatusQueue {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    pending: Mutex<PendingReports>,
    news: Notify,
}

impl StatusQueue {
    fn pending(&self) -> MutexGuard<'_, PendingReports> {
        self.inner.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a node whose session has started on this member.
    pub(crate) fn register_node(&self, node: &str) {
        self.pending().connected.insert(node.to_owned());
    }

    /// Unregisters a node and drops its queued reports. The node resends everything in its next session.
    pub(crate) fn unregister_node(&self, node: &str) {
        let mut pending = self.pending();
        pending.connected.remove(node);
        pending.nodes.remove(node);
        pending.pods.retain(|(of, _), _| of != node);
    }

    /// Queues reports for pods that are bound to the node.
    pub(crate) fn submit_pods(&self, node: &str, mut reports: Vec<PodReport>) {
        reports.retain(|report| {
            let bytes = report.status.as_ref().map_or(0, Message::encoded_len);
            if bytes > STATUS_BYTES_MAX {
                tracing::warn!(
                    node,
                    uid = report.uid,
                    bytes,
                    "a pod's status is too large; it is dropped"
                );
            }
            bytes <= STATUS_BYTES_MAX
        });
        if !reports.is_empty() {
            self.pending().add_pods(node, reports);
            self.inner.news.notify_one();
        }
    }

    /// Queues the node's own status.
    pub(crate) fn submit_node(&self, node: &str, status: NodeStatus) {
        let bytes = status.encoded_len();
        if bytes > STATUS_BYTES_MAX {
            tracing::warn!(node, bytes, "a node's status is too large; it is dropped");
            return;
        }
        self.pending().nodes.insert(node.to_owned(), status);
        self.inner.news.notify_one();
    }

    /// Proposes queued reports until the future is dropped.
    pub(crate) async fn propose(self, node: Node) {
        // The revision that includes all reports proposed by this member.
        let mut applied_revision = 0;
        loop {
            let mut batch = self.pending().take_batch();
            if batch.pods.is_empty() && batch.nodes.is_empty() {
                self.inner.news.notified().await;
                continue;
            }
            let state = node.local_state();
            // Duplicates are dropped only if the state includes those reports. Compared with an older state, a new report could be mistaken
            // for a duplicate.
            if state.revision() >= applied_revision {
                drop_unchanged(&state, &mut batch);
            }
            drop(state); // a live clone forces the state machine to copy on write
            if batch.pods.is_empty() && batch.nodes.is_empty() {
                continue;
            }
            let command = Command {
                request_id: String::new(), // a duplicate is harmless, so no id is needed
                time: Some(timestamp(clock::now_ms())),
                kind: Some(command::Kind::Status(batch.clone())),
                ..Default::default()
            };
            match node.propose(command).await {
                Ok(reply) => {
                    if let Some(Reply::Applied(applied)) = reply.reply {
                        applied_revision = applied.revision; // a status batch is never rejected
                    }
                }
                Err(ProposeError::TooLarge { bytes }) => {
                    tracing::error!(
                        bytes,
                        "a batch of reports is too large for an entry; it is dropped"
                    );
                }
                Err(cause) => {
                    tracing::info!(%cause, "failed to propose status reports; retrying");
                    applied_revision = u64::MAX; // the batch may still be applied at any time
                    self.pending().requeue(batch);
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }
}

/// Drops pod reports that would change nothing. Agents resend all of their reports periodically.
fn drop_unchanged(state: &State, batch: &mut StatusBatch) {
    let time = timestamp(clock::now_ms());
    batch.pods.retain(|update| state.changes_pod_status(update, time));
}

#[cfg(test)]
mod tests {
    use model::object;
    use proto::state::v1::Bind;
    use proto::state::v1::operation::Operation as Op;
    use proto::v1::{ObjectMeta, Pod, PodSpec, PodStatus};
    use testkit_state::TestState;

    use super::*;

    fn report(uid: &str, phase: &str, gone: bool) -> PodReport {
        let status = PodStatus {
            phase: phase.to_owned(),
            ..Default::default()
        };
        PodReport {
            uid: uid.to_owned(),
            status: Some(status),
            gone,
        }
    }

    fn phases(batch: &StatusBatch) -> Vec<(&str, &str)> {
        batch
            .pods
            .iter()
            .map(|update| {
                let status = update.status.as_ref().unwrap();
                (update.uid.as_str(), status.phase.as_str())
            })
            .collect()
    }

    #[test]
    fn latest_pod_report_wins_and_removal_is_final() {
        let mut pending = PendingReports::default();
        pending.add_pods(
            "n1",
            vec![report("a", "Pending", false), report("b", "Pending", false)],
        );
        pending.add_pods("n1", vec![report("a", "Succeeded", true)]);
        pending.add_pods("n1", vec![report("a", "Failed", false)]);
        let batch = pending.take_batch();
        assert_eq!(phases(&batch), [("a", "Failed"), ("b", "Pending")]);
        assert_eq!(batch.pods.iter().filter(|update| update.gone).count(), 1);
        assert_eq!(pending.take_batch(), StatusBatch::default());
    }

    #[test]
    fn batches_are_bounded_and_no_pod_is_starved() {
        let mut pending = PendingReports::default();
        let uids: Vec<String> = (0..2 * BATCH_MAX + 1)
            .map(|index| format!("{index:05}"))
            .collect();
        pending.add_pods(
            "n1",
            uids.iter().map(|uid| report(uid, "Running", false)).collect(),
        );
        let mut seen = BTreeSet::new();
        for expected in [BATCH_MAX, BATCH_MAX, 1] {
            let batch = pending.take_batch();
            assert_eq!(batch.pods.len(), expected);
            seen.extend(batch.pods.into_iter().map(|update| update.uid));
            // Pods that sort first keep reporting.
            pending.add_pods("n0", vec![report("00000", "Running", false)]);
            pending.pods.retain(|(node, _), _| node == "n1");
        }
        assert_eq!(seen.len(), uids.len());
        let large = "x".repeat(STATUS_BYTES_MAX - 1000);
        pending.add_pods(
            "n1",
            uids.iter()
                .take(100)
                .map(|uid| report(uid, &large, false))
                .collect(),
        );
        assert!(pending.take_batch().encoded_len() <= BATCH_BYTES_MAX + STATUS_BYTES_MAX);
    }

    #[test]
    fn requeued_reports_yield_to_newer_ones_and_end_with_the_session() {
        let mut pending = PendingReports {
            connected: ["n1".to_owned()].into(),
            ..Default::default()
        };
        pending.add_pods(
            "n1",
            vec![report("a", "Pending", false), report("b", "Pending", true)],
        );
        pending.add_pods("n2", vec![report("c", "Pending", false)]);
        let batch = pending.take_batch();
        pending.add_pods(
            "n1",
            vec![report("a", "Running", false), report("b", "Failed", false)],
        );
        pending.requeue(batch);
        let batch = pending.take_batch();
        assert_eq!(
            phases(&batch),
            [("a", "Running"), ("b", "Failed")],
            "n2 has no session here"
        );
        assert!(batch.pods[1].gone);

        let reports = StatusQueue::default();
        reports.register_node("n1");
        reports.submit_pods("n1", vec![report("a", "Running", false)]);
        reports.submit_node("n1", NodeStatus::default());
        reports.unregister_node("n1");
        assert_eq!(reports.pending().take_batch(), StatusBatch::default());
    }

    #[test]
    fn a_status_that_is_too_large_is_dropped() {
        let reports = StatusQueue::default();
        reports.register_node("n1");
        let large = "x".repeat(STATUS_BYTES_MAX + 1);
        reports.submit_pods(
            "n1",
            vec![report("a", &large, false), report("b", "Running", false)],
        );
        assert_eq!(phases(&reports.pending().take_batch()), [("b", "Running")]);
    }

    #[test]
    fn unchanged_reports_are_not_proposed() {
        let mut state = TestState::new(0);
        let mut carry_out = |kind: command::Kind| {
            state.execute(kind);
            State::clone(&state)
        };
        let meta = |name: &str| {
            Some(ObjectMeta {
                name: name.to_owned(),
                uid: name.to_owned(),
                namespace: "default".to_owned(),
                ..Default::default()
            })
        };
        let operation = |operation: Op| testkit_state::transaction([operation]);
        carry_out(testkit_state::join(testkit_state::node("n1", "n1")));
        for name in ["a", "b"] {
            let pod = object::from(Pod {
                metadata: meta(name),
                spec: Some(PodSpec::default()),
                ..Default::default()
            });
            let key = object::key(&pod);
            carry_out(operation(testkit_state::put(pod)));
            carry_out(operation(Op::Bind(Bind {
                pod: Some(key),
                uid: name.to_owned(),
                node: "n1".to_owned(),
            })));
        }
        let batch = |reports: Vec<PodReport>| {
            let mut pending = PendingReports::default();
            pending.add_pods("n1", reports);
            pending.take_batch()
        };
        let news = |state: State, mut batch: StatusBatch| {
            drop_unchanged(&state, &mut batch);
            batch
        };
        let all = || batch(vec![report("a", "Running", false), report("b", "Running", false)]);
        let untold = carry_out(command::Kind::Status(StatusBatch::default()));
        assert_eq!(news(untold, all()).pods.len(), 2);
        let applied_revision = carry_out(command::Kind::Status(all()));
        assert_eq!(news(applied_revision.clone(), all()), StatusBatch::default());
        let changed = batch(vec![report("a", "Running", false), report("b", "Failed", false)]);
        assert_eq!(phases(&news(applied_revision, changed)), [("b", "Failed")]);
    }
}

//! The registry of this member's agent sessions. Each node has one; a new session replaces the old one.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rpc::v1::{Open, Usage, UsageResponse};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;
use tonic::Status;

use crate::clock_guard::Reading;
use crate::node_calls::Call;
use crate::status_queue::StatusQueue;

/// Call requests queued for one agent. An agent drains them faster than users create them.
const OPENS_MAX: usize = 64;
/// Calls per node that its agent has not accepted yet.
const CALLS_MAX: usize = 64;

/// The maximum age of a usage sample: four reporting intervals.
const USAGE_AGE_MAX: Duration = Duration::from_secs(60);

/// Counters that tell a session which kinds of objects have changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ChangeCounters {
    /// Counts the changes of this node's pods.
    pub(super) pods: u64,
    /// Counts the changes of ConfigMaps and Secrets, whichever pods use them.
    pub(super) used: u64,
}

/// This member's sessions. Clones share state.
#[derive(Clone)]
pub struct Sessions {
    inner: Arc<Mutex<Inner>>,
    reports: StatusQueue,
    /// Notified when a session opens or closes, or a node applies another revision.
    moved: Arc<Notify>,
}

#[derive(Default)]
struct Inner {
    /// The number of the newest session.
    number: u64,
    /// Set when the registry is closed: the error for new sessions.
    closed: Option<Status>,
    /// The open sessions by node name.
    open: BTreeMap<String, SessionEntry>,
    /// Increases when the set of nodes changes.
    version: u64,
    /// The number of sessions at each applied revision.
    reached: BTreeMap<u64, usize>,
}

impl Inner {
    fn add(&mut self, node: &str, entry: SessionEntry) -> Option<SessionEntry> {
        *self.reached.entry(entry.reached).or_default() += 1;
        let older = self.open.insert(node.to_owned(), entry);
        match &older {
            Some(older) => self.uncount_revision(older.reached),
            None => self.version += 1,
        }
        older
    }

    fn remove(&mut self, node: &str) -> Option<SessionEntry> {
        let entry = self.open.remove(node)?;
        self.uncount_revision(entry.reached);
        self.version += 1;
        Some(entry)
    }

    fn uncount_revision(&mut self, revision: u64) {
        if let Some(count) = self.reached.get_mut(&revision) {
            *count -= 1;
            if *count == 0 {
                self.reached.remove(&revision);
            }
        }
    }
}

struct SessionEntry {
    number: u64,
    /// The revision that the agent last reported as applied.
    reached: u64,
    marks: watch::Sender<ChangeCounters>,
    opens: mpsc::Sender<Open>,
    end: oneshot::Sender<Status>,
    calls: HashMap<String, oneshot::Sender<Call>>,
    /// The node's latest usage sample and its time.
    usage: Option<(Instant, Usage)>,
    /// The node's wall clock at its last heartbeat.
    clock: Option<Reading>,
}

/// The channels through which a session receives notifications.
pub(super) struct Inbox {
    pub(super) marks: watch::Receiver<ChangeCounters>,
    pub(super) opens: mpsc::Receiver<Open>,
    /// Yields the reason when the session must end.
    pub(super) end: oneshot::Receiver<Status>,
    /// Unregisters the session when it is dropped.
    place: Registration,
}

impl Inbox {
    /// Records that the agent has applied this revision.
    pub(super) fn record_applied_revision(&self, revision: u64) {
        self.place.set_applied_revision(revision);
    }

    /// Records the node's wall clock from a heartbeat.
    pub(super) fn record_clock(&self, wall_ms: i64) {
        self.place.change(|entry| entry.clock = Reading::new(wall_ms));
    }

    /// Records a usage sample of the node and its pods.
    pub(super) fn record_usage(&self, usage: Usage) {
        self.place
            .change(|entry| entry.usage = Some((Instant::now(), usage)));
    }
}

struct Registration {
    sessions: Sessions,
    node: String,
    number: u64,
}

impl Sessions {
    /// Creates an empty registry. When a session ends, its reports are dropped from `reports`.
    pub(crate) fn new(reports: StatusQueue) -> Self {
        Self {
            inner: Arc::default(),
            reports,
            moved: Arc::default(),
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the queue for the status reports of agents.
    pub(crate) fn reports(&self) -> &StatusQueue {
        &self.reports
    }

    /// Returns the number of sessions.
    pub fn count(&self) -> usize {
        self.inner().open.len()
    }

    /// Returns the current wall clocks of the nodes that report theirs, in milliseconds since 1970.
    pub(crate) fn clocks(&self) -> Vec<i64> {
        let inner = self.inner();
        let readings = inner.open.values().filter_map(|entry| entry.clock);
        readings.map(Reading::now_ms).collect()
    }

    /// Returns the lowest applied revision among the sessions, or `None` without sessions.
    pub(crate) fn min_applied_revision(&self) -> Option<u64> {
        self.inner().reached.keys().next().copied()
    }

    /// Returns the version of the set of connected nodes, and their names unless that version equals `known`.
    pub(crate) fn nodes(&self, known: Option<u64>) -> (u64, Option<Vec<String>>) {
        let inner = self.inner();
        let names = || inner.open.keys().cloned().collect();
        (inner.version, (known != Some(inner.version)).then(names))
    }

    /// Returns the usage of those `pods` whose node is connected here, and optionally the usage of the nodes.
    pub(crate) fn usage(&self, pods: &HashSet<&str>, nodes: bool) -> UsageResponse {
        let mut response = UsageResponse::default();
        for (name, entry) in &self.inner().open {
            let Some((_, usage)) = entry
                .usage
                .as_ref()
                .filter(|(at, _)| at.elapsed() < USAGE_AGE_MAX)
            else {
                continue;
            };
            if !pods.is_empty() {
                let asked = usage.pods.iter().filter(|pod| pods.contains(pod.uid.as_str()));
                response.pods.extend(asked.cloned());
            }
            if let Some(used) = usage.node.as_ref().filter(|_| nodes) {
                response.nodes.insert(name.clone(), used.clone());
            }
        }
        response
    }

    /// Resolves when the sessions, their applied revisions or the revision of the items have changed since the last call.
    pub(crate) async fn changed(&self) {
        self.moved.notified().await;
    }

    /// Signals that the items have a new revision.
    pub(super) fn notify_changed(&self) {
        self.moved.notify_one();
    }

    /// Registers a session whose agent has applied `reached`, and ends the node's previous session.
    pub(super) fn register(&self, node: &str, reached: u64) -> Result<Inbox, Status> {
        let mut inner = self.inner();
        if let Some(status) = &inner.closed {
            return Err(status.clone());
        }
        inner.number += 1;
        let number = inner.number;
        let (marks, marked) = watch::channel(ChangeCounters::default());
        let (opens, opened) = mpsc::channel(OPENS_MAX);
        let (end, ended) = oneshot::channel();
        let entry = SessionEntry {
            number,
            reached,
            marks,
            opens,
            end,
            calls: HashMap::new(),
            usage: None,
            clock: None,
        };
        self.reports.register_node(node);
        self.moved.notify_one();
        if let Some(older) = inner.add(node, entry) {
            end_session(
                older,
                Status::aborted(format!("a newer session of node {node} has begun")),
            );
        }
        Ok(Inbox {
            marks: marked,
            opens: opened,
            end: ended,
            place: Registration {
                sessions: self.clone(),
                node: node.to_owned(),
                number,
            },
        })
    }

    /// Ends a node's session.
    pub(super) fn close(&self, node: &str, status: Status) {
        let mut inner = self.inner();
        if let Some(entry) = inner.remove(node) {
            self.moved.notify_one();
            self.reports.unregister_node(node);
            end_session(entry, status);
        }
    }

    /// Ends all sessions and rejects new ones.
    pub fn close_all(&self, status: Status) {
        let mut inner = self.inner();
        inner.reached.clear();
        inner.version += 1;
        self.moved.notify_one();
        for (node, entry) in std::mem::take(&mut inner.open) {
            self.reports.unregister_node(&node);
            end_session(entry, status.clone());
        }
        inner.closed = Some(status);
    }

    /// Signals that a pod of this node has changed.
    pub(super) fn mark_pods(&self, node: &str) {
        if let Some(entry) = self.inner().open.get(node) {
            entry.marks.send_modify(|marks| marks.pods += 1);
        }
    }

    /// Signals to all sessions that a ConfigMap or Secret has changed.
    pub(super) fn mark_referenced_objects(&self) {
        for entry in self.inner().open.values() {
            entry.marks.send_modify(|marks| marks.used += 1);
        }
    }

    /// Signals to all sessions that any object may have changed.
    pub(super) fn mark_all(&self) {
        for entry in self.inner().open.values() {
            entry.marks.send_modify(|marks| {
                marks.pods += 1;
                marks.used += 1;
            });
        }
    }

    /// Requests a call from a node's agent, which accepts it through [`Sessions::take_pending_call`]. Fails with `NOT_FOUND` if the node has no session
    /// here.
    pub(crate) fn request_call(&self, node: &str, open: Open) -> Result<oneshot::Receiver<Call>, Status> {
        let mut inner = self.inner();
        let entry = inner.open.get_mut(node);
        let entry = entry.ok_or_else(|| Status::not_found(format!("node {node} has no session here")))?;
        entry.calls.retain(|_, call| !call.is_closed());
        if entry.calls.len() >= CALLS_MAX {
            return Err(Status::resource_exhausted(format!(
                "too many calls wait for node {node}"
            )));
        }
        let call_id = open.call_id.clone();
        let sent = entry.opens.try_send(open);
        sent.map_err(|_| Status::unavailable(format!("node {node} does not take calls now")))?;
        let (call, carried) = oneshot::channel();
        entry.calls.insert(call_id, call);
        Ok(carried)
    }

    /// Removes a pending call of this node and returns the channel to its caller.
    pub(super) fn take_pending_call(&self, node: &str, call_id: &str) -> Option<oneshot::Sender<Call>> {
        self.inner().open.get_mut(node)?.calls.remove(call_id)
    }
}

fn end_session(entry: SessionEntry, status: Status) {
    if entry.end.send(status).is_err() {
        tracing::trace!("the session has ended by itself");
    }
}

impl Registration {
    /// Modifies the entry, unless a newer session has replaced it.
    fn change(&self, change: impl FnOnce(&mut SessionEntry)) {
        let mut inner = self.sessions.inner();
        let entry = inner.open.get_mut(&self.node);
        if let Some(entry) = entry.filter(|entry| entry.number == self.number) {
            change(entry);
        }
    }

    fn set_applied_revision(&self, revision: u64) {
        let mut inner = self.sessions.inner();
        let entry = inner.open.get_mut(&self.node);
        let Some(entry) = entry.filter(|entry| entry.number == self.number) else {
            return; // replaced by a newer session
        };
        let before = std::mem::replace(&mut entry.reached, revision);
        inner.uncount_revision(before);
        *inner.reached.entry(revision).or_default() += 1;
        self.sessions.moved.notify_one();
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut inner = self.sessions.inner();
        let entry = inner.open.get(&self.node);
        if entry.is_some_and(|entry| entry.number == self.number) {
            inner.remove(&self.node);
            self.sessions.moved.notify_one();
            self.sessions.reports.unregister_node(&self.node);
        }
    }
}

#[cfg(test)]
mod tests {
    use rpc::v1::{ContainerUsage, PodUsage};
    use tonic::Code;

    use super::*;

    fn open(call_id: &str) -> Open {
        Open {
            call_id: call_id.to_owned(),
            ..Default::default()
        }
    }

    #[test]
    fn new_session_replaces_the_old_one() {
        let sessions = Sessions::new(StatusQueue::default());
        let mut older = sessions.register("n1", 0).unwrap();
        let mut newer = sessions.register("n1", 0).unwrap();
        assert_eq!(older.end.try_recv().unwrap().code(), Code::Aborted);
        drop(older);
        assert_eq!(sessions.count(), 1);
        assert!(newer.end.try_recv().is_err());
        drop(newer);
        assert_eq!(sessions.count(), 0);
    }

    #[test]
    fn closed_registry_rejects_sessions() {
        let sessions = Sessions::new(StatusQueue::default());
        let mut inbox = sessions.register("n1", 0).unwrap();
        sessions.close_all(Status::unavailable("stops"));
        assert_eq!(inbox.end.try_recv().unwrap().code(), Code::Unavailable);
        assert!(sessions.register("n1", 0).is_err());
        assert_eq!(sessions.count(), 0);
    }

    #[test]
    fn pending_call_is_scoped_to_its_node_and_session() {
        let sessions = Sessions::new(StatusQueue::default());
        assert_eq!(
            sessions.request_call("n1", open("a")).unwrap_err().code(),
            Code::NotFound
        );
        let mut inbox = sessions.register("n1", 0).unwrap();
        let _other = sessions.register("n2", 0).unwrap();
        let mut carried = sessions.request_call("n1", open("a")).unwrap();
        assert_eq!(inbox.opens.try_recv().unwrap().call_id, "a");
        assert!(sessions.take_pending_call("n2", "a").is_none());
        let _again = sessions.register("n1", 0).unwrap();
        assert!(matches!(
            carried.try_recv(),
            Err(oneshot::error::TryRecvError::Closed)
        ));
        assert!(sessions.take_pending_call("n1", "a").is_none());
    }

    #[test]
    fn pending_calls_are_bounded_and_cancelled_ones_are_freed() {
        let sessions = Sessions::new(StatusQueue::default());
        let mut inbox = sessions.register("n1", 0).unwrap();
        let mut waiting = Vec::new();
        for index in 0..CALLS_MAX {
            waiting.push(sessions.request_call("n1", open(&index.to_string())).unwrap());
            inbox.opens.try_recv().unwrap();
        }
        let refused = sessions.request_call("n1", open("more")).unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        waiting.pop();
        sessions.request_call("n1", open("more")).unwrap();
    }

    #[test]
    fn applied_revision_is_the_minimum_over_sessions() {
        let sessions = Sessions::new(StatusQueue::default());
        assert_eq!(sessions.min_applied_revision(), None);
        let first = sessions.register("n1", 3).unwrap();
        let second = sessions.register("n2", 5).unwrap();
        assert_eq!(sessions.min_applied_revision(), Some(3));
        first.record_applied_revision(9);
        assert_eq!(sessions.min_applied_revision(), Some(5));
        let newer = sessions.register("n2", 7).unwrap();
        second.record_applied_revision(1);
        drop(second);
        assert_eq!(
            sessions.min_applied_revision(),
            Some(7),
            "the replaced session is ignored"
        );
        drop(newer);
        assert_eq!(sessions.min_applied_revision(), Some(9));
        let (version, nodes) = sessions.nodes(None);
        assert_eq!(nodes, Some(vec!["n1".to_owned()]));
        first.record_applied_revision(10);
        assert_eq!(sessions.nodes(Some(version)), (version, None));
        sessions.close("n1", Status::aborted("gone"));
        drop(first);
        assert_eq!(sessions.min_applied_revision(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn usage_expires_after_a_minute_or_with_the_session() {
        let sessions = Sessions::new(StatusQueue::default());
        let inbox = sessions.register("n1", 0).unwrap();
        let pod = |uid: &str| PodUsage {
            uid: uid.to_owned(),
            ..PodUsage::default()
        };
        let usage = || Usage {
            node: Some(ContainerUsage::default()),
            pods: vec![pod("a"), pod("b")],
        };
        let known = || {
            let response = sessions.usage(&HashSet::from(["b", "c"]), true);
            (response.pods.len(), response.nodes.len())
        };
        assert_eq!(known(), (0, 0));
        inbox.record_usage(usage());
        assert_eq!(known(), (1, 1));
        assert_eq!(sessions.usage(&HashSet::new(), false), UsageResponse::default());
        tokio::time::advance(USAGE_AGE_MAX).await;
        assert_eq!(known(), (0, 0));
        inbox.record_usage(usage());
        let newer = sessions.register("n1", 0).unwrap();
        inbox.record_usage(usage());
        assert_eq!(known(), (0, 0), "the replaced session is ignored");
        newer.record_usage(usage());
        drop(newer);
        assert_eq!(known(), (0, 0));
    }
}

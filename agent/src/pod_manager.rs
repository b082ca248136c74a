//! Manages the actors of this node's pods: starts them, sends them their desired state, and collects their reports.

mod inventory;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use model::pod_spec::references::ObjectRef;
use proto::Message;
use proto::v1::{Pod, PodStatus};
use rpc::v1::{Desired as DesiredMessage, HeldPod, PodReport};
use tokio::runtime::Handle as Runtime;
use tokio::sync::{Notify, watch};

pub(crate) use self::inventory::Inventory;
use self::inventory::Leftover;
use crate::configs::Configs;
use crate::desired::{self, CurrentObjects};
use crate::ledger::{Change, Ledger, LedgerError};
use crate::network::policy::{Identity, LocalPod};
use crate::pod::{self, DesiredPod, EndpointRemoval, FinishedPod, NodeContext, PodHandle};

/// The pause before an actor that crashed is replaced.
const RESPAWN_PAUSE: Duration = Duration::from_secs(5);
/// The longest delay of a new pod's first report. Most pods run by then, and each intermediate report would cost a log entry and a
/// watch event.
const FIRST_REPORT_DELAY_MAX: Duration = Duration::from_millis(50);
/// The maximum number of reports in one message.
const REPORTS_MAX: usize = 128;
/// No report is added to a message beyond this size. With the largest status, the message stays below its limit of 4 MiB.
const REPORT_BYTES_MAX: usize = 1 << 20;

/// Owns the actors of all pods on this node. The process has one instance.
#[derive(Debug)]
pub(crate) struct PodManager {
    node: Arc<NodeContext>,
    /// The runtime of all actors. It is not the session's runtime, because heartbeats must not wait for actors.
    runtime: Runtime,
    inner: Mutex<Inner>,
    reported: Notify,
}

#[derive(Debug, Default)]
struct Inner {
    /// The pods that have an actor. A uid is in at most one of the three maps.
    entries: BTreeMap<String, Entry>,
    /// The finished pods, which have no actor. There may be thousands, so no work for a single pod or message may iterate over them.
    finished: BTreeMap<String, FinishedPod>,
    unconfirmed: BTreeMap<String, Leftover>,
    configs: Arc<Configs>,
    /// The time at which the machine's shutdown began.
    halted: Option<Instant>,
    /// Uids whose report has not been sent since it changed.
    dirty: BTreeSet<String>,
    /// Numbers the actors, to distinguish the exit of an actor from that of its successor.
    actors: u64,
}

#[derive(Debug)]
struct Entry {
    /// `None` if the pod is being removed.
    pod: Option<Arc<Pod>>,
    actor: u64,
    desired: watch::Sender<DesiredPod>,
    handle: PodHandle,
    /// The actor has removed the pod and exited.
    gone: bool,
}

/// How many pods there are, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodCounts {
    pub(crate) desired: usize,
    pub(crate) terminating: usize,
}

impl PodManager {
    /// Starts an actor on this runtime for every unfinished pod of the ledger, and for the remains of pods that are no longer desired.
    pub(crate) fn adopt(node: Arc<NodeContext>, found: Inventory) -> Result<Arc<Self>, LedgerError> {
        let Inventory {
            desired: held,
            orphaned: left,
            unconfirmed,
        } = found;
        let maps = node.ledger.config_maps()?;
        let configs = Arc::new(match node.ledger.revision()? {
            0 => Configs::incomplete(maps),
            _ => Configs::new(maps),
        });
        let pods = Arc::new(Self {
            node,
            runtime: Runtime::current(),
            inner: Mutex::new(Inner {
                configs,
                unconfirmed,
                ..Inner::default()
            }),
            reported: Notify::new(),
        });
        let mut inner = pods.lock();
        for pod in held {
            let uid = desired::uid(&pod).to_owned();
            pods.resume(&mut inner, uid, Arc::new(pod));
        }
        for uid in left {
            tracing::info!(uid, "cleaning up after a pod that is no longer desired");
            pods.start(&mut inner, uid, None);
        }
        drop(inner);
        Ok(pods)
    }

    /// Computes the change for a controller's message. `kept` lists the ConfigMaps and Secrets that stay although no pod uses them.
    pub(crate) fn compute_change(&self, message: DesiredMessage, kept: BTreeSet<ObjectRef>) -> Change {
        let inner = self.lock();
        let uses_nothing = Pod::default();
        let mut held = CurrentObjects {
            pinned: kept,
            ..CurrentObjects::default()
        };
        // Only a complete message removes objects by omitting them.
        if message.complete {
            let active = inner.entries.iter();
            held.pods
                .extend(active.filter_map(|(uid, entry)| Some((&**uid, &**entry.pod.as_ref()?))));
            let inactive = inner.finished.keys().chain(inner.unconfirmed.keys());
            held.pods.extend(inactive.map(|uid| (&**uid, &uses_nothing)));
            held.configs = inner.configs.keys().collect();
        }
        let mut change = desired::compute_change(&held, message);
        let finished = change
            .removed
            .iter()
            .filter(|uid| inner.finished.contains_key(*uid));
        change.released = finished.cloned().collect();
        change
    }

    /// Passes a committed change to the actors.
    pub(crate) fn apply(self: &Arc<Self>, change: Change) {
        let mut inner = self.lock();
        if let Some(configs) = inner.configs.with_change(&change) {
            inner.configs = Arc::new(configs);
            let configs = inner.configs.clone();
            for entry in inner.entries.values() {
                entry
                    .desired
                    .send_modify(|desired| desired.configs = configs.clone());
            }
        }
        for uid in &change.removed {
            // A pod that finished after `change` was computed still has its record.
            let has_record = inner.finished.remove(uid).is_some() && !change.released.contains(uid);
            if inner.unconfirmed.remove(uid) == Some(Leftover::Files) || has_record {
                self.start(&mut inner, uid.clone(), None);
            }
            let gone = match inner.entries.get_mut(uid) {
                None => continue,
                Some(entry) => {
                    entry.pod = None;
                    entry.desired.send_modify(|desired| desired.pod = None);
                    entry.gone
                }
            };
            inner.dirty.remove(uid);
            if gone {
                inner.entries.remove(uid);
            }
        }
        for pod in change.pods {
            let uid = desired::uid(&pod).to_owned();
            inner.unconfirmed.remove(&uid);
            if let Some(finished) = inner.finished.get_mut(&uid) {
                finished.update(&pod);
                inner.dirty.insert(uid);
                continue;
            }
            if pod::has_terminal_phase(&pod) && !inner.entries.contains_key(&uid) {
                self.resume(&mut inner, uid, Arc::new(pod));
                continue;
            }
            let pod = Some(Arc::new(pod));
            match inner.entries.get_mut(&uid) {
                // The pod is already removed, so repeat its last report.
                Some(entry) if entry.gone && is_deleted(pod.as_deref()) => {
                    entry.pod = pod;
                    inner.dirty.insert(uid);
                }
                Some(entry) if !entry.gone => {
                    entry.pod = pod.clone();
                    let leaving = change
                        .unrouted_revisions
                        .get(&uid)
                        .map(|revision| EndpointRemoval {
                            revision: *revision,
                            since: Instant::now(),
                        });
                    entry.desired.send_modify(|desired| {
                        desired.pod = pod;
                        desired.endpoint_removal = desired.endpoint_removal.or(leaving);
                    });
                    inner.dirty.insert(uid);
                }
                _ => self.start(&mut inner, uid, pod),
            }
        }
        drop(inner);
        self.reported.notify_one();
    }

    /// Stops all containers for a machine shutdown, each with its grace period, and returns when none runs. The next boot restarts
    /// them. `grace` first receives the longest possible duration, in seconds.
    ///
    /// Pods with CSI volumes stop first, because their last writes and their teardown need the pods of the drivers.
    pub(crate) async fn stop_for_shutdown(&self, since: Instant, grace: impl FnOnce(u64)) {
        self.lock().halted = Some(since);
        let periods = self
            .desired()
            .into_iter()
            .filter_map(|pod| pod.spec.as_ref().map(pod::grace_seconds));
        let longest = periods.max().unwrap_or_default();
        let consumers = self.node.csi.pods();
        if consumers.is_empty() {
            grace(longest);
            return self.halt(since, |_| true).await;
        }
        let limit = Duration::from_secs(longest) + crate::csi::SHUTDOWN_TIMEOUT;
        grace(limit.as_secs() + longest);
        let stopping = async {
            self.halt(since, |uid| consumers.contains(uid)).await;
            crate::csi::wait_for_teardown(&self.node.csi, &self.node.csi_link).await;
        };
        // A pod that hangs on its volume must not cost the other pods their grace periods.
        if tokio::time::timeout(limit, stopping).await.is_err() {
            tracing::warn!("the pods with CSI volumes did not stop in time");
        }
        self.halt(Instant::now(), |_| true).await;
    }

    async fn halt(&self, since: Instant, is_selected: impl Fn(&String) -> bool) {
        let mut handles = Vec::new();
        for (_, entry) in self.lock().entries.iter().filter(|(uid, _)| is_selected(uid)) {
            entry
                .desired
                .send_modify(|desired| desired.shutdown_since = desired.shutdown_since.or(Some(since)));
            handles.push(entry.handle.clone());
        }
        for handle in handles {
            handle.join().await;
        }
    }

    /// Whether the machine is shutting down.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.lock().halted.is_some()
    }

    /// The handle of a pod, also of a finished one.
    pub(crate) fn handle(&self, uid: &str) -> Option<PodHandle> {
        let inner = self.lock();
        let active = inner.entries.get(uid).map(|entry| entry.handle.clone());
        active.or_else(|| Some(inner.finished.get(uid)?.handle(&self.node, uid)))
    }

    /// A desired pod that has not finished.
    pub(crate) fn pod(&self, uid: &str) -> Option<Arc<Pod>> {
        self.lock().entries.get(uid)?.pod.clone()
    }

    /// Records a warning event for a problem that the pod's actor cannot observe.
    pub(crate) fn record_warning(&self, uid: &str, reason: &str, message: String) {
        if let Some(pod) = self.pod(uid) {
            self.node.events.record(&pod, "Warning", reason, message);
        }
    }

    /// The versions of the ledger's pods, for `Hello`.
    pub(crate) fn pod_versions(&self) -> Vec<HeldPod> {
        let inner = self.lock();
        let pods = inner
            .entries
            .values()
            .filter_map(|entry| entry.pod.as_ref()?.metadata.as_ref());
        let active = pods.map(|meta| (&meta.uid, meta.resource_version.as_str()));
        let finished = inner
            .finished
            .iter()
            .map(|(uid, pod)| (uid, pod.resource_version()));
        let held = active.chain(finished).map(|(uid, version)| HeldPod {
            uid: uid.clone(),
            resource_version: version.to_owned(),
        });
        held.collect()
    }

    /// The uids of all pods whose files and logs must be kept, including terminating pods.
    pub(crate) fn uids(&self) -> Vec<String> {
        let inner = self.lock();
        let inactive = inner.finished.keys().chain(inner.unconfirmed.keys());
        inner.entries.keys().chain(inactive).cloned().collect()
    }

    /// The desired pods that have not finished.
    pub(crate) fn desired(&self) -> Vec<Arc<Pod>> {
        let inner = self.lock();
        inner
            .entries
            .values()
            .filter_map(|entry| entry.pod.clone())
            .collect()
    }

    /// The desired pods, as NetworkPolicies see them. A pod whose address cannot be read is isolated until it is attached again.
    pub(crate) fn pods_for_policies(&self) -> Vec<(String, LocalPod)> {
        let pods = self.desired();
        let tenants = addressed_pods_for_policies(&self.node.ledger, pods.iter().map(AsRef::as_ref));
        tenants.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read the addresses of pods");
            Vec::new()
        })
    }

    pub(crate) fn node(&self) -> &NodeContext {
        &self.node
    }

    /// The latest statuses of the pods that have an actor. Returns `None` while a pod has not reported, because its images are
    /// unknown.
    pub(crate) fn statuses(&self) -> Option<Vec<PodStatus>> {
        let inner = self.lock();
        let mut statuses = Vec::new();
        for entry in inner.entries.values() {
            let status = entry.handle.report().borrow().status.clone();
            if status.is_none() && entry.pod.is_some() && !entry.gone {
                return None;
            }
            statuses.extend(status);
        }
        Some(statuses)
    }

    pub(crate) fn counts(&self) -> PodCounts {
        let inner = self.lock();
        let desired = inner.entries.values().filter(|entry| entry.pod.is_some()).count();
        PodCounts {
            desired: desired + inner.finished.len(),
            terminating: inner.entries.len() - desired,
        }
    }

    /// Takes the changed reports for sending. `report_all` queues them again.
    pub(crate) fn take_reports(&self) -> Vec<PodReport> {
        let mut inner = self.lock();
        let mut reports = Vec::new();
        let mut bytes = 0;
        while let Some(uid) = inner.dirty.pop_first() {
            let report = inner.entries.get(&uid).filter(|entry| entry.pod.is_some());
            let report = report.map(|entry| entry.handle.report().borrow().clone());
            let Some(report) = report.or_else(|| Some(inner.finished.get(&uid)?.report(&uid))) else {
                continue;
            };
            if report.status.is_none() && !report.gone {
                continue; // the actor has not reported yet
            }
            bytes += report.encoded_len();
            reports.push(report);
            if reports.len() >= REPORTS_MAX || bytes >= REPORT_BYTES_MAX {
                break;
            }
        }
        reports
    }

    /// Whether `take_reports` may return a report.
    pub(crate) fn has_reports(&self) -> bool {
        !self.lock().dirty.is_empty()
    }

    /// Queues the reports of all pods for a new session.
    pub(crate) fn report_all(&self) {
        let mut inner = self.lock();
        inner.dirty = inner
            .entries
            .keys()
            .chain(inner.finished.keys())
            .cloned()
            .collect();
    }

    /// Repeats the reports of the pods that have an actor. A finished pod needs no repetition: if a late report overwrites its
    /// status, the controller sends the changed pod, and that triggers a new report.
    pub(crate) fn report_active(&self) {
        let inner = &mut *self.lock();
        inner.dirty.extend(inner.entries.keys().cloned());
    }

    /// Returns when reports may have changed.
    pub(crate) async fn wait_for_reports(&self) {
        self.reported.notified().await;
    }

    /// Takes over a pod that may have run on this node before. A finished pod gets no actor.
    fn resume(self: &Arc<Self>, inner: &mut Inner, uid: String, pod: Arc<Pod>) {
        match FinishedPod::load(&self.node, &uid, &pod) {
            Some(finished) => {
                inner.dirty.insert(uid.clone());
                inner.finished.insert(uid, finished);
            }
            None => self.start(inner, uid, Some(pod)),
        }
    }

    fn start(self: &Arc<Self>, inner: &mut Inner, uid: String, pod: Option<Arc<Pod>>) {
        let _entered = self.runtime.enter();
        let (sender, receiver) = watch::channel(DesiredPod {
            pod: pod.clone(),
            configs: inner.configs.clone(),
            shutdown_since: inner.halted,
            endpoint_removal: None,
        });
        let handle = pod::spawn(self.node.clone(), uid.clone(), receiver);
        inner.actors += 1;
        let entry = Entry {
            pod,
            actor: inner.actors,
            desired: sender,
            handle: handle.clone(),
            gone: false,
        };
        tokio::spawn(self.clone().forward_reports(uid.clone(), inner.actors, handle));
        inner.entries.insert(uid, entry);
    }

    /// Forwards an actor's reports until the actor exits or its pod has finished.
    async fn forward_reports(self: Arc<Self>, uid: String, actor: u64, handle: PodHandle) {
        let mut report = handle.report();
        // With NetworkPolicies, other nodes need the pod's address before it starts, so its first report is not delayed.
        if self.node.items.borrow().policies.selections.is_empty() {
            delay_first_report(report.clone()).await;
        }
        let mut may_retire = true;
        loop {
            tokio::select! {
                changed = report.changed() => {
                    if changed.is_err() || report.borrow_and_update().gone {
                        break;
                    }
                    self.mark_dirty(&uid);
                }
                () = handle.wait_until_finished(), if may_retire => {
                    if self.replace_actor_with_summary(&uid, actor) {
                        return;
                    }
                    may_retire = false;
                }
            }
        }
        let gone = report.borrow().gone;
        handle.join().await;
        if !gone {
            // The actor exited before its pod was removed. That is a bug, and the pod must survive it.
            tokio::time::sleep(RESPAWN_PAUSE).await;
        }
        self.on_actor_exit(&uid, actor, gone);
    }

    /// Replaces the actor of a finished pod with its summary. Returns false if the actor is already removing the pod.
    fn replace_actor_with_summary(&self, uid: &str, actor: u64) -> bool {
        let mut inner = self.lock();
        let entry = inner.entries.get(uid).filter(|entry| entry.actor == actor);
        let finished = entry.and_then(|entry| {
            let pod = entry.pod.as_deref().filter(|pod| !is_deleted(Some(pod)))?;
            Some(FinishedPod::from_handle(&entry.handle, pod))
        });
        let Some(finished) = finished else { return false };
        inner.entries.remove(uid); // drops the sender, which stops the actor
        inner.finished.insert(uid.to_owned(), finished);
        drop(inner);
        self.mark_dirty(uid);
        true
    }

    fn mark_dirty(&self, uid: &str) {
        self.lock().dirty.insert(uid.to_owned());
        self.reported.notify_one();
    }

    fn on_actor_exit(self: &Arc<Self>, uid: &str, actor: u64, gone: bool) {
        let mut inner = self.lock();
        if inner.halted.is_some() {
            return;
        }
        let Some(entry) = inner.entries.get_mut(uid).filter(|entry| entry.actor == actor) else {
            return;
        };
        let pod = entry.pod.clone();
        if !gone {
            tracing::error!(uid, "a pod's actor exited unexpectedly; restarting it");
            self.start(&mut inner, uid.to_owned(), pod);
        } else if pod.is_none() {
            inner.entries.remove(uid);
            inner.dirty.remove(uid);
        } else if is_deleted(pod.as_deref()) {
            entry.gone = true;
            inner.dirty.insert(uid.to_owned());
        } else {
            // The pod was removed and is desired again.
            self.start(&mut inner, uid.to_owned(), pod);
        }
        drop(inner);
        self.reported.notify_one();
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // A panic leaves the entries consistent, because each is inserted or removed in one step.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_deleted(pod: Option<&Pod>) -> bool {
    let meta = pod.and_then(|pod| pod.metadata.as_ref());
    meta.is_some_and(|meta| meta.deletion_timestamp.is_some())
}

/// Returns when a new pod has left the phase Pending, or after `FIRST_REPORT_DELAY_MAX`.
async fn delay_first_report(mut report: watch::Receiver<PodReport>) {
    let is_worth_it = |report: &PodReport| {
        report
            .status
            .as_ref()
            .is_some_and(|status| status.phase != "Pending")
    };
    tokio::select! {
        _ = report.wait_for(is_worth_it) => {} // also returns when the actor exits
        () = tokio::time::sleep(FIRST_REPORT_DELAY_MAX) => {}
    }
}

/// Returns the pods that have an address in the ledger, with their identities. The other pods have no interface yet.
pub(crate) fn addressed_pods_for_policies<'a>(
    ledger: &Ledger,
    pods: impl Iterator<Item = &'a Pod>,
) -> Result<Vec<(String, LocalPod)>, LedgerError> {
    let mut tenants = Vec::new();
    for pod in pods {
        let uid = desired::uid(pod);
        let slot = match ledger.slot(uid) {
            // A pod with a damaged slot gets a new one, so it has no address yet.
            Err(LedgerError::Damaged { .. }) => None,
            slot => slot?,
        };
        let Some(address) = slot.and_then(|slot| slot.address) else {
            continue;
        };
        // For a pod whose ledger entry was damaged, only the uid is known.
        let identity = pod.spec.is_some().then(|| Identity::from_pod(pod));
        tenants.push((uid.to_owned(), LocalPod { address, identity }));
    }
    Ok(tenants)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn config_maps_are_unknown_after_a_ledger_rebuild_until_a_revision_is_complete() {
        let stub = crate::tests::stub_node::StubNode::new();
        let node = &stub.node;
        let found = Inventory::scan(&node.ledger, &node.settings, &node.layout).unwrap();
        let pods = PodManager::adopt(node.clone(), found).unwrap();
        for (revision, expected) in [(0, false), (7, true)] {
            pods.apply(Change {
                revision: Some(revision),
                ..Change::default()
            });
            assert_eq!(
                pods.lock().configs.is_complete_for(model::Kind::ConfigMap),
                expected
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn first_report_waits_until_running_or_timeout() {
        for (phase, wait) in [("Running", Duration::ZERO), ("Pending", FIRST_REPORT_DELAY_MAX)] {
            let (sender, report) = watch::channel(PodReport::default());
            sender.send_modify(|report| report.status.get_or_insert_default().phase = phase.to_owned());
            let began = tokio::time::Instant::now();
            delay_first_report(report.clone()).await;
            assert_eq!(began.elapsed(), wait);
            assert!(report.has_changed().unwrap(), "it is still to be passed on");
        }
    }
}

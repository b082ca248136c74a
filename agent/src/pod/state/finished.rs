//! The compact form of a pod that has finished and holds nothing on the node except its logs and its ledger entries.
//!
//! An actor costs about 90 KiB, and a Job leaves thousands of pods. A finished pod cannot run again, so its actor is stopped. The
//! encoded status and the log paths stay in memory, so that reports and `logs` work even when the ledger does not.

use std::sync::Arc;

use proto::Message;
use proto::v1::{Pod, PodStatus};
use rpc::v1::PodReport;
use tokio::sync::watch;

use super::history::{has_terminal_phase, is_terminal};
use super::record::PodRecord;
use super::view::{ContainerHandle, View};
use crate::pod::actor::{Actor, now};
use crate::pod::context::NodeContext;
use crate::pod::files::Paths;
use crate::pod::plan::{self, DesiredState, ObservedState, Sandbox};
use crate::pod::{DesiredPod, PodHandle, diagnosis};

/// A finished pod without an actor.
#[derive(Debug)]
pub(crate) struct FinishedPod {
    /// The encoded `PodStatus`. `None` if the record was lost: the controller then has the more accurate status.
    status: Option<Box<[u8]>>,
    containers: Box<[ContainerHandle]>,
    resource_version: String,
    generation: i32,
    is_deleted: bool,
}

impl FinishedPod {
    /// Summarizes a pod after [`PodHandle::wait_until_finished`] has returned.
    pub(crate) fn from_handle(handle: &PodHandle, pod: &Pod) -> Self {
        Self::new(handle.report.borrow().status.as_ref(), &handle.view, pod)
    }

    /// Loads a pod from the ledger without starting its actor. Returns `None` unless the pod has finished.
    pub(crate) fn load(node: &Arc<NodeContext>, uid: &str, pod: &Arc<Pod>) -> Option<Self> {
        if Paths::new(&node.settings, uid).exist() {
            return None;
        }
        let (_desired, receiver) = watch::channel(DesiredPod {
            pod: Some(Arc::clone(pod)),
            ..DesiredPod::default()
        });
        let (sender, report) = watch::channel(PodReport::default());
        let view = Arc::new(View::default());
        let mut actor = Actor::new(
            Arc::clone(node),
            uid.to_owned(),
            receiver,
            sender,
            Arc::clone(&view),
        );
        actor.set_pod(Arc::clone(pod));
        // After a ledger error the caller starts an actor, which retries and reports the error.
        let is_loaded = actor.load_history().is_ok();
        actor.release_allocation();
        let now_ms = now();
        let wanted = actor.desired_state(now_ms);
        let observed = actor.observe(&wanted, now_ms);
        actor.publish_status(&wanted, &observed, now_ms);
        let has_record = !actor.saved.is_empty();
        let is_finished =
            is_loaded && actor.is_finished(&wanted, &observed) && (has_record || has_terminal_phase(pod));
        is_finished.then(|| Self::new(report.borrow().status.as_ref().filter(|_| has_record), &view, pod))
    }

    fn new(status: Option<&PodStatus>, view: &View, pod: &Pod) -> Self {
        let mut finished = Self {
            status: status.map(|status| status.encode_to_vec().into()),
            containers: view.lock().containers.as_slice().into(),
            resource_version: String::new(),
            generation: 0,
            is_deleted: false,
        };
        finished.update(pod);
        finished
    }

    /// Applies a new version of the pod. Only its metadata can matter.
    pub(crate) fn update(&mut self, pod: &Pod) {
        let Some(meta) = &pod.metadata else { return };
        self.resource_version.clone_from(&meta.resource_version);
        self.generation = meta.generation;
        self.is_deleted = meta.deletion_timestamp.is_some();
    }

    pub(crate) fn resource_version(&self) -> &str {
        &self.resource_version
    }

    /// Builds the pod's report. A deleted pod is reported gone at once, because nothing is left to stop.
    pub(crate) fn report(&self, uid: &str) -> PodReport {
        let status = self.status.as_deref().map(|bytes| PodStatus {
            observed_generation: self.generation,
            ..PodStatus::decode(bytes).expect("`new` encoded this status")
        });
        PodReport {
            uid: uid.to_owned(),
            status,
            gone: self.is_deleted,
        }
    }

    /// Builds a handle that serves the pod's logs and termination details.
    pub(crate) fn handle(&self, node: &Arc<NodeContext>, uid: &str) -> PodHandle {
        let record = node.ledger.record(uid).unwrap_or_else(|error| {
            tracing::warn!(uid, %error, "failed to read the record of a finished pod");
            None
        });
        let record = record.and_then(|bytes| serde_json::from_slice::<PodRecord>(&bytes).ok());
        let view = View::default();
        view.cleared.send_replace(true);
        {
            let mut seen = view.lock();
            seen.containers = self.containers.to_vec();
            seen.histories = record.as_ref().map(diagnosis::histories).unwrap_or_default();
            seen.terminations = record
                .map(|record| record.terminations_of(&self.containers))
                .unwrap_or_default();
        }
        PodHandle {
            node: Arc::clone(node),
            report: watch::channel(self.report(uid)).1,
            view: Arc::new(view),
            ended: watch::channel(true).1,
        }
    }
}

impl Actor {
    /// Signals [`PodHandle::wait_until_finished`] once the pod has finished and the ledger has its final record.
    pub(crate) fn signal_if_finished(&self, wanted: &DesiredState, observed: &ObservedState) {
        let is_saved = || serde_json::to_vec(&self.record).is_ok_and(|bytes| bytes == self.saved);
        if self.is_finished(wanted, observed) && is_saved() {
            self.view.finished.send_replace(true);
        }
    }

    fn is_finished(&self, wanted: &DesiredState, observed: &ObservedState) -> bool {
        let report = self.report.borrow();
        let holds_nothing = observed.sandbox == Sandbox::Absent
            && !self.has_files
            && !self.has_network_entries
            && self.slot.is_none();
        holds_nothing
            && wanted.stop.is_none()
            && (observed.evicted || plan::final_result(wanted.restart, observed).is_some())
            && report
                .status
                .as_ref()
                .is_some_and(|status| is_terminal(&status.phase))
    }
}

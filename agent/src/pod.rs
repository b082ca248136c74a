//! Runs each pod in its own task, the actor.
//!
//! `actor` observes the pod, gets the next step from `plan`, which is pure, executes it (`lifecycle`), and records and reports the
//! result (`state`). `oci` converts a pod to the runtime's input, and `volume`, `files` and `image` prepare its files. `monitor` is the
//! client of the process that owns the pod's containers, which survives the agent and is adopted by the next one. `resize` changes the
//! CPU and memory of running containers. `diagnosis` explains which isolation layer restricted a container. `context` holds the node-wide
//! handles that all actors share.
//!
//! Invariants: no step assumes that the previous one completed; the remains of a crash are adopted or removed; a pod is reported gone
//! only when its logs are all that is left on the node.

mod actor;
mod allocation;
mod context;
pub(crate) mod cri_log;
mod diagnosis;
mod ephemeral_storage;
mod files;
mod image;
mod isolation;
mod lifecycle;
pub(crate) mod measurements;
pub mod monitor;
mod oci;
mod pause;
mod plan;
mod probe;
mod pull_secrets;
mod resize;
pub(crate) mod spare;
pub(crate) mod state;
mod token;
mod volume;

use std::sync::Arc;
use std::time::Instant;

use proto::v1::{Pod, PodSpec};
use rpc::v1::{ContainerEnd, Diagnosis, InspectResponse, PodReport};
use tokio::sync::watch;

use crate::configs::Configs;

pub(crate) use allocation::{Allocations, requested};
pub use context::NodeContext;
pub(crate) use image::running_pulls;
pub use isolation::IsolationError;
pub(crate) use lifecycle::stop_gate::EndpointRemoval;
pub(crate) use pause::PauseTurn;
pub(crate) use state::finished::FinishedPod;
pub(crate) use state::history::has_terminal_phase;
pub use state::view::ContainerHandle;
pub(crate) use volume::image::image_volume_digests;

/// The mounts of a container other than its volumes: the default mounts, devices, one per cgroup controller, and the pod's files.
const OWN_MOUNTS_MAX: usize = 64;
const _: () = {
    use model::validate::limits as accepted;
    use runtime::limits as possible;
    assert!(accepted::CONTAINERS_MAX <= possible::CONTAINERS_MAX);
    assert!(accepted::EXEC_PROBES_MAX <= possible::EXECS_AND_PROBES_MAX);
    assert!(accepted::MOUNTS_MAX + OWN_MOUNTS_MAX <= possible::MOUNTS_MAX);
    assert!(accepted::DEPTH_MAX <= possible::DEPTH_MAX);
};

/// The desired state of one pod, as stored in the ledger.
#[derive(Clone, Debug, Default)]
pub struct DesiredPod {
    /// `None` if the pod is to be removed. Its removal is reported with `gone`.
    pub pod: Option<Arc<Pod>>,
    /// ConfigMaps and Secrets of the node's pods.
    pub(crate) configs: Arc<Configs>,
    /// The monotonic time at which the machine's shutdown began. The containers are stopped with the pod's grace period, and then the
    /// actor exits. Everything else is kept for the next boot.
    pub(crate) shutdown_since: Option<Instant>,
    /// Set if the pod is terminating and other nodes may still route to it.
    pub(crate) endpoint_removal: Option<EndpointRemoval>,
}

/// A handle to a pod on this node. Clones refer to the same pod.
#[derive(Clone, Debug)]
pub struct PodHandle {
    node: Arc<NodeContext>,
    report: watch::Receiver<PodReport>,
    view: Arc<state::view::View>,
    ended: watch::Receiver<bool>,
}

/// Starts the actor of a pod, which adopts an existing monitor or cleans up after a crash. The actor exits when the pod is removed or
/// has stopped for a machine shutdown. It also exits, without touching the pod, when the sender of `desired` is dropped.
pub fn spawn(node: Arc<NodeContext>, uid: String, desired: watch::Receiver<DesiredPod>) -> PodHandle {
    let (report_sender, report) = watch::channel(PodReport {
        uid: uid.clone(),
        status: None,
        gone: false,
    });
    let (ended_sender, ended) = watch::channel(false);
    let view = Arc::new(state::view::View::default());
    // Register the size before any actor runs, because a resize checks the allocations of all other pods.
    if let Some(spec) = desired.borrow().pod.as_ref().and_then(|pod| pod.spec.as_ref()) {
        node.allocations.set(&uid, allocation::pod_requests(spec));
    }
    let actor = actor::Actor::new(
        Arc::clone(&node),
        uid.clone(),
        desired,
        report_sender,
        Arc::clone(&view),
    );
    let (of_actor, view_of_actor) = (Arc::clone(&node), Arc::clone(&view));
    tokio::spawn(async move {
        actor.run().await;
        of_actor.allocations.release(&uid);
        view_of_actor.cleared.send_replace(true);
        ended_sender.send_replace(true);
    });
    PodHandle {
        node,
        report,
        view,
        ended,
    }
}

/// The pod's termination grace period.
pub(crate) fn grace_seconds(spec: &PodSpec) -> u64 {
    oci::sandbox_spec::grace_ms(spec).unsigned_abs() / 1_000
}

impl PodHandle {
    /// The pod's status, and finally its removal. The status is `None` until the actor has observed the pod.
    pub fn report(&self) -> watch::Receiver<PodReport> {
        self.report.clone()
    }

    /// Returns a container or init container by name, or the first container if `name` is empty.
    pub fn container(&self, name: &str) -> Option<ContainerHandle> {
        self.view.container(name)
    }

    /// Reads the isolation of the running containers from the kernel, and updates the pod's `Isolated` condition.
    pub async fn inspect(&self) -> Result<InspectResponse, IsolationError> {
        isolation::inspect(&self.node, &self.view).await
    }

    /// Returns the evidence that the isolation restricted the containers. Findings that quote their logs need `with_output`.
    pub(crate) async fn diagnose(&self, with_output: bool) -> Result<Diagnosis, IsolationError> {
        let mut diagnosis = diagnosis::diagnose(&self.view, with_output).await?;
        diagnosis
            .findings
            .extend(isolation::device_findings(&self.node.devices, &self.view));
        Ok(diagnosis)
    }

    pub(crate) fn has_running_containers(&self) -> bool {
        !self.view.lock().running.is_empty()
    }

    /// The final stderr output of terminated containers, the oldest first.
    pub fn terminations(&self) -> Vec<ContainerEnd> {
        self.view.terminations()
    }

    /// Evicts the pod because of node pressure: it terminates at once and fails, and its files are removed.
    pub(crate) fn evict(&self, message: String) {
        self.view.lock().eviction = Some(message);
        self.view.wake.notify_one();
    }

    /// Whether `evict` was called.
    pub(crate) fn is_evicted(&self) -> bool {
        self.view.lock().eviction.is_some()
    }

    /// Requests the removal of a finished pod's files.
    pub(crate) fn request_cleanup(&self) {
        if !std::mem::replace(&mut self.view.lock().is_cleanup_requested, true) {
            self.view.wake.notify_one();
        }
    }

    /// Returns when the pod has terminated and only its logs are left on the node.
    pub(crate) async fn wait_for_cleanup(&self) {
        let mut cleared = self.view.cleared.subscribe();
        let waited = cleared.wait_for(|is_cleared| *is_cleared).await.is_ok();
        assert!(waited, "the view has the sender");
    }

    /// Returns when the pod has finished and needs no actor any more; see [`FinishedPod`].
    pub(crate) async fn wait_until_finished(&self) {
        let mut finished = self.view.finished.subscribe();
        let waited = finished.wait_for(|is_finished| *is_finished).await.is_ok();
        assert!(waited, "the view has the sender");
    }

    /// Returns when the actor has exited.
    pub async fn join(mut self) {
        // An error means that the task dropped the sender, so it has exited too.
        drop(self.ended.wait_for(|ended| *ended).await);
    }
}

#[cfg(test)]
mod tests;

//! The state of a pod that other tasks can read without contacting its actor.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rpc::v1::ContainerEnd;
use runtime::cgroup::Layout;
use runtime::spec::{ContainerSpec, SandboxSpec};
use tokio::sync::{Notify, watch};

use crate::network::Bandwidth;

/// A container, as `logs` and `exec` need it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerHandle {
    /// Its name.
    pub name: String,
    /// The directory of its pod's monitor.
    pub monitor_dir: PathBuf,
    /// The newest run's id in the monitor; none before the first.
    pub id: Option<String>,
    /// The newest run's number; its log is `N.log` in `log_dir`.
    pub run: Option<u32>,
    /// Whether that run is still running.
    pub running: bool,
    /// The number of the previous run.
    pub previous: Option<u32>,
    /// The directory with the logs of its runs.
    pub log_dir: PathBuf,
    /// Its stdin is closed after the first client that attaches to it.
    pub stdin_once: bool,
}

impl ContainerHandle {
    /// The path of a run's log.
    pub fn log(&self, run: u32) -> PathBuf {
        self.log_dir.join(format!("{run}.log"))
    }
}

/// A running container and the specification that it was started with.
#[derive(Clone, Debug)]
pub(super) struct RunningContainer {
    pub(super) name: String,
    pub(super) pid: i32,
    pub(super) spec: Arc<ContainerSpec>,
    /// The SELinux label that the container requests, if the node has no SELinux.
    pub(super) unenforced_label: Option<String>,
}

/// The bandwidth limits of a pod's network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BandwidthLimits {
    pub(super) uid: String,
    pub(super) bandwidth: Bandwidth,
}

/// The result of the last isolation check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct IsolationVerdict {
    /// One `CONTAINER: LAYER: expected X, observed Y` for each layer that is weaker than specified.
    pub(super) weak: Vec<String>,
}

#[derive(Debug, Default)]
pub(super) struct ViewState {
    pub(super) containers: Vec<ContainerHandle>,
    pub(super) terminations: Vec<ContainerEnd>,
    pub(super) layout: Option<Arc<Layout>>,
    pub(super) sandbox: Option<Arc<SandboxSpec>>,
    pub(super) running: Vec<RunningContainer>,
    /// Its bandwidth limits, if it has its own network.
    pub(super) bandwidth_limits: Option<BandwidthLimits>,
    pub(super) verdict: Option<IsolationVerdict>,
    /// The message of a requested node-pressure eviction.
    pub(super) eviction: Option<String>,
    /// The node needs the space of the pod's files once the pod has finished.
    pub(super) is_cleanup_requested: bool,
}

/// Shared by a pod's actor and its handles.
#[derive(Debug, Default)]
pub(super) struct View {
    state: Mutex<ViewState>,
    /// Wakes the actor.
    pub(super) wake: Arc<Notify>,
    /// The pod has terminated, and its files are removed.
    pub(super) cleared: watch::Sender<bool>,
    /// The pod has finished, and its actor has no work left.
    pub(super) finished: watch::Sender<bool>,
}

impl View {
    pub(super) fn lock(&self) -> MutexGuard<'_, ViewState> {
        // A panic leaves the state consistent, because each change is one assignment.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn container(&self, name: &str) -> Option<ContainerHandle> {
        let seen = self.lock();
        let mut containers = seen.containers.iter();
        let found = match name {
            "" => containers.next(),
            name => containers.find(|container| container.name == name),
        };
        found.cloned()
    }

    pub(super) fn terminations(&self) -> Vec<ContainerEnd> {
        self.lock().terminations.clone()
    }

    pub(super) fn verdict(&self) -> Option<IsolationVerdict> {
        self.lock().verdict.clone()
    }
}

//! The state of a pod that other tasks can read without contacting its actor.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use proto::v1::Pod;
use rpc::v1::ContainerEnd;
use runtime::cgroup::Layout;
use runtime::spec::{ContainerSpec, SandboxSpec};
use tokio::sync::{Notify, watch};

use crate::network::Bandwidth;
use crate::pod::diagnosis::ContainerHistory;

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
pub(crate) struct RunningContainer {
    pub(crate) name: String,
    pub(crate) pid: i32,
    pub(crate) spec: Arc<ContainerSpec>,
    /// The SELinux label that the container requests, if the node has no SELinux.
    pub(crate) unenforced_label: Option<String>,
}

/// The bandwidth limits of a pod's network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BandwidthLimits {
    pub(crate) uid: String,
    pub(crate) bandwidth: Bandwidth,
}

/// The result of the last isolation check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IsolationVerdict {
    /// One `CONTAINER: LAYER: expected X, observed Y` for each layer that is weaker than specified.
    pub(crate) weak: Vec<String>,
}

#[derive(Debug, Default)]
pub(crate) struct ViewState {
    pub(crate) containers: Vec<ContainerHandle>,
    pub(crate) terminations: Vec<ContainerEnd>,
    pub(crate) histories: Vec<ContainerHistory>,
    /// The last desired pod.
    pub(crate) pod: Option<Arc<Pod>>,
    pub(crate) layout: Option<Arc<Layout>>,
    pub(crate) sandbox: Option<Arc<SandboxSpec>>,
    pub(crate) running: Vec<RunningContainer>,
    /// Its bandwidth limits, if it has its own network.
    pub(crate) bandwidth_limits: Option<BandwidthLimits>,
    /// Why the pod has fallen back to the host's user namespace.
    pub(crate) fallback_cause: Option<String>,
    pub(crate) verdict: Option<IsolationVerdict>,
    /// The message of a requested node-pressure eviction.
    pub(crate) eviction: Option<String>,
    /// The node needs the space of the pod's files once the pod has finished.
    pub(crate) is_cleanup_requested: bool,
}

/// Shared by a pod's actor and its handles.
#[derive(Debug, Default)]
pub(crate) struct View {
    state: Mutex<ViewState>,
    /// Wakes the actor.
    pub(crate) wake: Arc<Notify>,
    pub(crate) probe_counts: crate::pod::measurements::ProbeCounts,
    pub(crate) pause: Arc<crate::pod::pause::PauseState>,
    /// The pod has terminated, and its files are removed.
    pub(crate) cleared: watch::Sender<bool>,
    /// The pod has finished, and its actor has no work left.
    pub(crate) finished: watch::Sender<bool>,
}

impl View {
    pub(crate) fn lock(&self) -> MutexGuard<'_, ViewState> {
        // A panic leaves the state consistent, because each change is one assignment.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn container(&self, name: &str) -> Option<ContainerHandle> {
        let seen = self.lock();
        let mut containers = seen.containers.iter();
        let found = match name {
            "" => containers.next(),
            name => containers.find(|container| container.name == name),
        };
        found.cloned()
    }

    pub(crate) fn terminations(&self) -> Vec<ContainerEnd> {
        self.lock().terminations.clone()
    }

    pub(crate) fn verdict(&self) -> Option<IsolationVerdict> {
        self.lock().verdict.clone()
    }
}

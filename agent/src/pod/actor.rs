//! The task of one pod. It observes, plans, executes and reports, then waits for a change.

mod run;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use proto::v1::{Container, Pod};
use rpc::v1::PodReport;
use runtime::monitor::protocol::PodState;
use runtime::spec::{ContainerSpec, SandboxSpec};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::task::AbortOnDropHandle;

use super::DesiredPod;
use super::context::NodeContext;
use super::files::Paths;
use super::image::{ImageFailure, ImageState};
use super::lifecycle::backoff::Backoff;
use super::lifecycle::early_files::EarlyFiles;
use super::lifecycle::evict;
use super::lifecycle::execute::{FAILED_SANDBOX, step_error};
use super::lifecycle::fence::LeaseForwarder;
use super::lifecycle::hook::{HookKind, HttpHookTask};
use super::lifecycle::prepare::PreparedRun;
use super::lifecycle::refresh::VolumeRefresh;
use super::lifecycle::refusal::Refusal;
use super::lifecycle::start_gate::StartGate;
use super::lifecycle::stop_gate::StopGate;
use super::monitor::{Client, MonitorError};
use super::plan::{DesiredState, ObservedState, Sandbox, Step};
use super::probe::ProbeResults;
use super::state::record::PodRecord;
use super::state::recover::Checkpoint;
use super::state::view::View;
use super::{resize, token};
use crate::configs::Configs;
use crate::ledger::Slot;
use agent_image::Image;

/// The longest wait before the wall clock is read again, because the clock may have been changed.
pub(super) const WAIT_MS_MAX: i64 = 60_000;
/// The timeout of one long poll for the monitor's state.
const STATE_WAIT: Duration = Duration::from_secs(240);
/// The maximum number of steps without a wait, per container and for the pod itself. A full lifecycle takes half as many, so an actor
/// that exceeds the limit is looping and would starve the others.
const STEPS_OF_CONTAINER_MAX: usize = 12;
const STEPS_OF_POD_MAX: usize = 32;
/// The retry delay after a failed step for one container. It is short because a deadline may be near, and not zero to avoid a busy
/// loop.
pub(super) const CONTAINER_RETRY_MS: i64 = 1_000;

/// The reason and message of the event for a failed step.
#[derive(Debug)]
pub(super) struct StepError {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl StepError {
    pub(super) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { reason, message }
    }
}

/// The pod's monitor.
#[derive(Debug)]
pub(super) enum Monitor {
    Absent,
    /// Resolves when the monitor responds or fails to start.
    Starting(oneshot::Receiver<Result<(), MonitorError>>),
    Up {
        state: PodState,
        states: watch::Receiver<MonitorUpdate>,
        /// Renews the lease of an at-most-once pod.
        keeper: Option<LeaseForwarder>,
        _watcher: AbortOnDropHandle<()>,
    },
    Dead,
}

/// The latest update from a monitor.
#[derive(Clone, Debug)]
pub(super) enum MonitorUpdate {
    State(PodState),
    Gone,
}

/// The state of a container that is not stored in its record.
#[derive(Debug, Default)]
pub(super) struct ContainerRuntimeState {
    pub(super) image: ImageState,
    pub(super) pull_backoff: Backoff,
    /// The reason and message of the last failure to create it.
    pub(super) create_error: Option<(String, String)>,
    pub(super) create_backoff: Backoff,
    /// The specification of its current run.
    pub(super) spec: Option<Arc<ContainerSpec>>,
    pub(super) probes: Option<Probes>,
    /// The HTTP hooks of that run.
    pub(super) http_hooks: BTreeMap<HookKind, HttpHookTask>,
    /// A slow postStart hook has been reported.
    pub(super) slow_hook_reported: bool,
    /// The kernel rejected its idmapped layers or metadata copies, so it uses full copies with shifted owners.
    pub(super) needs_shifted_layers: bool,
}

/// Probes of a run.
#[derive(Debug)]
pub(super) struct Probes {
    pub(super) results: watch::Receiver<ProbeResults>,
    pub(super) stopping: tokio_util::sync::CancellationToken,
    pub(super) _task: Option<AbortOnDropHandle<()>>,
}

/// The key in `Actor::live`, the requested image reference, and the result of the pull.
pub(super) type PullResult = (String, String, Result<Image, ImageFailure>);

/// The capacity of the channel for pull results: one for each container that can request a pull before the first result is read.
const PULL_RESULTS_MAX: usize = 64;

/// The state of one pod's task.
#[derive(Debug)]
pub(super) struct Actor {
    pub(super) node: Arc<NodeContext>,
    pub(super) uid: String,
    pub(super) desired: watch::Receiver<DesiredPod>,
    pub(super) report: watch::Sender<PodReport>,
    pub(super) view: Arc<View>,
    pub(super) paths: Paths,
    /// The last desired pod.
    pub(super) pod: Option<Arc<Pod>>,
    /// Its containers, init containers first. Empty if the pod is refused.
    pub(super) containers: Arc<[(bool, Container)]>,
    /// The reason why this agent refuses to run the pod.
    pub(super) refused: Option<Refusal>,
    pub(super) configs: Arc<Configs>,
    /// Renews the ServiceAccount token of a pod that has one.
    pub(super) token_renewer: Option<token::TokenRenewer>,
    pub(super) record: PodRecord,
    /// The encoded record that the ledger has.
    pub(super) saved: Vec<u8>,
    /// The last contents that were written to the monitor's directory for ledger recovery.
    pub(super) checkpoint: Option<(Arc<Pod>, Checkpoint)>,
    pub(super) slot: Option<Slot>,
    /// The pod runs in the host's user namespace only because a volume cannot be idmapped.
    pub(super) has_fallen_back: bool,
    pub(super) sandbox: Option<Arc<SandboxSpec>>,
    pub(super) monitor: Monitor,
    /// This agent process has attached the pod's network.
    pub(super) attached: bool,
    /// The node's network may still have entries for the pod.
    pub(super) has_network_entries: bool,
    /// A container that was prepared in advance. It is valid only for the next step, because the pod may change during a wait.
    pub(super) prepared: Option<PreparedRun>,
    /// Set from the allocation of the slot until the sandbox starts.
    pub(super) early_files: Option<EarlyFiles>,
    pub(super) volumes_ready: bool,
    pub(super) refresh: VolumeRefresh,
    /// Set while a step waits for CSI volumes: the time from which the wait is reported.
    pub(super) csi_deadline: Option<tokio::time::Instant>,
    pub(super) volume_thread: agent_csi::AccessThread,
    pub(super) has_files: bool,
    pub(super) last_error: Option<StepError>,
    pub(super) backoff: Backoff,
    pub(super) container_retry_at: Option<i64>,
    /// By container name. An image volume also has an entry, for the state of its pull.
    pub(super) live: BTreeMap<String, ContainerRuntimeState>,
    pub(super) strays_killed: BTreeMap<String, i64>,
    pub(super) pull_results: (mpsc::Sender<PullResult>, mpsc::Receiver<PullResult>),
    pub(super) inspect_at: i64,
    pub(super) measuring: evict::UsageMeasurement,
    pub(super) resizing: resize::ResizeState,
    pub(super) stop_gate: StopGate,
    pub(super) start_gate: StartGate,
}

/// The wall-clock time in Unix milliseconds.
pub(super) fn now() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

impl Actor {
    pub(super) fn new(
        node: Arc<NodeContext>,
        uid: String,
        desired: watch::Receiver<DesiredPod>,
        report: watch::Sender<PodReport>,
        view: Arc<View>,
    ) -> Self {
        let paths = Paths::new(&node.settings, &uid);
        view.lock().layout = Some(Arc::new(node.layout.clone()));
        let leave = StopGate::new(node.settled.clone());
        let enter = StartGate::new(node.items.clone(), node.settled.clone());
        Self {
            node,
            uid,
            desired,
            report,
            view,
            paths,
            pod: None,
            containers: Arc::new([]),
            refused: None,
            configs: Arc::default(),
            token_renewer: None,
            record: PodRecord::default(),
            saved: Vec::new(),
            checkpoint: None,
            slot: None,
            has_fallen_back: false,
            sandbox: None,
            monitor: Monitor::Absent,
            attached: false,
            has_network_entries: false,
            prepared: None,
            early_files: None,
            volumes_ready: false,
            refresh: VolumeRefresh::default(),
            csi_deadline: None,
            volume_thread: Default::default(),
            has_files: false,
            last_error: None,
            backoff: Backoff::default(),
            container_retry_at: None,
            live: BTreeMap::new(),
            strays_killed: BTreeMap::new(),
            pull_results: mpsc::channel(PULL_RESULTS_MAX),
            inspect_at: 0,
            measuring: evict::UsageMeasurement::default(),
            resizing: resize::ResizeState::default(),
            stop_gate: leave,
            start_gate: enter,
        }
    }

    /// Processes the events since the last pass.
    async fn process_events(&mut self) {
        while let Ok(arrival) = self.pull_results.1.try_recv() {
            self.on_pull_result(arrival);
        }
        if let Monitor::Starting(ready) = &mut self.monitor {
            match ready.try_recv() {
                Ok(Ok(())) => {
                    if let Err(error) = self.connect().await {
                        self.on_sandbox_failure(&error);
                    }
                }
                Ok(Err(error)) => self.on_sandbox_failure(&error),
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Closed) => self.monitor = Monitor::Dead,
            }
        }
        if let Monitor::Up { state, states, .. } = &mut self.monitor {
            let update = states.borrow_and_update().clone();
            match update {
                MonitorUpdate::State(newer) if newer.revision > state.revision => *state = newer,
                MonitorUpdate::State(_) => {}
                MonitorUpdate::Gone => self.monitor = Monitor::Dead,
            }
        }
        if self
            .token_renewer
            .as_mut()
            .is_some_and(token::TokenRenewer::take_renewed)
        {
            self.refresh.request();
            self.retry_soon();
        }
        self.process_probe_results();
        self.process_hook_results();
    }

    pub(super) fn process_probe_results(&mut self) {
        for (name, live) in &self.live {
            let Some(probes) = &live.probes else { continue };
            let Some(container) = self.record.containers.get_mut(name) else {
                continue;
            };
            if let Some(run) = &mut container.current {
                let results = probes.results.borrow();
                run.started = results.started;
                run.ready = results.ready;
                container.has_started |= results.started;
            }
        }
    }

    fn on_sandbox_failure(&mut self, error: &MonitorError) {
        self.monitor = Monitor::Dead;
        let failure = step_error(FAILED_SANDBOX, "Failed to create pod sandbox")(error);
        self.on_step_failure(None, failure);
    }

    fn on_pull_result(&mut self, (name, reference, result): PullResult) {
        let is_outdated = self
            .pod
            .as_ref()
            .and_then(|pod| find_container(pod, &name))
            .is_some_and(|container| container.image != reference);
        if is_outdated {
            return; // requested before the image reference changed
        }
        let live = self.live.entry(name).or_default();
        match result {
            Ok(image) => {
                live.pull_backoff.reset();
                live.image = ImageState::Present(Arc::new(image));
            }
            Err(failure) => {
                live.pull_backoff.record_failure(now());
                live.image = ImageState::Failed(failure);
            }
        }
    }

    /// Connects to the monitor and watches its state.
    pub(super) async fn connect(&mut self) -> Result<(), MonitorError> {
        let mut client = Client::connect(&self.paths.monitor).await?;
        let state = client.state(None, Duration::ZERO).await?;
        let (sender, states) = watch::channel(MonitorUpdate::State(state.clone()));
        let wake = Arc::clone(&self.view.wake);
        let mut seen = state.revision;
        let directory = self.paths.monitor.clone();
        let watcher = tokio::spawn(async move {
            loop {
                let update = match client.state(Some(seen), STATE_WAIT).await {
                    Ok(state) if state.revision == seen => continue,
                    Ok(state) => {
                        seen = state.revision;
                        MonitorUpdate::State(state)
                    }
                    Err(error) => {
                        tracing::debug!(directory = %directory.display(), %error, "a monitor's connection ended");
                        match Client::reconnect(&directory).await {
                            Some(fresh) => {
                                client = fresh;
                                continue;
                            }
                            None => MonitorUpdate::Gone,
                        }
                    }
                };
                let gone = matches!(update, MonitorUpdate::Gone);
                sender.send_replace(update);
                wake.notify_one();
                if gone {
                    return;
                }
            }
        });
        let fenced = self
            .sandbox
            .as_ref()
            .is_some_and(|sandbox| sandbox.fence.is_some());
        let keeper = fenced.then(|| {
            LeaseForwarder::start(
                self.paths.monitor.clone(),
                self.node.lease.clone(),
                self.desired.clone(),
                Arc::clone(&self.view.wake),
            )
        });
        self.monitor = Monitor::Up {
            state,
            states,
            keeper,
            _watcher: AbortOnDropHandle::new(watcher),
        };
        Ok(())
    }

    /// Reports a failed step and schedules its retry.
    pub(super) fn on_step_failure(&mut self, step: Option<&Step>, failure: StepError) {
        let now_ms = now();
        let StepError { reason, message } = &failure;
        tracing::warn!(uid = self.uid, ?step, reason, message, "a step of a pod failed");
        self.record_event("Warning", reason, message.clone());
        let of_container = matches!(
            step,
            Some(
                Step::Stop { .. }
                    | Step::Signal(_)
                    | Step::Hook { .. }
                    | Step::Kill(_)
                    | Step::Collect(_)
                    | Step::KillStray(_)
                    | Step::RemoveStray(_)
            )
        );
        if of_container {
            self.container_retry_at = Some(now_ms.saturating_add(CONTAINER_RETRY_MS));
        } else {
            self.backoff.record_failure(now_ms);
            self.last_error = Some(failure);
        }
    }

    /// Writes the record to the ledger if it has changed.
    pub(super) async fn save_record(&mut self) -> Result<(), StepError> {
        let (reason, what) = ("FailedLedger", "failed to save the pod's record");
        let bytes = serde_json::to_vec(&self.record).map_err(step_error(reason, what))?;
        if bytes == self.saved {
            return Ok(());
        }
        let (node, uid, kept) = (Arc::clone(&self.node), self.uid.clone(), bytes.clone());
        let put = tokio::task::spawn_blocking(move || node.ledger.put_record(&uid, &kept)).await;
        put.map_err(step_error(reason, what))?
            .map_err(step_error(reason, what))?;
        self.saved = bytes;
        Ok(())
    }

    pub(super) fn send_report(&self, status: proto::v1::PodStatus) {
        self.report.send_if_modified(|report| {
            let changed = report.status.as_ref() != Some(&status);
            if changed {
                report.status = Some(status);
            }
            changed
        });
    }

    /// The monitor's state, as input for `plan`.
    pub(super) fn sandbox_state(&self) -> Sandbox {
        match self.monitor {
            Monitor::Absent => Sandbox::Absent,
            Monitor::Starting(_) => Sandbox::Starting,
            Monitor::Up { .. } => Sandbox::Up,
            Monitor::Dead => Sandbox::Dead,
        }
    }

    /// Containers in the plan's order: init containers first.
    pub(super) fn containers(&self) -> Arc<[(bool, Container)]> {
        Arc::clone(&self.containers)
    }

    /// The observed state, as input for `plan`.
    pub(super) fn observe(&self, wanted: &DesiredState, now_ms: i64) -> ObservedState {
        let containers = self.containers();
        ObservedState {
            slot: self.slot.is_some() || (wanted.stop.is_some() && !self.saved.is_empty()),
            sandbox: self.sandbox_state(),
            network: match wanted.earliest_stop() {
                Some(_) => self.has_network_entries,
                None => self.attached,
            },
            volumes: self.volumes_ready,
            refresh_at: self.refresh.due_at(now_ms),
            files: self.has_files,
            retry_at: self.backoff.waits_until(now_ms),
            container_retry_at: self.container_retry_at,
            may_start: match &self.monitor {
                Monitor::Up {
                    keeper: Some(keeper), ..
                } => keeper.may_start(),
                _ => true,
            },
            evicted: self.record.evicted.is_some(),
            restarts_all: self.record.restart_all_cause.is_some(),
            strays: self.strays(&containers),
            containers: containers
                .iter()
                .map(|(init, container)| self.observe_container(*init, container, now_ms))
                .collect(),
        }
    }
}

/// The maximum number of steps without a wait for a pod with this many containers.
pub(super) fn steps_max(containers: usize) -> usize {
    STEPS_OF_POD_MAX + STEPS_OF_CONTAINER_MAX * containers
}

/// A container of a pod by its name.
pub(super) fn find_container<'a>(pod: &'a Pod, name: &str) -> Option<&'a Container> {
    let spec = pod.spec.as_ref()?;
    let all = spec.init_containers.iter().chain(&spec.containers);
    all.chain(&spec.ephemeral_containers)
        .find(|container| container.name == name)
}

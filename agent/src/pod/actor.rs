//! The task of one pod: observe, plan, execute, report; and wait until something changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use proto::v1::{Container, Pod};
use rpc::v1::PodReport;
use runtime::monitor::CONTAINERS_MAX;
use runtime::monitor::protocol::PodState;
use runtime::spec::{ContainerSpec, SandboxSpec};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::task::AbortOnDropHandle;

use super::Desired;
use super::backoff::Backoff;
use super::enter::Enter;
use super::fence::Keeper;
use super::files::Paths;
use super::groundwork::Groundwork;
use super::hook::{Asked, When};
use super::image::{Fetched, ImageFailure};
use super::leave::Leave;
use super::monitor::{Client, MonitorError};
use super::plan::{self, Next, Observed, Sandbox, Step, Wanted};
use super::prepare::Prepared;
use super::probe::Results;
use super::record::Record;
use super::recover::Checkpoint;
use super::refusal::Refusal;
use super::view::View;
use super::{account, evict, resize};
use crate::configs::Configs;
use crate::image::Image;
use crate::ledger::Slot;
use crate::node::Node;

/// Longest wait without a look at the clock, which may have been set.
pub(super) const WAIT_MS_MAX: i64 = 60_000;
/// How long a look for a change of the pod's state lasts.
const STATE_WAIT: Duration = Duration::from_secs(240);
/// Steps that a pod takes without a wait at most, for each of its containers and beside them. A round of its life has half as
/// many: whoever takes more goes round in circles, and would keep others waiting.
const STEPS_OF_CONTAINER_MAX: usize = 12;
const STEPS_OF_POD_MAX: usize = 32;
/// After a step for one container failed: soon, as its deadline may be near; not at once, as a loop would be hot.
pub(super) const TEND_AGAIN_MS: i64 = 1_000;

/// Why a step failed, in the words of an event.
#[derive(Debug)]
pub(super) struct Trouble {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

/// The pod's monitor.
#[derive(Debug)]
pub(super) enum Monitor {
    Absent,
    /// Says when it answers, or why it does not.
    Starting(oneshot::Receiver<Result<(), MonitorError>>),
    Up {
        state: PodState,
        states: watch::Receiver<Heard>,
        /// Of a pod that must not run twice.
        keeper: Option<Keeper>,
        _watcher: AbortOnDropHandle<()>,
    },
    Dead,
}

/// What a monitor last said.
#[derive(Clone, Debug)]
pub(super) enum Heard {
    State(PodState),
    Gone,
}

/// What is known of a container beside its record.
#[derive(Debug, Default)]
pub(super) struct Live {
    pub(super) image: Fetched,
    pub(super) pull: Backoff,
    /// It could not be made.
    pub(super) unmade: Option<(String, String)>,
    pub(super) make: Backoff,
    /// As its present run was started.
    pub(super) spec: Option<Arc<ContainerSpec>>,
    pub(super) probes: Option<Probes>,
    /// Hooks of that run that ask by HTTP.
    pub(super) asked: BTreeMap<When, Asked>,
    /// It was told that its hook after the start takes long.
    pub(super) slow: bool,
    /// Its layers were refused to be idmapped.
    pub(super) shifted: bool,
}

/// Probes of a run.
#[derive(Debug)]
pub(super) struct Probes {
    pub(super) results: watch::Receiver<Results>,
    pub(super) _task: Option<AbortOnDropHandle<()>>,
}

/// An image that came, or did not: for the container of this name, which asked for this reference.
pub(super) type Arrival = (String, String, Result<Image, ImageFailure>);

/// Pulls of one pod at once: as many as containers are asked for before the first one is taken in.
const ARRIVALS_MAX: usize = 64;

/// One pod.
#[derive(Debug)]
pub(super) struct Actor {
    pub(super) node: Arc<Node>,
    pub(super) uid: String,
    pub(super) desired: watch::Receiver<Desired>,
    pub(super) report: watch::Sender<PodReport>,
    pub(super) view: Arc<View>,
    pub(super) paths: Paths,
    /// As last wanted.
    pub(super) pod: Option<Arc<Pod>>,
    /// Of it, init containers first; none of a pod that is refused.
    pub(super) containers: Arc<[(bool, Container)]>,
    /// Why this agent does not run it.
    pub(super) refused: Option<Refusal>,
    pub(super) configs: Arc<Configs>,
    /// Of a pod that asks for a token.
    pub(super) account: Option<account::Keeper>,
    pub(super) record: Record,
    /// What the ledger has of it.
    pub(super) saved: Vec<u8>,
    /// The last contents that were written to the monitor's directory for ledger recovery.
    pub(super) checkpoint: Option<(Arc<Pod>, Checkpoint)>,
    pub(super) slot: Option<Slot>,
    pub(super) sandbox: Option<Arc<SandboxSpec>>,
    pub(super) monitor: Monitor,
    /// Its network was attached by this agent.
    pub(super) attached: bool,
    /// Something of it may stand in the node's network.
    pub(super) traces: bool,
    /// For the very next step alone: after a wait the pod may be another.
    pub(super) ahead: Option<Prepared>,
    /// From the allotment until the sandbox starts.
    pub(super) groundwork: Option<Groundwork>,
    pub(super) volumes: bool,
    pub(super) files: bool,
    pub(super) trouble: Option<Trouble>,
    pub(super) backoff: Backoff,
    pub(super) tend_at: Option<i64>,
    pub(super) live: BTreeMap<String, Live>,
    pub(super) strays_killed: BTreeMap<String, i64>,
    pub(super) arrivals: (mpsc::Sender<Arrival>, mpsc::Receiver<Arrival>),
    pub(super) inspect_at: i64,
    pub(super) measuring: evict::Measuring,
    pub(super) resizing: resize::Resizing,
    pub(super) leave: Leave,
    pub(super) enter: Enter,
}

/// The time.
pub(super) fn now() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

impl Actor {
    pub(super) fn new(
        node: Arc<Node>,
        uid: String,
        desired: watch::Receiver<Desired>,
        report: watch::Sender<PodReport>,
        view: Arc<View>,
    ) -> Self {
        let paths = Paths::new(&node.settings, &uid);
        view.lock().layout = Some(Arc::new(node.layout.clone()));
        let leave = Leave::new(node.settled.clone());
        let enter = Enter::new(node.told.clone(), node.settled.clone());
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
            account: None,
            record: Record::default(),
            saved: Vec::new(),
            checkpoint: None,
            slot: None,
            sandbox: None,
            monitor: Monitor::Absent,
            attached: false,
            traces: false,
            ahead: None,
            groundwork: None,
            volumes: false,
            files: false,
            trouble: None,
            backoff: Backoff::default(),
            tend_at: None,
            live: BTreeMap::new(),
            strays_killed: BTreeMap::new(),
            arrivals: mpsc::channel(ARRIVALS_MAX),
            inspect_at: 0,
            measuring: evict::Measuring::default(),
            resizing: resize::Resizing::default(),
            leave,
            enter,
        }
    }

    /// The pod's whole life on this node, until it is gone, or at rest on a machine that stops, or the agent stops.
    pub(super) async fn run(mut self) {
        let mut cluster = self.node.cluster.clone();
        let mut network = self.node.network_changes();
        // What is there now is no change.
        cluster.mark_unchanged();
        network.mark_unchanged();
        let wake = Arc::clone(&self.view.wake);
        self.take_desired();
        // Until the ledger can be read nothing is known of the pod, and nothing is done.
        while let Err(trouble) = self.adopt().await {
            self.failed(None, trouble);
            let wait = self.backoff.delay_ms.unsigned_abs();
            tokio::select! {
                () = tokio::time::sleep(Duration::from_millis(wait)) => {}
                changed = self.desired.changed() => match changed {
                    Ok(()) => self.take_desired(),
                    Err(_) => return,
                },
            }
        }
        let mut steps = 0;
        loop {
            self.take_in().await;
            // Before anything is told of a new generation, and before a container starts in a group that is too small for it.
            self.resize().await;
            let (now_ms, looked) = (now(), Instant::now());
            self.not_after(now_ms);
            let wanted = self.wanted(now_ms);
            let mut observed = self.observe(&wanted, now_ms);
            self.publish(&wanted, &observed, now_ms);
            // Its address was told by now.
            let enters = self.waits_to_enter();
            observed.may_start &= enters.is_none();
            let wait = match plan::plan(&wanted, &observed, now_ms) {
                Next::Do(step) => {
                    let then = plan::beside(&step, &wanted, observed, now_ms);
                    if let Err(trouble) = self.execute(&step, then).await {
                        self.forgo().await;
                        self.failed(Some(&step), trouble);
                    }
                    steps += 1;
                    // Runs of which the pod knows nothing are ended one by one, too.
                    if steps >= steps_max(self.containers.len() + CONTAINERS_MAX) {
                        self.circles(&step);
                        steps = 0;
                    }
                    // Also after a step that waited for nothing: others have their turn.
                    tokio::task::yield_now().await;
                    continue;
                }
                Next::Wait(until) => until,
                Next::Gone => {
                    self.report.send_modify(|report| report.gone = true);
                    return;
                }
            };
            steps = 0;
            self.forgo().await;
            // Its report leaves first: the ledger's worker would take the processor from the session.
            tokio::task::yield_now().await;
            // Of a new pod there is nothing to be kept yet, and its monitor answers sooner than a disk.
            let is_new = self.saved.is_empty() && observed.sandbox == Sandbox::Starting;
            if !is_new && let Err(trouble) = self.save().await {
                self.failed(None, trouble);
            }
            self.write_checkpoint();
            // Also where the disk is full: the machine must not wait for it.
            if self.desired.borrow().halted.is_some() && observed.sandbox == Sandbox::Absent {
                return;
            }
            let until = self.inspect(wait, now_ms);
            let until = self.watch_limits(&wanted, &observed, until, now_ms).await;
            self.signal_if_finished(&wanted, &observed);
            let pause = until.saturating_sub(now_ms).clamp(0, WAIT_MS_MAX).unsigned_abs();
            let pause = Duration::from_millis(pause);
            let lingers = self.lingers();
            let others = lingers.into_iter().chain(enters).chain(self.resizing.waits());
            let pause = others.fold(pause, Duration::min);
            tokio::select! {
                biased; // what is wanted comes first
                changed = self.desired.changed() => match changed {
                    Ok(()) => self.take_desired(),
                    // The agent stops; its pods go on.
                    Err(_) => return,
                },
                () = wake.notified() => {}
                Some(arrival) = self.arrivals.1.recv() => self.arrived(arrival),
                Ok(()) = cluster.changed() => self.retry_soon(),
                Ok(()) = network.changed() => {
                    // A network that is replaced knows nothing of this pod.
                    self.attached = false;
                    self.retry_soon();
                }
                () = self.leave.nodes(), if lingers.is_some() => {}
                () = self.enter.news(), if enters.is_some() => {}
                () = tokio::time::sleep_until((looked + pause).into()) => {}
            }
        }
    }

    /// Its steps lead nowhere: it waits, as after a failure, and says so.
    fn circles(&mut self, step: &Step) {
        self.tend_at = Some(now().saturating_add(TEND_AGAIN_MS));
        let trouble = Trouble {
            reason: "FailedSync",
            message: format!("the pod's steps lead nowhere; the last of them was {step:?}"),
        };
        self.failed(None, trouble);
    }

    /// Takes in what has happened since the last look.
    async fn take_in(&mut self) {
        while let Ok(arrival) = self.arrivals.1.try_recv() {
            self.arrived(arrival);
        }
        if let Monitor::Starting(ready) = &mut self.monitor {
            match ready.try_recv() {
                Ok(Ok(())) => {
                    if let Err(error) = self.connect().await {
                        self.sandbox_failed(&error);
                    }
                }
                Ok(Err(error)) => self.sandbox_failed(&error),
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Closed) => self.monitor = Monitor::Dead,
            }
        }
        if let Monitor::Up { state, states, .. } = &mut self.monitor {
            let heard = states.borrow_and_update().clone();
            match heard {
                Heard::State(newer) if newer.revision > state.revision => *state = newer,
                Heard::State(_) => {}
                Heard::Gone => self.monitor = Monitor::Dead,
            }
        }
        if self.account.as_mut().is_some_and(account::Keeper::has_news) {
            self.volumes = false;
            self.retry_soon();
        }
        self.take_in_probes();
        self.take_in_hooks();
    }

    pub(super) fn take_in_probes(&mut self) {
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

    fn sandbox_failed(&mut self, error: &MonitorError) {
        self.monitor = Monitor::Dead;
        let message = runtime::monitor::chain(error);
        self.failed(
            None,
            Trouble {
                reason: "FailedCreatePodSandBox",
                message: format!("Failed to create pod sandbox: {message}"),
            },
        );
    }

    fn arrived(&mut self, (name, reference, result): Arrival) {
        let wants = self
            .pod
            .as_ref()
            .and_then(|pod| find(pod, &name))
            .is_some_and(|container| container.image == reference);
        if !wants {
            return; // asked for before the image was changed
        }
        let live = self.live.entry(name).or_default();
        match result {
            Ok(image) => {
                live.pull.reset();
                live.image = Fetched::Here(Arc::new(image));
            }
            Err(failure) => {
                live.pull.failed(now());
                live.image = Fetched::Failed(failure);
            }
        }
    }

    /// Connects to the monitor and follows it.
    pub(super) async fn connect(&mut self) -> Result<(), MonitorError> {
        let mut client = Client::connect(&self.paths.monitor).await?;
        let state = client.state(None, Duration::ZERO).await?;
        let (sender, states) = watch::channel(Heard::State(state.clone()));
        let wake = Arc::clone(&self.view.wake);
        let mut seen = state.revision;
        let directory = self.paths.monitor.clone();
        let watcher = tokio::spawn(async move {
            loop {
                let heard = match client.state(Some(seen), STATE_WAIT).await {
                    Ok(state) if state.revision == seen => continue,
                    Ok(state) => {
                        seen = state.revision;
                        Heard::State(state)
                    }
                    Err(error) => {
                        tracing::debug!(directory = %directory.display(), %error, "a monitor's connection ended");
                        match Client::connect_again(&directory).await {
                            Some(fresh) => {
                                client = fresh;
                                continue;
                            }
                            None => Heard::Gone,
                        }
                    }
                };
                let gone = matches!(heard, Heard::Gone);
                sender.send_replace(heard);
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
            Keeper::start(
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

    /// A step failed: it is told, and tried again later.
    pub(super) fn failed(&mut self, step: Option<&Step>, trouble: Trouble) {
        let now_ms = now();
        let Trouble { reason, message } = &trouble;
        tracing::warn!(uid = self.uid, ?step, reason, message, "a step of a pod failed");
        if let Some(pod) = &self.pod {
            self.node.events.record(pod, "Warning", reason, message.clone());
        }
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
            self.tend_at = Some(now_ms.saturating_add(TEND_AGAIN_MS));
        } else {
            self.backoff.failed(now_ms);
            self.trouble = Some(trouble);
        }
    }

    /// Puts the record into the ledger when it has changed.
    pub(super) async fn save(&mut self) -> Result<(), Trouble> {
        let ledger = |error: &dyn std::error::Error| Trouble {
            reason: "FailedLedger",
            message: format!(
                "failed to keep the pod's record: {}",
                runtime::monitor::chain(error)
            ),
        };
        let bytes = serde_json::to_vec(&self.record).map_err(|error| ledger(&error))?;
        if bytes == self.saved {
            return Ok(());
        }
        let (node, uid, kept) = (Arc::clone(&self.node), self.uid.clone(), bytes.clone());
        let put = tokio::task::spawn_blocking(move || node.ledger.put_record(&uid, &kept)).await;
        match put {
            Ok(Ok(())) => {
                self.saved = bytes;
                Ok(())
            }
            Ok(Err(error)) => Err(ledger(&error)),
            Err(error) => Err(ledger(&error)),
        }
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

    /// Whether a monitor stands, in the plan's words.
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

    /// What is there, in the plan's words.
    pub(super) fn observe(&self, wanted: &Wanted, now_ms: i64) -> Observed {
        let containers = self.containers();
        Observed {
            slot: self.slot.is_some() || (wanted.stop.is_some() && !self.saved.is_empty()),
            sandbox: self.sandbox_state(),
            network: match wanted.ending() {
                Some(_) => self.traces,
                None => self.attached,
            },
            volumes: self.volumes,
            files: self.files,
            retry_at: self.backoff.waits_until(now_ms),
            tend_at: self.tend_at,
            may_start: match &self.monitor {
                Monitor::Up {
                    keeper: Some(keeper), ..
                } => keeper.may_start(),
                _ => true,
            },
            evicted: self.record.evicted.is_some(),
            strays: self.strays(&containers),
            containers: containers
                .iter()
                .map(|(init, container)| self.observe_one(*init, container, now_ms))
                .collect(),
        }
    }
}

/// How many steps a pod with so many containers takes at most before it waits.
pub(super) fn steps_max(containers: usize) -> usize {
    STEPS_OF_POD_MAX + STEPS_OF_CONTAINER_MAX * containers
}

/// A container of a pod by its name.
pub(super) fn find<'a>(pod: &'a Pod, name: &str) -> Option<&'a Container> {
    let spec = pod.spec.as_ref()?;
    let all = spec.init_containers.iter().chain(&spec.containers);
    all.chain(&spec.ephemeral_containers)
        .find(|container| container.name == name)
}

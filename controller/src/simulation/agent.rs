//! Simulated agents. Each holds a session with a member, renews its lease, starts its pods after a delay and reports their status. Its
//! desired state survives restarts, as in a real agent's ledger.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use identity::principal::Identity;
use proto::v1::{BoundVolume, Condition, NodeStatus, NodeVolume, Pod, PodStatus, Quantity};
use proto::{Feature, HEARTBEATS_PER_LEASE};
use rpc::v1::agent_message::Message as Up;
use rpc::v1::controller_message::Message as Down;
use rpc::v1::node_client::NodeClient;
use rpc::v1::{
    AgentMessage, ControllerMessage, Desired, Heartbeat, HeldPod, Hello, PodReport, PodReports, Reached,
};
use state::SCHEMA_LEVEL;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::csi::{CsiAgent, SharedDisk};
use super::fence::{Clock, deployment_of};
use super::leader_tasks::{acme_server, backups};
use super::member::{World, caller};
use super::network::{AGENTS, Host, Port};
use super::volumes::{self, Volumes};
use crate::simulated_host::Random;

/// CPUs per node; few, so that some pods stay pending.
pub(super) const CPUS: &str = "3";
/// The agent switches to another member if it receives no reply for a lease plus this time.
const SILENT_MARGIN: Duration = Duration::from_secs(1);
/// The number of heartbeats between full status reports. A real agent sends them too, though less often. They repair the status when a
/// report from an earlier session, delayed at a partitioned member, is applied last (found by seed 58).
const FULL_REPORT_HEARTBEATS: u64 = 8;
/// The longest time that a removed pod keeps running.
const REMOVED_MAX: Duration = Duration::from_secs(2);
/// The polling interval for at-most-once pods.
const RECHECK_INTERVAL: Duration = Duration::from_millis(300);
const CONNECT_MAX: Duration = Duration::from_secs(3);
const WELCOME_MAX: Duration = Duration::from_secs(7);
/// The longest sleep of an agent whose pods have no pending transition.
const IDLE_MAX: Duration = Duration::from_secs(7);
const QUEUE: usize = 64;

#[derive(Clone, Debug)]
enum Phase {
    /// The pod starts running at this time.
    Starting(Instant),
    Running,
    /// A Job's pod, which finishes at this time.
    Working(Instant),
    Ended,
    /// The pod is gone at this time.
    Stopping(Instant),
    Gone,
}

#[derive(Clone, Debug)]
struct SimulatedPod {
    version: String,
    phase: Phase,
    /// The Deployment of an at-most-once pod.
    fenced: Option<String>,
    /// For a Job's pod: its run time, and whether it succeeds.
    job_run: Option<(Duration, bool)>,
    volumes: Vec<BoundVolume>,
    /// For a pod with a bad image: its status instead of a ready one.
    bad_status: Option<PodStatus>,
}

/// The state that persists on a node's disk.
#[derive(Default)]
struct Ledger {
    revision: u64,
    /// The revision up to which the node has all items.
    items: u64,
    pods: BTreeMap<String, SimulatedPod>,
    volumes: Volumes,
}

impl Ledger {
    fn report_volumes(&mut self) -> Vec<NodeVolume> {
        let pods = self
            .pods
            .values()
            .filter(|pod_state| !matches!(pod_state.phase, Phase::Gone));
        let pod_state: Vec<&BoundVolume> = pods.flat_map(|pod_state| &pod_state.volumes).collect();
        self.volumes
            .report(|uid| pod_state.iter().any(|volume| volume.uid == uid))
    }
}

/// A simulated node, whose agent can crash and restart.
pub(super) struct SimulatedNode {
    pub(super) name: String,
    pub(super) host: Host,
    /// The schema level of the agent, from its next start.
    pub(super) level: u32,
    /// The CSI volume that all pods of the scenario use, if any.
    pub(super) disk: Option<SharedDisk>,
    ledger: Arc<Mutex<Ledger>>,
    clock: Clock,
    agent: Option<JoinHandle<()>>,
}

impl SimulatedNode {
    pub(super) fn new(number: u64, random: &mut Random) -> Self {
        Self {
            name: format!("n{number}"),
            host: AGENTS + number,
            level: SCHEMA_LEVEL,
            disk: None,
            ledger: Arc::default(),
            // Up to 10 % of drift, the most that the kernel allows (adjtimex(2)).
            clock: Clock {
                per_mille: 900 + random.below(201) as u32,
            },
            agent: None,
        }
    }

    pub(super) fn start(&mut self, world: &World, random: &mut Random) {
        let agent = Agent {
            world: world.clone(),
            name: self.name.clone(),
            host: self.host,
            level: self.level,
            disk: self.disk.clone(),
            life: world.network.start_host(self.host),
            ledger: self.ledger.clone(),
            clock: self.clock,
            random: Random::new(random.next()),
        };
        self.agent = Some(world.network.spawn(self.host, agent.run()));
    }

    /// Kills the agent. The pods keep running.
    pub(super) fn kill(&mut self, world: &World, silent: bool) {
        if let Some(agent) = self.agent.take() {
            world.network.stop_host(self.host, silent);
            agent.abort();
        }
    }

    /// Reboots the machine. Only the ledger survives.
    pub(super) fn reboot(&mut self, world: &World) {
        self.kill(world, true);
        world.monitors.reboot(&self.name);
        if let Some(disk) = &self.disk {
            disk.reboot(&self.name);
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.agent.is_some()
    }

    /// Returns the sorted uids of the node's pods.
    pub(super) fn pods(&self) -> Vec<String> {
        let ledger = self.ledger.lock().expect("no holder panics");
        ledger.pods.keys().cloned().collect()
    }
}

struct Agent {
    world: World,
    name: String,
    host: Host,
    level: u32,
    disk: Option<SharedDisk>,
    life: u64,
    ledger: Arc<Mutex<Ledger>>,
    clock: Clock,
    random: Random,
}

impl Agent {
    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().expect("no holder panics")
    }

    async fn run(mut self) {
        let Some(disk) = self.disk.clone() else {
            return self.run_sessions().await;
        };
        let csi = CsiAgent::new(
            &self.world,
            disk,
            &self.name,
            (self.host, self.life),
            &mut self.random,
        );
        let ledger = self.ledger.clone();
        let find_pod = move || {
            let ledger = ledger.lock().expect("no holder panics");
            let pod = ledger
                .pods
                .iter()
                .find(|(_, pod)| !matches!(pod.phase, Phase::Gone));
            pod.map(|(uid, _)| uid.clone())
        };
        tokio::join!(self.run_sessions(), csi.run(find_pod));
    }

    async fn run_sessions(mut self) {
        loop {
            let member = self.world.endpoints.any(&mut self.random);
            let why = self.session(member).await;
            self.world
                .network
                .log(format_args!("{} has no session at {member}: {why}", self.name));
            let pause = self.random.millis(50, 400);
            tokio::time::sleep(pause).await;
        }
    }

    async fn session(&mut self, member: Host) -> String {
        let me = caller(Identity::Node(self.name.clone()));
        let link = self
            .world
            .network
            .link((self.host, self.life), member, Port::Api, me);
        let (up, messages) = mpsc::channel(QUEUE);
        let mut client = NodeClient::new(link);
        if send(&up, Up::Hello(self.hello())).is_err() {
            return "its queue is full".to_owned();
        }
        let opened = tokio::time::timeout(CONNECT_MAX, client.session(ReceiverStream::new(messages))).await;
        let mut down = match opened {
            Ok(Ok(answer)) => answer.into_inner(),
            Ok(Err(status)) => return status.to_string(),
            Err(_) => return "it does not answer".to_owned(),
        };
        let Ok(Ok(Some(ControllerMessage {
            message: Some(Down::Welcome(welcome)),
        }))) = tokio::time::timeout(WELCOME_MAX, down.message()).await
        else {
            return "it sends no Welcome".to_owned();
        };
        let mut last_reply = Instant::now();
        let mut lease = Duration::from_millis(welcome.lease_ms.into());
        let mut beats = tokio::time::interval(lease / HEARTBEATS_PER_LEASE);
        let mut sequence = 0;
        let mut sent = BTreeMap::new(); // heartbeats without an answer
        let mut all = true;
        let mut reached = None;
        let mut calls = JoinSet::new();
        let mut reported_volumes = None;
        loop {
            if let Err(why) = send(&up, Up::Pods(self.report(all))) {
                return why;
            }
            let volumes = self.ledger().report_volumes();
            if (reported_volumes.replace(volumes.clone()).as_ref() != Some(&volumes) || all)
                && let Err(why) = send(&up, Up::Node(node_status(volumes)))
            {
                return why;
            }
            all = false;
            // The simulated node applies items immediately.
            let revision = self.ledger().items;
            if reached.replace(revision) != Some(revision)
                && let Err(why) = send(&up, Up::Reached(Reached { revision }))
            {
                return why;
            }
            let next = self.next_transition();
            tokio::select! {
                biased;
                message = down.message() => match message {
                    Ok(Some(message)) => match message.message {
                        Some(Down::Desired(desired)) => self.apply_desired(desired),
                        Some(Down::Heartbeat(reply)) => {
                            last_reply = Instant::now();
                            let current = Duration::from_millis(reply.lease_ms.into());
                            if Feature::LeaseChanges.is_in(self.level) && current != lease {
                                lease = current;
                                beats = tokio::time::interval(lease / HEARTBEATS_PER_LEASE);
                                beats.reset();
                            }
                            let at = sent.remove(&reply.sequence).filter(|_| reply.granted);
                            if let Some(at) = at {
                                self.world.history.record_grant(&self.name, at, lease);
                                self.renew(at, lease);
                            }
                        }
                        Some(Down::Welcome(_)) => last_reply = Instant::now(),
                        Some(Down::Open(open)) => drop(calls.spawn(backups::serve_call(client.clone(), open))),
                        Some(Down::Settled(_)) | None => {}
                    },
                    Ok(None) => return "it ended".to_owned(),
                    Err(status) => return status.to_string(),
                },
                _ = beats.tick() => {
                    sequence += 1;
                    all = sequence % FULL_REPORT_HEARTBEATS == 0;
                    sent.insert(sequence, Instant::now());
                    let wall_clock_ms = host::clock::wall_ms();
                    if let Err(why) = send(&up, Up::Heartbeat(Heartbeat { sequence, wall_clock_ms })) {
                        return why;
                    }
                }
                () = tokio::time::sleep_until(next) => {}
                () = tokio::time::sleep_until(last_reply + lease + SILENT_MARGIN) => return "it is silent".to_owned(),
            }
        }
    }

    fn hello(&self) -> Hello {
        let volumes = self.ledger().report_volumes();
        let ledger = self.ledger();
        let pod_state = ledger.pods.iter().map(|(uid, pod_state)| HeldPod {
            uid: uid.clone(),
            resource_version: pod_state.version.clone(),
        });
        Hello {
            version: "simulated".to_owned(),
            schema_level: self.level,
            revision: ledger.revision,
            pods: pod_state.collect(),
            node: Some(node_status(volumes)),
            address: format!("10.0.0.{}", self.host - AGENTS),
            items_revision: ledger.items,
        }
    }

    /// Passes a granted lease to the watchdog and to the monitors of the at-most-once pods.
    fn renew(&self, sent: Instant, lease: Duration) {
        if let Some(disk) = &self.disk {
            disk.renew(&self.name, self.clock, sent, lease);
        }
        for (uid, pod_state) in &self.ledger().pods {
            if let Some(deployment) = &pod_state.fenced {
                let (monitors, name) = (&self.world.monitors, &self.name);
                monitors.renew(name, uid, deployment, self.clock, sent, lease);
            }
        }
    }

    /// Applies an update of the desired state.
    fn apply_desired(&mut self, desired: Desired) {
        let (starts, stops) = (self.random.millis(50, 1500), self.random.millis(20, 800));
        let now = Instant::now();
        let mut ledger = self.ledger.lock().expect("no holder panics");
        let before: Vec<String> = ledger.pods.keys().cloned().collect();
        if desired.revision < ledger.revision {
            self.world.history.record_violation(format!(
                "{} knows revision {} but receives revision {}",
                self.name, ledger.revision, desired.revision
            ));
        }
        ledger.revision = ledger.revision.max(desired.revision);
        ledger.items = ledger.items.max(desired.items_revision);
        ledger.volumes.record_removals(&self.name, &desired);
        acme_server::record_challenges(&self.name, &desired);
        if desired.complete {
            ledger.pods.retain(|uid, _| desired.uids.contains(uid));
        }
        for uid in &desired.removed {
            ledger.pods.remove(uid);
        }
        // A pod that is removed without a grace period is killed soon.
        for uid in before.iter().filter(|uid| !ledger.pods.contains_key(*uid)) {
            self.world.monitors.stop(&self.name, uid, now + REMOVED_MAX);
        }
        for pod in desired.pods {
            let (uid, version, ends) = pod_summary(&pod);
            let bound = pod.spec.as_ref().map_or("", |spec| spec.node_name.as_str());
            if bound != self.name {
                self.world
                    .history
                    .record_violation(format!("{} receives pod {uid} of node {bound}", self.name));
            }
            if !ledger.pods.contains_key(&uid) {
                self.world.history.record_assignment(&uid, &self.name);
            }
            let volumes = volumes::bound_volumes(&pod);
            for volume in volumes.iter().filter(|_| !ends) {
                if let Err(what) = ledger.volumes.publish(volume) {
                    self.world
                        .history
                        .record_violation(format!("pod {uid} on {} needs {what}", self.name));
                }
            }
            let is_work = pod
                .spec
                .as_ref()
                .is_some_and(|spec| spec.restart_policy == "Never");
            let pod_state = ledger.pods.entry(uid).or_insert_with(|| SimulatedPod {
                version: String::new(),
                phase: Phase::Starting(now + starts),
                fenced: None,
                job_run: is_work.then(|| (self.random.millis(50, 2500), !self.random.per_mille(150))),
                volumes: Vec::new(),
                bad_status: super::rollouts::bad_status(&pod),
            });
            pod_state.volumes = volumes;
            pod_state.fenced = deployment_of(&pod);
            pod_state.version = version;
            if ends && !matches!(pod_state.phase, Phase::Stopping(_) | Phase::Gone) {
                pod_state.phase = Phase::Stopping(now + stops);
            }
        }
    }

    /// Returns the time of the next phase change of any pod.
    fn next_transition(&self) -> Instant {
        let ledger = self.ledger();
        let steps = ledger
            .pods
            .values()
            .filter_map(|pod_state| match pod_state.phase {
                Phase::Starting(at) | Phase::Working(at) | Phase::Stopping(at) => Some(at),
                Phase::Running if pod_state.fenced.is_some() => Some(Instant::now() + RECHECK_INTERVAL),
                Phase::Running | Phase::Ended | Phase::Gone => None,
            });
        steps.min().unwrap_or(Instant::now() + IDLE_MAX)
    }

    /// Returns the phase that the fence imposes on an at-most-once pod, overriding its normal transition.
    fn fenced_transition(&self, uid: &str, phase: &Phase, now: Instant) -> Option<Phase> {
        let (monitors, node) = (&self.world.monitors, &self.name);
        match phase {
            Phase::Starting(at) if *at <= now => {
                let runs = monitors.running_until(node, uid).is_some();
                let started = runs || monitors.start(node, uid, &self.world.history);
                (!started).then_some(Phase::Starting(now + RECHECK_INTERVAL))
            }
            Phase::Running if monitors.running_until(node, uid).is_none() => {
                Some(Phase::Starting(now + RECHECK_INTERVAL))
            }
            Phase::Stopping(at) if *at <= now => {
                monitors.stop(node, uid, now);
                None
            }
            _ => None,
        }
    }

    /// Advances the pods' phases, and reports the changed pods or all of them.
    fn report(&self, all: bool) -> PodReports {
        let now = Instant::now();
        let mut ledger = self.ledger();
        let mut reports = Vec::new();
        for (uid, pod_state) in &mut ledger.pods {
            let fenced = pod_state
                .fenced
                .as_ref()
                .and_then(|_| self.fenced_transition(uid, &pod_state.phase, now));
            let next = match pod_state.phase {
                _ if fenced.is_some() => fenced,
                // A pod starts only after the cluster has recorded that its volumes exist.
                Phase::Starting(at) if at <= now && pod_state.volumes.iter().any(|volume| !volume.made) => {
                    Some(Phase::Starting(now + RECHECK_INTERVAL))
                }
                Phase::Starting(at) if at <= now => Some(
                    pod_state
                        .job_run
                        .map_or(Phase::Running, |(takes, _)| Phase::Working(now + takes)),
                ),
                Phase::Working(at) if at <= now => Some(Phase::Ended),
                Phase::Stopping(at) if at <= now => Some(Phase::Gone),
                _ => None,
            };
            let moved = next.is_some();
            if let Some(next) = next {
                pod_state.phase = next;
            }
            if moved || all {
                reports.push(PodReport {
                    uid: uid.clone(),
                    status: Some(status(pod_state)),
                    gone: matches!(pod_state.phase, Phase::Gone),
                });
            }
        }
        PodReports { pods: reports }
    }
}

fn node_status(volumes: Vec<NodeVolume>) -> NodeStatus {
    let allocatable = [("cpu", CPUS), ("memory", "8Gi"), ("pods", "110")].map(|(name, text)| {
        let quantity = Quantity {
            text: text.to_owned(),
        };
        (name.to_owned(), quantity)
    });
    NodeStatus {
        allocatable: allocatable.into(),
        volumes,
        ..NodeStatus::default()
    }
}

fn send(up: &mpsc::Sender<AgentMessage>, message: Up) -> Result<(), String> {
    if matches!(&message, Up::Pods(reports) if reports.pods.is_empty()) {
        return Ok(());
    }
    let message = AgentMessage {
        message: Some(message),
    };
    up.try_send(message)
        .map_err(|_| "it takes no messages".to_owned())
}

/// Returns the pod's uid, its version, and whether it is terminating.
fn pod_summary(pod: &Pod) -> (String, String, bool) {
    let meta = pod.metadata.clone().unwrap_or_default();
    (meta.uid, meta.resource_version, meta.deletion_timestamp.is_some())
}

fn status(pod_state: &SimulatedPod) -> PodStatus {
    if let (Phase::Running, Some(status)) = (&pod_state.phase, &pod_state.bad_status) {
        return status.clone();
    }
    let (phase, ready) = match pod_state.phase {
        Phase::Starting(_) => ("Pending", "False"),
        Phase::Running | Phase::Working(_) => ("Running", "True"),
        Phase::Ended if pod_state.job_run.is_some_and(|(_, succeeds)| succeeds) => ("Succeeded", "False"),
        Phase::Stopping(_) => ("Running", "False"),
        Phase::Ended | Phase::Gone => ("Failed", "False"),
    };
    PodStatus {
        phase: phase.to_owned(),
        conditions: vec![Condition {
            r#type: "Ready".to_owned(),
            status: ready.to_owned(),
            ..Condition::default()
        }],
        ..PodStatus::default()
    }
}

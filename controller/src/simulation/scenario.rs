//! One simulated scenario. A cluster is bootstrapped, suffers the seed's faults under client load, and must converge. It must converge
//! again after one long fault.

mod failover;
mod held_level;
mod lease_changes;
mod predictions;
mod unreachable_leader;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use host::new_uuid;
use identity::MemberId;
use identity::ca::Authority;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::{ClusterSettings, Command, NodeJoin, StatusBatch};
use proto::v1::{Node as NodeObject, ObjectMeta};
use raft::Node;
use raft::store::sim::Fault;
use state::record::timestamp;
use state::{SCHEMA_LEVEL, SCHEMA_LEVEL_MIN};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::client::Client;
use super::faults::FaultMix;
use super::fence::Monitors;
use super::history::History;
use super::member::{Endpoints, Machine, ProcessExit, World};
use super::membership::{MachineCommand, MembershipOperator};
use super::network::{CLIENTS, Host, Network, NetworkConditions};
use super::{agent, check, webhooks, workload_checks};
use crate::simulated_host::{self, Random};

/// The network conditions outside the fault phase.
pub(super) const HEALTHY_NETWORK: NetworkConditions = NetworkConditions {
    delay_ms: (1, 3),
    late: 0,
    broken: 0,
    repeated: 0,
};
/// The minimum and maximum duration of the fault phase.
const FAULT_PHASE_SECONDS: (u64, u64) = (15, 30);
/// The time limit for bootstrapping the cluster.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest downtime of a controller.
const DOWNTIME_MS_MAX: u64 = 6000;
/// The longest downtime of an agent. It far exceeds the lease, so that nodes are lost.
const AGENT_DOWNTIME_MS_MAX: u64 = 16_000;
const WRITERS: u64 = 4;
const WATCHERS: u64 = 2;
pub(super) const NODES: u64 = 4;
/// The first member. Later members get their ids when they join.
const FIRST: (&str, MemberId) = ("c1", 1);
/// The host of the client that changes the membership.
pub(super) const MEMBERSHIP_CLIENT: Host = CLIENTS + 1;
/// How long a fault waits for pending pods before it is injected anyway.
const FAULT_TIMING_WAIT_MAX: Duration = Duration::from_millis(400);

/// The result of one seed.
#[derive(Debug, Default)]
pub(super) struct ScenarioReport {
    pub(super) violations: Vec<String>,
    pub(super) trace: String,
    /// Counts of completed calls, object changes, process exits, and terms with a leader.
    pub(super) calls: usize,
    pub(super) changes: usize,
    pub(super) ended: usize,
    pub(super) led: usize,
    /// The coverage goals that the scenario reached.
    pub(super) reached_goals: Vec<&'static str>,
}

pub(super) struct Scenario {
    pub(super) world: World,
    pub(super) random: Random,
    /// The machines of voters and learners, without destroyed and removed members.
    pub(super) machines: BTreeMap<MemberId, Machine>,
    pub(super) nodes: Vec<agent::SimulatedNode>,
    /// The number of clients, whose hosts are numbered consecutively.
    pub(super) clients: u64,
    ended: mpsc::Receiver<ProcessExit>,
    order: mpsc::Sender<MachineCommand>,
    orders: mpsc::Receiver<MachineCommand>,
    /// The scheduled restarts of machines and agents.
    pub(super) starts: BTreeMap<Host, Instant>,
    ends: usize,
    /// The schema level of newly started machines. It starts lower in upgrade scenarios.
    pub(super) level: u32,
    /// Whether the state machine has checked node capacity for every binding, which the oldest schema level does not do.
    checks_capacity: bool,
    /// A clock has jumped.
    pub(super) has_wrong_clocks: bool,
}

pub(super) async fn run_scenario(seed: u64, authority: Arc<Authority>) -> ScenarioReport {
    let mut scenario = Scenario::new(seed, authority);
    let changes_members = scenario.random.below(2) == 0;
    let sizes: &[usize] = if changes_members { &[1, 3, 5] } else { &[3, 3, 5] };
    let size = sizes[scenario.random.below(3) as usize];
    scenario
        .world
        .network
        .log(format_args!("{size} members, changing: {changes_members}"));
    if let Err(why) = scenario.run_phases(size, changes_members).await {
        scenario.world.history.record_violation(why);
    }
    scenario.into_report()
}

/// Cuts the leader's inbound links, and returns the time until another member gets a write acknowledged.
pub(super) async fn measure_failover_after_inbound_cut(
    seed: u64,
    authority: Arc<Authority>,
) -> Result<Duration, String> {
    let mut scenario = Scenario::new(seed, authority);
    scenario.bootstrap(3).await?;
    let leader = scenario.leader().ok_or("nobody leads")?;
    let others: Vec<MemberId> = scenario
        .machines
        .keys()
        .copied()
        .filter(|id| *id != leader)
        .collect();
    let network = &scenario.world.network;
    network.cut(others.iter().map(|other| (*other, leader)));
    let began = Instant::now();
    let other = scenario.node(others[0]).ok_or("a member does not run")?;
    let writing = async move { write(&other, Body::Status(StatusBatch::default())).await };
    let written = network.spawn(others[0], writing).await;
    written.map_err(|cause| cause.to_string())??;
    Ok(began.elapsed())
}

impl Scenario {
    pub(super) fn new(seed: u64, authority: Arc<Authority>) -> Self {
        let mut random = Random::new(seed);
        let (ends, ended) = mpsc::channel(64);
        let (order, orders) = mpsc::channel(1);
        let world = World {
            network: Network::new(random.next(), HEALTHY_NETWORK),
            history: History::default(),
            monitors: Monitors::default(),
            authority,
            ended: ends,
            snapshots: (20 + random.below(200), 10 + random.below(60)),
            endpoints: Endpoints::default(),
            busy: Duration::from_millis([0, 20, 300, 1500][random.below(4) as usize]),
        };
        let level = match random.below(3) {
            0 => SCHEMA_LEVEL_MIN,
            _ => SCHEMA_LEVEL,
        };
        let nodes = (1..=NODES).map(|number| agent::SimulatedNode::new(number, &mut random));
        Self {
            checks_capacity: level == SCHEMA_LEVEL,
            has_wrong_clocks: false,
            level,
            nodes: nodes.collect(),
            world,
            random,
            machines: BTreeMap::new(),
            clients: 0,
            ended,
            order,
            orders,
            starts: BTreeMap::new(),
            ends: 0,
        }
    }

    pub(super) fn node(&self, id: MemberId) -> Option<Node> {
        self.machines.get(&id)?.node()
    }

    async fn run_phases(&mut self, size: usize, changes_members: bool) -> Result<(), String> {
        let membership = Arc::new(Mutex::new(self.bootstrap(size).await?));
        // From now on, machines get the new version when they join or restart.
        self.level = SCHEMA_LEVEL;
        let until = Instant::now()
            + self
                .random
                .millis(1000 * FAULT_PHASE_SECONDS.0, 1000 * FAULT_PHASE_SECONDS.1);
        let (goal, goals) = watch::channel(None);
        let (mut clients, watchers) = self.start_clients(until, &goals);
        if changes_members {
            let membership = membership.clone();
            let keeping = async move { membership.lock().await.run(until).await };
            clients.push(self.world.network.spawn(MEMBERSHIP_CLIENT, keeping));
        }
        self.inject_faults(until).await;
        let state = self.heal_and_converge(clients, watchers, &goal).await?;
        webhooks::check_injected_pods(&state)?;
        if !self.has_wrong_clocks {
            workload_checks::check_nightly_cron_job(&state, simulated_host::DST_START)?;
        }
        let clients = self.inject_long_fault(membership).await;
        self.heal_and_converge(clients, Vec::new(), &goal).await?;
        Ok(())
    }

    /// Bootstraps the cluster as an operator would: the first member, the other members, then the agents.
    pub(super) async fn bootstrap(&mut self, size: usize) -> Result<MembershipOperator, String> {
        let (name, id) = FIRST;
        self.execute(MachineCommand::Start { id });
        let started = async {
            loop {
                match self.node(id) {
                    Some(node) => return node,
                    None => tokio::time::sleep(Duration::from_millis(1)).await,
                }
            }
        };
        let started = tokio::time::timeout(BOOTSTRAP_TIMEOUT, started).await;
        let first = started.map_err(|_| "the first member does not start".to_owned())?;
        let names: Vec<String> = self.nodes.iter().map(|node| node.name.clone()).collect();
        let making = async move {
            first
                .initialize(Machine::member(name))
                .await
                .map_err(|cause| cause.to_string())?;
            let settings = ClusterSettings {
                cluster_id: "simulated".to_owned(),
                pod_cidr: "10.244.0.0/16".to_owned(),
                service_cidr: "10.96.0.0/16".to_owned(),
                cluster_domain: "cluster.local".to_owned(),
                node_prefix: 24,
                ..ClusterSettings::default()
            };
            write(&first, Body::Settings(settings)).await?;
            for name in names {
                let metadata = ObjectMeta {
                    name,
                    uid: new_uuid(),
                    ..ObjectMeta::default()
                };
                let node = NodeObject {
                    metadata: Some(metadata),
                    ..NodeObject::default()
                };
                write(&first, Body::NodeJoin(NodeJoin { node: Some(node) })).await?;
            }
            Ok::<(), String>(())
        };
        let made = self.world.network.spawn(id, making);
        made.await.map_err(|cause| cause.to_string())??;
        let client = Client::new(&self.world, MEMBERSHIP_CLIENT, &mut self.random);
        let mut membership = MembershipOperator::new(client, self.order.clone(), FIRST);
        let end = Instant::now() + BOOTSTRAP_TIMEOUT;
        let growing = self.world.network.spawn(MEMBERSHIP_CLIENT, async move {
            membership.resize(size, end).await;
            membership
        });
        while !growing.is_finished() {
            if Instant::now() > end {
                return Err(format!("{size} members did not come together"));
            }
            self.pass_time(Instant::now() + Duration::from_millis(10)).await;
        }
        for node in &mut self.nodes {
            node.start(&self.world, &mut self.random);
        }
        growing.await.map_err(|cause| cause.to_string())
    }

    fn execute(&mut self, order: MachineCommand) {
        match order {
            MachineCommand::Start { id } => {
                let mut machine = Machine::new(id, self.level, &self.world.authority, &mut self.random);
                machine.set_latency(Duration::from_millis(2));
                simulated_host::set_blocking_delay(id, self.world.busy);
                machine.start(&self.world);
                self.machines.insert(id, machine);
                self.world.endpoints.add(id);
            }
            MachineCommand::Lose { id } => self.remove_machine(id),
            MachineCommand::Retire { id } => {
                self.remove_machine(id);
                self.world.endpoints.forget(id);
            }
        }
    }

    fn remove_machine(&mut self, id: MemberId) {
        self.starts.remove(&id);
        if let Some(mut machine) = self.machines.remove(&id) {
            machine.crash(&self.world, false);
        }
    }

    fn start_clients(
        &mut self,
        until: Instant,
        goals: &watch::Receiver<Option<u64>>,
    ) -> (Vec<JoinHandle<()>>, Vec<JoinHandle<()>>) {
        let mut host = MEMBERSHIP_CLIENT;
        let mut client = |random: &mut Random| {
            host += 1;
            (host, Client::new(&self.world, host, random))
        };
        let mut clients = Vec::new();
        for _ in 0..WRITERS {
            let (at, client) = client(&mut self.random);
            clients.push(self.world.network.spawn(at, client.run(until)));
        }
        let (at, operator) = client(&mut self.random);
        clients.push(self.world.network.spawn(at, operator.manage_deployments(until)));
        let (at, other) = client(&mut self.random);
        let names = self.nodes.iter().map(|node| node.name.clone()).collect();
        clients.push(
            self.world
                .network
                .spawn(at, other.cordon_nodes_and_delete_pods(names, until)),
        );
        // Half of the scenarios have only Deployments, so that their rare cases are not diluted further.
        if self.random.below(2) == 0 {
            let (at, worker) = client(&mut self.random);
            clients.push(self.world.network.spawn(at, worker.run_workloads(until)));
        }
        if self.random.below(3) == 0 {
            let (at, installer) = client(&mut self.random);
            clients.push(self.world.network.spawn(at, installer.run_webhooks(until)));
        }
        let mut watchers = Vec::new();
        for _ in 0..WATCHERS {
            let (at, watcher) = client(&mut self.random);
            watchers.push(self.world.network.spawn(at, watcher.watch(goals.clone())));
        }
        self.clients = host - CLIENTS;
        (clients, watchers)
    }

    /// Injects random faults until the deadline, some of them timed to hit scheduling.
    async fn inject_faults(&mut self, until: Instant) {
        let mut fortune = FaultMix::new(&mut self.random);
        self.degrade_network();
        if self.machines.values().any(|machine| machine.level < self.level) && self.random.below(2) == 0 {
            self.upgrade_the_next_leader().await;
        }
        // A scenario has few segment rolls, so this fault must be armed early.
        if self.random.below(3) == 0 {
            self.crash_during_write_burst();
        }
        while Instant::now() < until {
            let next = (Instant::now() + self.random.millis(50, 2500)).min(until);
            self.pass_time(next).await;
            if self.random.below(2) == 0 {
                self.pass_time_until_pods_wait(until).await;
            }
            fortune.inject_one(self);
        }
    }

    /// Advances time until the leader has unscheduled pods, whose bindings are then in flight.
    async fn pass_time_until_pods_wait(&mut self, until: Instant) {
        let until = until.min(Instant::now() + FAULT_TIMING_WAIT_MAX);
        while Instant::now() < until {
            let leader = self.leader().and_then(|id| self.node(id));
            if leader.is_some_and(|leader| leader.local_state().has_unbound_pods()) {
                return;
            }
            self.pass_time(Instant::now() + Duration::from_millis(2)).await;
        }
    }

    /// Advances time, handling process exits, machine commands and restarts.
    pub(super) async fn pass_time(&mut self, until: Instant) {
        loop {
            let start = self.starts.values().min().copied().unwrap_or(until).min(until);
            tokio::select! {
                biased;
                ended = self.ended.recv() => {
                    if let Some((id, life, why)) = ended {
                        self.handle_process_exit(id, life, &why);
                    }
                }
                order = self.orders.recv() => {
                    if let Some(order) = order {
                        self.execute(order);
                    }
                }
                () = tokio::time::sleep_until(start) => {
                    self.restart_due_hosts();
                    if Instant::now() >= until {
                        return;
                    }
                }
            }
        }
    }

    /// Handles a process that exited by itself, and schedules its restart.
    fn handle_process_exit(&mut self, id: MemberId, life: u64, why: &str) {
        let Some(machine) = self
            .machines
            .get(&id)
            .filter(|machine| machine.is_incarnation(life))
        else {
            return;
        };
        self.world.network.log(format_args!("{id}.{life} ends: {why}"));
        // A crash or a full disk must never be reported as corruption.
        let faulty = machine.disks().iter().any(|disk| disk.fault() != Fault::None);
        if why.contains("damaged") || !faulty {
            self.world
                .history
                .record_violation(format!("member {id} ends: {why}"));
        }
        self.crash(id, false);
    }

    pub(super) fn crash(&mut self, host: Host, silent: bool) {
        self.ends += 1;
        self.world
            .network
            .log(format_args!("{host} ends, silent: {silent}"));
        let away = match self.machines.get_mut(&host) {
            Some(machine) => {
                machine.crash(&self.world, silent);
                DOWNTIME_MS_MAX
            }
            None => {
                if let Some(node) = self.nodes.iter_mut().find(|node| node.host == host) {
                    node.kill(&self.world, silent);
                }
                AGENT_DOWNTIME_MS_MAX
            }
        };
        let back = Instant::now() + self.random.millis(0, away);
        self.starts.insert(host, back);
    }

    fn restart_due_hosts(&mut self) {
        let now = Instant::now();
        let due: Vec<Host> = self
            .starts
            .iter()
            .filter(|(_, at)| **at <= now)
            .map(|(host, _)| *host)
            .collect();
        for host in due {
            self.starts.remove(&host);
            self.world.network.log(format_args!("{host} starts"));
            match self.machines.get_mut(&host) {
                Some(machine) if !machine.is_running() => {
                    machine.level = self.level;
                    machine.start(&self.world);
                }
                Some(_) => {}
                None => {
                    if let Some(node) = self
                        .nodes
                        .iter_mut()
                        .find(|node| node.host == host && !node.is_running())
                    {
                        node.start(&self.world, &mut self.random);
                    }
                }
            }
        }
    }

    pub(super) fn into_report(self) -> ScenarioReport {
        let whole = self.world.history.snapshot();
        let mut violations = self.world.history.violations();
        violations.extend(check::violations(&whole, self.checks_capacity));
        violations.extend(workload_checks::violations(&whole));
        ScenarioReport {
            violations,
            trace: self.world.network.trace(),
            calls: whole.calls.len(),
            changes: whole.changes.len(),
            ended: self.ends,
            led: self.world.history.terms(),
            reached_goals: workload_checks::reached_goals(&whole),
        }
    }
}

async fn write(node: &Node, kind: Body) -> Result<(), String> {
    let command = Command {
        request_id: new_uuid(),
        time: Some(timestamp(host::clock::now_ms())),
        kind: Some(kind),
        ..Default::default()
    };
    let answer = node.propose(command).await.map_err(|cause| cause.to_string())?;
    match answer.reply {
        Some(Reply::Applied(_)) => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

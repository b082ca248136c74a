//! Fault injection. Each seed has its own mix: a fault that one seed omits is frequent in another.

use std::time::Duration;

use host::clock;
use identity::MemberId;
use model::Kind;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Bind, Command, Operation, Transaction};
use proto::v1::object::Object as Any;
use raft::store::sim::Fault;
use reconcile::Reconciler;
use state::State;
use state::record::timestamp;
use tokio::time::Instant;

use super::network::{CLIENTS, Host, NetworkConditions};
use super::scenario::Scenario;
use crate::simulated_host::{self, Random};

type InjectFault = fn(&mut Scenario);

const FAULTS: [InjectFault; 20] = [
    Scenario::crash_one_member,
    Scenario::crash_many_members,
    Scenario::crash_at_a_write,
    Scenario::crash_during_write_burst,
    Scenario::fail_a_write,
    Scenario::fill_a_disk,
    Scenario::slow_a_disk,
    Scenario::slow_a_member,
    Scenario::isolate,
    Scenario::isolate_from_members,
    Scenario::partition_in_two,
    Scenario::cut_one_direction,
    Scenario::jump_clock,
    Scenario::jump_clock_by_a_day,
    Scenario::transfer_leadership,
    Scenario::transfer_leadership_and_partition,
    Scenario::propose_stale_bindings,
    Scenario::crash_an_agent,
    Scenario::reboot_a_node,
    Scenario::cut_off_a_node,
];
/// The possible weights of a fault in a seed's mix.
const WEIGHTS: [u64; 4] = [0, 1, 2, 6];

const DAY_MS: i64 = 24 * 3600 * 1000;
/// The most pods that get a conflicting binding at once.
const REBOUND_MAX: usize = 3;
/// How often a pending crash is postponed. A slow disk rarely writes two frames in this time.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The weight of each fault for one seed.
pub(super) struct FaultMix {
    weights: [u64; FAULTS.len()],
}

impl FaultMix {
    pub(super) fn new(random: &mut Random) -> Self {
        Self {
            weights: FAULTS.map(|_| WEIGHTS[random.below(4) as usize]),
        }
    }

    /// Injects a random fault, or heals the network one time in five.
    pub(super) fn inject_one(&mut self, story: &mut Scenario) {
        let all: u64 = self.weights.iter().sum();
        if all == 0 || story.random.below(5) == 0 {
            return story.heal_network();
        }
        let mut which = story.random.below(all);
        for (misfortune, share) in FAULTS.iter().zip(self.weights) {
            match which.checked_sub(share) {
                Some(rest) => which = rest,
                None => return misfortune(story),
            }
        }
    }
}

impl Scenario {
    pub(super) fn log(&self, what: std::fmt::Arguments<'_>) {
        self.world.network.log(what);
    }

    fn any_member(&mut self) -> MemberId {
        let which = self.random.below(self.machines.len() as u64) as usize;
        *self.machines.keys().nth(which).expect("one of them")
    }

    /// Returns a member that considers itself the leader.
    pub(super) fn leader(&self) -> Option<MemberId> {
        let leads = |id: &&MemberId| {
            self.node(**id)
                .is_some_and(|node| node.leadership().borrow().is_me)
        };
        self.machines.keys().find(leads).copied()
    }

    /// Picks a member, with a bias towards the leader.
    fn victim(&mut self) -> MemberId {
        match self.leader() {
            Some(leader) if self.random.below(2) == 0 => leader,
            _ => self.any_member(),
        }
    }

    fn crash_one_member(&mut self) {
        let (id, silent) = (self.victim(), self.random.below(2) == 0);
        self.crash(id, silent);
    }

    /// Crashes several members at once, sometimes all.
    fn crash_many_members(&mut self) {
        let ids: Vec<MemberId> = self.machines.keys().copied().collect();
        for id in ids {
            if self.random.below(3) > 0 {
                self.crash(id, true);
            }
        }
    }

    fn crash_at_a_write(&mut self) {
        self.inject_disk_fault(|disk, more| Fault::CrashAt(disk + more));
    }

    /// Slows a log's disk, and crashes it during the next burst of operations, which is a segment roll or removal. Those operations are
    /// rare, so a crash at a random operation seldom hits them.
    pub(super) fn crash_during_write_burst(&mut self) {
        let (id, steps) = (self.any_member(), 5 + self.random.below(4));
        let slow = self.random.millis(100, 400);
        let Some(machine) = self.machines.get(&id).filter(|machine| machine.is_running()) else {
            return;
        };
        self.log(format_args!(
            "{id} has a disk that takes {slow:?}, and crashes after {steps} operations in a row"
        ));
        machine.set_latency(slow);
        let log = machine.disks()[0].clone();
        let mut at = log.operations() + steps;
        log.set_fault(Fault::CrashAt(at));
        let putting_off = async move {
            // Keep the crash `steps` operations ahead, so that only a burst reaches it. Stop when it happens or another fault replaces it.
            while log.fault() == Fault::CrashAt(at) && log.operations() <= at {
                at = log.operations() + steps;
                log.set_fault(Fault::CrashAt(at));
                tokio::time::sleep(RECHECK_INTERVAL).await;
            }
        };
        drop(self.world.network.spawn(0, putting_off));
    }

    fn fail_a_write(&mut self) {
        self.inject_disk_fault(|disk, more| Fault::FailAt(disk + more));
    }

    fn fill_a_disk(&mut self) {
        self.inject_disk_fault(|_, more| Fault::Capacity((64 << 10) * (1 + more % 8)));
    }

    fn inject_disk_fault(&mut self, fault: impl Fn(u64, u64) -> Fault) {
        let id = self.victim();
        let (which, more) = (self.random.below(3), self.random.below(60));
        let Some(machine) = self.machines.get(&id).filter(|machine| machine.is_running()) else {
            return;
        };
        let disk = machine.disks()[usize::from(which == 0)];
        let fault = fault(disk.operations(), more);
        self.log(format_args!("a disk of {id}: {fault:?}"));
        disk.set_fault(fault);
    }

    fn slow_a_disk(&mut self) {
        let (id, max) = (self.victim(), self.random.millis(1, 400));
        self.log(format_args!("{id} has a disk that takes {max:?}"));
        if let Some(machine) = self.machines.get(&id) {
            machine.set_latency(max);
        }
    }

    /// Slows a member's blocking work.
    fn slow_a_member(&mut self) {
        let (id, max) = (self.victim(), self.random.millis(1, 2000));
        self.log(format_args!("{id} takes {max:?} to decide"));
        simulated_host::set_blocking_delay(id, max);
    }

    fn all_hosts(&self) -> Vec<Host> {
        let agents = self.nodes.iter().map(|node| node.host);
        let clients = CLIENTS + 1..=CLIENTS + self.clients;
        self.machines
            .keys()
            .copied()
            .chain(agents)
            .chain(clients)
            .collect()
    }

    /// Cuts the links between `host` and `others`: inbound, outbound or both.
    pub(super) fn cut(&mut self, host: Host, others: Vec<Host>) {
        let (inward, outward) = [(true, true), (true, false), (false, true)][self.random.below(3) as usize];
        self.log(format_args!(
            "{host} is cut off from {others:?}, inward {inward}, outward {outward}"
        ));
        let others = others.into_iter().filter(|other| *other != host);
        let ways = others.flat_map(|other| {
            let into = inward.then_some((other, host));
            let out = outward.then_some((host, other));
            into.into_iter().chain(out)
        });
        self.world.network.cut(ways);
    }

    fn isolate(&mut self) {
        let (id, everyone) = (self.victim(), self.all_hosts());
        self.cut(id, everyone);
    }

    /// Isolates a member from the other members. Agents and clients still reach it.
    fn isolate_from_members(&mut self) {
        let (id, members) = (self.victim(), self.machines.keys().copied().collect());
        self.cut(id, members);
    }

    /// Partitions all hosts into two random groups.
    fn partition_in_two(&mut self) {
        let everyone = self.all_hosts();
        let side: Vec<bool> = everyone.iter().map(|_| self.random.below(2) == 0).collect();
        let mut ways = Vec::new();
        for (from, one) in everyone.iter().zip(&side) {
            for (to, other) in everyone.iter().zip(&side) {
                if one != other {
                    ways.push((*from, *to));
                }
            }
        }
        self.log(format_args!("split: {side:?}"));
        self.world.network.cut(ways);
    }

    fn cut_one_direction(&mut self) {
        let (from, to) = (self.any_member(), self.any_member());
        self.log(format_args!("cut from {from} to {to}"));
        self.world.network.cut([(from, to)]);
    }

    fn heal_network(&mut self) {
        self.log(format_args!("every way is open"));
        self.world.network.heal();
        self.degrade_network();
    }

    pub(super) fn degrade_network(&mut self) {
        let slow = [3, 10, 40][self.random.below(3) as usize];
        let weather = NetworkConditions {
            delay_ms: (1, slow),
            late: [0, 5, 30][self.random.below(3) as usize],
            broken: [0, 1, 8][self.random.below(3) as usize],
            repeated: 50,
        };
        self.log(format_args!("{weather:?}"));
        self.world.network.set_conditions(weather);
    }

    fn jump_clock(&mut self) {
        let (id, by) = (self.victim(), self.random.below(20_000) as i64 - 8000);
        self.log(format_args!("the clock of {id} jumps by {by} ms"));
        self.has_wrong_clocks = true;
        simulated_host::jump_clock(id, by);
    }

    /// Steps a member's clock by a day, and corrects it later.
    fn jump_clock_by_a_day(&mut self) {
        let (id, by) = (self.victim(), [DAY_MS, -DAY_MS][self.random.below(2) as usize]);
        let lasts = self.random.millis(500, 10_000);
        self.log(format_args!(
            "the clock of {id} is wrong by {by} ms for {lasts:?}"
        ));
        self.has_wrong_clocks = true;
        simulated_host::jump_clock(id, by);
        let correcting = async move {
            tokio::time::sleep(lasts).await;
            simulated_host::jump_clock(id, -by);
        };
        drop(self.world.network.spawn(0, correcting));
    }

    /// Upgrades one member and makes it the leader of members with the old version.
    pub(super) async fn upgrade_the_next_leader(&mut self) {
        let id = self.any_member();
        self.crash(id, false);
        self.starts.insert(id, Instant::now());
        let back = Instant::now() + self.random.millis(500, 2000);
        self.pass_time(back).await;
        self.transfer_leadership_to(id);
    }

    fn transfer_leadership(&mut self) {
        let to = self.any_member();
        self.transfer_leadership_to(to);
    }

    pub(super) fn transfer_leadership_to(&self, to: MemberId) {
        let Some(leader) = self.leader() else { return };
        let Some(node) = self.node(leader) else { return };
        self.log(format_args!("{leader} hands over to {to}"));
        let work = async move { node.transfer_leadership(to).await };
        drop(self.world.network.spawn(leader, work));
    }

    /// The leader transfers leadership and is then partitioned for a while, so that its last decisions arrive late.
    fn transfer_leadership_and_partition(&mut self) {
        let Some(leader) = self.leader() else { return };
        self.transfer_leadership();
        let (after, lasts) = (self.random.millis(0, 60), self.random.millis(300, 9000));
        let deaf_only = self.random.below(2) == 0;
        let others = self.machines.keys().copied().filter(|id| *id != leader);
        let ways: Vec<(Host, Host)> = others
            .flat_map(|other| {
                let out = (!deaf_only).then_some((leader, other));
                out.into_iter().chain([(other, leader)])
            })
            .collect();
        let network = self.world.network.clone();
        let losing = async move {
            tokio::time::sleep(after).await;
            network.log(format_args!("cut for {lasts:?}: {ways:?}"));
            network.cut(ways.iter().copied());
            tokio::time::sleep(lasts).await;
            network.log(format_args!("open again: {ways:?}"));
            network.open(&ways);
        };
        drop(self.world.network.spawn(0, losing));
    }

    /// Computes bindings for the pending pods now and proposes them late, after a leader has already scheduled those pods.
    fn propose_stale_bindings(&mut self) {
        let (Some(leader), by) = (self.leader(), self.any_member()) else {
            return;
        };
        let (Some(node), Some(speaker)) = (self.node(leader), self.node(by)) else {
            return;
        };
        let (then, late) = (node.local_state(), self.random.millis(50, 4000));
        let network = self.world.network.clone();
        let speaking = async move {
            let batches = Reconciler::from_state(&then).schedule(&then, clock::now_ms());
            let commands: Vec<Command> = batches.into_iter().map(|batch| batch.command).collect();
            tokio::time::sleep(late).await;
            // Scheduling is deterministic, so late bindings usually agree. Add conflicting ones, as from a former leader that knew other
            // nodes.
            let elsewhere = conflicting_bindings(&speaker.local_state());
            let (waiting, bound) = (commands.len(), elsewhere.len());
            network.log(format_args!(
                "late by {late:?}: {waiting} placements, {bound} of what is bound"
            ));
            for command in commands.into_iter().chain(elsewhere) {
                if let Err(cause) = speaker.propose(command).await {
                    network.log(format_args!("a late placement is not confirmed: {cause}"));
                }
            }
        };
        drop(self.world.network.spawn(by, speaking));
    }

    fn crash_an_agent(&mut self) {
        let which = self.random.below(self.nodes.len() as u64) as usize;
        let (host, silent) = (self.nodes[which].host, self.random.below(2) == 0);
        self.crash(host, silent);
    }

    /// Reboots a node. Nothing runs on it until its agent restarts.
    fn reboot_a_node(&mut self) {
        let which = self.random.below(self.nodes.len() as u64) as usize;
        self.nodes[which].reboot(&self.world);
        self.crash(self.nodes[which].host, true);
    }

    /// Partitions a node from all members. Its pods keep running.
    fn cut_off_a_node(&mut self) {
        let which = self.random.below(self.nodes.len() as u64) as usize;
        let (host, members) = (self.nodes[which].host, self.machines.keys().copied().collect());
        self.cut(host, members);
    }
}

/// Returns commands that bind some already bound pods to other nodes.
fn conflicting_bindings(state: &State) -> Vec<Command> {
    let pods = state.list(Kind::Pod, None, None).filter_map(|object| {
        let key = model::object::key(&object);
        let Some(Any::Pod(pod)) = object.object else {
            return None;
        };
        let (meta, bound) = (pod.metadata?, pod.spec?.node_name);
        let mut others = state
            .nodes()
            .filter_map(|node| Some(&node.metadata.as_ref()?.name));
        let other = others.find(|name| **name != bound)?.clone();
        (!bound.is_empty()).then_some(Bind {
            pod: Some(key),
            uid: meta.uid,
            node: other,
        })
    });
    let commands = pods.take(REBOUND_MAX).map(|bind| Command {
        time: Some(timestamp(clock::now_ms())),
        kind: Some(Body::Transaction(Transaction {
            operations: vec![Operation {
                operation: Some(Op::Bind(bind)),
            }],
            ..Transaction::default()
        })),
        ..Command::default()
    });
    commands.collect()
}

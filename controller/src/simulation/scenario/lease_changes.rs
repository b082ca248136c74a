//! Changes of the node lease, with current agents and with agents that keep the lease of their Welcome.
//!
//! `fence` checks that the at-most-once pod never runs twice, and `history` that no node is marked lost while it holds a lease.

use std::time::Duration;

use proto::Feature;
use rpc::v1::SetNodeLeaseRequest;
use state::State;
use tokio::time::Instant;
use tonic::Status;

use super::{MEMBERSHIP_CLIENT, NODES, Scenario};
use crate::simulation::check_seeds;
use crate::simulation::client::Client;
use crate::simulation::deployments::AT_MOST_ONCE_DEPLOYMENT;

/// Each scenario runs once for this many seeds of the general one.
const GENERAL_SEEDS_PER_RUN: u64 = 4;
/// The longest and the shortest lease differ by far more than the margins of fencing.
const LEASES_MS: [u32; 5] = [3000, 3000, 7000, 36_000, 36_000];
/// The longest pauses between two events: within one renewal, within one heartbeat interval, and beyond the longest lease.
const PAUSES_MS: [u64; 4] = [10, 1000, 12_000, 50_000];
const STEP: Duration = Duration::from_millis(50);
const GOAL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy)]
enum Event {
    ChangeLease,
    ChangeLeader,
    LoseNode,
}

impl Scenario {
    pub(super) async fn try_set_lease(&mut self, lease_ms: u32) -> Result<(), Status> {
        self.log(format_args!("setting the lease to {lease_ms} ms"));
        let mut client = Client::new(&self.world, MEMBERSHIP_CLIENT, &mut self.random);
        let member = client.any_member();
        let mut api = client.api(member);
        let call = api.set_node_lease(SetNodeLeaseRequest { lease_ms });
        client.with_timeout(call).await.map(drop)
    }

    pub(super) async fn set_lease(&mut self, lease_ms: u32) -> Result<(), String> {
        let end = Instant::now() + GOAL_TIMEOUT;
        while let Err(status) = self.try_set_lease(lease_ms).await {
            if Instant::now() > end {
                return Err(format!("cannot set the lease: {status}"));
            }
            self.pass_time(Instant::now() + STEP).await;
        }
        Ok(())
    }

    pub(super) fn choose<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.random.below(values.len() as u64) as usize]
    }

    async fn set_any_lease(&mut self) -> Result<(), String> {
        let lease_ms = self.choose(&LEASES_MS);
        self.set_lease(lease_ms).await
    }

    fn end_of_any_pause(&mut self) -> Instant {
        let longest = self.choose(&PAUSES_MS);
        Instant::now() + self.random.millis(0, longest)
    }

    async fn wait_for<T>(
        &mut self,
        goal: &str,
        find: impl Fn(&Self, &State) -> Option<T>,
    ) -> Result<T, String> {
        let end = Instant::now() + GOAL_TIMEOUT;
        while Instant::now() < end {
            let leader = self.leader().and_then(|id| self.node(id));
            if let Some(found) = leader.and_then(|leader| find(self, &leader.local_state())) {
                return Ok(found);
            }
            self.pass_time(Instant::now() + STEP).await;
        }
        Err(format!("timed out waiting for {goal}"))
    }

    /// Returns the index of a node that runs the at-most-once pod, other than `except`.
    async fn wait_for_pod(&mut self, except: Option<usize>) -> Result<usize, String> {
        let find = |scenario: &Self, _: &State| {
            let mut others = (0..scenario.nodes.len()).filter(|index| Some(*index) != except);
            others.find(|index| {
                scenario
                    .world
                    .monitors
                    .is_any_running(&scenario.nodes[*index].name)
            })
        };
        self.wait_for("the at-most-once pod", find).await
    }

    fn is_healthy(&self, state: &State) -> bool {
        self.world.history.nodes_with_lease().len() == self.nodes.len()
            && self.nodes.iter().all(|node| state.is_node_alive(&node.name))
    }

    async fn bootstrap_with_mixed_agents(&mut self) -> Result<(), String> {
        self.level = state::SCHEMA_LEVEL;
        let first_old = self.random.below(2) as usize;
        for index in (first_old..NODES as usize).step_by(2) {
            self.nodes[index].level = Feature::LeaseChanges.level() - 1;
        }
        self.bootstrap(3).await?;
        self.converge().await?;
        let mut client = Client::new(&self.world, MEMBERSHIP_CLIENT, &mut self.random);
        assert!(client.deploy(AT_MOST_ONCE_DEPLOYMENT, 1).await);
        self.wait_for_pod(None).await?;
        self.wait_for("all leases", |it, state| it.is_healthy(state).then_some(()))
            .await
    }

    async fn change_lease_without_faults(&mut self) -> Result<(), String> {
        self.bootstrap_with_mixed_agents().await?;
        for _ in 0..8 {
            self.set_any_lease().await?;
            let end = self.end_of_any_pause();
            self.stay_healthy_until("the next change", |_| Instant::now() >= end)
                .await?;
        }
        self.set_lease(LEASES_MS[0]).await?;
        let is_forgotten = |state: &State| state.longest_lease_ms() == LEASES_MS[0];
        self.stay_healthy_until("the previous lease to be forgotten", is_forgotten)
            .await
    }

    async fn stay_healthy_until(
        &mut self,
        goal: &str,
        is_reached: impl Fn(&State) -> bool,
    ) -> Result<(), String> {
        let check = |scenario: &Self, state: &State| {
            assert!(scenario.is_healthy(state), "a healthy node has no lease");
            is_reached(state).then_some(())
        };
        self.wait_for(goal, check).await
    }

    fn restart_agents(&mut self) {
        for node in &mut self.nodes {
            node.kill(&self.world, false);
            node.start(&self.world, &mut self.random);
        }
    }

    /// Loses the node of the at-most-once pod, in a random order with changes of the lease and of the leader.
    async fn lose_node_during_changes(&mut self) -> Result<(), String> {
        self.set_any_lease().await?;
        // An older agent gets a longer lease only in a new session.
        self.restart_agents();
        let mut events = vec![
            Event::ChangeLease,
            Event::ChangeLease,
            Event::ChangeLeader,
            Event::LoseNode,
        ];
        let mut lost = None;
        while !events.is_empty() {
            let end = self.end_of_any_pause();
            self.pass_time(end).await;
            match events.swap_remove(self.random.below(events.len() as u64) as usize) {
                Event::ChangeLease => self.set_any_lease().await?,
                Event::ChangeLeader => {
                    let leader = self.wait_for("a leader", |it, _| it.leader()).await?;
                    self.crash(leader, false);
                }
                Event::LoseNode => {
                    let index = self.wait_for_pod(None).await?;
                    lost = Some(index);
                    match self.random.below(2) {
                        0 => self.nodes[index].kill(&self.world, true),
                        _ => {
                            let host = self.nodes[index].host;
                            let links = self.machines.keys().flat_map(|id| [(host, *id), (*id, host)]);
                            self.world.network.cut(links);
                        }
                    }
                }
            }
        }
        self.wait_for_pod(lost).await?;
        self.starts
            .extend(lost.map(|index| (self.nodes[index].host, Instant::now())));
        self.converge().await.map(drop)
    }
}

#[test]
fn healthy_nodes_keep_their_leases_across_changes() {
    check_seeds(GENERAL_SEEDS_PER_RUN, Scenario::change_lease_without_faults);
}

#[test]
fn at_most_once_pod_never_runs_twice_across_lease_changes() {
    check_seeds(GENERAL_SEEDS_PER_RUN, async |scenario| {
        scenario.bootstrap_with_mixed_agents().await?;
        for _ in 0..3 {
            scenario.lose_node_during_changes().await?;
        }
        Ok(())
    });
}

#[test]
fn older_agents_keep_their_short_leases_across_a_failover() {
    check_seeds(GENERAL_SEEDS_PER_RUN, async |scenario| {
        scenario.bootstrap_with_mixed_agents().await?;
        let leader = scenario.leader().ok_or("there is no leader")?;
        scenario.world.endpoints.forget(leader); // all agents connect to followers
        scenario.restart_agents();
        // The agents' second heartbeats are forwarded just after the leader has failed.
        let lease = Duration::from_millis(state::LEASE_MS.into());
        let failure = Instant::now() + lease / proto::HEARTBEATS_PER_LEASE - STEP;
        scenario.pass_time(Instant::now() + 10 * STEP).await;
        scenario.set_lease(*state::LEASE_RANGE_MS.end()).await?;
        scenario.pass_time(failure).await;
        scenario.crash(leader, true);
        scenario.starts.remove(&leader);
        let is_over = |_: &State| Instant::now() > failure + 2 * lease;
        scenario.stay_healthy_until("the failover", is_over).await
    });
}

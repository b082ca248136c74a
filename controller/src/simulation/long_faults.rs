//! A single targeted fault that outlasts a lease, injected after the cluster has converged.
//!
//! The random faults follow each other too quickly for these cases: each new leader waits a full lease before it marks a node lost, and
//! partitions heal before a leader abandons a membership change. There is almost no load in this phase, so it is cheap to simulate.

use std::sync::Arc;
use std::time::Duration;

use identity::MemberId;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::client::Client;
use super::membership::MembershipOperator;
use super::network::CLIENTS;
use super::scenario::{MEMBERSHIP_CLIENT, Scenario};
use crate::simulated_host;

/// The fault's duration: from just over a lease to beyond the replacement of an at-most-once pod.
const LASTS_MS: (u64, u64) = (7000, 15_000);
/// The longest wait for a membership change to appear.
const CHANGE_MAX: Duration = Duration::from_secs(3);

impl Scenario {
    /// Returns after the fault's duration, with the clients that may still be running.
    pub(super) async fn inject_long_fault(
        &mut self,
        membership: Arc<Mutex<MembershipOperator>>,
    ) -> Vec<JoinHandle<()>> {
        for id in self.machines.keys() {
            simulated_host::set_blocking_delay(*id, self.world.busy);
        }
        let lasts = self.random.millis(LASTS_MS.0, LASTS_MS.1);
        // With fewer than three members, the others cannot elect a leader.
        let leader = self.leader().filter(|_| self.machines.len() >= 3);
        let client = match (leader, self.random.below(4)) {
            (Some(leader), 0) => {
                self.isolate_leader(leader);
                None
            }
            (Some(leader), 1) => Some(
                self.isolate_leader_during_membership_change(leader, membership)
                    .await,
            ),
            _ => self.lose_a_node(lasts),
        };
        self.pass_time(Instant::now() + lasts).await;
        client.into_iter().collect()
    }

    /// Partitions the leader from the other members. Agents and clients still reach it.
    fn isolate_leader(&mut self, leader: MemberId) {
        self.log(format_args!("{leader} is left alone"));
        let others = self.machines.keys().copied().filter(|id| *id != leader);
        let ways = others.flat_map(|other| [(leader, other), (other, leader)]);
        self.world.network.cut(ways);
    }

    /// Isolates the leader just after it appends a membership change, or the final step of joint consensus, and before it replicates that
    /// entry.
    async fn isolate_leader_during_membership_change(
        &mut self,
        leader: MemberId,
        membership: Arc<Mutex<MembershipOperator>>,
    ) -> JoinHandle<()> {
        let changing = async move { membership.lock().await.change_one_via(leader).await };
        let changing = self.world.network.spawn(MEMBERSHIP_CLIENT, changing);
        let (before, until) = (self.machines.len(), Instant::now() + CHANGE_MAX);
        let (at_the_last_step, mut is_half_done) = (self.random.below(3) > 0, false);
        while let Some(node) = self.node(leader).filter(|_| Instant::now() < until) {
            is_half_done |= !node.is_membership_settled();
            let is_time = match at_the_last_step {
                true => is_half_done && node.is_membership_settled(),
                false => node.members().len() != before,
            };
            if is_time {
                break;
            }
            self.pass_time(Instant::now() + Duration::from_millis(1)).await;
        }
        self.isolate_leader(leader);
        changing
    }

    /// Partitions or crashes a node, preferably the one with the at-most-once pod. Sometimes a client deletes that pod meanwhile.
    fn lose_a_node(&mut self, lasts: Duration) -> Option<JoinHandle<()>> {
        let monitors = &self.world.monitors;
        let fenced = self.nodes.iter().find(|node| monitors.is_any_running(&node.name));
        let host = fenced.or(self.nodes.first())?.host;
        match self.random.below(2) {
            0 => self.cut(host, self.machines.keys().copied().collect()),
            _ => {
                self.crash(host, true);
                self.starts.insert(host, Instant::now() + lasts);
            }
        }
        (self.random.below(2) == 0).then(|| {
            self.clients += 1;
            let at = CLIENTS + self.clients;
            let client = Client::new(&self.world, at, &mut self.random);
            self.world.network.spawn(at, client.delete_at_most_once_pod())
        })
    }
}

//! One misfortune that lasts longer than a lease, alone and where it hurts, for a cluster that has come to rest.
//!
//! In the trouble before, the next one comes too soon for these: each new leader waits a whole lease before it calls a node lost, and
//! ways are open again before a leader gives a change up. Hardly anybody writes meanwhile, so that their time costs little.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::client::Client;
use super::members::Keeper;
use super::network::CLIENTS;
use super::story::{KEEPER, Story};
use crate::raft::MemberId;
use crate::simulated;

/// From a little more than a lease until what must not run twice is replaced, and a little more.
const LASTS_MS: (u64, u64) = (7000, 15_000);
/// Longest that a change of the members is waited for.
const CHANGE_MAX: Duration = Duration::from_secs(3);

impl Story {
    /// Returns when it is over, with the clients that may still be at work.
    pub(super) async fn ordeal(&mut self, keeper: Arc<Mutex<Keeper>>) -> Vec<JoinHandle<()>> {
        for id in self.machines.keys() {
            simulated::set_busy(*id, self.world.busy);
        }
        let lasts = self.random.millis(LASTS_MS.0, LASTS_MS.1);
        // Of fewer than three the others can't choose another one.
        let leader = self.leader().filter(|_| self.machines.len() >= 3);
        let client = match (leader, self.random.below(4)) {
            (Some(leader), 0) => {
                self.leave_alone(leader);
                None
            }
            (Some(leader), 1) => Some(self.leave_alone_with_a_change(leader, keeper).await),
            _ => self.lose_a_node(lasts),
        };
        self.pass_time(Instant::now() + lasts).await;
        client.into_iter().collect()
    }

    /// The other members go on without it, while agents and clients reach it as before.
    fn leave_alone(&mut self, leader: MemberId) {
        self.note(format_args!("{leader} is left alone"));
        let others = self.machines.keys().copied().filter(|id| *id != leader);
        let ways = others.flat_map(|other| [(leader, other), (other, leader)]);
        self.world.network.cut(ways);
    }

    /// Just when its log has one member more or less, or the last step of a change of the voters, and before the others hear of that.
    async fn leave_alone_with_a_change(
        &mut self,
        leader: MemberId,
        keeper: Arc<Mutex<Keeper>>,
    ) -> JoinHandle<()> {
        let changing = async move { keeper.lock().await.change_at(leader).await };
        let changing = self.world.network.spawn(KEEPER, changing);
        let (before, until) = (self.machines.len(), Instant::now() + CHANGE_MAX);
        let (at_the_last_step, mut is_half_done) = (self.random.below(3) > 0, false);
        while let Some(node) = self.node(leader).filter(|_| Instant::now() < until) {
            is_half_done |= !node.settled();
            let is_time = match at_the_last_step {
                true => is_half_done && node.settled(),
                false => node.members().len() != before,
            };
            if is_time {
                break;
            }
            self.pass_time(Instant::now() + Duration::from_millis(1)).await;
        }
        self.leave_alone(leader);
        changing
    }

    /// The one that runs what must not run twice, if any does. Now and then somebody deletes that meanwhile.
    fn lose_a_node(&mut self, lasts: Duration) -> Option<JoinHandle<()>> {
        let monitors = &self.world.monitors;
        let fenced = self.nodes.iter().find(|node| monitors.any_runs(&node.name));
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
            self.world
                .network
                .spawn(at, client.delete_what_must_not_run_twice())
        })
    }
}

//! Tracks the highest revision that all nodes have applied.
//!
//! Each agent reports the revision in effect on its node. The member that holds its session reports the minimum over its nodes to the
//! leader, and the leader sends every member the minimum over all nodes with a lease. None of this is stored in the log. Consumers such as
//! pod termination and rollouts proceed without it after a few seconds.
//!
//! A node that has a lease but no session blocks the barrier. Its agent may be restarting while the kernel still has the old configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use identity::MemberId;
use proto::Feature;
use raft::Node;
use rpc::v1::relay_client::RelayClient;
use rpc::v1::{NodesReached, Settled};
use state::node_view::Items;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::leases::Leases;
use crate::session::Sessions;

/// Node reports within this interval are sent to the leader in one batch.
const BATCH_INTERVAL: Duration = Duration::from_millis(5);
/// The delay before reconnecting to the leader, and between checks for expired leases of blocking nodes.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A member's barrier. Clones share state.
#[derive(Clone, Default)]
pub struct Barrier {
    inner: Arc<Inner>,
}

struct Inner {
    /// The reports that this member has received as the leader.
    members: Mutex<Members>,
    /// The highest revision known to be applied on all nodes.
    settled: watch::Sender<u64>,
}

impl Default for Inner {
    fn default() -> Self {
        Self {
            members: Mutex::default(),
            settled: watch::Sender::new(0),
        }
    }
}

#[derive(Debug, Default)]
struct Members {
    /// The number assigned to the most recently connected member.
    number: u64,
    reports: BTreeMap<u64, MemberReport>,
}

/// The latest report of a member.
#[derive(Debug, Default)]
struct MemberReport {
    revision: u64,
    nodes: BTreeSet<String>,
}

impl Members {
    /// Returns the lowest revision among the nodes that members report on.
    fn min_revision(&self) -> Option<u64> {
        let all = || self.reports.values();
        let with_nodes = all().filter(|member_report| !member_report.nodes.is_empty());
        let least = with_nodes.map(|member_report| member_report.revision).min();
        least.or_else(|| all().map(|member_report| member_report.revision).max())
    }

    fn covers_node(&self, node: &str) -> bool {
        self.reports
            .values()
            .any(|member_report| member_report.nodes.contains(node))
    }
}

/// Registers a reporting member until it is dropped.
struct Registration {
    barrier: Barrier,
    number: u64,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.barrier.members().reports.remove(&self.number);
    }
}

impl Barrier {
    fn members(&self) -> MutexGuard<'_, Members> {
        self.inner.members.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Subscribes to the revision that all nodes have applied.
    pub fn settled(&self) -> watch::Receiver<u64> {
        self.inner.settled.subscribe()
    }

    fn settle(&self, revision: u64) {
        self.inner.settled.send_if_modified(|settled| {
            let has_advanced = revision > *settled;
            *settled = revision.max(*settled);
            has_advanced
        });
    }

    /// On the leader, advances the barrier if all nodes have applied a higher revision.
    fn try_advance(&self, leases: &Leases) {
        let members = self.members();
        let reached = members.min_revision().unwrap_or_default();
        if reached > *self.inner.settled.borrow() && leases.all_live_nodes(|node| members.covers_node(node)) {
            self.settle(reached);
        }
    }

    /// On the leader, processes a member's reports until the stream ends.
    pub(crate) async fn receive_reports(
        &self,
        leases: &Leases,
        mut reports: impl Stream<Item = Result<NodesReached, Status>> + Unpin,
    ) {
        let place = {
            let mut members = self.members();
            members.number += 1;
            Registration {
                barrier: self.clone(),
                number: members.number,
            }
        };
        let mut revision = 0;
        loop {
            // A blocking node's lease can expire without any report, so poll.
            let held_up = revision > *self.inner.settled.borrow();
            let report = tokio::select! {
                biased;
                report = reports.next() => report,
                () = tokio::time::sleep(RETRY_INTERVAL), if held_up => {
                    self.try_advance(leases);
                    continue;
                }
            };
            let Some(Ok(report)) = report else { return };
            let mut members = self.members();
            let member_report = members.reports.entry(place.number).or_default();
            revision = report.revision;
            member_report.revision = revision;
            if report.nodes_changed {
                member_report.nodes = report.nodes.into_iter().collect();
            }
            drop(members);
            self.try_advance(leases);
        }
    }

    /// Streams the settled revision to a member until it disconnects.
    pub(crate) async fn stream_settled(&self, answers: &mpsc::Sender<Result<Settled, Status>>) {
        let mut settled = self.settled();
        settled.mark_changed();
        while settled.changed().await.is_ok() {
            let revision = *settled.borrow_and_update();
            if answers.send(Ok(Settled { revision })).await.is_err() {
                return;
            }
        }
    }

    /// Reports this member's nodes to the current leader until the future is dropped.
    pub(crate) async fn run(
        self,
        node: Node,
        leases: Leases,
        sessions: Sessions,
        items: watch::Receiver<Items>,
    ) {
        let mut leadership = node.leadership();
        loop {
            let leader = leadership.borrow_and_update().leader;
            let speaking = async {
                if let Some(leader) = leader.filter(|_| node.local_state().supports(Feature::Barrier)) {
                    self.report_to_leader(&node, leader, &leases, &sessions, &items)
                        .await;
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            };
            tokio::select! {
                biased;
                moved = leadership.wait_for(|now| now.leader != leader) => if moved.is_err() { return },
                () = speaking => {}
            }
        }
    }

    async fn report_to_leader(
        &self,
        node: &Node,
        leader: MemberId,
        leases: &Leases,
        sessions: &Sessions,
        items: &watch::Receiver<Items>,
    ) {
        let (sender, receiver) = mpsc::channel(1);
        let reporting = report(sessions, items, sender);
        if leader == node.id() {
            tokio::select! {
                biased;
                () = self.receive_reports(leases, ReceiverStream::new(receiver).map(Ok)) => {}
                () = reporting => {}
            }
            return;
        }
        let Some(Ok(channel)) = node.peer_channel(leader) else {
            return;
        };
        let listening = async {
            let answers = RelayClient::new(channel)
                .barrier(ReceiverStream::new(receiver))
                .await;
            self.receive_settled(answers?.into_inner()).await
        };
        tokio::select! {
            biased;
            ended = listening => {
                if let Err(status) = ended {
                    tracing::debug!(leader, %status, "failed to report node revisions to the leader");
                }
            }
            () = reporting => {}
        }
    }

    async fn receive_settled(&self, mut answers: Streaming<Settled>) -> Result<(), Status> {
        while let Some(Settled { revision }) = answers.message().await? {
            self.settle(revision);
        }
        Ok(())
    }
}

/// Sends the revision that this member's nodes have applied whenever it changes, until the receiver is dropped.
async fn report(sessions: &Sessions, items: &watch::Receiver<Items>, sender: mpsc::Sender<NodesReached>) {
    let (mut last, mut known) = (None, None);
    loop {
        // Read the items first, so that a session that has not acknowledged them yet counts as behind.
        let (revision, changed) = {
            let items = items.borrow();
            (items.revision(), items.last_change())
        };
        let (version, nodes) = sessions.nodes(known);
        let behind = sessions
            .min_applied_revision()
            .filter(|reached| *reached < changed);
        let report = NodesReached {
            revision: behind.unwrap_or(revision),
            nodes_changed: nodes.is_some(),
            nodes: nodes.unwrap_or_default(),
        };
        if report.nodes_changed || last != Some(report.revision) {
            (last, known) = (Some(report.revision), Some(version));
            if sender.send(report).await.is_err() {
                return;
            }
        }
        sessions.changed().await;
        tokio::time::sleep(BATCH_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use proto::state::v1::command::Kind as Body;
    use state::State;
    use testkit_state::{command, join, node, settings};
    use tokio::time::Instant;

    use super::*;

    const LEASE: Duration = Duration::from_millis(state::LEASE_MS as u64);

    fn report(revision: u64, nodes: &[&str]) -> NodesReached {
        NodesReached {
            revision,
            nodes_changed: true,
            nodes: nodes.iter().map(|node| (*node).to_owned()).collect(),
        }
    }

    /// A member that reports to the leader.
    struct Member {
        say: mpsc::Sender<NodesReached>,
        _hearing: tokio::task::JoinHandle<()>,
    }

    impl Member {
        fn new(barrier: &Barrier, leases: &Leases) -> Self {
            let (sender, receiver) = mpsc::channel(1);
            let (barrier, leases) = (barrier.clone(), leases.clone());
            let hearing = async move {
                barrier
                    .receive_reports(&leases, ReceiverStream::new(receiver).map(Ok))
                    .await
            };
            Self {
                say: sender,
                _hearing: tokio::spawn(hearing),
            }
        }

        /// Returns once the leader has processed the report.
        async fn send_report(&self, report: NodesReached) {
            self.say.send(report).await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn revision_settles_once_all_leased_nodes_applied_it() {
        let (barrier, leases) = (Barrier::default(), Leases::default());
        leases.start_term();
        leases.snapshot(&State::new(), 0);
        leases.renew(["n1", "n2", "n3"].map(str::to_owned).into(), LEASE);
        let settled = barrier.settled();
        let first = Member::new(&barrier, &leases);
        let second = Member::new(&barrier, &leases);
        first.send_report(report(7, &["n1", "n2"])).await;
        assert_eq!(*settled.borrow(), 0, "no member reports n3");
        second.send_report(report(5, &["n3"])).await;
        assert_eq!(*settled.borrow(), 5);
        second
            .send_report(NodesReached {
                revision: 9,
                ..NodesReached::default()
            })
            .await;
        assert_eq!(*settled.borrow(), 7);
        let idle = Member::new(&barrier, &leases);
        idle.send_report(report(2, &[])).await;
        first.send_report(report(8, &["n1", "n2"])).await;
        assert_eq!(*settled.borrow(), 8, "a member without nodes is ignored");
    }

    #[tokio::test(start_paused = true)]
    async fn node_blocks_barrier_until_its_lease_expires() {
        let (barrier, leases) = (Barrier::default(), Leases::default());
        leases.start_term();
        leases.snapshot(&State::new(), 0);
        leases.renew(["n1", "n2"].map(str::to_owned).into(), LEASE);
        let mut settled = barrier.settled();
        let (first, second) = (Member::new(&barrier, &leases), Member::new(&barrier, &leases));
        first.send_report(report(3, &["n1"])).await;
        second.send_report(report(3, &["n2"])).await;
        first.send_report(report(6, &["n1"])).await;
        assert_eq!(*settled.borrow_and_update(), 3);
        drop(second);
        let began = Instant::now();
        settled.changed().await.unwrap();
        assert_eq!(*settled.borrow(), 6);
        assert!(began.elapsed() + Duration::from_millis(10) >= LEASE);
        assert!(began.elapsed() <= LEASE + RETRY_INTERVAL);
    }

    #[tokio::test(start_paused = true)]
    async fn new_leader_waits_for_nodes_with_a_lease_from_its_predecessor() {
        let mut state = State::new();
        for body in [
            Body::Settings(settings()),
            join(node("n1", "u1")),
            join(node("n2", "u2")),
        ] {
            assert!(state.apply(&command(0, body)).is_applied());
        }
        let (barrier, leases) = (Barrier::default(), Leases::default());
        leases.start_term();
        let (mut settled, began) = (barrier.settled(), Instant::now());
        let member = Member::new(&barrier, &leases);
        member.send_report(report(3, &["n1"])).await;
        assert_eq!(*settled.borrow(), 0, "the leader does not know its nodes yet");
        leases.snapshot(&state, 0);
        settled.changed().await.unwrap();
        assert!((LEASE..=LEASE + RETRY_INTERVAL).contains(&began.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn follower_does_not_advance_barrier() {
        let (barrier, leases) = (Barrier::default(), Leases::default());
        let member = Member::new(&barrier, &leases);
        member.send_report(report(3, &["n1"])).await;
        assert_eq!(*barrier.settled().borrow(), 0);
    }
}

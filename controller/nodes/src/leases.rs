//! Node liveness. The leader holds a lease for each node, in memory only: heartbeats never enter the Raft log.
//!
//! An agent's heartbeat arrives at the member that holds its session. `Renewals` batches that member's heartbeats into one call to the
//! leader, which records them in [`Leases`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raft::Node;
use reconcile::{Lease, NodeLiveness};
use rpc::v1::relay_client::RelayClient;
use rpc::v1::{RenewLeasesRequest, RenewLeasesResponse};
use state::{LEASE_MS, State};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

/// How long a node counts as alive after its last heartbeat.
pub(crate) fn lease_duration(state: &State) -> Duration {
    Duration::from_millis(state.lease_ms().into())
}

/// The heartbeat interval: a third of the lease, so that one lost heartbeat is harmless. It is also the timeout of a renewal and of the
/// leader's quorum check, because the next heartbeat supersedes a slower one.
pub(crate) fn heartbeat_interval(state: &State) -> Duration {
    lease_duration(state) / 3
}

/// The capacity of a member's renewal queue: one per possible session. Further renewals are not granted.
const RENEWALS_MAX: usize = 16_384;
/// The most node names in one call to the leader.
const BATCH_MAX: usize = 4096;

/// A node's last heartbeat in this leader's term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastHeartbeat {
    /// No heartbeat since this instant. The node may be alive and hold a lease from the previous leader.
    NoneSince(Instant),
    /// The time of the last heartbeat.
    At(Instant),
}

impl LastHeartbeat {
    fn expiry(self, lease: Duration) -> Instant {
        match self {
            Self::NoneSince(at) | Self::At(at) => at + lease,
        }
    }
}

/// The leader's record of heartbeats. The caller supplies the time.
#[derive(Debug)]
struct LeaseTable {
    /// When this member became the leader.
    began: Instant,
    /// Whether a snapshot was taken in this term. Nodes that appear after the first snapshot have joined since.
    was_queried: bool,
    /// The lease duration of the last snapshot, which decides when nodes are lost. The default before the first snapshot.
    lease_duration: Duration,
    nodes: BTreeMap<String, LastHeartbeat>,
    /// The nodes that were not lost at the first snapshot. They may still hold a lease from the previous leader.
    inherited: BTreeSet<String>,
}

impl LeaseTable {
    fn new(began: Instant) -> Self {
        Self {
            began,
            was_queried: false,
            lease_duration: Duration::from_millis(LEASE_MS.into()),
            nodes: BTreeMap::new(),
            inherited: BTreeSet::new(),
        }
    }

    /// Records heartbeats. Returns whether any node has become live.
    fn renew(&mut self, nodes: Vec<String>, now: Instant) -> bool {
        let mut became_live = false;
        for node in nodes {
            let before = self.nodes.insert(node, LastHeartbeat::At(now));
            became_live |= !matches!(before, Some(LastHeartbeat::At(at)) if now < at + self.lease_duration);
        }
        became_live
    }

    /// Returns the leases of `nodes` and forgets all other nodes. A node without a heartbeat in this term is omitted until it has had a
    /// full lease to send one.
    fn snapshot<'a>(
        &mut self,
        lease: Duration,
        nodes: impl Iterator<Item = &'a str>,
        now: Instant,
        now_ms: i64,
    ) -> NodeLiveness {
        self.lease_duration = lease;
        let mut current = BTreeMap::new();
        let mut world = NodeLiveness::default();
        let unheard = LastHeartbeat::NoneSince(if self.was_queried { now } else { self.began });
        self.was_queried = true;
        for name in nodes {
            let last_heartbeat = *self.nodes.get(name).unwrap_or(&unheard);
            current.insert(name.to_owned(), last_heartbeat);
            let end = last_heartbeat.expiry(lease);
            let lease = match last_heartbeat {
                LastHeartbeat::At(_) if now < end => Lease::Live,
                LastHeartbeat::NoneSince(_) if now < end => continue,
                LastHeartbeat::At(_) | LastHeartbeat::NoneSince(_) => {
                    let past_ms = i64::try_from((now - end).as_millis()).unwrap_or(i64::MAX);
                    Lease::Lost {
                        since: now_ms.saturating_sub(past_ms),
                        past_ms,
                    }
                }
            };
            world.leases.insert(name.to_owned(), lease);
        }
        self.nodes = current;
        world
    }

    /// Returns when the next lease expires.
    fn next_expiry(&self, now: Instant) -> Option<Instant> {
        let ends = self
            .nodes
            .values()
            .map(|last_heartbeat| last_heartbeat.expiry(self.lease_duration));
        ends.filter(|end| *end > now).min()
    }
}

/// The leader's leases; empty on a follower. Clones share state.
#[derive(Clone, Default)]
pub struct Leases {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    /// `None` on a follower.
    leading: Mutex<Option<LeaseTable>>,
    changed: Notify,
}

impl Leases {
    fn leading(&self) -> MutexGuard<'_, Option<LeaseTable>> {
        self.inner.leading.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts an empty table when this member becomes the leader.
    pub fn start_term(&self) {
        *self.leading() = Some(LeaseTable::new(Instant::now()));
    }

    /// Discards the table when this member loses leadership.
    pub fn end_term(&self) {
        *self.leading() = None;
    }

    /// Records heartbeats of these nodes. Returns false on a follower. This does not grant the leases yet: see [`renew_as_leader`].
    pub(crate) fn renew(&self, nodes: Vec<String>) -> bool {
        let became_live = match self.leading().as_mut() {
            Some(table) => table.renew(nodes, Instant::now()),
            None => return false,
        };
        if became_live {
            self.inner.changed.notify_one();
        }
        true
    }

    /// Returns the leases of the nodes in `state`, for the reconciler. Empty on a follower.
    pub fn snapshot(&self, state: &State, now_ms: i64) -> NodeLiveness {
        let mut leading = self.leading();
        let Some(table) = leading.as_mut() else {
            return NodeLiveness::default();
        };
        let nodes = || NodeLiveness::tracked_nodes(state);
        if !table.was_queried {
            let alive = nodes().filter(|name| state.is_node_alive(name));
            table.inherited = alive.map(str::to_owned).collect();
        }
        table.snapshot(lease_duration(state), nodes(), Instant::now(), now_ms)
    }

    /// Whether the predicate is true for every node that may hold a lease from this leader or the previous one. False on a follower, and
    /// before the term's first snapshot, when those nodes are unknown.
    pub(crate) fn all_live_nodes(&self, mut holds: impl FnMut(&str) -> bool) -> bool {
        let now = Instant::now();
        let leading = self.leading();
        leading.as_ref().is_some_and(|table| {
            let mut live = table.nodes.iter().filter(|(node, last)| {
                let had_lease = matches!(last, LastHeartbeat::At(_)) || table.inherited.contains(*node);
                had_lease && now < last.expiry(table.lease_duration)
            });
            table.was_queried && live.all(|(node, _)| holds(node))
        })
    }

    /// Returns when the next lease expires, unless it is renewed.
    pub fn next_expiry(&self) -> Option<Instant> {
        self.leading().as_ref()?.next_expiry(Instant::now())
    }

    /// Resolves once a node has become live since the last call.
    pub async fn changed(&self) {
        self.inner.changed.notified().await;
    }
}

/// A heartbeat that waits to be forwarded to the leader.
pub(crate) struct Renewal {
    node: String,
    answer: oneshot::Sender<bool>,
}

/// The queue into which sessions put their heartbeats.
#[derive(Clone)]
pub(crate) struct Renewals {
    queue: mpsc::Sender<Renewal>,
}

impl Renewals {
    /// Also returns the receiver for [`forward`].
    pub(crate) fn new() -> (Self, mpsc::Receiver<Renewal>) {
        let (queue, renewals) = mpsc::channel(RENEWALS_MAX);
        (Self { queue }, renewals)
    }

    /// Queues a renewal. The receiver yields whether the leader granted it; a closed channel means that it did not.
    pub(crate) fn renew(&self, node: &str) -> oneshot::Receiver<bool> {
        let (answer, granted) = oneshot::channel();
        let renewal = Renewal {
            node: node.to_owned(),
            answer,
        };
        if self.queue.try_send(renewal).is_err() {
            tracing::warn!(
                node,
                "too many heartbeats wait for the leader; this one is not granted"
            );
        }
        granted
    }
}

/// Forwards queued renewals to the leader in batches, until all senders are dropped.
pub(crate) async fn forward(mut renewals: mpsc::Receiver<Renewal>, node: Node, leases: Leases) {
    let mut batch = Vec::new();
    while renewals.recv_many(&mut batch, BATCH_MAX).await > 0 {
        let mut names: Vec<String> = batch.iter().map(|renewal| renewal.node.clone()).collect();
        names.sort_unstable();
        names.dedup();
        let state = match renew_at_leader(&node, &leases, names).await {
            Some(renewed) => state_after_renewal(&node, renewed).await,
            None => None,
        };
        for renewal in batch.drain(..) {
            let granted = state
                .as_ref()
                .is_some_and(|state| state.is_node_alive(&renewal.node));
            if renewal.answer.send(granted).is_err() {
                tracing::trace!(node = renewal.node, "the session has ended meanwhile");
            }
        }
    }
}

/// Proof that leases were renewed by a leader that a quorum confirmed afterwards.
pub(crate) struct Renewed {
    /// The log index that covers everything committed before the renewal. `None` from a leader of an older version.
    pub(crate) read_index: Option<u64>,
}

/// Renews leases as the leader, then runs one ReadIndex round. That round proves that there is no newer leader (which would count one lease
/// from its election), and yields the commit index. Returns `None` if this member is not the leader or cannot confirm it in time. No lease
/// is granted then, and the recorded heartbeats only delay expiry.
pub(crate) async fn renew_as_leader(node: &Node, leases: &Leases, names: Vec<String>) -> Option<Renewed> {
    if !leases.renew(names) {
        return None;
    }
    let behind = node.confirm_leadership().await?;
    Some(Renewed {
        read_index: Some(behind),
    })
}

/// Returns a state with everything that was committed before the renewal.
///
/// A node that is marked lost in this state gets no lease until it is marked ready, because its at-most-once pods may be moving to another
/// node. A deleted node gets none either. The session sends this state to the agent before the grant, because the local state is never
/// older.
async fn state_after_renewal(node: &Node, renewed: Renewed) -> Option<State> {
    let known = async {
        match renewed.read_index {
            Some(index) => node.read_at_index(index).await,
            None => node.read().await,
        }
    };
    match tokio::time::timeout(heartbeat_interval(&node.local_state()), known).await {
        Ok(Ok(state)) => Some(state),
        Ok(Err(cause)) => {
            tracing::info!(%cause, "leases are not granted: failed to read the committed state");
            None
        }
        Err(_) => {
            tracing::info!("leases are not granted: reading the committed state timed out");
            None
        }
    }
}

async fn renew_at_leader(node: &Node, leases: &Leases, names: Vec<String>) -> Option<Renewed> {
    let leadership = *node.leadership().borrow();
    let in_time = heartbeat_interval(&node.local_state());
    let leader = match leadership.leader? {
        leader if leader == node.id() => {
            let renewed = tokio::time::timeout(in_time, renew_as_leader(node, leases, names)).await;
            return renewed.ok().flatten();
        }
        leader => leader,
    };
    let channel = match node.peer_channel(leader)? {
        Ok(channel) => channel,
        Err(cause) => {
            tracing::warn!(error = %cause, leader, "the leader's address can't be used");
            return None;
        }
    };
    let mut client = RelayClient::new(channel);
    let call = client.renew_leases(RenewLeasesRequest { nodes: names });
    match tokio::time::timeout(in_time, call).await {
        Ok(Ok(answer)) => {
            let RenewLeasesResponse { granted, behind } = answer.into_inner();
            granted.then_some(Renewed { read_index: behind })
        }
        Ok(Err(status)) => {
            tracing::info!(leader, %status, "the leader did not renew leases");
            None
        }
        Err(_) => {
            tracing::info!(leader, "the leader did not answer heartbeats in time");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW_MS: i64 = 1_700_000_000_000;
    const LEASE: Duration = Duration::from_secs(6);

    /// A leader's table with a manual clock.
    struct Leader {
        table: LeaseTable,
        now: Instant,
    }

    impl Leader {
        fn new() -> Self {
            let now = Instant::now();
            Self {
                table: LeaseTable::new(now),
                now,
            }
        }

        fn renew(&mut self, node: &str) -> bool {
            self.table.renew(vec![node.to_owned()], self.now)
        }

        fn snapshot(&mut self, nodes: &[&str]) -> BTreeMap<String, Lease> {
            self.table
                .snapshot(LEASE, nodes.iter().copied(), self.now, NOW_MS)
                .leases
        }

        fn advance(&mut self, millis: u64) {
            self.now += Duration::from_millis(millis);
        }
    }

    const BOTH: &[&str] = &["n1", "n2"];

    #[test]
    fn new_leader_waits_full_lease_before_marking_node_lost() {
        let mut leader = Leader::new();
        leader.advance(5999);
        leader.renew("n1");
        assert_eq!(leader.snapshot(BOTH), [("n1".to_owned(), Lease::Live)].into());
        leader.advance(1);
        let lost = Lease::Lost {
            since: NOW_MS,
            past_ms: 0,
        };
        let expected = [("n1".to_owned(), Lease::Live), ("n2".to_owned(), lost)];
        assert_eq!(leader.snapshot(BOTH), expected.into());
    }

    #[test]
    fn lease_expires_without_heartbeats_and_the_next_one_renews_it() {
        let mut leader = Leader::new();
        assert!(leader.renew("n1"));
        leader.advance(2000);
        assert!(!leader.renew("n1"), "it was live before");
        assert_eq!(leader.table.next_expiry(leader.now), Some(leader.now + LEASE));
        leader.advance(6500);
        let lost = Lease::Lost {
            since: NOW_MS - 500,
            past_ms: 500,
        };
        assert_eq!(leader.snapshot(BOTH)["n1"], lost);
        assert_eq!(leader.snapshot(&["n1"]).len(), 1);
        assert_eq!(leader.table.next_expiry(leader.now), None);
        assert!(leader.renew("n1"));
        assert_eq!(leader.snapshot(BOTH)["n1"], Lease::Live);
    }

    #[test]
    fn new_node_gets_a_full_lease_for_its_first_heartbeat() {
        let mut leader = Leader::new();
        leader.renew("n1");
        assert_eq!(leader.snapshot(&["n1"]).len(), 1);
        for _ in 0..5 {
            leader.advance(2000);
            leader.renew("n1");
        }
        assert!(!leader.snapshot(BOTH).contains_key("n2"));
        leader.advance(5999);
        assert!(!leader.snapshot(BOTH).contains_key("n2"));
        leader.advance(1);
        assert!(matches!(leader.snapshot(BOTH)["n2"], Lease::Lost { .. }));
        assert!(!leader.snapshot(&["n1"]).contains_key("n2"), "it was deleted");
    }

    #[tokio::test]
    async fn follower_renews_no_lease() {
        let leases = Leases::default();
        let renew = || leases.renew(vec!["n1".to_owned()]);
        let world = || match leases.leading().as_mut() {
            Some(table) => {
                table
                    .snapshot(LEASE, ["n1"].into_iter(), Instant::now(), NOW_MS)
                    .leases
            }
            None => BTreeMap::new(),
        };
        assert!(!renew());
        leases.start_term();
        assert!(renew());
        leases.changed().await;
        assert_eq!(world()["n1"], Lease::Live);
        leases.end_term();
        assert!(!renew());
        assert_eq!(world(), BTreeMap::new());
        leases.start_term();
        assert_eq!(
            world(),
            BTreeMap::new(),
            "a new term knows nothing of the old one"
        );
    }

    proptest! {
        #[test]
        fn a_node_is_lost_exactly_when_it_was_silent_for_a_lease(beats in prop::collection::vec(0_u64..9000, 0..12)) {
            let began = Instant::now();
            let mut table = LeaseTable::new(began);
            let mut now = began;
            let mut last = None;
            for pause in beats {
                now += Duration::from_millis(pause);
                let since = last.unwrap_or(began);
                let lease = table.snapshot(LEASE, ["n1"].into_iter(), now, NOW_MS).leases.get("n1").copied();
                match lease {
                    None => prop_assert!(last.is_none() && now < began + LEASE),
                    Some(Lease::Live) => prop_assert!(last.is_some() && now < since + LEASE),
                    Some(Lease::Lost { past_ms, .. }) => {
                        let past = Duration::from_millis(u64::try_from(past_ms).unwrap());
                        prop_assert_eq!(since + LEASE + past, now);
                    }
                }
                prop_assert_eq!(table.renew(vec!["n1".to_owned()], now), lease != Some(Lease::Live));
                last = Some(now);
            }
        }
    }
}

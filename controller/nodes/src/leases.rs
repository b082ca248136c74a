//! Node liveness. The leader holds a lease for each node, in memory only: heartbeats never enter the Raft log.
//!
//! An agent's heartbeat arrives at the member that holds its session. `Renewals` batches that member's heartbeats into one call to the
//! leader, which records them in [`Leases`].

mod table;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use proto::HEARTBEATS_PER_LEASE;
use raft::Node;
use reconcile::NodeLiveness;
use rpc::v1::relay_client::RelayClient;
use rpc::v1::{RenewLeasesRequest, RenewLeasesResponse};
use state::State;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

use self::table::LeaseTable;

/// How long a node counts as alive after its last heartbeat.
pub(crate) fn lease_duration(state: &State) -> Duration {
    Duration::from_millis(state.lease_ms().into())
}

/// The heartbeat interval. It is also the timeout of a renewal and of the leader's quorum check, because the next heartbeat supersedes a
/// slower one.
pub(crate) fn heartbeat_interval(state: &State) -> Duration {
    lease_duration(state) / HEARTBEATS_PER_LEASE
}

/// The capacity of a member's renewal queue: one per possible session. Further renewals are not granted.
const RENEWALS_MAX: usize = 16_384;
/// The most node names in one call to the leader.
const BATCH_MAX: usize = 4096;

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
    pub(crate) fn renew(&self, nodes: Vec<String>, lease: Duration) -> bool {
        let became_live = match self.leading().as_mut() {
            Some(table) => table.renew(nodes, lease, Instant::now()),
            None => return false,
        };
        if became_live {
            self.inner.changed.notify_one();
        }
        true
    }

    /// Returns the leases of the nodes in `state`, for the reconciler. Empty on a follower. `state` must include all entries of earlier
    /// terms.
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
        let longest = Duration::from_millis(state.longest_lease_ms().into());
        table.snapshot(longest, nodes(), Instant::now(), now_ms)
    }

    /// Whether the predicate is true for every node that may hold a lease from this leader or the previous one. False on a follower, and
    /// before the term's first snapshot, when those nodes are unknown.
    pub(crate) fn all_live_nodes(&self, holds: impl FnMut(&str) -> bool) -> bool {
        let now = Instant::now();
        let leading = self.leading();
        leading
            .as_ref()
            .is_some_and(|table| table.was_queried && table.holders(now).all(holds))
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
    answer: oneshot::Sender<Option<Duration>>,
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

    /// Queues a renewal. The receiver yields the duration of the granted lease; `None` or a closed channel means that none was granted.
    pub(crate) fn renew(&self, node: &str) -> oneshot::Receiver<Option<Duration>> {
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
        // A failed leader does not respond, and after a change of the lease the timeout can exceed the leases that agents hold.
        let mut leadership = node.leadership();
        let leader = leadership.borrow().leader;
        let grant = tokio::select! {
            biased;
            grant = request_grant(&node, &leases, names) => grant,
            Ok(_) = leadership.wait_for(|now| now.leader.is_some() && now.leader != leader) => None,
        };
        for renewal in batch.drain(..) {
            let granted = grant.as_ref().and_then(|(state, lease)| {
                let is_alive = state.is_node_alive(&renewal.node);
                is_alive.then_some(*lease)
            });
            if renewal.answer.send(granted).is_err() {
                tracing::trace!(node = renewal.node, "the session has ended meanwhile");
            }
        }
    }
}

/// Renews leases at the leader. Returns the state after the renewal, and the duration that may be granted.
///
/// The lease may change during the renewal. A grant must exceed neither the duration that this leader has recorded, nor the committed
/// duration, on which later leaders rely.
async fn request_grant(node: &Node, leases: &Leases, names: Vec<String>) -> Option<(State, Duration)> {
    let renewed = renew_at_leader(node, leases, names).await?;
    let state = state_after_renewal(node, &renewed).await?;
    let lease_ms = state.lease_ms().min(renewed.lease_ms.unwrap_or(u32::MAX));
    Some((state, Duration::from_millis(lease_ms.into())))
}

/// Proof that leases were renewed by a leader that a quorum confirmed afterwards.
pub(crate) struct Renewed {
    /// The log index that covers everything committed before the renewal. `None` from a leader of an older version.
    pub(crate) read_index: Option<u64>,
    /// The duration that the leader has recorded. `None` from a leader of an older version, whose lease never changes.
    pub(crate) lease_ms: Option<u32>,
}

/// Renews leases as the leader, then runs one ReadIndex round. That round proves that there is no newer leader (which would count one lease
/// from its election), and yields the commit index. Returns `None` if this member is not the leader or cannot confirm it in time. No lease
/// is granted then, and the recorded heartbeats only delay expiry.
pub(crate) async fn renew_as_leader(node: &Node, leases: &Leases, names: Vec<String>) -> Option<Renewed> {
    let lease_ms = node.applied().borrow().state.lease_ms();
    if !leases.renew(names, Duration::from_millis(lease_ms.into())) {
        return None;
    }
    let behind = node.confirm_leadership().await?;
    Some(Renewed {
        read_index: Some(behind),
        lease_ms: Some(lease_ms),
    })
}

/// Returns a state with everything that was committed before the renewal.
///
/// A node that is marked lost in this state gets no lease until it is marked ready, because its at-most-once pods may be moving to another
/// node. A deleted node gets none either. The session sends this state to the agent before the grant, because the local state is never
/// older.
async fn state_after_renewal(node: &Node, renewed: &Renewed) -> Option<State> {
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
            let RenewLeasesResponse {
                granted,
                behind,
                lease_ms,
            } = answer.into_inner();
            granted.then_some(Renewed {
                read_index: behind,
                lease_ms: (lease_ms != 0).then_some(lease_ms),
            })
        }
        Ok(Err(status)) => {
            tracing::info!(leader, %status, "the leader did not renew leases");
            node.probe_leader();
            None
        }
        Err(_) => {
            tracing::info!(leader, "the leader did not answer heartbeats in time");
            node.probe_leader();
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use reconcile::Lease;

    use super::*;

    const LEASE: Duration = Duration::from_secs(6);

    #[tokio::test]
    async fn follower_renews_no_lease() {
        let leases = Leases::default();
        let renew = || leases.renew(vec!["n1".to_owned()], LEASE);
        let world = || match leases.leading().as_mut() {
            Some(table) => {
                table
                    .snapshot(LEASE, ["n1"].into_iter(), Instant::now(), 0)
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
}

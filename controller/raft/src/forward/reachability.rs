//! Replaces a leader that accepts no connections, for example after a change of its address or its firewall.
//!
//! The leader opens the connections for replication, so Raft keeps such a leader, although no follower can forward a call to it. A follower
//! therefore probes the leader after a failed call, and reports the result in its progress. The leader transfers its leadership once a
//! majority reports that it is unreachable. A minority could not elect a successor without reaching the leader.
//!
//! openraft sends no heartbeats after a transfer, and the successor cannot connect, so the former leader never receives the new term through
//! Raft. It stops reporting itself as the leader once the progress of a majority has a later term.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use identity::MemberId;
use rpc::v1::ProgressReply;
use tokio::sync::watch;

use crate::members::MemberInfo;
use crate::node::{Inner, Node};
use crate::store::Dir;

/// The consecutive failed probes after which a follower reports its leader. A busy leader may miss one.
const FAILED_PROBES_MIN: u32 = 3;
const PROBE_PAUSE: Duration = Duration::from_millis(500);

/// A member's knowledge of whether the leader is reachable.
#[derive(Debug, Default)]
pub(crate) struct LeaderReachability {
    failed_calls: watch::Sender<()>,
    /// The term whose leader is unreachable, or 0.
    unreachable_term: AtomicU64,
    /// A term that this member has led, and that a majority has left.
    superseded_term: watch::Sender<Option<u64>>,
}

impl LeaderReachability {
    /// Starts probing the leader, because a forwarded call has failed.
    pub(crate) fn record_failed_call(&self) {
        self.failed_calls.send_replace(());
    }

    pub(crate) fn superseded_term(&self) -> watch::Receiver<Option<u64>> {
        self.superseded_term.subscribe()
    }

    pub(crate) fn is_unreachable(&self, term: u64) -> bool {
        term != 0 && self.unreachable_term.load(Ordering::Relaxed) == term
    }
}

/// Starts the task that probes the leader after failed calls. It exits when the member is dropped.
pub(crate) fn spawn_prober<D: Dir>(inner: &Arc<Inner<D>>) {
    let mut failed_calls = inner.reachability.failed_calls.subscribe();
    let member = Arc::downgrade(inner);
    tokio::spawn(async move {
        while failed_calls.changed().await.is_ok() {
            probe_leader(&member).await;
        }
    });
}

/// Probes the leader until it responds or is replaced.
async fn probe_leader<D: Dir>(member: &Weak<Inner<D>>) {
    let mut first_term = None;
    for probes in 1..=u32::MAX {
        let Some(inner) = member.upgrade() else { return };
        let node = Node { inner };
        let now = *node.inner.leadership.borrow();
        let term = *first_term.get_or_insert(now.term);
        let has_failed = match now.leader {
            Some(leader) if now.term == term => node.progress_of(leader).await.is_none(),
            _ => false,
        };
        let unreachable_term = &node.inner.reachability.unreachable_term;
        if !has_failed {
            unreachable_term.store(0, Ordering::Relaxed);
            return;
        }
        if probes == FAILED_PROBES_MIN {
            tracing::warn!(
                leader = now.leader,
                "cannot connect to the leader; check its address and its firewall"
            );
            unreachable_term.store(term, Ordering::Relaxed);
        }
        drop(node); // the member holds the lock on its directory
        tokio::time::sleep(PROBE_PAUSE).await;
    }
}

/// On the leader, transfers the leadership if a majority of the voters cannot reach it, and detects a completed transfer. Returns whether
/// the voters must be queried again soon.
pub(crate) async fn resign_if_unreachable<D: Dir>(
    node: &Node<D>,
    voters: &[(MemberInfo, Option<ProgressReply>)],
) -> bool {
    let Some(term) = node.led_term() else { return false };
    let replies = voters.iter().filter_map(|(_, progress)| progress.as_ref());
    let in_later_term = replies.filter(|progress| progress.term > term).count();
    if in_later_term * 2 > voters.len() {
        node.inner.reachability.superseded_term.send_replace(Some(term));
    }
    let Some(to) = choose_successor(voters, term) else {
        return in_later_term > 0;
    };
    match node.transfer_leadership(to).await {
        Ok(()) => tracing::warn!(
            to,
            "transferred leadership, because a quorum cannot connect to this controller; check its address and its firewall"
        ),
        Err(cause) => tracing::warn!(to, error = %cause, "failed to transfer leadership"),
    }
    true
}

/// If a majority cannot reach the leader of `term`, returns its member with the longest log.
fn choose_successor(voters: &[(MemberInfo, Option<ProgressReply>)], term: u64) -> Option<MemberId> {
    let cut_off = Vec::from_iter(voters.iter().filter_map(|(voter, progress)| {
        let progress = progress.as_ref()?;
        (progress.leader_unreachable && progress.term == term).then_some((progress.last_log_index, voter.id))
    }));
    let (_, successor) = cut_off.iter().max()?;
    (cut_off.len() * 2 > voters.len()).then_some(*successor)
}

#[cfg(test)]
mod tests {
    use testkit::eventually;

    use super::*;
    use crate::tests::cluster::{Cluster, assert_applied, token_command};
    use crate::types::Member;

    #[test]
    fn only_a_majority_of_the_current_term_replaces_the_leader() {
        // Each voter reaches the leader (.), does not respond (?), or cannot reach the leader of this term (X) or an earlier one (x).
        for (reports, expected) in [
            (".XX", Some(2)),
            (".X.", None),
            (".X?", None),
            (".Xx", None),
            (".X", None),
            (".XXX?", Some(3)),
        ] {
            let voters = Vec::from_iter((0..).zip(reports.chars()).map(|(id, report)| {
                let progress = ProgressReply {
                    leader_unreachable: report != '.',
                    term: if report == 'x' { 1 } else { 2 },
                    last_log_index: id,
                    ..ProgressReply::default()
                };
                let member = Member {
                    name: String::new(),
                    address: String::new(),
                    peer_address: String::new(),
                };
                (
                    MemberInfo {
                        id,
                        member,
                        voter: true,
                    },
                    (report != '?').then_some(progress),
                )
            }));
            assert_eq!(choose_successor(&voters, 2), expected, "{reports}");
        }
    }

    #[tokio::test]
    async fn leader_that_accepts_no_connections_is_replaced() {
        let mut cluster = Cluster::ignoring_stalls(1000);
        let running = cluster.start_three().await;
        let [leader, second, third] = [0, 1, 2].map(|index| &running[index].node);
        // A bound socket that does not listen refuses connections.
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let moved = Member {
            peer_address: closed.local_addr().unwrap().to_string(),
            ..cluster.member(1)
        };
        leader.move_member(1, moved.clone()).await.unwrap();
        testkit::eventually_true("the followers to use the new address", || {
            [second, third]
                .iter()
                .all(|node| node.members().iter().any(|it| it.member == moved))
        })
        .await;

        let reads = eventually("reads on both followers", async || {
            let (one, other) = tokio::join!(second.read(), third.read());
            one.and(other).ok()
        });
        // A leader that writes queries its followers sooner.
        let writes = eventually("the end of the reads", async || {
            if let Ok(reply) = leader.propose(token_command("busy")).await {
                assert_applied(reply);
            }
            None::<()>
        });
        tokio::select! {
            _ = reads => {}
            () = writes => unreachable!(),
        }
        assert_applied(second.propose(token_command("after")).await.unwrap());
        assert!(!second.progress().leader_unreachable && !third.progress().leader_unreachable);
        testkit::eventually_true("the former leader to resign", || leader.led_term().is_none()).await;
    }
}

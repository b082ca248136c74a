//! Publishes the current leader.

use identity::MemberId;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use crate::state_machine::StateMachine;
use crate::store::Dir;
use crate::types::Types;

/// The current leader, as far as this member knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// `None` while no leader is known.
    pub leader: Option<MemberId>,
    /// The current term. Only a [`Term`](crate::Term) can propose in it.
    pub term: u64,
    /// Whether this member is the leader. A new leader first calls [`Node::read`](crate::Node::read), which applies all entries of earlier terms.
    pub is_me: bool,
}

/// Spawns a task that mirrors openraft's view of the leader into a watch channel. A term in `superseded` has no leader.
pub(super) fn watch_leadership<D: Dir>(
    raft: &Raft<Types, StateMachine<D>>,
    id: MemberId,
    mut superseded: watch::Receiver<Option<u64>>,
) -> watch::Receiver<Leadership> {
    let mut metrics = raft.server_metrics();
    let (sender, receiver) = watch::channel(Leadership::default());
    tokio::spawn(async move {
        loop {
            let now = {
                let metrics = metrics.borrow_watched();
                let term = metrics.vote.leader_id.term;
                let is_current = *superseded.borrow_and_update() != Some(term);
                let leader = metrics.current_leader.filter(|_| is_current);
                Leadership {
                    leader,
                    term,
                    is_me: leader == Some(id),
                }
            };
            if sender.send_if_modified(|before| std::mem::replace(before, now) != now) {
                match now.leader {
                    Some(leader) => {
                        tracing::info!(member = id, leader, term = now.term, "a controller leads")
                    }
                    None => tracing::info!(member = id, term = now.term, "no controller leads"),
                }
            }
            let has_stopped = tokio::select! {
                biased;
                changed = metrics.changed() => changed.is_err(),
                Ok(()) = superseded.changed() => false,
            };
            if has_stopped {
                sender.send_replace(Leadership {
                    leader: None,
                    is_me: false,
                    ..now
                });
                return;
            }
        }
    });
    receiver
}

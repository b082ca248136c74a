//! The timers for heartbeats and elections.
//!
//! openraft ticks every 13/64 of a heartbeat, which would dominate the work of an idle member. Ticks are therefore enabled only while a
//! timer can expire. A leader needs a timer only for heartbeats, which this module triggers instead. A follower needs none until the
//! leader's lease expires.
//!
//! After the lease, openraft would wait for a full election timeout, which would require short leases and frequent heartbeats. Instead, a
//! follower triggers one election soon after the lease. openraft still decides whether the election may start, and handles its failure.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use host::random_bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Raft, ServerState};
use tokio::time::Instant;

use crate::state_machine::StateMachine;
use crate::store::Dir;
use crate::types::Types;

/// The heartbeat interval in milliseconds. Each heartbeat wakes every member. Two fit in a lease, so one may be lost.
pub(crate) const HEARTBEAT_MS: u64 = 320;
/// The shortest election timeout in milliseconds. The longest is twice that, and is the leader's lease. A failed leader is detected 0.72 to
/// 0.88 s after its last message. That is below a second, and above the stalls of a busy machine: a leader steps down after a lease without
/// responses.
pub const ELECTION_MS: u64 = 350;

/// Returns the default heartbeat interval, which must be shorter than the election timeout.
pub fn heartbeat_ms(election_ms: u64) -> u64 {
    election_ms.min(ELECTION_MS) * HEARTBEAT_MS / ELECTION_MS
}

/// The time of the last accepted message from a leader; `None` once a candidate is known.
#[derive(Debug, Default)]
pub(crate) struct LeaderContact(Mutex<Option<Instant>>);

impl LeaderContact {
    fn last(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a message that openraft has accepted, so openraft's own lease started no later.
    pub(crate) fn record(&self) {
        *self.last() = Some(Instant::now());
    }

    /// Records another member's election, so that this member does not compete with it.
    pub(crate) fn clear(&self) {
        *self.last() = None;
    }
}

/// The random delay between the lease's expiry and an election. It lets the other followers' leases expire too, and makes split votes rare.
fn election_jitter(lease: Duration) -> Duration {
    let [share] = random_bytes();
    lease / 32 + lease * 7 / 32 * u32::from(share) / 256
}

/// Runs the timers until the member is dropped, when `upgrade` returns `None`. `lease` is how long openraft follows a silent leader.
pub(crate) async fn run_timers<D: Dir>(
    upgrade: impl Fn() -> Option<Raft<Types, StateMachine<D>>>,
    contact: Arc<LeaderContact>,
    heartbeat: Duration,
    lease: Duration,
) {
    let Some(mut metrics) = upgrade().map(|raft| raft.server_metrics()) else {
        return;
    };
    let mut election_delay = lease + election_jitter(lease);
    loop {
        let (leads, alone) = {
            let metrics = metrics.borrow_watched();
            let members = metrics.membership_config.nodes().count();
            (metrics.state == ServerState::Leader, members == 1)
        };
        let Some(raft) = upgrade() else { return };
        let now = Instant::now();
        if leads {
            contact.clear(); // so that it does not time out on the previous leader after it steps down
        }
        let end = contact.last().map(|last_contact| last_contact + election_delay);
        let (asked, next) = match end {
            _ if leads && alone => (Ok(()), None),
            _ if leads => (raft.trigger().heartbeat().await, Some(now + heartbeat)),
            Some(end) if end > now => (Ok(()), Some(end)),
            Some(_) => {
                contact.clear();
                election_delay = lease + election_jitter(lease);
                (raft.trigger().elect(true).await, Some(now + lease))
            }
            // No leader is known, so openraft's own timers run. Check again later, because a leader may appear.
            None => (Ok(()), Some(now + lease)),
        };
        if let Err(cause) = asked {
            tracing::debug!(%cause, "the Raft timers have stopped");
            return;
        }
        let is_following = end.is_some_and(|end| end > now);
        raft.runtime_config().tick(!leads && !is_following);
        drop(raft);
        let wait = async {
            match next {
                Some(next) => tokio::time::sleep_until(next).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { return },
            () = wait => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A controller must still start if its operator has set only the election timeout, to a value that suited heartbeats of 50 ms.
    #[test]
    fn default_heartbeat_is_shorter_than_any_election_timeout() {
        assert!((51..3000).all(|election| (1..election).contains(&heartbeat_ms(election))));
        assert_eq!([ELECTION_MS, 2000].map(heartbeat_ms), [HEARTBEAT_MS; 2]);
    }
}

//! When a leader says that it is there, and when it is missed.
//!
//! The consensus library looks at its timers each 13/64 of a heartbeat, which would be most of what an idle member does. So it does only
//! while one of them may be due. A leader's one timer is for heartbeats, which are asked for here instead; a follower has none before the
//! lease of the leader that it heard last is over.
//!
//! Then the library would wait for a whole election timeout more, so that leases would have to be short, and heartbeats many. So a
//! follower asks for votes soon after the lease, once. Whether it may, and what follows if that fails, the library decides as ever.

use std::sync::{Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use super::node::Inner;
use crate::security::random_bytes;
use crate::store::Dir;

/// How often a leader says that it is there, in milliseconds: each time wakes every member. Two fit into a lease, so one may be lost.
pub(super) const HEARTBEAT_MS: u64 = 320;
/// Shortest election timeout in milliseconds; the longest, twice that, is a leader's lease. It is missed 0.72 to 0.88 s after it was last
/// heard: below a second, and above what a busy machine stalls, as one that hears nobody for a lease gives up its lead.
pub const ELECTION_MS: u64 = 350;

/// The heartbeat that goes with an election timeout, which has to be the longer one.
pub fn heartbeat_ms(election_ms: u64) -> u64 {
    election_ms.min(ELECTION_MS) * HEARTBEAT_MS / ELECTION_MS
}

/// When this member last accepted something of a leader, unless it knows of somebody who wants to be the next.
#[derive(Debug, Default)]
pub(super) struct Heard(Mutex<Option<Instant>>);

impl Heard {
    fn last(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The library has accepted it by now: its own lease began no later.
    pub(super) fn now(&self) {
        *self.last() = Some(Instant::now());
    }

    /// Somebody else is being elected: this member does not get in the way.
    pub(super) fn of_a_candidate(&self) {
        *self.last() = None;
    }
}

/// How long after a lease a follower asks for votes: late enough that the others' leases are over too, and seldom when they ask.
fn hesitation(lease: Duration) -> Duration {
    let [share] = random_bytes();
    lease / 32 + lease * 7 / 32 * u32::from(share) / 256
}

/// Goes on for as long as there is the member. `lease`: how long the library follows a silent leader.
pub(super) async fn keep<D: Dir>(member: Weak<Inner<D>>, heartbeat: Duration, lease: Duration) {
    let Some(mut metrics) = member.upgrade().map(|inner| inner.raft.server_metrics()) else {
        return;
    };
    let mut patience = lease + hesitation(lease);
    loop {
        let (leads, alone) = {
            let metrics = metrics.borrow_watched();
            let members = metrics.membership_config.nodes().count();
            (metrics.state == ServerState::Leader, members == 1)
        };
        let Some(inner) = member.upgrade() else { return };
        let now = Instant::now();
        if leads {
            inner.heard.of_a_candidate(); // once it is deposed, it is not the leader before it that it misses
        }
        let end = inner.heard.last().map(|heard| heard + patience);
        let (asked, next) = match end {
            _ if leads && alone => (Ok(()), None),
            _ if leads => (inner.raft.trigger().heartbeat().await, Some(now + heartbeat)),
            Some(end) if end > now => (Ok(()), Some(end)),
            Some(_) => {
                inner.heard.of_a_candidate();
                patience = lease + hesitation(lease);
                (inner.raft.trigger().elect(true).await, Some(now + lease))
            }
            // While the library's timers count, a leader may come back.
            None => (Ok(()), Some(now + lease)),
        };
        if let Err(cause) = asked {
            tracing::debug!(%cause, "no heartbeats and elections any more");
            return;
        }
        let is_following = end.is_some_and(|end| end > now);
        inner.raft.runtime_config().tick(!leads && !is_following);
        drop(inner);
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

    /// Who has set the election timeout alone, as it was when heartbeats came each 50 ms, still has a controller that starts.
    #[test]
    fn a_heartbeat_that_nobody_has_set_is_shorter_than_any_election_timeout() {
        assert!((51..3000).all(|election| (1..election).contains(&heartbeat_ms(election))));
        assert_eq!([ELECTION_MS, 2000].map(heartbeat_ms), [HEARTBEAT_MS; 2]);
    }
}

//! Completes a shortening of the node lease, so that later leaders no longer wait for the previous lease.
//!
//! A heartbeat that is sent after the change is committed gets the shorter lease. So all longer leases began before this leader first read
//! the change. This runs in the leader's loop, because the term's first lease snapshot must still find the previous lease.

use std::time::Duration;

use proto::state::v1::{ClusterSettings, command};
use raft::Term;
use reconcile::CLOCK_DRIFT_DIVISOR;
use tokio::time::Instant;

/// The wait for the leases from before a change. It restarts in each term and after each change.
#[derive(Default)]
pub(super) struct PreviousLease {
    generation: u64,
    first_read: Option<Instant>,
}

impl PreviousLease {
    pub(super) async fn forget_if_expired(&mut self, term: &Term) {
        let settings = term.node.local_state().settings().cloned();
        if settings.is_some_and(|settings| self.has_expired(&settings, Instant::now()))
            && let Err(cause) = term
                .execute(command::Kind::ForgetPreviousLease(self.generation))
                .await
        {
            tracing::info!(%cause, "failed to complete the change of the node lease; retrying");
        }
    }

    fn has_expired(&mut self, settings: &ClusterSettings, now: Instant) -> bool {
        if self.generation != settings.lease_generation {
            (self.generation, self.first_read) = (settings.lease_generation, None);
        }
        let waited = now - *self.first_read.get_or_insert(now);
        let lease = Duration::from_millis(settings.previous_lease_ms.into());
        !lease.is_zero() && waited >= lease + lease / CLOCK_DRIFT_DIVISOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_includes_clock_drift_and_restarts_after_each_change() {
        let (mut wait, start) = (PreviousLease::default(), Instant::now());
        for (seconds, lease_generation, previous_lease_ms, expected) in [
            (0, 1, 40_000, false),
            (49, 1, 40_000, false),
            (50, 3, 40_000, false),
            (99, 3, 40_000, false),
            (100, 3, 40_000, true),
            (101, 3, 0, false),
        ] {
            let settings = ClusterSettings {
                lease_generation,
                previous_lease_ms,
                ..ClusterSettings::default()
            };
            let now = start + Duration::from_secs(seconds);
            assert_eq!(wait.has_expired(&settings, now), expected, "after {seconds} s");
        }
    }
}

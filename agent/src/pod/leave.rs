//! Delays the termination of a pod behind a Service until no node routes to it.
//!
//! Otherwise new connections would fail, because a program that received its stop signal no longer accepts them.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::actor::Actor;

/// The longest wait for other nodes. A node that hangs loses its lease slightly later.
const NODES_MAX: Duration = Duration::from_secs(5);
/// The time for the program to accept the last connections.
const LAST_MOMENT: Duration = Duration::from_millis(300);

/// No node routes to the pod once all nodes have reached this revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Leaving {
    pub(crate) revision: u64,
    /// When this node learned of the pod's deletion.
    pub(crate) since: Instant,
}

impl Leaving {
    /// Returns when to stop the pod. `left_at` is when all nodes had reached the revision.
    fn stops_at(&self, left_at: Option<Instant>) -> Instant {
        let latest = self.since + NODES_MAX;
        left_at.map_or(latest, |left_at| latest.min(left_at + LAST_MOMENT))
    }
}

/// Waits until the pod may be stopped.
#[derive(Debug)]
pub(super) struct Leave {
    settled: watch::Receiver<u64>,
    left_at: Option<Instant>,
}

impl Leave {
    pub(super) fn new(settled: watch::Receiver<u64>) -> Self {
        Self {
            settled,
            left_at: None,
        }
    }

    /// Resolves when the revision that all nodes have reached changes.
    pub(super) async fn nodes(&mut self) {
        if self.settled.changed().await.is_err() {
            std::future::pending().await // the agent is stopping
        }
    }

    /// Returns how much longer the pod keeps running, or `None` if it can be stopped now.
    fn remains(&mut self, leaving: Option<Leaving>, now: Instant) -> Option<Duration> {
        let Some(leaving) = leaving else {
            self.left_at = None;
            return None;
        };
        if *self.settled.borrow_and_update() >= leaving.revision {
            self.left_at.get_or_insert(now);
        }
        let remains = leaving.stops_at(self.left_at).saturating_duration_since(now);
        (!remains.is_zero()).then_some(remains)
    }
}

impl Actor {
    /// Returns how much longer a deleted pod keeps running.
    pub(super) fn lingers(&mut self) -> Option<Duration> {
        let leaving = self.desired.borrow().leaving;
        self.leave.remains(leaving, Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_stopped_a_moment_after_no_node_leads_to_it() {
        let (settled, receiver) = watch::channel(3);
        let mut leave = Leave::new(receiver);
        let since = Instant::now();
        let leaving = Some(Leaving { revision: 7, since });
        let at = |ms| since + Duration::from_millis(ms);
        assert_eq!(leave.remains(None, since), None, "no Service routes to it");
        assert_eq!(leave.remains(leaving, since), Some(NODES_MAX));
        settled.send_replace(8);
        assert_eq!(leave.remains(leaving, at(40)), Some(LAST_MOMENT));
        assert_eq!(leave.remains(leaving, at(339)), Some(Duration::from_millis(1)));
        assert_eq!(leave.remains(leaving, at(340)), None);
    }

    #[test]
    fn a_node_that_hangs_is_not_waited_for_longer_than_five_seconds() {
        let (settled, receiver) = watch::channel(3);
        let mut leave = Leave::new(receiver);
        let since = Instant::now();
        let leaving = Some(Leaving { revision: 7, since });
        assert!(
            leave
                .remains(leaving, since + Duration::from_millis(4999))
                .is_some()
        );
        settled.send_replace(7);
        assert_eq!(leave.remains(leaving, since + Duration::from_secs(5)), None);
    }
}

//! Delays the termination of a pod behind a Service until no node routes to it.
//!
//! Otherwise new connections would fail, because a program that received its stop signal no longer accepts them.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::pod::actor::Actor;

/// The longest wait for other nodes. A node that hangs loses its lease slightly later.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for the program to accept the last connections.
const DRAIN_TIME: Duration = Duration::from_millis(300);

/// The removal of a terminating pod from its Services. No node routes to the pod once all nodes have reached `revision`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EndpointRemoval {
    pub(crate) revision: u64,
    /// When this node learned of the pod's deletion.
    pub(crate) since: Instant,
}

impl EndpointRemoval {
    /// Returns when to stop the pod. `left_at` is the time at which all nodes had reached the revision, if they have.
    fn stops_at(&self, left_at: Option<Instant>) -> Instant {
        let latest = self.since + PROPAGATION_TIMEOUT;
        left_at.map_or(latest, |left_at| latest.min(left_at + DRAIN_TIME))
    }
}

/// Waits until the pod may be stopped.
#[derive(Debug)]
pub(crate) struct StopGate {
    settled: watch::Receiver<u64>,
    unrouted_at: Option<Instant>,
}

impl StopGate {
    pub(crate) fn new(settled: watch::Receiver<u64>) -> Self {
        Self {
            settled,
            unrouted_at: None,
        }
    }

    /// Resolves when the revision that all nodes have reached changes.
    pub(crate) async fn changed(&mut self) {
        if self.settled.changed().await.is_err() {
            std::future::pending().await // the agent is stopping
        }
    }

    /// Returns how much longer the pod keeps running, or `None` if it can be stopped now.
    fn remaining_delay(&mut self, leaving: Option<EndpointRemoval>, now: Instant) -> Option<Duration> {
        let Some(leaving) = leaving else {
            self.unrouted_at = None;
            return None;
        };
        if *self.settled.borrow_and_update() >= leaving.revision {
            self.unrouted_at.get_or_insert(now);
        }
        let remains = leaving.stops_at(self.unrouted_at).saturating_duration_since(now);
        (!remains.is_zero()).then_some(remains)
    }
}

impl Actor {
    /// Returns how much longer a deleted pod keeps running.
    pub(crate) fn stop_delay(&mut self) -> Option<Duration> {
        let leaving = self.desired.borrow().endpoint_removal;
        self.stop_gate.remaining_delay(leaving, Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_stops_shortly_after_no_node_routes_to_it() {
        let (settled, receiver) = watch::channel(3);
        let mut leave = StopGate::new(receiver);
        let since = Instant::now();
        let leaving = Some(EndpointRemoval { revision: 7, since });
        let at = |ms| since + Duration::from_millis(ms);
        assert_eq!(
            leave.remaining_delay(None, since),
            None,
            "no Service routes to it"
        );
        assert_eq!(leave.remaining_delay(leaving, since), Some(PROPAGATION_TIMEOUT));
        settled.send_replace(8);
        assert_eq!(leave.remaining_delay(leaving, at(40)), Some(DRAIN_TIME));
        assert_eq!(
            leave.remaining_delay(leaving, at(339)),
            Some(Duration::from_millis(1))
        );
        assert_eq!(leave.remaining_delay(leaving, at(340)), None);
    }

    #[test]
    fn hung_node_delays_the_stop_by_at_most_five_seconds() {
        let (settled, receiver) = watch::channel(3);
        let mut leave = StopGate::new(receiver);
        let since = Instant::now();
        let leaving = Some(EndpointRemoval { revision: 7, since });
        assert!(
            leave
                .remaining_delay(leaving, since + Duration::from_millis(4999))
                .is_some()
        );
        settled.send_replace(7);
        assert_eq!(
            leave.remaining_delay(leaving, since + Duration::from_secs(5)),
            None
        );
    }
}

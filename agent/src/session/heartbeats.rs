//! The timing of one session's heartbeats, and the leases that their replies grant.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::HEARTBEATS_PER_LEASE;
use rpc::v1::{Heartbeat, HeartbeatReply, Welcome};
use tokio::time::{Instant, Interval};

use super::{SessionError, delayed_interval};

/// After a refused heartbeat, the next one follows after the heartbeat interval divided by this number.
const REFUSED_RETRY_DIVISOR: u32 = 4;
/// The time limit for a reply to a heartbeat, in quarters of the heartbeat interval. A controller that stays silent for longer is down or
/// hung; one that only lacks a leader still replies in time. The agent then reconnects, so that another controller receives a heartbeat
/// before the lease expires.
const REPLY_TIMEOUT_QUARTERS: u32 = 5;
/// Most unanswered heartbeats whose send time is recorded. A session without responses closes long before that.
const SENT_MAX: usize = 256;
/// The heartbeat intervals that a controller may request.
const HEARTBEAT_MS: std::ops::RangeInclusive<u32> = 50..=60_000;

/// The heartbeats of one session.
pub(super) struct Heartbeats {
    lease_ms: u32,
    ticks: Interval,
    sequence: u64,
    /// The send times of unanswered heartbeats in milliseconds since boot, by sequence number.
    sent: BTreeMap<u64, u64>,
    granted_at: Instant,
    /// The send time of the oldest heartbeat since the controller's last message.
    unanswered_since: Option<Instant>,
}

impl Heartbeats {
    pub(super) fn new(welcome: &Welcome) -> Self {
        Self {
            lease_ms: welcome.lease_ms,
            ticks: delayed_interval(Duration::ZERO, clamp_interval(welcome.heartbeat_ms)),
            sequence: 0,
            sent: BTreeMap::new(),
            granted_at: Instant::now(),
            unanswered_since: None,
        }
    }

    pub(super) fn interval(&self) -> Duration {
        self.ticks.period()
    }

    /// Waits until a heartbeat is due. Fails if no lease was granted for a whole lease period. Cancel-safe.
    pub(super) async fn wait_until_due(&mut self) -> Result<(), SessionError> {
        self.ticks.tick().await;
        let lease = Duration::from_millis(self.lease_ms.into()).max(2 * self.interval());
        match self.granted_at.elapsed() > lease {
            true => Err(SessionError::NoLease(lease)),
            false => Ok(()),
        }
    }

    /// Returns the next heartbeat. `now_ms` is the time since boot.
    pub(super) fn create(&mut self, now_ms: u64) -> Heartbeat {
        self.sequence += 1;
        self.sent.insert(self.sequence, now_ms);
        if self.sent.len() > SENT_MAX {
            self.sent.pop_first();
        }
        self.unanswered_since.get_or_insert_with(Instant::now);
        Heartbeat {
            sequence: self.sequence,
            wall_clock_ms: jiff::Timestamp::now().as_millisecond(),
        }
    }

    /// Returns the time by which the controller must send a message, if a heartbeat is waiting.
    pub(super) fn reply_deadline(&self) -> Option<Instant> {
        Some(self.unanswered_since? + self.interval() * REPLY_TIMEOUT_QUARTERS / 4)
    }

    /// Records that the controller has sent a message of any type.
    pub(super) fn record_message(&mut self) {
        self.unanswered_since = None;
    }

    /// Returns the send time of an unanswered heartbeat.
    pub(super) fn sent_ms(&self, sequence: u64) -> Option<u64> {
        self.sent.get(&sequence).copied()
    }

    /// Returns the expiry of the lease that a reply grants. It counts from the send time, because the leader can only have received the
    /// heartbeat later. Earlier heartbeats count as answered too.
    pub(super) fn acknowledge(&mut self, reply: &HeartbeatReply) -> Option<u64> {
        if reply.lease_ms != 0 && reply.lease_ms != self.lease_ms {
            self.lease_ms = reply.lease_ms;
            let interval = clamp_interval(reply.lease_ms / HEARTBEATS_PER_LEASE);
            self.ticks = delayed_interval(interval, interval);
        }
        let sent_ms = self.sent_ms(reply.sequence);
        self.sent.retain(|other, _| *other > reply.sequence);
        if !reply.granted {
            return None;
        }
        self.granted_at = Instant::now();
        Some(sent_ms?.saturating_add(self.lease_ms.into()))
    }

    /// Schedules an early heartbeat after a refusal. `granted_interval` is the interval at the last grant: if the lease was lengthened
    /// between two sessions, the node still holds the short one.
    pub(super) fn retry_soon(&mut self, granted_interval: Duration) {
        let interval = self.interval().min(granted_interval);
        self.ticks.reset_after(interval / REFUSED_RETRY_DIVISOR);
    }
}

fn clamp_interval(interval_ms: u32) -> Duration {
    Duration::from_millis(
        interval_ms
            .clamp(*HEARTBEAT_MS.start(), *HEARTBEAT_MS.end())
            .into(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heartbeats(send_times: impl IntoIterator<Item = u64>) -> Heartbeats {
        let mut heartbeats = Heartbeats::new(&Welcome {
            heartbeat_ms: 2000,
            lease_ms: 6000,
            ..Welcome::default()
        });
        for at in send_times {
            heartbeats.create(at);
        }
        heartbeats
    }

    fn grant(sequence: u64, lease_ms: u32) -> HeartbeatReply {
        HeartbeatReply {
            sequence,
            granted: true,
            lease_ms,
            ..HeartbeatReply::default()
        }
    }

    #[tokio::test]
    async fn lease_counts_from_the_send_time_of_its_heartbeat() {
        let mut few = heartbeats([100, 2100, 4100]);
        assert_eq!(few.acknowledge(&grant(2, 0)), Some(8100));
        assert_eq!(few.acknowledge(&grant(2, 0)), None, "once");
        assert_eq!(
            few.acknowledge(&grant(1, 0)),
            None,
            "it was answered with the second"
        );
        assert_eq!(few.acknowledge(&grant(4, 0)), None, "never sent");
        let mut many = heartbeats(1..1000);
        assert_eq!(many.sent.len(), SENT_MAX);
        assert_eq!(many.acknowledge(&grant(999, 0)), Some(6999));
    }

    #[tokio::test(start_paused = true)]
    async fn each_reply_sets_the_lease_and_the_heartbeat_interval() {
        let mut heartbeats = heartbeats([100, 200]);
        for (sequence, lease_ms, expiry, seconds) in [(1, 60_000, 60_100, 20), (2, 3000, 3200, 1)] {
            assert_eq!(heartbeats.acknowledge(&grant(sequence, lease_ms)), Some(expiry));
            let start = Instant::now();
            heartbeats.wait_until_due().await.unwrap();
            assert_eq!(start.elapsed().as_secs(), seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn refusal_grants_nothing_and_is_retried_within_the_lease_that_the_node_holds() {
        let (mut heartbeats, start) = (heartbeats([100]), Instant::now());
        let refusal = HeartbeatReply {
            granted: false,
            ..grant(1, 180_000)
        };
        assert_eq!(heartbeats.acknowledge(&refusal), None);
        heartbeats.retry_soon(Duration::from_secs(4));
        heartbeats.wait_until_due().await.unwrap();
        assert_eq!(start.elapsed().as_secs(), 1);
    }
}

//! Compares this machine's wall clock with the controller's time, which each reply to a heartbeat contains.

use std::sync::{Arc, Mutex, PoisonError};

use model::kinds::node::CLOCK_SKEW_MS_MAX;

/// The direction in which this machine's clock is wrong. The amount is omitted, because each change of a condition is a Raft write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Ahead,
    Behind,
}

/// The result of the comparison. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClockSkew(Arc<Mutex<Option<Direction>>>);

impl ClockSkew {
    /// Records a reply that has just arrived. `sent_ms` is the time of its heartbeat, in milliseconds since boot.
    pub(crate) fn record(&self, controller_ms: i64, sent_ms: u64) {
        let round_trip_ms = sys::time::boottime_ms().saturating_sub(sent_ms);
        let received = jiff::Timestamp::now().as_millisecond();
        let sent = received.saturating_sub_unsigned(round_trip_ms);
        let mut skew = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *skew = compare(*skew, controller_ms, sent, received);
    }

    pub(crate) fn direction(&self) -> Option<Direction> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The controller read its time between `sent` and `received`, so a slow reply is no evidence of a skew.
fn compare(before: Option<Direction>, controller_ms: i64, sent: i64, received: i64) -> Option<Direction> {
    // A reported skew must halve before it is cleared, so that a clock near the limit does not toggle the condition.
    let limit = before.map_or(CLOCK_SKEW_MS_MAX, |_| CLOCK_SKEW_MS_MAX / 2);
    match controller_ms {
        0 => None, // an older controller
        time if sent.saturating_sub(time) > limit => Some(Direction::Ahead),
        time if time.saturating_sub(received) > limit => Some(Direction::Behind),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::Direction::{Ahead, Behind};
    use super::*;

    #[test]
    fn slow_replies_and_older_controllers_are_no_skew() {
        let (sent, received) = (100_000, 160_000);
        for (before, controller_ms, expected) in [
            (None, sent - CLOCK_SKEW_MS_MAX, None),
            (None, sent - CLOCK_SKEW_MS_MAX - 1, Some(Ahead)),
            (None, received + CLOCK_SKEW_MS_MAX, None),
            (None, i64::MAX, Some(Behind)),
            (Some(Ahead), sent - CLOCK_SKEW_MS_MAX, Some(Ahead)),
            (Some(Ahead), sent, None),
            (Some(Ahead), 0, None),
        ] {
            assert_eq!(
                compare(before, controller_ms, sent, received),
                expected,
                "{controller_ms}"
            );
        }
    }
}

//! Exponential back-off: 1 s, doubled after each failure, up to 60 s. Pure.

use serde::{Deserialize, Serialize};

/// Wait after the first failure.
const FIRST_MS: i64 = 1_000;
/// The longest delay, so that a recovery is noticed within a minute.
pub(crate) const DELAY_MS_MAX: i64 = 60_000;
/// A container's back-off is reset after it has run for this long.
pub(crate) const RESET_AFTER_MS: i64 = 10 * 60_000;

/// The back-off after consecutive failures. Times are Unix milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Backoff {
    /// The current delay, or 0.
    pub(crate) delay_ms: i64,
    /// The time of the next attempt.
    pub(crate) retry_at_ms: i64,
}

impl Backoff {
    /// Records a failure.
    pub(crate) fn record_failure(&mut self, now_ms: i64) {
        self.delay_ms = base::Backoff::from_millis(FIRST_MS, DELAY_MS_MAX).delay_after_ms(self.delay_ms);
        self.retry_at_ms = now_ms.saturating_add(self.delay_ms);
    }

    /// Records the exit of a container that ran for `ran_ms`.
    pub(crate) fn record_exit(&mut self, ran_ms: i64, now_ms: i64) {
        if ran_ms >= RESET_AFTER_MS {
            self.reset();
        }
        self.record_failure(now_ms);
    }

    /// Adjusts the retry time after a change of the wall clock.
    pub(crate) fn shift(&mut self, skipped_ms: i64) {
        if self.retry_at_ms != 0 {
            self.retry_at_ms = self.retry_at_ms.saturating_add(skipped_ms);
        }
    }

    /// Clears the back-off after a success.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Returns the time of the next attempt if it is in the future. A clock that was set back ends the wait, because the elapsed time
    /// is then unknown.
    pub(crate) fn waits_until(&self, now_ms: i64) -> Option<i64> {
        let latest = now_ms.saturating_add(self.delay_ms);
        (self.retry_at_ms > now_ms && self.retry_at_ms <= latest).then_some(self.retry_at_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_a_minute() {
        let mut backoff = Backoff::default();
        let mut delays = Vec::new();
        for _ in 0..9 {
            backoff.record_failure(0);
            delays.push(backoff.delay_ms / 1000);
        }
        assert_eq!(delays, [1, 2, 4, 8, 16, 32, 60, 60, 60]);
    }

    #[test]
    fn ten_minutes_of_running_reset_the_delay() {
        let mut backoff = Backoff::default();
        for _ in 0..5 {
            backoff.record_exit(1_000, 0);
        }
        assert_eq!(backoff.delay_ms, 16_000);
        backoff.record_exit(RESET_AFTER_MS - 1, 0);
        assert_eq!(backoff.delay_ms, 32_000);
        backoff.record_exit(RESET_AFTER_MS, 0);
        assert_eq!(backoff.delay_ms, 1_000);
    }

    #[test]
    fn clock_change_never_extends_a_wait() {
        let mut backoff = Backoff::default();
        assert_eq!(backoff.waits_until(5), None);
        backoff.record_failure(100_000);
        assert_eq!(backoff.waits_until(100_500), Some(101_000));
        assert_eq!(backoff.waits_until(101_000), None);
        // The clock is set back by a minute, which must not extend the wait.
        assert_eq!(backoff.waits_until(40_000), None);
        backoff.shift(-60_000);
        assert_eq!(backoff.waits_until(40_000), Some(41_000), "after the shift");
        backoff.reset();
        backoff.shift(5_000);
        assert_eq!(backoff, Backoff::default());
    }
}

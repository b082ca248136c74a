//! The delays between the attempts of an operation that keeps failing.

use std::time::Duration;

/// An exponential backoff. It has no state and reads no clock, so pure code can use it: the caller counts the retries.
///
/// The state machine uses these delays for Jobs, so they must be the same in every version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first_ms: i64,
    max_ms: i64,
    factor: i64,
}

impl Backoff {
    /// Returns a backoff that doubles from `first_ms` up to `max_ms`.
    pub const fn from_millis(first_ms: i64, max_ms: i64) -> Self {
        assert!(0 <= first_ms && first_ms <= max_ms);
        Self {
            first_ms,
            max_ms,
            factor: 2,
        }
    }

    /// Multiplies the delay by `factor` instead of doubling it.
    pub const fn with_factor(self, factor: i64) -> Self {
        assert!(factor >= 1);
        Self { factor, ..self }
    }

    /// Returns the longest delay.
    pub const fn max_ms(self) -> i64 {
        self.max_ms
    }

    /// Returns the delay before the next attempt. `retries` is 0 after the first failure.
    pub fn delay_ms(self, retries: u32) -> i64 {
        self.first_ms
            .saturating_mul(self.factor.saturating_pow(retries))
            .min(self.max_ms)
    }

    /// Like [`Self::delay_ms`], as a duration.
    pub fn delay(self, retries: u32) -> Duration {
        Duration::from_millis(self.delay_ms(retries).unsigned_abs())
    }

    /// Returns between half and all of [`Self::delay`], so that clients that failed together do not retry together.
    pub fn jittered_delay(self, retries: u32, random: u32) -> Duration {
        let half = self.delay(retries) / 2;
        half + half.mul_f64(f64::from(random) / f64::from(u32::MAX))
    }

    /// Returns the delay that follows `previous_ms`, for a caller that stores its last delay instead of a count. The first delay follows 0.
    pub fn delay_after_ms(self, previous_ms: i64) -> i64 {
        previous_ms
            .saturating_mul(self.factor)
            .clamp(self.first_ms, self.max_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::from_millis(100, 1_000);

    #[test]
    fn delay_grows_to_the_maximum_without_overflow() {
        let retries = [0, 1, 3, 4, 63, 64, u32::MAX];
        assert_eq!(
            retries.map(|it| BACKOFF.delay_ms(it)),
            [100, 200, 800, 1_000, 1_000, 1_000, 1_000]
        );
        assert_eq!(BACKOFF.with_factor(3).delay(2), Duration::from_millis(900));
    }

    #[test]
    fn stored_delay_gives_the_same_sequence_as_a_count() {
        let mut delay = 0;
        for retries in 0..10 {
            delay = BACKOFF.delay_after_ms(delay);
            assert_eq!(delay, BACKOFF.delay_ms(retries));
        }
        assert_eq!(
            [i64::MIN, i64::MAX].map(|it| BACKOFF.delay_after_ms(it)),
            [100, 1_000]
        );
    }

    #[test]
    fn jitter_stays_between_half_and_all_of_the_delay() {
        assert_eq!(BACKOFF.jittered_delay(1, 0), Duration::from_millis(100));
        assert_eq!(BACKOFF.jittered_delay(1, u32::MAX), Duration::from_millis(200));
    }
}

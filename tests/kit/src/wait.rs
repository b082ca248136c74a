//! Polls for conditions that depend on other processes or tasks, which send no notification.

use std::panic::Location;
use std::time::{Duration, Instant};

use crate::patient;

/// The timeout of a wait that has no reason for a limit of its own.
pub const TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// Many polls start `ctl`, so frequent polls in a long wait would take CPU time from concurrent tests.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// The polling interval is the time waited so far divided by this number, which bounds the delay that polling adds to a tenth.
const BACK_OFF_DIVISOR: u32 = 10;

/// Polls until `condition` returns a value, and returns that value. Panics after `limit`, which [`patient`] extends.
#[track_caller]
pub fn wait_for<T>(what: &str, limit: Duration, mut condition: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        // Read before the check, so that a stalled process checks once more before it gives up.
        let waited = started.elapsed();
        if let Some(value) = condition() {
            return value;
        }
        std::thread::sleep(next_interval(what, Location::caller(), waited, limit));
    }
}

/// As [`wait_for`], for a condition without a value and with the default [`TIMEOUT`].
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, TIMEOUT, || condition().then_some(()));
}

/// The asynchronous form of [`wait_for`], with the default [`TIMEOUT`]. It uses tokio's clock, so it also works while time is paused.
#[track_caller]
pub fn eventually<T>(what: &str, mut condition: impl AsyncFnMut() -> Option<T>) -> impl Future<Output = T> {
    let caller = Location::caller();
    async move {
        let started = tokio::time::Instant::now();
        loop {
            let waited = started.elapsed();
            if let Some(value) = condition().await {
                return value;
            }
            tokio::time::sleep(next_interval(what, caller, waited, TIMEOUT)).await;
        }
    }
}

/// The asynchronous form of [`wait_until`].
#[track_caller]
pub fn eventually_true(what: &str, mut condition: impl FnMut() -> bool) -> impl Future<Output = ()> {
    eventually(what, async move || condition().then_some(()))
}

/// Returns the time until the next poll. Panics if the wait has lasted too long.
fn next_interval(what: &str, caller: &Location, waited: Duration, limit: Duration) -> Duration {
    let limit = patient(limit);
    assert!(
        waited < limit,
        "{caller}: timed out after {} s waiting for: {what}",
        limit.as_secs()
    );
    (waited / BACK_OFF_DIVISOR).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_returns_the_first_value() {
        let mut values = [None, None, Some(3), Some(4)].into_iter();
        assert_eq!(wait_for("a value", TIMEOUT, || values.next()?), 3);
    }

    #[test]
    #[should_panic(expected = "waiting for: the impossible")]
    fn timeout_names_the_condition() {
        wait_for("the impossible", Duration::from_millis(1), || None::<()>);
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "waiting for: the impossible")]
    async fn asynchronous_wait_times_out_on_a_paused_clock() {
        eventually_true("the impossible", || false).await;
    }
}

//! Time limits that depend on the build under test.

use std::time::Duration;

/// Unoptimized programs are up to ten times slower, and their tests share the CPUs with compilers and virtual machines.
const UNOPTIMIZED_SLOWDOWN: u32 = 10;
/// A slowed-down limit stops growing here, so that a test which hangs still fails soon.
const PATIENT_LIMIT_MAX: Duration = Duration::from_secs(300);

/// Returns whether the code under test is optimized. Only then do tests enforce limits on memory, and exact limits on time.
pub fn is_optimized() -> bool {
    !cfg!(debug_assertions)
}

/// Converts a timeout that suits optimized programs on an idle machine into the timeout for this run.
pub fn patient(limit: Duration) -> Duration {
    match is_optimized() {
        true => limit,
        false => limit.max(limit.saturating_mul(UNOPTIMIZED_SLOWDOWN).min(PATIENT_LIMIT_MAX)),
    }
}

/// Asserts that `what` took less than `limit` in optimized code, or less than [`patient`] allows in unoptimized code.
#[track_caller]
pub fn assert_faster_than(what: &str, took: Duration, limit: Duration) {
    let limit = patient(limit);
    assert!(took < limit, "{what} took {took:?}, but the limit is {limit:?}");
}

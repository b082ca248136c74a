//! The controller's time, for timestamps, reconcilers, tokens and certificates. Pure code receives it as a value.
//!
//! It is the machine's wall clock, protected against jumps. A leader that followed a jump ahead would reject the certificates of healthy
//! nodes, evict their pods, and run deadlines and CronJobs early. So after a jump the time continues by the monotonic clock, until
//! `nodes::clock_guard` finds that the rest of the cluster has jumped too.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

use crate::simulation;

/// The largest step of the wall clock that the controller's time follows at once. Two clocks that differ by less count as agreeing;
/// synchronized clocks are far closer.
pub const JUMP_MS_MAX: u64 = 5_000;

const UNSET: i64 = i64::MIN;
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
/// The controller's time at [`ORIGIN`], in milliseconds since 1970.
static ORIGIN_MS: AtomicI64 = AtomicI64::new(UNSET);

/// Returns the time since 1970.
pub fn now() -> Duration {
    let wall = wall();
    match steady_ms() {
        Some(steady) if steady.abs_diff(millis(wall)) > JUMP_MS_MAX => {
            Duration::from_millis(steady.max(0).unsigned_abs())
        }
        _ => wall,
    }
}

/// Seconds since 1970, for validity checks.
pub fn unix_now() -> u64 {
    now().as_secs()
}

/// Returns the time in milliseconds since 1970.
pub fn now_ms() -> i64 {
    millis(now())
}

/// Returns the machine's uncorrected wall clock, in milliseconds since 1970.
pub fn wall_ms() -> i64 {
    millis(wall())
}

/// Makes rustls validate certificates by [`now`].
#[derive(Debug)]
pub struct TlsClock;

impl TimeProvider for TlsClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(now()))
    }
}

/// Formats a time as RFC 3339: `2026-01-31T10:00:00.5Z`.
pub fn format_rfc3339(now_ms: i64) -> String {
    jiff::Timestamp::from_millisecond(now_ms).map_or_else(|_| now_ms.to_string(), |time| time.to_string())
}

/// Sets the time from which the controller continues if the wall clock jumps.
pub fn set(now_ms: i64) {
    match simulation::current() {
        Some(simulation) => (simulation.set_steady_ms)(now_ms),
        None => ORIGIN_MS.store(now_ms.saturating_sub(millis(ORIGIN.elapsed())), Ordering::Relaxed),
    }
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

fn wall() -> Duration {
    match simulation::current() {
        Some(simulation) => (simulation.wall)(),
        None => SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
    }
}

/// Returns the time that was last set, advanced by the monotonic clock.
fn steady_ms() -> Option<i64> {
    if let Some(simulation) = simulation::current() {
        return (simulation.steady_ms)();
    }
    let origin = ORIGIN_MS.load(Ordering::Relaxed);
    (origin != UNSET).then(|| origin.saturating_add(millis(ORIGIN.elapsed())))
}

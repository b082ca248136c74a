//! Computes when an at-most-once pod on a lost node has certainly stopped, and when a watchdog has reset such a node.
//!
//! The pod's monitor terminates it, even without an agent. It signals the containers when the node's last lease expires, counted from when
//! the node sent the heartbeat, and kills them after the pod's grace period. The leader counts the same lease from when it received the
//! heartbeat, which is later. So after the leader's lease and the grace period the containers have stopped, apart from clock drift and the
//! time that a kill takes.

use proto::v1::NodeWatchdog;
use state::record::PodRecord;

/// The time that a kill may take, in milliseconds: one second until the kernel kills a monitor that has not acted, plus a margin for a busy
/// machine.
pub(super) const KILL_MARGIN_MS: i64 = 2_500;
/// The clocks of a node and a leader drift apart by less than a quarter of the elapsed time. The kernel limits rate adjustments to 10 %
/// (adjtimex(2): `tick` from 9,000 to 11,000), and 11 / 9 is less than 5 / 4.
pub const CLOCK_DRIFT_DIVISOR: u32 = 4;
/// The agent's default grace period.
const GRACE_SECONDS: i32 = model::default::GRACE_SECONDS;

/// Returns how many milliseconds after the lease has expired on its node a pod has certainly stopped. It uses the immutable grace period of the
/// spec, which is the only one that monitors know.
pub(super) fn fence_delay_ms(pod: &PodRecord) -> i64 {
    let spec = pod.template.spec();
    let grace = spec.and_then(|spec| spec.termination_grace_period_seconds);
    let grace_ms = i64::from(grace.unwrap_or(GRACE_SECONDS).max(0)) * 1_000;
    grace_ms + grace_ms / i64::from(CLOCK_DRIFT_DIVISOR) + KILL_MARGIN_MS
}

/// Returns how many milliseconds after the lease has expired on a node its watchdog has certainly reset it.
pub(super) fn reset_delay_ms(watchdog: &NodeWatchdog) -> i64 {
    let reset_ms = i64::from(watchdog.reset_ms);
    reset_ms + reset_ms / i64::from(CLOCK_DRIFT_DIVISOR) + KILL_MARGIN_MS
}

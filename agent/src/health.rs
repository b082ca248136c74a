//! The agent's own health, for metrics and for heartbeats, which assert that the agent is responsive.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// How often the pods' Tokio runtime records that it is executing tasks.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The agent counts as stalled after this time without such a record. It equals the unit's `WatchdogSec`, after which systemd
/// restarts the agent. No pod blocks the runtime for a noticeable part of this time.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Counters and states; written by the session and the pods' runtime, read by metrics and the session.
#[derive(Debug)]
pub(crate) struct Health {
    connected: AtomicBool,
    sessions: AtomicU64,
    /// The time of the last granted lease, in seconds since 1970.
    granted: AtomicI64,
    calls: AtomicU64,
    began: Instant,
    /// When the pods' runtime last executed `run_ticker`, in milliseconds since `began`.
    last_tick_ms: AtomicU64,
}

impl Default for Health {
    fn default() -> Self {
        Self {
            connected: AtomicBool::default(),
            sessions: AtomicU64::default(),
            granted: AtomicI64::default(),
            calls: AtomicU64::default(),
            began: Instant::now(),
            last_tick_ms: AtomicU64::default(),
        }
    }
}

#[cfg(test)]
impl Health {
    /// Returns the health of a stalled agent.
    pub(crate) fn stalled() -> Self {
        Self {
            began: Instant::now().checked_sub(2 * STALL_TIMEOUT).unwrap(),
            ..Self::default()
        }
    }
}

impl Health {
    /// Records that the current runtime is executing tasks, until the future is dropped.
    pub(crate) async fn run_ticker(&self) {
        loop {
            self.last_tick_ms.store(self.now_ms(), Ordering::Relaxed);
            tokio::time::sleep(TICK_INTERVAL).await;
        }
    }

    /// Whether the pods' runtime has executed `run_ticker` within `STALL_TIMEOUT`.
    pub(crate) fn is_responsive(&self) -> bool {
        self.is_responsive_at(self.now_ms())
    }

    fn is_responsive_at(&self, now_ms: u64) -> bool {
        let still_ms = now_ms.saturating_sub(self.last_tick_ms.load(Ordering::Relaxed));
        Duration::from_millis(still_ms) < STALL_TIMEOUT
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) fn record_connect(&self) {
        self.connected.store(true, Ordering::Relaxed);
        self.sessions.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_disconnect(&self) {
        self.connected.store(false, Ordering::Relaxed);
    }

    pub(crate) fn record_lease(&self) {
        self.granted
            .store(jiff::Timestamp::now().as_second(), Ordering::Relaxed);
    }

    pub(crate) fn record_call(&self) {
        self.calls.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.connected.load(Ordering::Relaxed)
    }

    pub(crate) fn sessions(&self) -> u64 {
        self.sessions.load(Ordering::Relaxed)
    }

    pub(crate) fn last_granted(&self) -> u64 {
        u64::try_from(self.granted.load(Ordering::Relaxed)).unwrap_or_default()
    }

    pub(crate) fn calls(&self) -> u64 {
        self.calls.load(Ordering::Relaxed)
    }
}

/// Notifies the service manager, if there is one.
pub(crate) fn notify(state: &str) {
    daemon::systemd::notify(state).unwrap_or_else(log_notify_failure);
}

/// Logs a failure to notify the service manager.
pub(crate) fn log_notify_failure(cause: io::Error) {
    // Log filters depend on the target, so it does not follow the module path.
    tracing::warn!(error = %cause, "failed to notify the service manager");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_is_stalled_after_a_minute_without_a_tick() {
        let health = Health::default();
        let still_ms = u64::try_from(STALL_TIMEOUT.as_millis()).unwrap();
        assert!(health.is_responsive() && health.is_responsive_at(still_ms - 1));
        assert!(!health.is_responsive_at(still_ms));
        health.last_tick_ms.store(still_ms, Ordering::Relaxed);
        assert!(health.is_responsive_at(still_ms + 1));
    }
}

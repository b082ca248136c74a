//! Graceful node shutdown: pods terminate with their grace periods while the network, disks and controllers are still available.
//!
//! Otherwise systemd would kill all containers at the very end, when they can no longer save their data.

use std::future::Future;
use std::sync::Arc;
use std::time::Instant;

use tokio::process::Command;

use crate::health::notify;
use crate::pod_manager::PodManager;

/// Seconds that a shutdown may take beyond the longest grace period, for killed containers and their monitors to exit.
const EXTRA_TIMEOUT_SECONDS: u64 = 30;

/// Waits for the request to stop the agent. Pods keep running, unless the machine is shutting down: then it also waits for them to exit.
pub(crate) async fn wait_for_stop(asked: impl Future<Output = ()>, pods: Arc<PodManager>) {
    asked.await;
    if !is_machine_shutting_down().await {
        tracing::info!("pods keep running");
        return;
    }
    // Grace periods count from here, on the monotonic clock, because the wall clock may change during a shutdown.
    let since = Instant::now();
    let waits = |grace: u64| {
        tracing::info!(
            longest_grace_seconds = grace,
            "the machine is shutting down: terminating its pods"
        );
        // sd_notify(3): the unit's own stop timeout may be shorter.
        let microseconds = (grace + EXTRA_TIMEOUT_SECONDS).saturating_mul(1_000_000);
        notify(&format!("EXTEND_TIMEOUT_USEC={microseconds}"));
    };
    pods.stop_for_shutdown(since, waits).await;
    tracing::info!("all pods have terminated");
}

/// Whether systemd is present and is shutting down (systemctl(1), is-system-running).
async fn is_machine_shutting_down() -> bool {
    let asked = Command::new("systemctl").arg("is-system-running").output().await;
    match asked {
        Ok(answer) => answer.stdout.trim_ascii() == b"stopping",
        Err(cause) => {
            tracing::debug!(%cause, "failed to run systemctl; assuming that the machine is not shutting down");
            false
        }
    }
}

//! The parts of a pod that a volume backup uses: its turn to pause the pod, the suspension of its probes, and its hooks.

use std::sync::Arc;
use std::time::Duration;

use proto::v1::Pod;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use super::{PodHandle, probe};

/// Shared by a pod's probes and the backups of its volumes.
#[derive(Debug, Default)]
pub(crate) struct PauseState {
    /// Otherwise one backup could thaw the pod, or run its post hook, during the pause of another.
    turn: Arc<Mutex<()>>,
    is_frozen: watch::Sender<bool>,
}

/// The exclusive right to pause a pod. Dropping it lets the probes continue.
#[derive(Debug)]
pub(crate) struct PauseTurn {
    state: Arc<PauseState>,
    _turn: OwnedMutexGuard<()>,
}

impl PauseState {
    /// Returns the result of a probe attempt that no freeze has overlapped. A frozen container would fail its probes.
    pub(super) async fn outside_freeze<F: Future>(&self, attempt: impl Fn() -> F) -> F::Output {
        let mut is_frozen = self.is_frozen.subscribe();
        loop {
            let waited = is_frozen.wait_for(|is_frozen| !is_frozen).await.is_ok();
            assert!(waited, "`self` has the sender");
            let outcome = attempt().await;
            if !is_frozen.borrow().has_changed() {
                return outcome;
            }
        }
    }
}

impl PauseTurn {
    pub(crate) fn set_frozen(&self, is_frozen: bool) {
        self.state
            .is_frozen
            .send_if_modified(|old| std::mem::replace(old, is_frozen) != is_frozen);
    }
}

impl Drop for PauseTurn {
    fn drop(&mut self) {
        self.set_frozen(false);
    }
}

impl PodHandle {
    /// The last desired state of the pod, also while it is being removed.
    pub(crate) fn last_pod(&self) -> Option<Arc<Pod>> {
        self.view.lock().pod.clone()
    }

    /// Waits until no other backup pauses the pod.
    pub(crate) async fn wait_for_pause_turn(&self) -> PauseTurn {
        let state = self.view.pause.clone();
        let _turn = state.turn.clone().lock_owned().await;
        PauseTurn { state, _turn }
    }

    /// Executes a command in a container. Returns false if the container is not running, and an error unless the command succeeds.
    pub(crate) async fn run_hook(
        &self,
        container: &str,
        command: &[String],
        timeout: Duration,
    ) -> Result<bool, String> {
        let found = self.container(container);
        let found = found.ok_or_else(|| format!("the pod has no container {container}"))?;
        let Some(run) = found.id.filter(|_| found.running) else {
            return Ok(false);
        };
        probe::run_command(command, found.monitor_dir, run, timeout).await?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test]
    async fn probe_attempt_that_overlaps_a_freeze_is_repeated() {
        let (state, attempts) = (PauseState::default(), AtomicU32::new(0));
        let attempt = || async {
            let number = attempts.fetch_add(1, Ordering::Relaxed);
            if number == 0 {
                state.is_frozen.send_replace(true);
                state.is_frozen.send_replace(false);
            }
            number
        };
        assert_eq!(state.outside_freeze(attempt).await, 1);
    }
}

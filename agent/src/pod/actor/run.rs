//! The actor's main loop.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use runtime::monitor::CONTAINERS_MAX;
use tokio::sync::watch;

use super::{Actor, CONTAINER_RETRY_MS, StepError, WAIT_MS_MAX, now, steps_max};
use crate::cluster::ClusterSettings;
use crate::network::Network;
use crate::pod::plan::{self, NextAction, ObservedState, Sandbox, Step};

impl Actor {
    /// Runs the pod until it is removed, it has stopped for a machine shutdown, or the agent stops.
    pub(crate) async fn run(mut self) {
        let mut cluster = self.node.cluster.clone();
        let mut network = self.node.network_changes();
        // Mark the initial values as seen, so that they do not wake the actor as changes.
        cluster.mark_unchanged();
        network.mark_unchanged();
        self.apply_desired();
        if self.adopt_with_retries().await.is_break() {
            return;
        }
        self.update_csi_requests();
        let mut steps = 0;
        loop {
            self.process_events().await;
            // Resize before a new generation is reported, and before a container starts in a cgroup that is too small.
            self.resize().await;
            let (now_ms, pass_start) = (now(), Instant::now());
            self.adjust_for_clock_change(now_ms);
            let wanted = self.desired_state(now_ms);
            let mut observed = self.observe(&wanted, now_ms);
            let is_mounted = self.volumes_ready && self.is_mount_pod();
            match is_mounted {
                true => self.report_mounted(),
                false => self.publish_status(&wanted, &observed, now_ms),
            }
            // Check the start delay only now, after the status with the pod's address has been published.
            let start_delay = self.start_delay();
            observed.may_start &= start_delay.is_none();
            let wait = match plan::plan(&wanted, &observed, now_ms) {
                NextAction::Do(Step::AllocateSlot) if is_mounted => None,
                NextAction::Do(step) => {
                    let then = plan::overlapping_container(&step, &wanted, observed, now_ms);
                    self.run_step(&step, then, &mut steps).await;
                    continue;
                }
                NextAction::Wait(until) => until,
                NextAction::Removed => {
                    self.report.send_modify(|report| report.gone = true);
                    return;
                }
            };
            steps = 0;
            self.discard_prepared().await;
            self.save_state(&observed).await;
            // Exit even if saving failed on a full disk: the shutdown must not wait.
            if self.desired.borrow().shutdown_since.is_some() && observed.sandbox == Sandbox::Absent {
                if let Err(failure) = self.stop_volume_jobs().await {
                    return self.on_step_failure(None, failure);
                }
                self.node.csi.release(&self.uid);
                return;
            }
            let until = self.inspect(wait, now_ms);
            let until = self.enforce_limits(&wanted, &observed, until, now_ms).await;
            self.signal_if_finished(&wanted, &observed);
            let pause = until.saturating_sub(now_ms).clamp(0, WAIT_MS_MAX).unsigned_abs();
            let pause = Duration::from_millis(pause);
            let waiting = self.wait_for_change(pass_start, pause, start_delay, &mut cluster, &mut network);
            if waiting.await.is_break() {
                return;
            }
        }
    }

    /// Waits until the ledger is readable, because the pod's history is unknown before. Breaks if the agent stops.
    async fn adopt_with_retries(&mut self) -> ControlFlow<()> {
        while let Err(failure) = self.adopt().await {
            self.on_step_failure(None, failure);
            let wait = self.backoff.delay_ms.unsigned_abs();
            tokio::select! {
                () = tokio::time::sleep(Duration::from_millis(wait)) => {}
                changed = self.desired.changed() => match changed {
                    Ok(()) => self.apply_desired(),
                    Err(_) => return ControlFlow::Break(()),
                },
            }
        }
        ControlFlow::Continue(())
    }

    /// Executes a step, and counts it in `steps`, the number of steps since the last wait.
    async fn run_step(&mut self, step: &Step, then: Option<usize>, steps: &mut usize) {
        if let Err(failure) = self.execute(step, then).await {
            self.discard_prepared().await;
            self.on_step_failure(Some(step), failure);
        }
        *steps += 1;
        // The limit includes `CONTAINERS_MAX`, because each stray run, which is not in the record, also takes its own step to kill.
        if *steps >= steps_max(self.containers.len() + CONTAINERS_MAX) {
            self.report_no_progress(step);
            *steps = 0;
        }
        // Yield to other actors, also after a step that did not wait.
        tokio::task::yield_now().await;
    }

    /// Saves the record and the checkpoint before a wait.
    async fn save_state(&mut self, observed: &ObservedState) {
        // Let the report be sent first: the ledger's worker thread would compete with the session for the CPU.
        tokio::task::yield_now().await;
        // Do not save the record of a new pod yet. It has nothing worth saving, and its monitor responds sooner than the disk write
        // would finish.
        let is_new = self.saved.is_empty() && observed.sandbox == Sandbox::Starting;
        if !is_new && let Err(failure) = self.save_record().await {
            self.on_step_failure(None, failure);
        }
        self.write_checkpoint();
    }

    /// Waits for a reason to plan again, at most for `pause` since the start of the pass. Breaks if the agent stops.
    async fn wait_for_change(
        &mut self,
        pass_start: Instant,
        pause: Duration,
        start_delay: Option<Duration>,
        cluster: &mut watch::Receiver<Option<ClusterSettings>>,
        network: &mut watch::Receiver<Option<Arc<Network>>>,
    ) -> ControlFlow<()> {
        let stop_delay = self.stop_delay();
        let others = stop_delay
            .into_iter()
            .chain(start_delay)
            .chain(self.resizing.time_until_retry());
        let pause = others.fold(pause, Duration::min);
        tokio::select! {
            biased; // changes of the desired state have priority
            changed = self.desired.changed() => match changed {
                Ok(()) => self.apply_desired(),
                // The agent is stopping; its pods keep running.
                Err(_) => return ControlFlow::Break(()),
            },
            () = self.view.wake.notified() => {}
            _ = self.node.csi.wait_for(&self.uid, |_| false), if self.csi_deadline.is_some() => {
                self.csi_deadline = None;
                self.retry_soon();
            }
            Some(arrival) = self.pull_results.1.recv() => self.on_pull_result(arrival),
            Ok(()) = cluster.changed() => self.retry_soon(),
            Ok(()) = network.changed() => {
                // The node's network was replaced, so the pod must be attached again.
                self.attached = false;
                self.retry_soon();
            }
            () = self.stop_gate.changed(), if stop_delay.is_some() => {}
            () = self.start_gate.changed(), if start_delay.is_some() => {}
            () = tokio::time::sleep_until((pass_start + pause).into()) => {}
        }
        ControlFlow::Continue(())
    }

    /// Reports that the steps make no progress, and backs off as after a failure.
    fn report_no_progress(&mut self, step: &Step) {
        self.container_retry_at = Some(now().saturating_add(CONTAINER_RETRY_MS));
        let failure = StepError::new(
            "FailedSync",
            format!("the pod's reconcile makes no progress; the last step was {step:?}"),
        );
        self.on_step_failure(None, failure);
    }
}

//! Executes the steps that stop single containers.

use proto::v1::Container;

use super::execute::step_error;
use crate::pod::actor::{Actor, ContainerRuntimeState, Monitor, StepError, now};
use crate::pod::monitor::MonitorError;
use crate::pod::plan::Signal;
use crate::pod::state::record::{self, Run, Stopping};

impl Actor {
    /// Whether a run differs from its container's spec in a way that needs a restart.
    fn is_outdated(&self, container: &Container, run: &Run) -> bool {
        run.image != container.image || self.needs_restart_for_resize(container)
    }

    /// Returns the grace period if a container must stop while its pod continues.
    pub(crate) fn restart_grace_ms(
        &self,
        container: &Container,
        run: &Run,
        live: Option<&ContainerRuntimeState>,
    ) -> Option<i64> {
        let default = Default::default();
        let pod_spec = self.pod.as_ref().and_then(|pod| pod.spec.as_ref());
        let own = crate::pod::oci::sandbox_spec::grace_ms(pod_spec.unwrap_or(&default));
        if self.is_outdated(container, run) || run.post_start_failure().is_some() {
            return Some(own);
        }
        let probes = live.and_then(|live| live.probes.as_ref());
        let dead = probes.and_then(|probes| probes.results.borrow().failure.clone());
        match dead {
            Some(dead) => Some(dead.grace_ms.unwrap_or(own)),
            // An earlier agent requested the stop, and its probe results are lost. The request must still be completed.
            None => run.stop.as_ref().map(|stop| stop.grace_ms),
        }
    }

    pub(crate) async fn stop_container(
        &mut self,
        index: usize,
        grace_ms: i64,
        replaced: bool,
        signal: Signal,
    ) -> Result<(), StepError> {
        let container = self.container_at(index)?;
        let name = container.name.clone();
        let since_ms = self
            .record
            .terminating_since()
            .filter(|_| !replaced)
            .unwrap_or_else(now);
        let Some(run) = self.record.container(&name).current.clone() else {
            return Ok(());
        };
        let changed = self.is_outdated(&container, &run);
        let dead = self
            .live
            .get(&name)
            .and_then(|live| live.probes.as_ref()?.results.borrow().failure.clone());
        let why = match (replaced, changed, dead) {
            (true, false, _) if run.post_start_failure().is_some() => {
                format!("Container {name} failed its postStart hook, will be stopped")
            }
            (true, true, _) => format!("Container {name} definition changed, will be restarted"),
            (true, false, Some(dead)) => {
                let kind = dead.kind.to_lowercase();
                format!("Container {name} failed {kind} probe, will be restarted")
            }
            _ => format!("Stopping container {name}"),
        };
        self.record_event("Normal", "Killing", why);
        if let Some(probes) = self.live.get(&name).and_then(|live| live.probes.as_ref()) {
            probes.stopping.cancel();
        }
        if grace_ms > 0 && signal == Signal::AtOnce {
            self.send_stop_signal(&name, &run).await?;
        }
        if let Some(run) = &mut self.record.container(&name).current {
            run.stop = Some(Stopping {
                since_ms,
                grace_ms,
                signal,
                killed_ms: None,
                replaced: replaced && changed,
            });
        }
        Ok(())
    }

    async fn send_stop_signal(&mut self, name: &str, run: &Run) -> Result<(), StepError> {
        let id = record::run_id(name, run.number);
        let sent = match self.client().await {
            Ok(mut client) => client.signal(&id, run.stop_signal).await,
            Err(error) => Err(error),
        };
        self.ignore_if_exited(sent)
    }

    /// Sends a delayed stop signal.
    pub(crate) async fn send_delayed_signal(&mut self, index: usize) -> Result<(), StepError> {
        let container = self.container_at(index)?;
        self.expire_pre_stop_hook(&container);
        let Some(run) = self.record.container(&container.name).current.clone() else {
            return Ok(());
        };
        self.send_stop_signal(&container.name, &run).await?;
        let run = self.record.container(&container.name).current.as_mut();
        if let Some(stop) = run.and_then(|run| run.stop.as_mut()) {
            stop.signal = Signal::Late(now());
        }
        Ok(())
    }

    /// Ignores the error of a signal if the monitor or the run no longer exists.
    pub(crate) fn ignore_if_exited(&mut self, result: Result<(), MonitorError>) -> Result<(), StepError> {
        match result {
            Ok(()) => Ok(()),
            Err(error) if error.has_monitor_exited() => {
                self.monitor = Monitor::Dead;
                Ok(())
            }
            Err(MonitorError::Failed { reason, .. }) if reason == "NoSuchContainer" => Ok(()),
            Err(error) => Err(step_error("FailedKillPod", "failed to stop a container")(error)),
        }
    }

    pub(crate) async fn kill(&mut self, index: usize) -> Result<(), StepError> {
        let name = self.container_at(index)?.name;
        let Some(number) = self
            .record
            .container(&name)
            .current
            .as_ref()
            .map(|run| run.number)
        else {
            return Ok(());
        };
        let killed = match self.client().await {
            Ok(mut client) => client.kill(&record::run_id(&name, number)).await,
            Err(error) => Err(error),
        };
        self.ignore_if_exited(killed)?;
        if let Some(stop) = self
            .record
            .container(&name)
            .current
            .as_mut()
            .and_then(|run| run.stop.as_mut())
        {
            stop.killed_ms = Some(now());
        }
        Ok(())
    }

    pub(crate) async fn kill_stray(&mut self, id: &str) -> Result<(), StepError> {
        let killed = match self.client().await {
            Ok(mut client) => client.kill(id).await,
            Err(error) => Err(error),
        };
        self.ignore_if_exited(killed)?;
        self.strays_killed.insert(id.to_owned(), now());
        Ok(())
    }
}

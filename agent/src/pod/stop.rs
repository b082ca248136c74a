//! Executes the steps that stop single containers.

use proto::v1::Container;

use super::actor::{Actor, Live, Monitor, Trouble, now};
use super::execute::trouble;
use super::monitor::MonitorError;
use super::plan::Signal;
use super::record::{self, Run, Stopping};

impl Actor {
    /// Whether a run differs from its container's spec in a way that needs a restart.
    fn is_outdated(&self, container: &Container, run: &Run) -> bool {
        run.image != container.image || self.restarts_for_size(container)
    }

    /// Returns the grace period if a container must stop while its pod continues.
    pub(super) fn must_stop(&self, container: &Container, run: &Run, live: Option<&Live>) -> Option<i64> {
        let default = Default::default();
        let pod_spec = self.pod.as_ref().and_then(|pod| pod.spec.as_ref());
        let own = super::spec::grace_ms(pod_spec.unwrap_or(&default));
        if self.is_outdated(container, run) || run.failure().is_some() {
            return Some(own);
        }
        let probes = live.and_then(|live| live.probes.as_ref());
        let dead = probes.and_then(|probes| probes.results.borrow().dead.clone());
        match dead {
            Some(dead) => Some(dead.grace_ms.unwrap_or(own)),
            // An earlier agent requested the stop, and its probe results are lost. The request must still be completed.
            None => run.stop.as_ref().map(|stop| stop.grace_ms),
        }
    }

    pub(super) async fn stop(
        &mut self,
        index: usize,
        grace_ms: i64,
        replaced: bool,
        signal: Signal,
    ) -> Result<(), Trouble> {
        let container = self.one(index)?;
        let name = container.name.clone();
        let since_ms = self.record.ends_since().filter(|_| !replaced).unwrap_or_else(now);
        let Some(run) = self.record.container(&name).current.clone() else {
            return Ok(());
        };
        let changed = self.is_outdated(&container, &run);
        let dead = self
            .live
            .get(&name)
            .and_then(|live| live.probes.as_ref()?.results.borrow().dead.clone());
        let why = match (replaced, changed, dead) {
            (true, false, _) if run.failure().is_some() => {
                format!("Container {name} failed its postStart hook, will be stopped")
            }
            (true, true, _) => format!("Container {name} definition changed, will be restarted"),
            (true, false, Some(dead)) => {
                let kind = dead.kind.to_lowercase();
                format!("Container {name} failed {kind} probe, will be restarted")
            }
            _ => format!("Stopping container {name}"),
        };
        self.event("Normal", "Killing", why);
        if grace_ms > 0 && signal == Signal::AtOnce {
            self.ask_to_end(&name, &run).await?;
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

    async fn ask_to_end(&mut self, name: &str, run: &Run) -> Result<(), Trouble> {
        let id = record::run_id(name, run.number);
        let sent = match self.client().await {
            Ok(mut client) => client.signal(&id, run.stop_signal).await,
            Err(error) => Err(error),
        };
        self.unless_gone(sent)
    }

    /// Sends a delayed stop signal.
    pub(super) async fn signal(&mut self, index: usize) -> Result<(), Trouble> {
        let container = self.one(index)?;
        self.cut_hook(&container);
        let Some(run) = self.record.container(&container.name).current.clone() else {
            return Ok(());
        };
        self.ask_to_end(&container.name, &run).await?;
        let run = self.record.container(&container.name).current.as_mut();
        if let Some(stop) = run.and_then(|run| run.stop.as_mut()) {
            stop.signal = Signal::Late(now());
        }
        Ok(())
    }

    /// Ignores the error of a signal if the monitor or the run no longer exists.
    pub(super) fn unless_gone(&mut self, result: Result<(), MonitorError>) -> Result<(), Trouble> {
        match result {
            Ok(()) => Ok(()),
            Err(error) if error.is_gone() => {
                self.monitor = Monitor::Dead;
                Ok(())
            }
            Err(MonitorError::Failed { reason, .. }) if reason == "NoSuchContainer" => Ok(()),
            Err(error) => Err(trouble("FailedKillPod", "failed to stop a container")(&error)),
        }
    }

    pub(super) async fn kill(&mut self, index: usize) -> Result<(), Trouble> {
        let name = self.one(index)?.name;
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
        self.unless_gone(killed)?;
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

    pub(super) async fn kill_stray(&mut self, id: &str) -> Result<(), Trouble> {
        let killed = match self.client().await {
            Ok(mut client) => client.kill(id).await,
            Err(error) => Err(error),
        };
        self.unless_gone(killed)?;
        self.strays_killed.insert(id.to_owned(), now());
        Ok(())
    }
}

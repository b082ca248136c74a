//! Executes the steps that start containers and collect their terminations.

use std::path::PathBuf;
use std::sync::Arc;

use model::sidecar;
use proto::v1::Container;
use runtime::monitor::NEEDS_COPY;
use runtime::monitor::protocol::{ContainerState, Exit, PodState};
use runtime::seccomp::DEFAULT_EDITION;
use tokio_util::task::AbortOnDropHandle;

use super::actor::{Actor, Monitor, Trouble, now};
use super::container;
use super::credentials;
use super::execute::{blocking, trouble};
use super::fence;
use super::files;
use super::hold;
use super::image::{self, Fetched, Look};
use super::isolation;
use super::last_words;
use super::monitor::MonitorError;
use super::prepare::{Made, Prepared, Unmade};
use super::record::{self, End, Run};
use crate::image::Image;

/// Kubernetes' exit code for a program that could not be started.
const START_ERROR: i32 = 128;
/// The exit code that replaces 0 for a container that was stopped before it had finished, as if SIGTERM had killed it.
const ENDED_EARLY: i32 = 128 + libc::SIGTERM;
/// The message for such a container, unless the fence stopped it.
const EARLY: &str = "it was stopped before it had finished, and exited with code 0";
/// The exit code of a container whose exit was not observed.
const UNKNOWN: i32 = 137;

impl Actor {
    pub(super) fn one(&self, index: usize) -> Result<Container, Trouble> {
        let containers = self.containers();
        let found = containers.get(index);
        found
            .map(|(_, container)| container.clone())
            .ok_or_else(|| Trouble {
                reason: "Failed",
                message: "the pod has no such container".to_owned(),
            })
    }

    pub(super) fn event(&self, kind: &str, reason: &str, message: String) {
        if let Some(pod) = &self.pod {
            self.node.events.record(pod, kind, reason, message);
        }
    }

    /// Finds a container's image on the node, or starts pulling it in the background.
    pub(super) fn fetch(&mut self, index: usize) {
        let (Some(pod), Ok(container)) = (self.pod.clone(), self.one(index)) else {
            return;
        };
        let found = image::look(&self.node, &pod, &container.image, &container.image_pull_policy);
        let live = self.live.entry(container.name.clone()).or_default();
        match found {
            Look::Here(image) => {
                live.pull.reset();
                live.image = Fetched::Here(Arc::new(*image));
            }
            Look::Failed(failure) => {
                live.pull.failed(now());
                let (reason, message) = (failure.reason, failure.message.clone());
                live.image = Fetched::Failed(failure);
                self.event("Warning", "Failed", message);
                self.event("Warning", "Failed", format!("Error: {reason}"));
            }
            Look::Pull => {
                let (credentials, wrong) = credentials::of(&pod, &self.configs);
                if !wrong.is_empty() {
                    let wrong = wrong.join("; ");
                    let message = format!(
                        "Unable to retrieve some image pull secrets ({wrong}); attempting to pull the image may not succeed."
                    );
                    self.node
                        .events
                        .record(&pod, "Warning", "FailedToRetrieveImagePullSecret", message);
                }
                let (node, arrivals) = (Arc::clone(&self.node), self.arrivals.0.clone());
                let (name, reference) = (container.name.clone(), container.image.clone());
                let task = tokio::spawn(async move {
                    let result = image::pull(&node, &pod, &reference, &credentials).await;
                    // The receiver is dropped when the actor exits, and the result is then not needed.
                    drop(arrivals.send((name, reference, result)).await);
                });
                let _task = AbortOnDropHandle::new(task);
                live.image = Fetched::Pulling { _task };
            }
        }
    }

    pub(super) async fn start(&mut self, index: usize) -> Result<(), Trouble> {
        let container = self.one(index)?;
        let prepared = match self.ahead.take() {
            Some(ahead) => Some(ahead),
            None => self.prepare(index).await?,
        };
        let Some(Prepared {
            number, image, made, ..
        }) = prepared
        else {
            return Ok(()); // its image is no longer available, so the plan fetches it again
        };
        let id = record::run_id(&container.name, number);
        let Made {
            mut built,
            kept,
            hold,
        } = match made {
            Ok(made) => made,
            Err(Unmade { reason, message }) => {
                self.unmade(&container, reason, message);
                return Ok(());
            }
        };
        for key in &built.skipped {
            let message = format!("Key {key} is not the name of a variable and was left out");
            self.event("Warning", "InvalidEnvironmentVariableNames", message);
        }
        if built.unlinked > 0 {
            let message = format!(
                "Container {} has no variables for {} Services: the environment's size limit is reached. They are still reachable by their DNS names",
                container.name, built.unlinked
            );
            self.event("Warning", "TooManyServices", message);
        }
        // A monitor outlives upgrades, but a container that starts afterwards must get the current seccomp profile.
        if !matches!(&self.monitor, Monitor::Up { state, .. } if state.seccomp_edition == DEFAULT_EDITION) {
            built.spec.spell_out_seccomp();
        }
        let begun = now();
        let spec = Arc::new(kept);
        let answer = match hold {
            Some(hold) => hold.release().await,
            None => async { self.client().await?.start(built.spec).await }.await,
        };
        drop(built.held);
        match answer {
            _ if hold::has_lapsed(&answer) => Ok(()), // the plan repeats the start
            Ok(state) => {
                let started_ms = state
                    .containers
                    .iter()
                    .find(|run| run.id == id)
                    .map_or(begun, |run| run.started_ms);
                self.hear(state);
                self.started(&container, &image, number, started_ms, built.stop_signal, spec);
                Ok(())
            }
            Err(MonitorError::Failed { reason, message }) => {
                self.refused(&container, &image, number, begun, &reason, message)
                    .await
            }
            Err(error) if error.is_gone() => {
                self.monitor = Monitor::Dead;
                Ok(())
            }
            Err(error) => Err(trouble("Failed", "failed to start a container")(&error)),
        }
    }

    /// Takes over the state from a monitor's response if it is newer.
    pub(super) fn hear(&mut self, state: PodState) {
        if let Monitor::Up { state: known, .. } = &mut self.monitor
            && state.revision > known.revision
        {
            *known = state;
        }
    }

    fn started(
        &mut self,
        container: &Container,
        image: &Image,
        number: u32,
        started_ms: i64,
        stop_signal: i32,
        spec: Arc<runtime::spec::ContainerSpec>,
    ) {
        let record = self.record.container(&container.name);
        record.next = number.saturating_add(1);
        let run = Run {
            number,
            started_ms,
            image_id: image::id(image),
            image: container.image.clone(),
            stop_signal,
            ..Run::default()
        };
        let has_begun = run.has_begun(container);
        record.current = Some(run);
        let live = self.live.entry(container.name.clone()).or_default();
        live.unmade = None;
        live.make.reset();
        live.spec = Some(spec);
        self.backoff.reset();
        self.trouble = None;
        self.inspect_at = now() + isolation::AFTER_START_MS;
        self.resizing.is_due |= self.record.resized;
        let id = record::run_id(&container.name, number);
        if has_begun {
            self.start_probes(container, &id, started_ms, None);
            self.take_in_probes();
        }
        let name = &container.name;
        self.event("Normal", "Created", format!("Created container: {name}"));
        self.event("Normal", "Started", format!("Started container {name}"));
    }

    /// Handles a run that the monitor could not start. The monitor has already cleaned up.
    async fn refused(
        &mut self,
        container: &Container,
        image: &Image,
        number: u32,
        begun: i64,
        reason: &str,
        message: String,
    ) -> Result<(), Trouble> {
        let id = record::run_id(&container.name, number);
        let live = self.live.entry(container.name.clone()).or_default();
        if reason == NEEDS_COPY && !live.shifted {
            live.shifted = true;
            return self.remove_run(&id).await;
        }
        if reason == fence::FENCED {
            // The lease has expired, or the pod's other containers are still stopping. The container is not at fault.
            live.make.failed(now());
            live.unmade = Some((reason.to_owned(), fence::WAITS.to_owned()));
            return self.remove_run(&id).await;
        }
        if reason != "StartError" {
            let reason = match reason {
                "RunContainerError" => "RunContainerError",
                _ => "CreateContainerError",
            };
            self.unmade(container, reason, message);
            return self.remove_run(&id).await;
        }
        // The program could not be executed, which counts as a run that exited at once.
        self.event("Warning", "Failed", format!("Error: {message}"));
        live_reset(live_of(self, container));
        let end = End {
            number,
            code: START_ERROR,
            reason: "StartError".to_owned(),
            message,
            started_ms: begun,
            finished_ms: now(),
            image_id: image::id(image),
            ..End::default()
        };
        self.record.container(&container.name).end(end, now());
        self.told_of_end(container);
        self.save().await?;
        self.remove_run(&id).await
    }

    /// Records a failure to create a container. Creation is retried regardless of the restart policy.
    fn unmade(&mut self, container: &Container, reason: &str, message: String) {
        self.event("Warning", "Failed", format!("Error: {message}"));
        let live = self.live.entry(container.name.clone()).or_default();
        live.make.failed(now());
        live.unmade = Some((reason.to_owned(), message));
        // Garbage collection may have removed the image's layers since the lookup.
        live.image = Fetched::Wanted;
    }

    pub(super) async fn remove_stray(&mut self, id: &str) -> Result<(), Trouble> {
        self.forget_run(id).await?;
        self.strays_killed.remove(id);
        self.remove_run(id).await
    }

    /// Removes a terminated run from the monitor.
    async fn forget_run(&mut self, id: &str) -> Result<(), Trouble> {
        if !matches!(self.monitor, Monitor::Up { .. }) {
            return Ok(());
        }
        let removed = match self.client().await {
            Ok(mut client) => client.remove(id).await,
            Err(error) => Err(error),
        };
        self.unless_gone(removed)?;
        if let Monitor::Up { state, .. } = &mut self.monitor {
            state.containers.retain(|run| run.id != id);
        }
        Ok(())
    }

    /// Records a run's termination, then removes its remains.
    pub(super) async fn collect(&mut self, index: usize) -> Result<(), Trouble> {
        let container = self.one(index)?;
        let name = container.name.clone();
        let Some(run) = self.record.container(&name).current.clone() else {
            return Ok(());
        };
        let id = record::run_id(&name, run.number);
        let (message, old) = (self.paths.termination(&id), self.paths.old_termination(&id));
        let log = self.log_to_tell(&container, run.number);
        let words = blocking(move || {
            if let Some(words) = last_words::message(&message)? {
                return Ok(Some(words));
            }
            match (last_words::message(&old)?, log) {
                (None, Some(log)) => last_words::lines(&log),
                (words, _) => Ok(words),
            }
        })
        .await?;
        let words = words.map_err(|error: std::io::Error| {
            trouble("Failed", "failed to read a container's termination message")(&error)
        })?;
        let mut end = match self.run_state(&id) {
            Some(ContainerState { exit: Some(exit), .. }) => ended(&run, exit, words),
            _ => End {
                number: run.number,
                code: UNKNOWN,
                reason: "ContainerStatusUnknown".to_owned(),
                message: "the container was lost when the pod's monitor exited".to_owned(),
                started_ms: run.started_ms,
                finished_ms: now(),
                image_id: run.image_id.clone(),
                ..End::default()
            },
        };
        let spec = self.pod.as_ref().and_then(|pod| pod.spec.as_ref());
        // Otherwise it would count as succeeded, although its pod continues or it was never reported as running.
        let is_tried_again = spec.is_some_and(|spec| spec.restart_policy == "OnFailure");
        if run.stop.is_some()
            && self.record.stop_ms.is_none()
            && (is_tried_again || run.failure().is_some())
            && !sidecar::is_one(&container)
        {
            end = cut_short(end);
        }
        if let Some(reason) = run.failure() {
            end.message = reason;
        }
        self.record.container(&name).end(end, now());
        // Reset first, because this step is not repeated if saving the record fails.
        live_reset(live_of(self, &container));
        // Save the termination before the monitor discards it.
        self.save().await?;
        self.told_of_end(&container);
        self.forget_run(&id).await?;
        self.remove_run(&id).await
    }

    /// Returns the log to use as the termination message of a failed run with `FallbackToLogsOnError`.
    fn log_to_tell(&self, container: &Container, number: u32) -> Option<PathBuf> {
        let run = self.run_state(&record::run_id(&container.name, number))?;
        let failed = run.exit.as_ref().is_some_and(|exit| exit.code != 0);
        let wants = failed && container.termination_message_policy == "FallbackToLogsOnError";
        let pod = self.pod.as_ref().filter(|_| wants)?;
        let logs = container::log_dir(&self.node.settings, pod, &self.uid, &container.name);
        Some(logs.join(format!("{number}.log")))
    }

    fn told_of_end(&self, container: &Container) {
        let Some(record) = self.record.containers.get(&container.name) else {
            return;
        };
        let policy = self.pod.as_ref().and_then(|pod| pod.spec.as_ref());
        if record.last().is_some_and(|end| end.reason == fence::FENCED) {
            let message = format!("Container {}: {}", container.name, fence::ENDED);
            self.event("Warning", fence::FENCED, message);
        }
        let never = policy.is_some_and(|spec| spec.restart_policy == "Never");
        let failed = record.last().is_some_and(|end| end.code != 0);
        if failed && !never && self.record.ends_since().is_none() && record.backoff.delay_ms > 0 {
            let message = format!(
                "Back-off {}s restarting failed container {}",
                record.backoff.delay_ms / 1_000,
                container.name
            );
            self.event("Warning", "BackOff", message);
        }
    }

    /// Removes a run's files, and the logs that are older than the previous run.
    async fn remove_run(&mut self, id: &str) -> Result<(), Trouble> {
        let (layer, spec) = (self.paths.run(id), self.paths.spec(id));
        let messages = [self.paths.termination(id), self.paths.old_termination(id)];
        let old_log = record::parse_run_id(id).and_then(|(name, number)| {
            let pod = self.pod.as_ref()?;
            let logs = container::log_dir(&self.node.settings, pod, &self.uid, name);
            Some((logs, number.checked_sub(1)?))
        });
        let removed = blocking(move || -> Result<(), files::FileError> {
            files::remove_tree(&layer)?;
            files::remove_file(&spec)?;
            for message in &messages {
                files::remove_file(message)?;
            }
            if let Some((logs, number)) = old_log {
                remove_logs(&logs, number)?;
            }
            Ok(())
        });
        let removed = removed.await?;
        removed.map_err(|error| {
            trouble("Failed", "failed to remove the files of a terminated container")(&error)
        })
    }
}

/// Removes the logs of runs before `number`.
fn remove_logs(directory: &std::path::Path, number: u32) -> Result<(), files::FileError> {
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(files::failed("list", directory)(error)),
    };
    for entry in entries {
        let entry = entry.map_err(files::failed("list", directory))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let of = name.split('.').next().and_then(|run| run.parse::<u32>().ok());
        if of.is_some_and(|of| of < number) {
            files::remove_file(&entry.path())?;
        }
    }
    Ok(())
}

fn live_of<'a>(actor: &'a mut Actor, container: &Container) -> (&'a mut super::actor::Live, bool) {
    let always = container.image_pull_policy == "Always";
    (actor.live.entry(container.name.clone()).or_default(), always)
}

/// Clears the state of a terminated run. With `imagePullPolicy: Always`, the image is pulled again before the next run.
fn live_reset((live, always): (&mut super::actor::Live, bool)) {
    live.spec = None;
    live.probes = None;
    live.asked.clear();
    live.slow = false;
    if always {
        live.image = Fetched::Wanted;
    }
}

fn ended(run: &Run, exit: &Exit, words: Option<String>) -> End {
    let oom = exit.oom.clone().filter(|_| exit.code != 0);
    let reason = match (&oom, exit.code) {
        _ if exit.fenced => fence::FENCED,
        (Some(_), _) => "OOMKilled",
        (None, 0) => "Completed",
        (None, _) => "Error",
    };
    let words = exit.fenced.then(|| fence::ENDED.to_owned()).or(words);
    // A container that the fence stopped has not finished its work, whatever its exit code.
    let code = match exit.code {
        0 if exit.fenced => ENDED_EARLY,
        code => code,
    };
    // The last output line is used as the message only after a failure.
    let line = Some(exit.last_line.clone()).filter(|line| exit.code != 0 && !line.is_empty());
    End {
        number: run.number,
        code,
        signal: exit.signal,
        reason: reason.to_owned(),
        message: words.or(line).unwrap_or_default(),
        started_ms: run.started_ms,
        finished_ms: exit.finished_ms,
        oom,
        memory_peak: exit.memory_peak,
        stderr_tail: exit.stderr_tail.clone(),
        image_id: run.image_id.clone(),
    }
}

/// Turns exit code 0 into a failure, for a run that the agent stopped while its pod continues.
fn cut_short(end: End) -> End {
    match end.code {
        0 => End {
            code: ENDED_EARLY,
            reason: "Error".to_owned(),
            message: EARLY.to_owned(),
            ..end
        },
        _ => end,
    }
}

#[cfg(test)]
#[path = "runs_test.rs"]
mod tests;

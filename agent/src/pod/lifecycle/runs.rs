//! Executes the steps that start containers and collect their terminations.

use std::path::PathBuf;
use std::sync::Arc;

use model::pod_spec::{restart, sidecar};
use proto::v1::Container;
use runtime::monitor::NEEDS_COPY;
use runtime::monitor::protocol::{ContainerState, Evidence, Exit, PodState};
use runtime::seccomp::DEFAULT_EDITION;

use super::execute::{blocking, step_error};
use super::fence;
use super::hold;
use super::prepare::{CreateError, PreparedRun, StartableRun};
use super::termination_message;
use crate::kubelet_logs;
use crate::pod::actor::{Actor, Monitor, StepError, now};
use crate::pod::files;
use crate::pod::image::{self, ImageState};
use crate::pod::isolation;
use crate::pod::monitor::MonitorError;
use crate::pod::oci::container;
use crate::pod::state::record::{self, Run, Termination};
use agent_image::Image;

/// Kubernetes' exit code for a program that could not be started.
const START_ERROR_CODE: i32 = 128;
/// The exit code that replaces 0 for a container that was stopped before it had finished, as if SIGTERM had killed it.
const STOPPED_EARLY_CODE: i32 = 128 + libc::SIGTERM;
/// The message for such a container, unless the fence stopped it.
const STOPPED_EARLY_MESSAGE: &str = "it was stopped before it had finished, and exited with code 0";
/// The exit code of a container whose exit was not observed.
const UNKNOWN_EXIT_CODE: i32 = 137;

impl Actor {
    pub(crate) fn container_at(&self, index: usize) -> Result<Container, StepError> {
        let containers = self.containers();
        let found = containers.get(index);
        found
            .map(|(_, container)| container.clone())
            .ok_or_else(|| StepError::new("Failed", "the pod has no such container"))
    }

    pub(crate) fn record_event(&self, kind: &str, reason: &str, message: String) {
        if let Some(pod) = &self.pod {
            self.node.events.record(pod, kind, reason, message);
        }
    }

    pub(crate) async fn start_container(&mut self, index: usize) -> Result<(), StepError> {
        let container = self.container_at(index)?;
        let prepared = match self.prepared.take() {
            Some(ahead) => Some(ahead),
            None => self.prepare(index).await?,
        };
        let Some(PreparedRun {
            number,
            image,
            result: made,
            ..
        }) = prepared
        else {
            return Ok(()); // its image is no longer available, so the plan fetches it again
        };
        let id = record::run_id(&container.name, number);
        let StartableRun {
            mut built,
            stored_spec: kept,
            hold,
        } = match made {
            Ok(made) => made,
            Err(CreateError { reason, message }) => {
                self.on_create_failure(&container, reason, message);
                return Ok(());
            }
        };
        for key in &built.skipped_env_keys {
            let message =
                format!("Key {key} was skipped: it is not a variable name, or its value is not text");
            self.record_event("Warning", "InvalidEnvironmentVariableNames", message);
        }
        if built.omitted_services > 0 {
            let message = format!(
                "Container {} has no variables for {} Services: the environment's size limit is reached. They are still reachable by their DNS names",
                container.name, built.omitted_services
            );
            self.record_event("Warning", "TooManyServices", message);
        }
        // A monitor outlives upgrades, but a container that starts afterwards must get the current seccomp profile.
        if !matches!(&self.monitor, Monitor::Up { state, .. } if state.seccomp_edition == DEFAULT_EDITION) {
            built.spec.inline_default_seccomp();
        }
        let begun = now();
        let spec = Arc::new(kept);
        let answer = match hold {
            Some(hold) => hold.release().await,
            None => async { self.client().await?.start(built.spec).await }.await,
        };
        drop(built.open_fds);
        match answer {
            _ if hold::has_expired(&answer) => Ok(()), // the plan repeats the start
            Ok(state) => {
                let started_ms = state
                    .containers
                    .iter()
                    .find(|run| run.id == id)
                    .map_or(begun, |run| run.started_ms);
                self.update_monitor_state(state);
                self.on_started(&container, &image, number, started_ms, built.stop_signal, spec);
                Ok(())
            }
            Err(MonitorError::Failed { reason, message }) => {
                // The diagnosis of a program that cannot be executed needs the specification.
                let name = container.name.clone();
                self.live.entry(name.clone()).or_default().spec = Some(spec);
                let handled = self
                    .on_start_failure(&container, &image, number, begun, &reason, message)
                    .await;
                self.live.entry(name).or_default().spec = None;
                handled
            }
            Err(error) if error.has_monitor_exited() => {
                self.monitor = Monitor::Dead;
                Ok(())
            }
            Err(error) => Err(step_error("Failed", "failed to start a container")(error)),
        }
    }

    /// Takes over the state from a monitor's response if it is newer.
    pub(crate) fn update_monitor_state(&mut self, state: PodState) {
        if let Monitor::Up { state: known, .. } = &mut self.monitor
            && state.revision > known.revision
        {
            *known = state;
        }
    }

    fn on_started(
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
        let has_begun = run.is_post_start_done(container);
        record.current = Some(run);
        record.user = record::ProcessUser::from_spec(&spec);
        let live = self.live.entry(container.name.clone()).or_default();
        live.create_error = None;
        live.create_backoff.reset();
        live.spec = Some(spec);
        self.backoff.reset();
        self.last_error = None;
        self.inspect_at = now() + isolation::AFTER_START_MS;
        self.resizing.is_due |= self.record.resized;
        let id = record::run_id(&container.name, number);
        if has_begun {
            self.start_probes(container, &id, started_ms, None);
            self.process_probe_results();
        }
        let name = &container.name;
        if let Some(pod) = &self.pod {
            kubelet_logs::link_run(&self.node.settings, pod, &self.uid, name, number);
        }
        self.record_event("Normal", "Created", format!("Created container: {name}"));
        self.record_event("Normal", "Started", format!("Started container {name}"));
    }

    /// Handles a run that the monitor could not start. The monitor has already cleaned up.
    async fn on_start_failure(
        &mut self,
        container: &Container,
        image: &Image,
        number: u32,
        begun: i64,
        reason: &str,
        message: String,
    ) -> Result<(), StepError> {
        let id = record::run_id(&container.name, number);
        let live = self.live.entry(container.name.clone()).or_default();
        if reason == NEEDS_COPY && !live.needs_shifted_layers {
            live.needs_shifted_layers = true;
            return self.remove_run(&id).await;
        }
        if reason == fence::FENCED {
            // The lease has expired, or the pod's other containers are still stopping. The container is not at fault.
            live.create_backoff.record_failure(now());
            live.create_error = Some((reason.to_owned(), fence::WAITING_MESSAGE.to_owned()));
            return self.remove_run(&id).await;
        }
        if reason != "StartError" {
            let reason = match reason {
                "RunContainerError" => "RunContainerError",
                _ => "CreateContainerError",
            };
            self.on_create_failure(container, reason, message);
            return self.remove_run(&id).await;
        }
        // The program could not be executed, which counts as a run that exited at once.
        self.record_event("Warning", "Failed", format!("Error: {message}"));
        let evidence = Evidence {
            exec_error: Some(message.clone()),
            ..Evidence::default()
        };
        let mut end = Termination {
            number,
            code: START_ERROR_CODE,
            reason: "StartError".to_owned(),
            message,
            started_ms: begun,
            finished_ms: now(),
            image_id: image::id(image),
            ..Termination::default()
        };
        self.diagnose_termination(&container.name, &mut end, Some(evidence))
            .await?;
        reset_runtime_state(runtime_state_of(self, container));
        self.record_termination(container, end);
        self.record_termination_events(container);
        self.save_record().await?;
        self.remove_run(&id).await
    }

    /// Records a failure to create a container. Creation is retried regardless of the restart policy.
    fn on_create_failure(&mut self, container: &Container, reason: &str, message: String) {
        self.record_event("Warning", "Failed", format!("Error: {message}"));
        let live = self.live.entry(container.name.clone()).or_default();
        live.create_backoff.record_failure(now());
        live.create_error = Some((reason.to_owned(), message));
        // Garbage collection may have removed the image's layers since the lookup.
        live.image = ImageState::Needed;
        self.observe_image_volumes(container);
    }

    pub(crate) async fn remove_stray(&mut self, id: &str) -> Result<(), StepError> {
        self.forget_run(id).await?;
        self.strays_killed.remove(id);
        self.remove_run(id).await
    }

    /// Removes a terminated run from the monitor.
    async fn forget_run(&mut self, id: &str) -> Result<(), StepError> {
        if !matches!(self.monitor, Monitor::Up { .. }) {
            return Ok(());
        }
        let removed = match self.client().await {
            Ok(mut client) => client.remove(id).await,
            Err(error) => Err(error),
        };
        self.ignore_if_exited(removed)?;
        if let Monitor::Up { state, .. } = &mut self.monitor {
            state.containers.retain(|run| run.id != id);
        }
        Ok(())
    }

    /// Records a run's termination, then removes its remains.
    pub(crate) async fn collect_termination(&mut self, index: usize) -> Result<(), StepError> {
        let container = self.container_at(index)?;
        let name = container.name.clone();
        let Some(run) = self.record.container(&name).current.clone() else {
            return Ok(());
        };
        let id = record::run_id(&name, run.number);
        let (message, old) = (self.paths.termination(&id), self.paths.old_termination(&id));
        let log = self.fallback_log(&container, run.number);
        let termination_message = blocking(move || {
            if let Some(termination_message) = termination_message::read_message(&message)? {
                return Ok(Some(termination_message));
            }
            match (termination_message::read_message(&old)?, log) {
                (None, Some(log)) => termination_message::read_log_tail(&log),
                (termination_message, _) => Ok(termination_message),
            }
        })
        .await?;
        let termination_message = termination_message.map_err(step_error(
            "Failed",
            "failed to read a container's termination message",
        ))?;
        let mut end = match self.run_state(&id) {
            Some(ContainerState { exit: Some(exit), .. }) => {
                build_termination(&run, exit, termination_message)
            }
            _ => Termination {
                number: run.number,
                code: UNKNOWN_EXIT_CODE,
                reason: "ContainerStatusUnknown".to_owned(),
                message: "the container was lost when the pod's monitor exited".to_owned(),
                started_ms: run.started_ms,
                finished_ms: now(),
                image_id: run.image_id.clone(),
                ..Termination::default()
            },
        };
        let spec = self.pod.as_ref().and_then(|pod| pod.spec.as_ref());
        // A container that the agent stopped must not count as succeeded if its pod continues and would retry a failure, or if it was never
        // reported as running because its postStart hook failed.
        let is_tried_again =
            spec.is_some_and(|spec| restart::effective_policy(spec, &container) == "OnFailure");
        let is_init = self.containers.get(index).is_some_and(|(init, _)| *init);
        if run.stop.is_some()
            && self.record.stop_ms.is_none()
            && (is_tried_again || run.post_start_failure().is_some())
            && !(is_init && sidecar::is_sidecar(&container))
        {
            end = mark_stopped_early(end);
        }
        if let Some(reason) = run.post_start_failure() {
            end.message = reason;
        }
        let evidence = self
            .run_state(&id)
            .and_then(|run| run.exit.as_ref()?.evidence.as_deref().cloned());
        self.diagnose_termination(&name, &mut end, evidence).await?;
        self.record_termination(&container, end);
        // Reset the runtime state before saving, because this step is not repeated if saving the record fails.
        reset_runtime_state(runtime_state_of(self, &container));
        // Save the termination before the monitor discards it.
        self.save_record().await?;
        self.record_termination_events(&container);
        self.forget_run(&id).await?;
        self.remove_run(&id).await
    }

    /// Returns the log to use as the termination message of a failed run with `FallbackToLogsOnError`.
    fn fallback_log(&self, container: &Container, number: u32) -> Option<PathBuf> {
        let run = self.run_state(&record::run_id(&container.name, number))?;
        let failed = run.exit.as_ref().is_some_and(|exit| exit.code != 0);
        let wants = failed && container.termination_message_policy == "FallbackToLogsOnError";
        let pod = self.pod.as_ref().filter(|_| wants)?;
        let logs = container::log_dir(&self.node.settings, pod, &self.uid, &container.name);
        Some(logs.join(format!("{number}.log")))
    }

    fn record_termination_events(&self, container: &Container) {
        let Some(record) = self.record.containers.get(&container.name) else {
            return;
        };
        let policy = self.pod.as_ref().and_then(|pod| pod.spec.as_ref());
        if record
            .last_termination()
            .is_some_and(|end| end.reason == fence::FENCED)
        {
            let message = format!("Container {}: {}", container.name, fence::TERMINATED_MESSAGE);
            self.record_event("Warning", fence::FENCED, message);
        }
        let never = policy.is_some_and(|spec| restart::effective_policy(spec, container) == "Never");
        let is_retried = |end: &Termination| {
            end.code != 0 && (!never || restart::find_action(container, end.code).is_some())
        };
        if record.last_termination().is_some_and(is_retried)
            && self.record.terminating_since().is_none()
            && record.backoff.delay_ms > 0
        {
            let message = format!(
                "Back-off {}s restarting failed container {}",
                record.backoff.delay_ms / 1_000,
                container.name
            );
            self.record_event("Warning", "BackOff", message);
        }
    }

    /// Removes a run's files, and the logs that are older than the previous run.
    async fn remove_run(&mut self, id: &str) -> Result<(), StepError> {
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
        removed.map_err(step_error(
            "Failed",
            "failed to remove the files of a terminated container",
        ))
    }
}

/// Removes the logs of runs before `number`.
fn remove_logs(directory: &std::path::Path, number: u32) -> Result<(), files::FileError> {
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(files::file_error("list", directory)(error)),
    };
    for entry in entries {
        let entry = entry.map_err(files::file_error("list", directory))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let of = name.split('.').next().and_then(|run| run.parse::<u32>().ok());
        if of.is_some_and(|of| of < number) {
            files::remove_file(&entry.path())?;
        }
    }
    Ok(())
}

fn runtime_state_of<'a>(
    actor: &'a mut Actor,
    container: &Container,
) -> (&'a mut crate::pod::actor::ContainerRuntimeState, bool) {
    let always = container.image_pull_policy == "Always";
    (actor.live.entry(container.name.clone()).or_default(), always)
}

/// Clears the state of a terminated run. With `imagePullPolicy: Always`, the image is pulled again before the next run.
fn reset_runtime_state((live, always): (&mut crate::pod::actor::ContainerRuntimeState, bool)) {
    live.spec = None;
    live.probes = None;
    live.http_hooks.clear();
    live.slow_hook_reported = false;
    if always {
        live.image = ImageState::Needed;
    }
}

fn build_termination(run: &Run, exit: &Exit, termination_message: Option<String>) -> Termination {
    let oom = exit.oom.clone().filter(|_| exit.code != 0);
    let reason = match (&oom, exit.code) {
        _ if exit.fenced => fence::FENCED,
        (Some(_), _) => "OOMKilled",
        (None, 0) => "Completed",
        (None, _) => "Error",
    };
    let termination_message = exit
        .fenced
        .then(|| fence::TERMINATED_MESSAGE.to_owned())
        .or(termination_message);
    // A container that the fence stopped has not finished its work, whatever its exit code.
    let code = match exit.code {
        0 if exit.fenced => STOPPED_EARLY_CODE,
        code => code,
    };
    // The last output line is used as the message only after a failure.
    let line = Some(exit.last_line.clone()).filter(|line| exit.code != 0 && !line.is_empty());
    Termination {
        number: run.number,
        code,
        signal: exit.signal,
        reason: reason.to_owned(),
        message: termination_message.or(line).unwrap_or_default(),
        started_ms: run.started_ms,
        finished_ms: exit.finished_ms,
        oom,
        memory_peak: exit.memory_peak,
        stderr_tail: exit.stderr_tail.clone(),
        image_id: run.image_id.clone(),
        diagnosis: None,
    }
}

/// Turns exit code 0 into a failure, for a run that the agent stopped while its pod continues.
fn mark_stopped_early(end: Termination) -> Termination {
    match end.code {
        0 => Termination {
            code: STOPPED_EARLY_CODE,
            reason: "Error".to_owned(),
            message: STOPPED_EARLY_MESSAGE.to_owned(),
            ..end
        },
        _ => end,
    }
}

#[cfg(test)]
mod tests;

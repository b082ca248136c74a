//! Adopts an existing pod when its actor starts, and observes its containers through the record, the monitor and the files.

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use base::error_chain;
use model::pod_spec::{restart, sidecar};
use proto::Message;
use proto::v1::{Container, Pod};
use runtime::monitor::SPEC_FILE;
use runtime::monitor::protocol::ContainerState;
use runtime::spec::{CgroupSpec, ContainerSpec, NamespaceMode, PidNamespaceMode, SandboxSpec};
use runtime::transient;

use super::record::{self, ContainerRecord};
use super::status::{self, ContainerInput, StatusInputs};
use super::view::{BandwidthLimits, ContainerHandle, RunningContainer};
use crate::host::durable;
use crate::pod::actor::{Actor, CONTAINER_RETRY_MS, Monitor, Probes, StepError};
use crate::pod::image::{self, ImageState};
use crate::pod::lifecycle::execute::{blocking, set_memory_protection};
use crate::pod::lifecycle::fence;
use crate::pod::lifecycle::hook::{self, HookKind};
use crate::pod::monitor::{self, MonitorError};
use crate::pod::oci::{container, downward, selinux};
use crate::pod::plan::{self, DesiredState, Hook, ObservedState, Role, State, Stopping, Stray};
use crate::pod::probe;
use crate::pod::volume::PodVolumes;

/// Reads a JSON specification. Returns `None` if it is missing or invalid.
fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let bytes = transient::read_if_available(path)?;
    Ok(bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
}

impl Actor {
    /// Adopts what an earlier agent left: the record, the slot, and a running monitor or its remains.
    pub(crate) async fn adopt(&mut self) -> Result<(), StepError> {
        let trouble = |error: &dyn std::error::Error| StepError {
            reason: "FailedAdopt",
            message: format!("failed to adopt the pod: {}", error_chain(error)),
        };
        self.load_history().map_err(|error| trouble(&error))?;
        self.has_files = self.paths.exist();
        if self.pod.as_ref().is_none_or(|pod| pod.spec.is_none()) {
            let bytes = transient::read_if_available(&self.paths.pod()).map_err(|error| trouble(&error))?;
            let pod = Pod::decode(&bytes.unwrap_or_default()).ok();
            if let Some(pod) = pod.filter(|pod| pod.metadata.is_some()) {
                self.set_pod(Arc::new(pod));
            }
        }
        for (_, container) in self.containers().iter() {
            self.observe_image_volumes(container);
        }
        self.has_network_entries = self.slot.is_some_and(|slot| slot.address.is_some());
        let path = self.paths.monitor.join(SPEC_FILE);
        if !path.exists() {
            self.record.reset_backoff_of_running(); // a crashed monitor would have left the file
            return Ok(());
        }
        let sandbox = read_json(&path).map_err(|error| trouble(&error))?;
        let sandbox = sandbox.unwrap_or_else(|| self.minimal_sandbox_spec());
        self.set_sandbox(sandbox);
        let connected = self.connect().await;
        if let Err(MonitorError::Io(error)) = &connected
            && transient::is_transient(error)
        {
            return Err(trouble(error)); // a transient error is no reason to kill the monitor
        }
        if connected.is_ok() {
            if !self.is_sandbox_reserved() {
                tracing::warn!(
                    uid = self.uid,
                    "restarting a pod whose ids or address are not in the ledger"
                );
                self.shutdown().await?;
                self.slot = None; // the next allocation completes the slot
                return Ok(());
            }
            let asked = self.pod.as_ref().is_some_and(|pod| fence::is_at_most_once(pod));
            if asked
                && self
                    .sandbox
                    .as_ref()
                    .is_some_and(|sandbox| sandbox.fence.is_none())
            {
                tracing::info!(
                    uid = self.uid,
                    "stopping a monitor that was started without the pod's fence"
                );
                return self.shutdown().await;
            }
            // An earlier version did not set the memory protection.
            set_memory_protection(Arc::clone(&self.node), self.uid.clone(), self.pod.clone()).await;
            // Older agents write no marker, so a run also proves that the volumes are set up. Some of those agents kept the files of
            // /etc elsewhere, so the files are created before a container restarts.
            let has_runs = matches!(&self.monitor, Monitor::Up { state, .. } if !state.containers.is_empty());
            self.volumes_ready =
                self.paths.etc("hosts").exists() && (has_runs || self.paths.setup_marker().exists());
            // The previous agent may have stopped before it applied a change.
            self.refresh.expands_claims = true;
            if self.has_updatable_volumes() {
                self.refresh.request();
            }
            return self.adopt_runs().map_err(|error| trouble(&error));
        }
        // An agent may have been killed while it started this monitor, which could be about to respond.
        let directory = self.paths.monitor.clone();
        // This reads /proc for every process, and one of those reads can block.
        let processes = blocking(move || monitor::find_processes(&directory)).await?;
        for pid in processes.map_err(|error| trouble(&error))? {
            tracing::info!(uid = self.uid, pid, "killing a monitor that does not respond");
            let pid = nix::unistd::Pid::from_raw(pid);
            match nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL) {
                Ok(()) | Err(nix::errno::Errno::ESRCH) => {}
                Err(error) => return Err(trouble(&error)),
            }
        }
        self.monitor = Monitor::Dead;
        Ok(())
    }

    /// Whether a volume contains pod fields, or a ConfigMap or Secret that this agent has.
    fn has_updatable_volumes(&self) -> bool {
        let Some(pod) = &self.pod else { return false };
        let namespace = pod.metadata.as_ref().map_or("", |meta| &*meta.namespace);
        let shown = |spec| PodVolumes::config_contents(spec, namespace, &self.configs);
        let mut shown = pod.spec.as_ref().map(shown).into_iter().flatten();
        !downward::exposed_fields(pod).is_empty() || shown.any(|(_, content)| content.is_some())
    }

    /// A minimal sandbox specification, which is enough to find the pod's cgroup.
    pub(crate) fn minimal_sandbox_spec(&self) -> SandboxSpec {
        SandboxSpec {
            id: self.uid.clone(),
            hostname: None,
            users: None,
            network: NamespaceMode::Host,
            ipc: NamespaceMode::Host,
            pid: PidNamespaceMode::Host,
            cgroup: CgroupSpec {
                path: self.node.settings.pod_cgroup(&self.uid),
                resources: Default::default(),
            },
            sysctls: Default::default(),
            fence: None,
        }
    }

    pub(crate) fn set_sandbox(&mut self, sandbox: SandboxSpec) {
        let sandbox = Arc::new(sandbox);
        self.view.lock().sandbox = Some(Arc::clone(&sandbox));
        self.sandbox = Some(sandbox);
        self.checkpoint = None;
    }

    /// Adopts the monitor's runs: those in the record, and newer ones that an agent started just before it died.
    fn adopt_runs(&mut self) -> io::Result<()> {
        let Monitor::Up { state, .. } = &self.monitor else {
            return Ok(());
        };
        let runs = state.containers.clone();
        for (_, container) in self.containers().iter() {
            let newest = runs
                .iter()
                .filter_map(|run| match record::parse_run_id(&run.id) {
                    Some((name, number)) if name == container.name => Some((number, run)),
                    _ => None,
                })
                .max_by_key(|(number, _)| *number);
            let Some((number, run)) = newest else { continue };
            let record = self.record.container(&container.name);
            let known = record.current.as_ref().map(|current| current.number);
            if known.is_none_or(|known| known < number) && record.next <= number {
                record.next = number.saturating_add(1);
                record.current = Some(record::Run {
                    number,
                    started_ms: run.started_ms,
                    image: container.image.clone(),
                    stop_signal: libc::SIGTERM,
                    started: container.startup_probe.is_none(),
                    ..record::Run::default()
                });
            }
            let Some(current) = record.current.clone() else {
                continue;
            };
            let before = Some((current.started, current.ready));
            let path = self.paths.spec(&run.id);
            let spec: Option<ContainerSpec> = read_json(&path)?;
            let kept = spec.as_ref().map(container::without_args_and_env);
            if let Some(kept) = kept.as_ref().filter(|kept| spec.as_ref() != Some(kept)) {
                // An older agent stored the arguments and the environment too.
                durable::replace(&path, &serde_json::to_vec(kept)?, 0o600)?;
            }
            self.live.entry(container.name.clone()).or_default().spec = kept.map(Arc::new);
            if run.exit.is_none() && current.is_post_start_done(container) {
                self.start_probes(container, &run.id, run.started_ms, before);
            }
        }
        self.infer_completed_init_containers();
        Ok(())
    }

    /// The address at which the pod's containers are reachable.
    pub(crate) fn address(&self) -> IpAddr {
        let host = self.node.settings.local_address();
        let spec = self.pod.as_ref().and_then(|pod| pod.spec.as_ref());
        match spec.is_some_and(|spec| spec.host_network) {
            true => host.into(),
            false => self.slot.and_then(|slot| slot.address).unwrap_or(host).into(),
        }
    }

    /// Starts the probes of a run.
    pub(crate) fn start_probes(
        &mut self,
        container: &Container,
        run: &str,
        started_ms: i64,
        before: Option<(bool, bool)>,
    ) {
        let results = probe::initial_results(container, before);
        let (sender, receiver) = tokio::sync::watch::channel(results);
        let stopping = tokio_util::sync::CancellationToken::new();
        let task = match (&self.pod, probe::has_probes(container)) {
            (Some(pod), true) => {
                let age = crate::pod::actor::now()
                    .saturating_sub(started_ms)
                    .max(0)
                    .unsigned_abs();
                let watch = probe::Prober {
                    events: self.node.events.clone(),
                    pod: Arc::clone(pod),
                    container: container.clone(),
                    target: probe::Target {
                        address: self.address(),
                        monitor: self.paths.monitor.clone(),
                        run: run.to_owned(),
                    },
                    results: sender,
                    stopping: stopping.clone(),
                    counts: self.view.probe_counts.clone(),
                    pause: Arc::clone(&self.view.pause),
                    wake: Arc::clone(&self.view.wake),
                    age: std::time::Duration::from_millis(age),
                };
                Some(tokio_util::task::AbortOnDropHandle::new(tokio::spawn(
                    watch.run(),
                )))
            }
            _ => None,
        };
        let live = self.live.entry(container.name.clone()).or_default();
        live.probes = Some(Probes {
            results: receiver,
            stopping,
            _task: task,
        });
    }

    /// A run in the monitor.
    pub(crate) fn run_state(&self, id: &str) -> Option<&ContainerState> {
        match &self.monitor {
            Monitor::Up { state, .. } => state.containers.iter().find(|run| run.id == id),
            _ => None,
        }
    }

    /// The monitor's runs that are not current in the record.
    pub(crate) fn strays(&self, containers: &[(bool, Container)]) -> Vec<Stray> {
        let Monitor::Up { state, .. } = &self.monitor else {
            return Vec::new();
        };
        let current: Vec<String> = containers
            .iter()
            .filter_map(|(_, container)| {
                let run = self.record.containers.get(&container.name)?.current.as_ref()?;
                Some(record::run_id(&container.name, run.number))
            })
            .collect();
        let strays = state.containers.iter().filter(|run| !current.contains(&run.id));
        strays
            .map(|run| Stray {
                id: run.id.clone(),
                running: run.exit.is_none(),
                killed: self.strays_killed.get(&run.id).copied(),
            })
            .collect()
    }

    /// Adjusts the stored times after a change of the wall clock, so that waits keep about their intended length.
    pub(crate) fn adjust_for_clock_change(&mut self, now_ms: i64) {
        let skipped_ms = self.record.adjust_for_clock_change(now_ms);
        for killed in self.strays_killed.values_mut() {
            *killed = killed.saturating_add(skipped_ms).min(now_ms);
        }
        self.backoff.shift(skipped_ms);
        for live in self.live.values_mut() {
            live.pull_backoff.shift(skipped_ms);
            live.create_backoff.shift(skipped_ms);
        }
        let latest = now_ms.saturating_add(CONTAINER_RETRY_MS);
        self.container_retry_at = self.container_retry_at.map(|at| at.min(latest));
    }

    /// The state of one container, as input for `plan`.
    pub(crate) fn observe_container(
        &self,
        init: bool,
        container: &Container,
        now_ms: i64,
    ) -> plan::Container {
        let default = ContainerRecord::default();
        let record = self.record.containers.get(&container.name).unwrap_or(&default);
        let live = self.live.get(&container.name);
        let retry_at = match live.and_then(|live| live.create_backoff.waits_until(now_ms)) {
            Some(at) => Some(at),
            None => record.backoff.waits_until(now_ms),
        };
        let mut must_stop = None;
        let state = match &record.current {
            Some(run) => {
                let id = record::run_id(&container.name, run.number);
                let runs = match &self.monitor {
                    Monitor::Up { .. } => self.run_state(&id).is_some_and(|run| run.exit.is_none()),
                    Monitor::Absent => false,
                    // Assume that the container runs until the monitor responds or its remains are removed.
                    Monitor::Starting(_) | Monitor::Dead => true,
                };
                if runs {
                    must_stop = self.restart_grace_ms(container, run, live);
                    State::Running {
                        stop: run.stop.as_ref().map(|stop| Stopping {
                            since: stop.since_ms,
                            grace: stop.grace_ms,
                            signal: stop.signal,
                            killed: stop.killed_ms,
                        }),
                    }
                } else {
                    State::Ended
                }
            }
            None => match record.last_termination() {
                _ if record.is_reset && self.record.terminating_since().is_none() => State::New { retry_at },
                Some(end) if record.in_sandbox || !init => State::Finished {
                    ok: end.code == 0,
                    retry_at,
                },
                _ => State::New { retry_at },
            },
        };
        let hook = |when| match &record.current {
            Some(run) => self.observe_hook(when, container, run),
            None => Hook::Done,
        };
        plan::Container {
            role: match init {
                true if sidecar::is_sidecar(container) => Role::Sidecar,
                true => Role::Init,
                false if self.is_ephemeral(&container.name) => Role::Ephemeral,
                false => Role::Main,
            },
            policy: plan::RestartPolicy::parse(&container.restart_policy),
            restarts_by_rule: self.restarts_by_rule(container, record),
            image: self.observe_images(container, now_ms),
            state,
            must_stop,
            has_started: record.has_started,
            post_start: hook(HookKind::PostStart),
            pre_stop: hook(HookKind::PreStop),
        }
    }

    pub(crate) fn is_ephemeral(&self, name: &str) -> bool {
        let spec = self.pod.as_ref().and_then(|pod| pod.spec.as_ref());
        let mut all = spec.into_iter().flat_map(|spec| &spec.ephemeral_containers);
        all.any(|container| container.name == name)
    }

    /// Reports the pod's status and updates its `View`.
    pub(crate) fn publish_status(&mut self, wanted: &DesiredState, observed: &ObservedState, now_ms: i64) {
        let Some(pod) = self.pod.clone() else { return };
        self.update_view(&pod);
        if let Some(refusal) = &self.refused {
            let host_ip = self.node.settings.node_address.to_string();
            let status = status::build_refused_status(&pod, refusal, host_ip, &mut self.record, now_ms);
            return self.send_report(status);
        }
        let containers = self.containers();
        // A machine shutdown does not finish the pod, which continues after the next boot.
        let finished =
            self.record.evicted.is_some() || plan::final_result(wanted.restart, observed).is_some();
        let initialized = observed
            .containers
            .iter()
            .filter(|container| container.is_init())
            .all(plan::Container::unblocks_next);
        let facts: Vec<ContainerInput> = containers
            .iter()
            .zip(&observed.containers)
            .map(|((_, container), seen)| ContainerInput {
                role: seen.role,
                unblocks_next: seen.unblocks_next(),
                state: self.live_state(container, seen, wanted, finished, initialized, observed.may_start),
                image_id: self.image_id(&container.name),
            })
            .collect();
        let host_ip = self.node.settings.node_address.to_string();
        let own = self.slot.map_or(self.record.last_address, |slot| slot.address);
        let pod_ip = match wanted.network {
            false => Some(host_ip.clone()),
            true => own.filter(|_| self.record.addressed).map(|own| own.to_string()),
        };
        let verdict = self.view.verdict();
        let facts = StatusInputs {
            uid: &self.uid,
            pod: &pod,
            containers: &facts,
            host_ip,
            pod_ip,
            verdict: verdict.as_ref(),
            restart: wanted.restart,
            now_ms,
        };
        let mut status = status::build_status(&facts, &mut self.record);
        self.add_resize_status(&mut status, now_ms);
        self.add_restart_condition(&mut status, now_ms);
        self.send_report(status);
    }

    fn image_id(&self, name: &str) -> Option<String> {
        match &self.live.get(name)?.image {
            ImageState::Present(image) => Some(image::id(image)),
            _ => None,
        }
    }

    /// The state of a container, as input for `status`.
    fn live_state(
        &self,
        container: &Container,
        seen: &plan::Container,
        wanted: &DesiredState,
        finished: bool,
        initialized: bool,
        may_start: bool,
    ) -> status::CurrentState {
        let default = ContainerRecord::default();
        let record = self.record.containers.get(&container.name).unwrap_or(&default);
        let waits = |reason: &str, message: String, next_try: Option<i64>| status::CurrentState::Waiting {
            reason: reason.to_owned(),
            message,
            next_try,
        };
        if let Some(run) = &record.current {
            let waiting = hook::waiting_reason(container, run).filter(|_| wanted.earliest_stop().is_none());
            return match waiting {
                Some((reason, message)) => waits(reason, message, None),
                None => status::CurrentState::Running(run.clone()),
            };
        }
        if let (State::Finished { ok, .. }, Some(end)) = (seen.state, record.last_termination())
            && (!seen.should_restart(wanted.restart, ok) || finished || wanted.stop.is_some())
        {
            return status::CurrentState::Terminated(end.clone());
        }
        if let Some(cause) = &self.record.restart_all_cause {
            return waits(restart::RESTARTING_REASON, cause.clone(), None);
        }
        if let Some((reference, Some(live))) = self.find_missing_image(container)
            && let ImageState::Failed(failure) = &live.image
        {
            let (reason, message) = image::waiting_reason(reference, failure, &live.pull_backoff);
            return waits(&reason, message, Some(live.pull_backoff.retry_at_ms));
        }
        if let Some(live) = self.live.get(&container.name)
            && let Some((reason, message)) = &live.create_error
        {
            return waits(reason, message.clone(), Some(live.create_backoff.retry_at_ms));
        }
        if seen.role == Role::Main && !initialized {
            return waits("PodInitializing", self.last_error_message(), None);
        }
        if !may_start {
            return waits(fence::FENCED, fence::WAITING_MESSAGE.to_owned(), None);
        }
        // A failure to set up the pod delays the restart beyond any backoff, so its error is the reason.
        let has_network = self.attached || self.slot.is_some_and(|slot| slot.address.is_none());
        let is_set_up = matches!(self.monitor, Monitor::Up { .. }) && has_network && self.volumes_ready;
        let has_setup_failed = !is_set_up && self.last_error.is_some();
        let has_exited = matches!(seen.state, State::Finished { .. })
            || record.is_reset && matches!(seen.state, State::New { retry_at: Some(_) });
        if has_exited && record.backoff.delay_ms > 0 && !has_setup_failed {
            let message = back_off_message(record.backoff.delay_ms, record.backoff.retry_at_ms);
            return waits("CrashLoopBackOff", message, Some(record.backoff.retry_at_ms));
        }
        // The kubelet reports this reason for waiting init containers too (pkg/kubelet/kubelet_pods.go, convertToAPIContainerStatuses).
        let reason = match seen.is_init() {
            true => "PodInitializing",
            false => "ContainerCreating",
        };
        waits(reason, self.last_error_message(), None)
    }

    fn last_error_message(&self) -> String {
        let trouble = self.last_error.as_ref();
        trouble.map(|trouble| trouble.message.clone()).unwrap_or_default()
    }

    fn update_view(&mut self, pod: &Pod) {
        let mut handles = Vec::new();
        let mut running = Vec::new();
        let containers = self.containers();
        // The first container is the default for requests that name none.
        let main_first = containers
            .iter()
            .filter(|(init, _)| !init)
            .chain(containers.iter().filter(|(init, _)| *init));
        for (_, container) in main_first {
            let record = self.record.containers.get(&container.name);
            let current = record.and_then(|record| record.current.as_ref());
            let newest = current.map(|run| run.number).or(record
                .and_then(|record| record.last_termination())
                .map(|end| end.number));
            let id = newest.map(|number| record::run_id(&container.name, number));
            let state = id.as_deref().and_then(|id| self.run_state(id));
            let pid = state.filter(|run| run.exit.is_none()).map(|run| run.pid);
            let spec = self.live.get(&container.name).and_then(|live| live.spec.clone());
            if let (Some(pid), Some(spec), Some(_)) = (pid.filter(|pid| *pid > 0), spec, current) {
                running.push(RunningContainer {
                    name: container.name.clone(),
                    pid,
                    spec,
                    unenforced_label: pod
                        .spec
                        .as_ref()
                        .and_then(|pod| selinux::unenforced_label(pod, container)),
                });
            }
            handles.push(ContainerHandle {
                name: container.name.clone(),
                monitor_dir: self.paths.monitor.clone(),
                id,
                run: newest,
                running: pid.is_some() && current.is_some(),
                previous: newest.and_then(|number| number.checked_sub(1)),
                log_dir: container::log_dir(&self.node.settings, pod, &self.uid, &container.name),
                stdin_once: container.stdin_once,
            });
        }
        let addressed = self.record.addressed && pod.spec.as_ref().is_none_or(|spec| !spec.host_network);
        let limited = addressed.then(|| BandwidthLimits {
            uid: self.uid.clone(),
            bandwidth: crate::pod::oci::sandbox_spec::bandwidth(pod),
        });
        let mut seen = self.view.lock();
        if running.is_empty() {
            seen.verdict = None; // it described containers that have exited
        }
        seen.terminations = self.record.terminations_of(&handles);
        seen.histories = crate::pod::diagnosis::histories(&self.record);
        seen.pod.clone_from(&self.pod);
        seen.containers = handles;
        seen.running = running;
        seen.fallback_cause = self.fallback_cause();
        seen.bandwidth_limits = limited;
    }
}

/// Formats a message such as `back-off 2s restarting failed container; next try at 12:00:03`. The time is in UTC.
fn back_off_message(delay_ms: i64, retry_at_ms: i64) -> String {
    let seconds = delay_ms / 1_000;
    let at = jiff::Timestamp::from_millisecond(retry_at_ms).map(|at| at.strftime("%H:%M:%S").to_string());
    match at {
        Ok(at) => format!("back-off {seconds}s restarting failed container; next try at {at}"),
        Err(_) => format!("back-off {seconds}s restarting failed container"),
    }
}

#[cfg(test)]
mod tests {
    mod integration;

    use super::back_off_message;

    #[test]
    fn back_off_message_has_the_next_retry_time() {
        assert_eq!(
            back_off_message(2_000, 43_203_000),
            "back-off 2s restarting failed container; next try at 12:00:03"
        );
    }
}

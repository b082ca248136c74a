//! Executes the postStart and preStop hooks of containers. `plan` decides when.
//!
//! The monitor runs an exec hook (`runtime::monitor::protocol::Request::Hook`) exactly once, even if the agent restarts. The agent
//! sends an HTTP hook, and a new agent repeats one that was in progress. A sleep hook is only a time in the record.

use std::fmt::{self, Display, Formatter};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use proto::v1::lifecycle_handler::Handler;
use proto::v1::{Container, HttpGetAction, LifecycleHandler};
use runtime::monitor::protocol::{self, ContainerState, HOOKS_MIN_VERSION};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio_util::task::AbortOnDropHandle;

use super::execute::step_error;
use crate::pod::actor::{Actor, Monitor, StepError, now};
use crate::pod::monitor::MonitorError;
use crate::pod::plan::{self, Millis};
use crate::pod::probe;
use crate::pod::state::record::{self, Run};

/// A postStart hook that runs for this long causes a warning event.
const SLOW_MS: Millis = 60_000;
/// The time that a server has to start listening. An HTTP hook begins a few milliseconds after the container's start.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two attempts of an HTTP hook.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The timeout of an HTTP hook that no grace period limits.
const HTTP_TIMEOUT: Duration = Duration::from_secs(300);
/// The maximum length of a stored failure reason.
const REASON_CHARS_MAX: usize = 512;

/// The kind of a hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HookKind {
    PostStart,
    PreStop,
}

impl HookKind {
    pub(crate) const ALL: [Self; 2] = [Self::PostStart, Self::PreStop];

    /// The hook's name in a container's `lifecycle` and in requests to the monitor.
    fn name(self) -> &'static str {
        match self {
            Self::PostStart => "postStart",
            Self::PreStop => "preStop",
        }
    }

    /// Kubernetes' reasons (pkg/kubelet/events).
    fn failure_reason(self) -> &'static str {
        match self {
            Self::PostStart => "FailedPostStartHook",
            Self::PreStop => "FailedPreStopHook",
        }
    }

    fn handler(self, container: &Container) -> Option<&Handler> {
        let lifecycle = container.lifecycle.as_ref()?;
        let hook: Option<&LifecycleHandler> = match self {
            Self::PostStart => lifecycle.post_start.as_ref(),
            Self::PreStop => lifecycle.pre_stop.as_ref(),
        };
        hook?.handler.as_ref()
    }
}

impl Display for HookKind {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

/// The progress of a run's hook.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(crate) enum HookProgress {
    /// The hook has not started, or does not exist.
    #[default]
    Ahead,
    Runs {
        since_ms: Millis,
    },
    Done,
    Failed {
        reason: String,
    },
}

/// An HTTP hook in progress.
#[derive(Debug)]
pub(crate) struct HttpHookTask {
    result: oneshot::Receiver<Result<(), String>>,
    _task: AbortOnDropHandle<()>,
}

impl Run {
    pub(crate) fn hook(&self, when: HookKind) -> &HookProgress {
        match when {
            HookKind::PostStart => &self.post_start,
            HookKind::PreStop => &self.pre_stop,
        }
    }

    fn hook_mut(&mut self, when: HookKind) -> &mut HookProgress {
        match when {
            HookKind::PostStart => &mut self.post_start,
            HookKind::PreStop => &mut self.pre_stop,
        }
    }

    /// Whether the postStart hook has succeeded or does not exist. Probes start only afterwards.
    pub(crate) fn is_post_start_done(&self, container: &Container) -> bool {
        HookKind::PostStart.handler(container).is_none() || self.post_start == HookProgress::Done
    }

    /// The message of a failed postStart hook.
    pub(crate) fn post_start_failure(&self) -> Option<String> {
        match &self.post_start {
            HookProgress::Failed { reason } => Some(format!("its postStart hook failed: {reason}")),
            _ => None,
        }
    }
}

/// The waiting reason and message of a running container whose postStart hook has not succeeded.
pub(crate) fn waiting_reason(container: &Container, run: &Run) -> Option<(&'static str, String)> {
    if run.is_post_start_done(container) {
        return None;
    }
    match run.post_start_failure() {
        Some(reason) => Some(("PostStartHookError", reason)),
        None => Some((
            "ContainerCreating",
            "its postStart hook has not finished yet".to_owned(),
        )),
    }
}

/// The result of an exec hook, or `None` while it runs.
fn exec_result(hook: &protocol::Hook) -> Option<Result<(), String>> {
    let ended = hook.ended.as_ref()?;
    Some(match (&ended.error, ended.code) {
        (Some(error), _) if error == "timeout" => Err("it timed out".to_owned()),
        (Some(error), _) => Err(error.clone()),
        (None, 0) => Ok(()),
        (None, code) if hook.last_line.is_empty() => Err(format!("exit code {code}")),
        (None, code) => Err(format!("exit code {code}: {}", hook.last_line)),
    })
}

/// Sends an HTTP hook's request, with the timeout `within`. Failures are retried until `retry_for` has elapsed.
async fn send_http_hook(
    get: HttpGetAction,
    container: Container,
    address: IpAddr,
    within: Duration,
    retry_for: Duration,
) -> Result<(), String> {
    let began = tokio::time::Instant::now();
    loop {
        let left = within.saturating_sub(began.elapsed());
        match probe::call_http_hook(&get, &container, address, left).await {
            Err(_) if began.elapsed() < retry_for => tokio::time::sleep(RETRY_DELAY).await,
            answer => return answer,
        }
    }
}

impl Actor {
    /// The state of a run's hook, as input for `plan`.
    pub(crate) fn observe_hook(&self, when: HookKind, container: &Container, run: &Run) -> plan::Hook {
        let Some(handler) = when.handler(container) else {
            return plan::Hook::Done;
        };
        let HookProgress::Runs { since_ms } = run.hook(when) else {
            return match run.hook(when) {
                HookProgress::Ahead => plan::Hook::Due,
                _ => plan::Hook::Done,
            };
        };
        let is_known = match handler {
            Handler::Exec(_) => {
                let state = self.run_state(&record::run_id(&container.name, run.number));
                state.is_some_and(|state| find_hook(state, when).is_some())
            }
            Handler::HttpGet(_) => {
                let live = self.live.get(&container.name);
                live.is_some_and(|live| live.http_hooks.contains_key(&when))
            }
            Handler::Sleep(sleep) => {
                let until = since_ms.saturating_add(i64::from(sleep.seconds) * 1_000);
                return plan::Hook::Running { until: Some(until) };
            }
        };
        match is_known {
            true => plan::Hook::Running { until: None },
            false => plan::Hook::Due,
        }
    }

    /// Starts a hook. The monitor does not repeat an exec hook that it has already run.
    pub(crate) async fn begin_hook(&mut self, index: usize, when: HookKind) -> Result<(), StepError> {
        let container = self.container_at(index)?;
        let name = container.name.clone();
        let (Some(run), Some(handler)) = (
            self.record.container(&name).current.clone(),
            when.handler(&container),
        ) else {
            return Ok(());
        };
        let now_ms = now();
        let since_ms = match run.hook(when) {
            HookProgress::Runs { since_ms } => *since_ms,
            _ => now_ms,
        };
        // A preStop hook is limited by the grace period. A postStart hook has no limit, as in Kubernetes.
        let ends = run.stop.as_ref().filter(|_| when == HookKind::PreStop);
        let left_ms = ends.map(|stop| (stop.since_ms + stop.grace_ms - now_ms).max(0).unsigned_abs());
        match handler {
            Handler::Exec(exec) => {
                let id = record::run_id(&name, run.number);
                if let Some(result) = self.run_hook(&id, when, &exec.command, left_ms).await? {
                    self.finish_hook(&container, when, result);
                    return Ok(());
                }
            }
            Handler::HttpGet(get) => {
                let within = left_ms.map_or(HTTP_TIMEOUT, Duration::from_millis);
                let retry_for = match when {
                    HookKind::PostStart => LISTEN_TIMEOUT,
                    HookKind::PreStop => Duration::ZERO,
                };
                let asking =
                    send_http_hook(get.clone(), container.clone(), self.address(), within, retry_for);
                let (sender, answer) = oneshot::channel();
                let wake = Arc::clone(&self.view.wake);
                let task = tokio::spawn(async move {
                    // The receiver is dropped when the run terminates, and the result is then not needed.
                    drop(sender.send(asking.await));
                    wake.notify_one();
                });
                let asked = HttpHookTask {
                    result: answer,
                    _task: AbortOnDropHandle::new(task),
                };
                self.live
                    .entry(name.clone())
                    .or_default()
                    .http_hooks
                    .insert(when, asked);
            }
            Handler::Sleep(_) => {}
        }
        if let Some(run) = &mut self.record.container(&name).current {
            *run.hook_mut(when) = HookProgress::Runs { since_ms };
        }
        Ok(())
    }

    /// Has the monitor run an exec hook. Returns the result if it is already final.
    async fn run_hook(
        &mut self,
        id: &str,
        when: HookKind,
        command: &[String],
        timeout_ms: Option<u64>,
    ) -> Result<Option<Result<(), String>>, StepError> {
        if matches!(&self.monitor, Monitor::Up { state, .. } if state.version < HOOKS_MIN_VERSION) {
            let reason = "the pod's monitor is too old to run hooks: delete the pod so that it is recreated";
            return Ok(Some(Err(reason.to_owned())));
        }
        // Kubernetes expands variables in probes, but not in hooks (pkg/kubelet/lifecycle/handlers.go).
        let asked = match self.client().await {
            Ok(mut client) => client.hook(id, when.name(), command, timeout_ms).await,
            Err(error) => Err(error),
        };
        match asked {
            Ok(state) => {
                self.update_monitor_state(state);
                Ok(None)
            }
            Err(error) if error.has_monitor_exited() => {
                self.monitor = Monitor::Dead;
                Ok(None)
            }
            Err(MonitorError::Failed { reason, message }) => Ok(Some(match reason.as_str() {
                // The container has exited meanwhile, which the monitor is about to report.
                "ContainerNotRunning" | "NoSuchContainer" => Ok(()),
                _ => Err(message),
            })),
            Err(error) => Err(step_error(when.failure_reason(), "failed to start a hook")(error)),
        }
    }

    /// Processes the hooks that have finished.
    pub(crate) fn process_hook_results(&mut self) {
        let now_ms = now();
        for (_, container) in self.containers().iter() {
            for when in HookKind::ALL {
                let Some(handler) = when.handler(container) else {
                    continue;
                };
                let current = self.record.containers.get(&container.name);
                let Some(run) = current.and_then(|record| record.current.clone()) else {
                    continue;
                };
                let HookProgress::Runs { since_ms } = *run.hook(when) else {
                    continue;
                };
                let id = record::run_id(&container.name, run.number);
                let result = match handler {
                    Handler::Exec(_) => {
                        let state = self.run_state(&id);
                        // A hook that is killed together with its container has not failed.
                        let runs = state.filter(|state| state.pid != 0);
                        runs.and_then(|state| exec_result(find_hook(state, when)?))
                    }
                    Handler::HttpGet(_) => self.take_http_result(&container.name, when),
                    Handler::Sleep(sleep) => {
                        let until = since_ms.saturating_add(i64::from(sleep.seconds) * 1_000);
                        (now_ms >= until).then_some(Ok(()))
                    }
                };
                match result {
                    Some(result) => self.finish_hook(container, when, result),
                    None if when == HookKind::PostStart && now_ms - since_ms >= SLOW_MS => {
                        self.report_slow_hook(&container.name);
                    }
                    None => {}
                }
            }
        }
    }

    fn take_http_result(&mut self, name: &str, when: HookKind) -> Option<Result<(), String>> {
        let asked = &mut self.live.get_mut(name)?.http_hooks;
        let answer = match asked.get_mut(&when)?.result.try_recv() {
            Ok(answer) => Some(answer),
            Err(TryRecvError::Empty) => return None,
            // The task has died, so the request is sent again.
            Err(TryRecvError::Closed) => None,
        };
        asked.remove(&when);
        answer
    }

    /// Reports a slow postStart hook, once per run.
    fn report_slow_hook(&mut self, name: &str) {
        let live = self.live.entry(name.to_owned()).or_default();
        if !std::mem::replace(&mut live.slow_hook_reported, true) {
            let message = format!(
                "postStart hook of container {name} has not finished after {} s; until then the container is not ready, and containers after \
                 it do not start",
                SLOW_MS / 1_000
            );
            self.record_event("Warning", "SlowPostStartHook", message);
        }
    }

    /// Records a hook's result, and starts the probes after a successful postStart hook.
    pub(crate) fn finish_hook(&mut self, container: &Container, when: HookKind, result: Result<(), String>) {
        let name = &container.name;
        let progress = match &result {
            Ok(()) => HookProgress::Done,
            Err(reason) => HookProgress::Failed {
                reason: reason.chars().take(REASON_CHARS_MAX).collect(),
            },
        };
        let Some(run) = &mut self.record.container(name).current else {
            return;
        };
        *run.hook_mut(when) = progress;
        let (id, started_ms) = (record::run_id(name, run.number), run.started_ms);
        if let Err(reason) = result {
            let message = format!("{when} hook of container {name} failed: {reason}");
            self.record_event("Warning", when.failure_reason(), message);
        } else if when == HookKind::PostStart {
            self.start_probes(container, &id, started_ms, None);
            self.process_probe_results();
        }
    }

    /// Fails a preStop hook whose grace period has expired. Its process is killed with the container.
    pub(crate) fn expire_pre_stop_hook(&mut self, container: &Container) {
        let current = self.record.container(&container.name).current.as_ref();
        let Some(run) = current.filter(|run| matches!(run.pre_stop, HookProgress::Runs { .. })) else {
            return;
        };
        let seconds = run.stop.as_ref().map_or(0, |stop| stop.grace_ms / 1_000);
        let reason = format!("it did not finish within the container's grace period of {seconds} s");
        self.finish_hook(container, HookKind::PreStop, Err(reason));
    }
}

fn find_hook(state: &ContainerState, when: HookKind) -> Option<&protocol::Hook> {
    state.hooks.iter().find(|hook| hook.name == when.name())
}

#[cfg(test)]
mod tests {
    mod integration;

    use proto::v1::{Lifecycle, SleepAction};

    use super::*;

    #[test]
    fn container_is_waiting_until_post_start_succeeds() {
        let sleep = Handler::Sleep(SleepAction { seconds: 1 });
        let container = Container {
            lifecycle: Some(Lifecycle {
                post_start: Some(LifecycleHandler { handler: Some(sleep) }),
                pre_stop: None,
                ..Lifecycle::default()
            }),
            ..Container::default()
        };
        let with = |post_start| Run {
            post_start,
            ..Run::default()
        };
        let reason = |run: &Run| waiting_reason(&container, run).map(|(reason, _)| reason);
        assert_eq!(reason(&with(HookProgress::Ahead)), Some("ContainerCreating"));
        assert_eq!(
            reason(&with(HookProgress::Runs { since_ms: 0 })),
            Some("ContainerCreating")
        );
        assert_eq!(reason(&with(HookProgress::Done)), None);
        let failed = with(HookProgress::Failed {
            reason: "exit code 1".to_owned(),
        });
        assert_eq!(reason(&failed), Some("PostStartHookError"));
        assert_eq!(
            waiting_reason(&Container::default(), &with(HookProgress::Ahead)),
            None
        );
    }

    #[test]
    fn failed_exec_hook_reports_its_last_line() {
        let hook = |code, error: Option<&str>, last_line: &str| protocol::Hook {
            name: "preStop".to_owned(),
            ended: Some(protocol::ExecExit {
                code,
                error: error.map(str::to_owned),
            }),
            last_line: last_line.to_owned(),
        };
        assert_eq!(exec_result(&hook(0, None, "bye")), Some(Ok(())));
        assert_eq!(
            exec_result(&hook(2, None, "no lock")),
            Some(Err("exit code 2: no lock".to_owned()))
        );
        assert_eq!(
            exec_result(&hook(137, Some("timeout"), "")),
            Some(Err("it timed out".to_owned()))
        );
    }
}

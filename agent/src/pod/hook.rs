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
use runtime::monitor::protocol::{self, ContainerState, HOOKS};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio_util::task::AbortOnDropHandle;

use super::actor::{Actor, Monitor, Trouble, now};
use super::execute::trouble;
use super::monitor::MonitorError;
use super::plan::{self, Millis};
use super::probe;
use super::record::{self, Run};

/// A postStart hook that runs for this long causes a warning event.
const SLOW_MS: Millis = 60_000;
/// The time that a server has to start listening. An HTTP hook begins a few milliseconds after the container's start.
const LISTENS_WITHIN: Duration = Duration::from_secs(10);
/// The pause between two attempts of an HTTP hook.
const AGAIN: Duration = Duration::from_millis(100);
/// The timeout of an HTTP hook that no grace period limits.
const ANSWER_MAX: Duration = Duration::from_secs(300);
/// The maximum length of a stored failure reason.
const REASON_CHARS_MAX: usize = 512;

/// The kind of a hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum When {
    PostStart,
    PreStop,
}

impl When {
    pub(super) const ALL: [Self; 2] = [Self::PostStart, Self::PreStop];

    /// The hook's name in a container's `lifecycle` and in requests to the monitor.
    fn name(self) -> &'static str {
        match self {
            Self::PostStart => "postStart",
            Self::PreStop => "preStop",
        }
    }

    /// Kubernetes' reasons (pkg/kubelet/events).
    fn failed(self) -> &'static str {
        match self {
            Self::PostStart => "FailedPostStartHook",
            Self::PreStop => "FailedPreStopHook",
        }
    }

    fn of(self, container: &Container) -> Option<&Handler> {
        let lifecycle = container.lifecycle.as_ref()?;
        let hook: Option<&LifecycleHandler> = match self {
            Self::PostStart => lifecycle.post_start.as_ref(),
            Self::PreStop => lifecycle.pre_stop.as_ref(),
        };
        hook?.handler.as_ref()
    }
}

impl Display for When {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

/// The progress of a run's hook.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(super) enum Progress {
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
pub(super) struct Asked {
    answer: oneshot::Receiver<Result<(), String>>,
    _task: AbortOnDropHandle<()>,
}

impl Run {
    pub(super) fn hook(&self, when: When) -> &Progress {
        match when {
            When::PostStart => &self.post_start,
            When::PreStop => &self.pre_stop,
        }
    }

    fn hook_mut(&mut self, when: When) -> &mut Progress {
        match when {
            When::PostStart => &mut self.post_start,
            When::PreStop => &mut self.pre_stop,
        }
    }

    /// Whether the postStart hook has succeeded or does not exist. Probes start only afterwards.
    pub(super) fn has_begun(&self, container: &Container) -> bool {
        When::PostStart.of(container).is_none() || self.post_start == Progress::Done
    }

    /// The message of a failed postStart hook.
    pub(super) fn failure(&self) -> Option<String> {
        match &self.post_start {
            Progress::Failed { reason } => Some(format!("its postStart hook failed: {reason}")),
            _ => None,
        }
    }
}

/// The waiting reason and message of a running container whose postStart hook has not succeeded.
pub(super) fn waiting(container: &Container, run: &Run) -> Option<(&'static str, String)> {
    if run.has_begun(container) {
        return None;
    }
    match run.failure() {
        Some(reason) => Some(("PostStartHookError", reason)),
        None => Some((
            "ContainerCreating",
            "its postStart hook has not finished yet".to_owned(),
        )),
    }
}

/// The result of an exec hook, or `None` while it runs.
fn outcome(hook: &protocol::Hook) -> Option<Result<(), String>> {
    let ended = hook.ended.as_ref()?;
    Some(match (&ended.error, ended.code) {
        (Some(error), _) if error == "timeout" => Err("it timed out".to_owned()),
        (Some(error), _) => Err(error.clone()),
        (None, 0) => Ok(()),
        (None, code) if hook.last_line.is_empty() => Err(format!("exit code {code}")),
        (None, code) => Err(format!("exit code {code}: {}", hook.last_line)),
    })
}

/// Sends an HTTP hook's request, with the timeout `within`. Failures are retried until `patience` has elapsed.
async fn ask(
    get: HttpGetAction,
    container: Container,
    address: IpAddr,
    within: Duration,
    patience: Duration,
) -> Result<(), String> {
    let began = tokio::time::Instant::now();
    loop {
        let left = within.saturating_sub(began.elapsed());
        match probe::call(&get, &container, address, left).await {
            Err(_) if began.elapsed() < patience => tokio::time::sleep(AGAIN).await,
            answer => return answer,
        }
    }
}

impl Actor {
    /// The state of a run's hook, as input for `plan`.
    pub(super) fn see_hook(&self, when: When, container: &Container, run: &Run) -> plan::Hook {
        let Some(handler) = when.of(container) else {
            return plan::Hook::Over;
        };
        let Progress::Runs { since_ms } = run.hook(when) else {
            return match run.hook(when) {
                Progress::Ahead => plan::Hook::Due,
                _ => plan::Hook::Over,
            };
        };
        let is_known = match handler {
            Handler::Exec(_) => {
                let state = self.run_state(&record::run_id(&container.name, run.number));
                state.is_some_and(|state| of(state, when).is_some())
            }
            Handler::HttpGet(_) => {
                let live = self.live.get(&container.name);
                live.is_some_and(|live| live.asked.contains_key(&when))
            }
            Handler::Sleep(sleep) => {
                let until = since_ms.saturating_add(i64::from(sleep.seconds) * 1_000);
                return plan::Hook::Runs { until: Some(until) };
            }
        };
        match is_known {
            true => plan::Hook::Runs { until: None },
            false => plan::Hook::Due,
        }
    }

    /// Starts a hook. The monitor does not repeat an exec hook that it has already run.
    pub(super) async fn begin_hook(&mut self, index: usize, when: When) -> Result<(), Trouble> {
        let container = self.one(index)?;
        let name = container.name.clone();
        let (Some(run), Some(handler)) = (self.record.container(&name).current.clone(), when.of(&container))
        else {
            return Ok(());
        };
        let now_ms = now();
        let since_ms = match run.hook(when) {
            Progress::Runs { since_ms } => *since_ms,
            _ => now_ms,
        };
        // A preStop hook is limited by the grace period. A postStart hook has no limit, as in Kubernetes.
        let ends = run.stop.as_ref().filter(|_| when == When::PreStop);
        let left_ms = ends.map(|stop| (stop.since_ms + stop.grace_ms - now_ms).max(0).unsigned_abs());
        match handler {
            Handler::Exec(exec) => {
                let id = record::run_id(&name, run.number);
                if let Some(result) = self.run_hook(&id, when, &exec.command, left_ms).await? {
                    self.hook_over(&container, when, result);
                    return Ok(());
                }
            }
            Handler::HttpGet(get) => {
                let within = left_ms.map_or(ANSWER_MAX, Duration::from_millis);
                let patience = match when {
                    When::PostStart => LISTENS_WITHIN,
                    When::PreStop => Duration::ZERO,
                };
                let asking = ask(get.clone(), container.clone(), self.address(), within, patience);
                let (sender, answer) = oneshot::channel();
                let wake = Arc::clone(&self.view.wake);
                let task = tokio::spawn(async move {
                    // The receiver is dropped when the run terminates, and the result is then not needed.
                    drop(sender.send(asking.await));
                    wake.notify_one();
                });
                let asked = Asked {
                    answer,
                    _task: AbortOnDropHandle::new(task),
                };
                self.live
                    .entry(name.clone())
                    .or_default()
                    .asked
                    .insert(when, asked);
            }
            Handler::Sleep(_) => {}
        }
        if let Some(run) = &mut self.record.container(&name).current {
            *run.hook_mut(when) = Progress::Runs { since_ms };
        }
        Ok(())
    }

    /// Has the monitor run an exec hook. Returns the result if it is already final.
    async fn run_hook(
        &mut self,
        id: &str,
        when: When,
        command: &[String],
        timeout_ms: Option<u64>,
    ) -> Result<Option<Result<(), String>>, Trouble> {
        if matches!(&self.monitor, Monitor::Up { state, .. } if state.version < HOOKS) {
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
                self.hear(state);
                Ok(None)
            }
            Err(error) if error.is_gone() => {
                self.monitor = Monitor::Dead;
                Ok(None)
            }
            Err(MonitorError::Failed { reason, message }) => Ok(Some(match reason.as_str() {
                // The container has exited meanwhile, which the monitor is about to report.
                "ContainerNotRunning" | "NoSuchContainer" => Ok(()),
                _ => Err(message),
            })),
            Err(error) => Err(trouble(when.failed(), "failed to start a hook")(&error)),
        }
    }

    /// Processes the hooks that have finished.
    pub(super) fn take_in_hooks(&mut self) {
        let now_ms = now();
        for (_, container) in self.containers().iter() {
            for when in When::ALL {
                let Some(handler) = when.of(container) else {
                    continue;
                };
                let current = self.record.containers.get(&container.name);
                let Some(run) = current.and_then(|record| record.current.clone()) else {
                    continue;
                };
                let Progress::Runs { since_ms } = *run.hook(when) else {
                    continue;
                };
                let id = record::run_id(&container.name, run.number);
                let result = match handler {
                    Handler::Exec(_) => {
                        let state = self.run_state(&id);
                        // A hook that is killed together with its container has not failed.
                        let runs = state.filter(|state| state.pid != 0);
                        runs.and_then(|state| outcome(of(state, when)?))
                    }
                    Handler::HttpGet(_) => self.answered(&container.name, when),
                    Handler::Sleep(sleep) => {
                        let until = since_ms.saturating_add(i64::from(sleep.seconds) * 1_000);
                        (now_ms >= until).then_some(Ok(()))
                    }
                };
                match result {
                    Some(result) => self.hook_over(container, when, result),
                    None if when == When::PostStart && now_ms - since_ms >= SLOW_MS => {
                        self.tell_slow(&container.name);
                    }
                    None => {}
                }
            }
        }
    }

    fn answered(&mut self, name: &str, when: When) -> Option<Result<(), String>> {
        let asked = &mut self.live.get_mut(name)?.asked;
        let answer = match asked.get_mut(&when)?.answer.try_recv() {
            Ok(answer) => Some(answer),
            Err(TryRecvError::Empty) => return None,
            // The task has died, so the request is sent again.
            Err(TryRecvError::Closed) => None,
        };
        asked.remove(&when);
        answer
    }

    /// Reports a slow postStart hook, once per run.
    fn tell_slow(&mut self, name: &str) {
        let live = self.live.entry(name.to_owned()).or_default();
        if !std::mem::replace(&mut live.slow, true) {
            let message = format!(
                "postStart hook of container {name} has not finished after {} s; until then the container is not ready, and containers after \
                 it do not start",
                SLOW_MS / 1_000
            );
            self.event("Warning", "SlowPostStartHook", message);
        }
    }

    /// Records a hook's result, and starts the probes after a successful postStart hook.
    pub(super) fn hook_over(&mut self, container: &Container, when: When, result: Result<(), String>) {
        let name = &container.name;
        let progress = match &result {
            Ok(()) => Progress::Done,
            Err(reason) => Progress::Failed {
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
            self.event("Warning", when.failed(), message);
        } else if when == When::PostStart {
            self.start_probes(container, &id, started_ms, None);
            self.take_in_probes();
        }
    }

    /// Fails a preStop hook whose grace period has expired. Its process is killed with the container.
    pub(super) fn cut_hook(&mut self, container: &Container) {
        let current = self.record.container(&container.name).current.as_ref();
        let Some(run) = current.filter(|run| matches!(run.pre_stop, Progress::Runs { .. })) else {
            return;
        };
        let seconds = run.stop.as_ref().map_or(0, |stop| stop.grace_ms / 1_000);
        let reason = format!("it did not finish within the container's grace period of {seconds} s");
        self.hook_over(container, When::PreStop, Err(reason));
    }
}

fn of(state: &ContainerState, when: When) -> Option<&protocol::Hook> {
    state.hooks.iter().find(|hook| hook.name == when.name())
}

#[cfg(test)]
mod tests {
    use proto::v1::{Lifecycle, SleepAction};

    use super::*;

    #[test]
    fn a_container_is_called_running_once_its_hook_after_the_start_is_over() {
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
        let reason = |run: &Run| waiting(&container, run).map(|(reason, _)| reason);
        assert_eq!(reason(&with(Progress::Ahead)), Some("ContainerCreating"));
        assert_eq!(
            reason(&with(Progress::Runs { since_ms: 0 })),
            Some("ContainerCreating")
        );
        assert_eq!(reason(&with(Progress::Done)), None);
        let failed = with(Progress::Failed {
            reason: "exit code 1".to_owned(),
        });
        assert_eq!(reason(&failed), Some("PostStartHookError"));
        assert_eq!(waiting(&Container::default(), &with(Progress::Ahead)), None);
    }

    #[test]
    fn a_program_that_fails_is_told_with_its_last_line() {
        let hook = |code, error: Option<&str>, last_line: &str| protocol::Hook {
            name: "preStop".to_owned(),
            ended: Some(protocol::Ended {
                code,
                error: error.map(str::to_owned),
            }),
            last_line: last_line.to_owned(),
        };
        assert_eq!(outcome(&hook(0, None, "bye")), Some(Ok(())));
        assert_eq!(
            outcome(&hook(2, None, "no lock")),
            Some(Err("exit code 2: no lock".to_owned()))
        );
        assert_eq!(
            outcome(&hook(137, Some("timeout"), "")),
            Some(Err("it timed out".to_owned()))
        );
    }
}

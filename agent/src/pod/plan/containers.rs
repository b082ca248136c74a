//! Plans the steps for single containers, independently of the pod's progress: hooks, signals, and restarts of sidecars that are still
//! needed.

use super::{
    Container, DesiredState, EarliestWakeup, GRACE_MS_MIN, Hook, Image, KILL_RETRY_MS, Millis, NextAction,
    ObservedState, Role, Sandbox, Signal, State, Step, StopRequest, Stopping, final_result,
};
use crate::pod::lifecycle::hook::HookKind;

/// Stops containers that must not run, and collects those that have exited. This does not depend on the success of any step for the
/// whole pod.
pub(super) fn plan_containers(
    wanted: &DesiredState,
    observed: &ObservedState,
    now: Millis,
    wait: &mut EarliestWakeup,
) -> Option<NextAction> {
    if let Some(at) = observed.container_retry_at.filter(|at| *at > now) {
        wait.wake_no_later_than(at);
        return None;
    }
    let up = observed.sandbox == Sandbox::Up;
    let is_over = final_result(wanted.restart, observed).is_some();
    for (index, container) in observed.containers.iter().enumerate() {
        match container.state {
            State::Running { stop } if up => {
                // Sidecars stop when the containers that they serve have finished.
                let ends_with_pod = is_over && matches!(container.role, Role::Sidecar | Role::Ephemeral);
                let pod = wanted.earliest_stop().map(|stop| stop.grace);
                let pod = pod.or(ends_with_pod.then_some(wanted.grace));
                let grace = match (pod, container.must_stop) {
                    // KEP-5532: this restart has no grace period and runs no preStop hook.
                    (None, _) if observed.restarts_all && container.role != Role::Ephemeral => Some(0),
                    (Some(pod), Some(own)) => Some(pod.min(own)),
                    (pod, own) => pod.or(own),
                };
                let later = observed.containers.get(index + 1..).unwrap_or_default();
                let run = Run {
                    index,
                    container,
                    pod: wanted.earliest_stop(),
                    replaced: pod.is_none(),
                    is_needed: pod.is_some()
                        && container.role == Role::Sidecar
                        && later.iter().any(Container::needs_sidecars),
                };
                let next = match grace {
                    Some(grace) => run.plan_termination(stop, grace, now, wait),
                    None => run.plan_hook(HookKind::PostStart, container.post_start, wait),
                };
                if let Some(next) = next {
                    return Some(NextAction::Do(next));
                }
            }
            // Only a responding or an absent monitor proves that the container has exited.
            State::Ended if matches!(observed.sandbox, Sandbox::Up | Sandbox::Absent) => {
                return Some(NextAction::Do(Step::Collect(index)));
            }
            _ => {}
        }
    }
    if !up {
        return None;
    }
    for stray in &observed.strays {
        let id = stray.id.clone();
        if !stray.running {
            return Some(NextAction::Do(Step::RemoveStray(id)));
        }
        match next_kill_at(stray.killed, now) {
            Some(at) => wait.wake_no_later_than(at),
            None => return Some(NextAction::Do(Step::KillStray(id))),
        }
    }
    None
}

/// Restarts a sidecar that crashes during its pod's deletion, because later containers may need it to shut down cleanly.
pub(super) fn plan_sidecar_restart(
    wanted: &DesiredState,
    observed: &ObservedState,
    now: Millis,
    wait: &mut EarliestWakeup,
) -> Option<Step> {
    let stop = wanted.stop.filter(|_| wanted.suspend.is_none())?;
    if now >= stop.since.saturating_add(stop.grace) || observed.sandbox != Sandbox::Up || !observed.may_start
    {
        return None;
    }
    for (index, container) in observed.containers.iter().enumerate() {
        let State::Finished { ok: false, retry_at } = container.state else {
            continue;
        };
        let is_needed = observed.containers[index + 1..]
            .iter()
            .any(Container::needs_sidecars);
        if container.role != Role::Sidecar || !container.has_started || !is_needed {
            continue;
        }
        match (retry_at.filter(|at| *at > now), container.image) {
            (Some(at), _) => wait.wake_no_later_than(at),
            (None, Image::Present) => return Some(Step::Start(index)),
            (None, Image::Needed) => return Some(Step::FetchImage(index)),
            (None, Image::Pulling | Image::Failed { .. }) => {}
        }
    }
    None
}

/// Returns when to repeat SIGKILL, or `None` to send it now.
fn next_kill_at(killed: Option<Millis>, now: Millis) -> Option<Millis> {
    killed
        .map(|killed| killed.saturating_add(KILL_RETRY_MS))
        .filter(|at| *at > now)
}

/// A running container.
struct Run<'a> {
    index: usize,
    container: &'a Container,
    /// The request to stop the whole pod, if any.
    pod: Option<StopRequest>,
    /// The container stops while its pod continues.
    replaced: bool,
    /// Containers that started after this sidecar are still running.
    is_needed: bool,
}

impl Run<'_> {
    /// The next step of an unfinished hook.
    fn plan_hook(&self, when: HookKind, hook: Hook, wait: &mut EarliestWakeup) -> Option<Step> {
        match hook {
            Hook::Due => {
                return Some(Step::Hook {
                    container: self.index,
                    when,
                });
            }
            Hook::Running { until: Some(until) } => wait.wake_no_later_than(until),
            Hook::Running { until: None } | Hook::Done => {}
        }
        None
    }

    /// The next step of the termination: the preStop hook, the stop signal, then SIGKILL.
    fn plan_termination(
        &self,
        stop: Option<Stopping>,
        grace: Millis,
        now: Millis,
        wait: &mut EarliestWakeup,
    ) -> Option<Step> {
        let waits = self.is_needed || self.container.pre_stop != Hook::Done;
        let Some(stopping) = stop else {
            let signal = if waits && grace > 0 {
                Signal::Waits
            } else {
                Signal::AtOnce
            };
            return Some(Step::Stop {
                container: self.index,
                grace,
                replaced: self.replaced,
                signal,
            });
        };
        // The grace period counts from the request to stop the pod. A later request can shorten it but never extend it.
        let mut deadline = match self.pod {
            Some(pod) => {
                let own = stopping.since.saturating_add(stopping.grace);
                own.min(pod.since.saturating_add(pod.grace).max(stopping.since))
            }
            None => stopping.since.saturating_add(stopping.grace.min(grace)),
        };
        match stopping.signal {
            Signal::Waits if waits && now < deadline => {
                wait.wake_no_later_than(deadline);
                return self.plan_hook(HookKind::PreStop, self.container.pre_stop, wait);
            }
            Signal::Waits => return Some(Step::Signal(self.index)),
            Signal::Late(at) => deadline = deadline.max(at.saturating_add(GRACE_MS_MIN)),
            Signal::AtOnce => {}
        }
        if now < deadline {
            wait.wake_no_later_than(deadline);
            return None;
        }
        match next_kill_at(stopping.killed, now) {
            Some(at) => {
                wait.wake_no_later_than(at);
                None
            }
            None => Some(Step::Kill(self.index)),
        }
    }
}

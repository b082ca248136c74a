//! Chooses a pod's next step from its desired state, its observed state and the time. Pure.
//!
//! The effect of each step appears in the next observation, so no step is repeated and none depends on an earlier one having run.
//! `execute` executes the steps, and a property test checks random histories.

mod containers;

use serde::{Deserialize, Serialize};

use self::containers::{plan_containers, plan_sidecar_restart};
use super::lifecycle::hook::HookKind;

/// Milliseconds since 1970.
pub(crate) type Millis = i64;

/// The interval for repeating SIGKILL. A process in an uninterruptible wait exits later, but the signal must not be lost.
const KILL_RETRY_MS: Millis = 10_000;
/// The minimum time from the stop signal to SIGKILL if a hook or another wait has used up the grace period (Kubernetes,
/// pkg/kubelet/kuberuntime, minimumGracePeriodInSeconds).
const GRACE_MS_MIN: Millis = 2_000;

/// The restart policy of a pod or a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestartPolicy {
    Always,
    OnFailure,
    Never,
}

impl RestartPolicy {
    /// Returns `None` for an unset policy.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        match text {
            "Always" => Some(Self::Always),
            "OnFailure" => Some(Self::OnFailure),
            "Never" => Some(Self::Never),
            _ => None,
        }
    }
}

/// The desired state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DesiredState {
    pub(crate) restart: RestartPolicy,
    /// The pod has its own network namespace.
    pub(crate) network: bool,
    /// Set if the pod is being removed.
    pub(crate) stop: Option<StopRequest>,
    /// Set if the containers must stop and none may start: the pod was evicted, or the machine is shutting down.
    pub(crate) suspend: Option<StopRequest>,
    /// The default grace period of its containers.
    pub(crate) grace: Millis,
}

impl DesiredState {
    /// The request to stop all containers. If there are two, the one with the earlier deadline applies.
    pub(crate) fn earliest_stop(&self) -> Option<StopRequest> {
        let reasons = self.stop.into_iter().chain(self.suspend);
        reasons.min_by_key(|stop| stop.since.saturating_add(stop.grace))
    }
}

/// A request to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StopRequest {
    pub(crate) since: Millis,
    pub(crate) grace: Millis,
}

/// The observed state.
#[derive(Clone, Debug)]
pub(crate) struct ObservedState {
    /// Ids and an address are allocated, or the ledger has a record to remove.
    pub(crate) slot: bool,
    pub(crate) sandbox: Sandbox,
    pub(crate) network: bool,
    /// The pod's volumes and files are set up for this sandbox.
    pub(crate) volumes: bool,
    /// The time at which to refresh the volumes, if their contents are outdated.
    pub(crate) refresh_at: Option<Millis>,
    /// Files of the pod are, or may be, on the disk.
    pub(crate) files: bool,
    /// The earliest retry after a failed step for the whole pod.
    pub(crate) retry_at: Option<Millis>,
    /// The earliest retry after a failed step for a container or a stray run.
    pub(crate) container_retry_at: Option<Millis>,
    /// The pod is not at-most-once, or its monitor has a valid lease.
    pub(crate) may_start: bool,
    /// The pod was failed permanently, regardless of its restart policy.
    pub(crate) evicted: bool,
    /// A `RestartAllContainers` rule has matched. No container starts until all are killed and reset.
    pub(crate) restarts_all: bool,
    /// Runs in the monitor that are not the current run of any container.
    pub(crate) strays: Vec<Stray>,
    /// Init containers in their order, then the others.
    pub(crate) containers: Vec<Container>,
}

/// The monitor, which holds the pod's namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sandbox {
    Absent,
    Starting,
    Up,
    /// The monitor has died, and its remains must be removed.
    Dead,
}

/// A run that is not in the record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stray {
    pub(crate) id: String,
    pub(crate) running: bool,
    /// When SIGKILL was last sent.
    pub(crate) killed: Option<Millis>,
}

/// A container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Container {
    pub(crate) role: Role,
    /// Overrides the pod's policy.
    pub(crate) policy: Option<RestartPolicy>,
    /// A restart rule applies to the last exit, and overrides both policies.
    pub(crate) restarts_by_rule: bool,
    /// The state of its own image or, once that is present, of the first volume image that it lacks.
    pub(crate) image: Image,
    pub(crate) state: State,
    /// The grace period, if the container must stop while its pod continues: its image changed, or its liveness probe failed.
    pub(crate) must_stop: Option<Millis>,
    /// For a sidecar: it has started at least once in this sandbox.
    pub(crate) has_started: bool,
    /// The state of the current run's postStart hook.
    pub(crate) post_start: Hook,
    pub(crate) pre_stop: Hook,
}

/// The role of a container in its pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Runs to completion before the following containers start.
    Init,
    /// An init container that keeps running beside all later containers.
    Sidecar,
    Main,
    /// A debug container. It runs once, waits for no other container, and does not affect the pod's phase.
    Ephemeral,
}

/// A hook of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hook {
    /// The hook does not exist or is finished.
    Done,
    /// The hook must be started or resumed.
    Due,
    /// The hook is running. A sleep hook has an end time.
    Running { until: Option<Millis> },
}

impl Container {
    pub(crate) fn is_init(&self) -> bool {
        matches!(self.role, Role::Init | Role::Sidecar)
    }

    /// Whether the container restarts after a successful (`ok`) or failed exit.
    pub(crate) fn should_restart(&self, restart: RestartPolicy, ok: bool) -> bool {
        let restarts = self.restarts_by_rule || policy_restarts(self.policy.unwrap_or(restart), ok);
        match self.role {
            Role::Sidecar => true,
            Role::Ephemeral => false,
            Role::Init => restarts && !ok,
            Role::Main => restarts,
        }
    }

    fn has_current_run(&self) -> bool {
        matches!(self.state, State::Running { .. } | State::Ended)
    }

    /// Whether the following containers may start.
    pub(crate) fn unblocks_next(&self) -> bool {
        match self.role {
            Role::Init => matches!(self.state, State::Finished { ok: true, .. }),
            Role::Sidecar => self.has_started,
            // Kubernetes starts containers one at a time, and each start includes the postStart hook (pkg/kubelet/kuberuntime,
            // startContainer). Service meshes use this to delay a program until their proxy is ready.
            Role::Main => self.post_start == Hook::Done,
            Role::Ephemeral => true,
        }
    }

    /// Whether earlier sidecars must keep running. They do not wait for a debug container, whose shell usually ignores SIGTERM
    /// (Kubernetes, pkg/kubelet/kuberuntime, newTerminationOrdering).
    fn needs_sidecars(&self) -> bool {
        self.role != Role::Ephemeral && matches!(self.state, State::Running { .. })
    }
}

/// A container's image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Image {
    /// Not requested yet, or to be requested again.
    Needed,
    Pulling,
    Present,
    Failed {
        retry_at: Millis,
    },
}

/// The lifecycle state of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// It has not run. An init container has not run in this sandbox. `ResetContainers` restores this state.
    New {
        retry_at: Option<Millis>,
    },
    Running {
        stop: Option<Stopping>,
    },
    /// It has exited. The termination must be recorded and the run's remains removed.
    Ended,
    /// It has exited, and the termination is recorded.
    Finished {
        ok: bool,
        retry_at: Option<Millis>,
    },
}

/// A running container whose termination was requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stopping {
    pub(crate) since: Millis,
    pub(crate) grace: Millis,
    pub(crate) signal: Signal,
    pub(crate) killed: Option<Millis>,
}

/// The state of a container's stop signal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Signal {
    /// It was sent when the termination began.
    #[default]
    AtOnce,
    /// It is delayed by a hook, or by containers that must stop first.
    Waits,
    /// It was sent at this time, after a delay.
    Late(Millis),
}

/// One step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    AllocateSlot,
    StartSandbox,
    PrepareVolumes,
    /// Updates volumes that are set up. No other step depends on its success.
    RefreshVolumes,
    AttachNetwork,
    /// Finds a container's image on the node or pulls it. Here and below, the number is an index into `containers`.
    FetchImage(usize),
    Start(usize),
    /// Starts a container's termination. Sends SIGTERM or the image's stop signal, unless the signal is delayed.
    Stop {
        container: usize,
        grace: Millis,
        replaced: bool,
        signal: Signal,
    },
    /// Sends a delayed stop signal.
    Signal(usize),
    /// Starts or resumes a hook.
    Hook {
        container: usize,
        when: HookKind,
    },
    Kill(usize),
    /// Records a container's termination and removes the run's remains.
    Collect(usize),
    /// Completes `RestartAllContainers`: all containers except ephemeral ones become new.
    ResetContainers,
    KillStray(String),
    RemoveStray(String),
    DetachNetwork,
    /// Stops the monitor, which removes the namespaces and cgroups.
    Shutdown,
    /// Removes the remains of a dead monitor.
    CleanUp,
    RemoveFiles,
    /// Releases the ids and the address of a finished pod that is not deleted.
    ReleaseSlot,
    Release,
}

/// The result of planning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NextAction {
    Do(Step),
    /// Wait until this time, or until something changes.
    Wait(Option<Millis>),
    /// Nothing of the pod is left.
    Removed,
}

/// Returns the next step that moves `observed` towards `wanted`, or the time to check again.
pub(crate) fn plan(wanted: &DesiredState, observed: &ObservedState, now: Millis) -> NextAction {
    let mut wait = EarliestWakeup::default();
    if let Some(next) = plan_containers(wanted, observed, now, &mut wait) {
        return next;
    }
    if let Some(step) = plan_sidecar_restart(wanted, observed, now, &mut wait) {
        return NextAction::Do(step);
    }
    if observed.volumes && observed.sandbox == Sandbox::Up && wanted.earliest_stop().is_none() {
        match observed.refresh_at {
            Some(at) if at <= now => return NextAction::Do(Step::RefreshVolumes),
            Some(at) => wait.wake_no_later_than(at),
            None => {}
        }
    }
    // The remaining steps concern the whole pod, and back off after a failure.
    if let Some(at) = observed.retry_at.filter(|at| *at > now) {
        wait.wake_no_later_than(at);
        return wait.into_wait_action();
    }
    if wanted.stop.is_some() {
        return plan_teardown(observed, wait, Step::Release).unwrap_or(NextAction::Removed);
    }
    if observed.evicted || final_result(wanted.restart, observed).is_some() {
        return plan_teardown(observed, wait, Step::ReleaseSlot).unwrap_or(NextAction::Wait(None));
    }
    if wanted.suspend.is_some() {
        return plan_sandbox_stop(observed, wait).unwrap_or(NextAction::Wait(None)); // the machine is shutting down; the pod restarts after boot
    }
    plan_startup(wanted, observed, now, wait)
}

/// Returns the container that the following step will concern, so that the work can overlap with this step. Its image is fetched
/// during `AllocateSlot`, and it is built during `AttachNetwork`.
pub(crate) fn overlapping_container(
    step: &Step,
    wanted: &DesiredState,
    mut observed: ObservedState,
    now: Millis,
) -> Option<usize> {
    match step {
        Step::AllocateSlot => (observed.slot, observed.sandbox) = (true, Sandbox::Starting),
        Step::AttachNetwork => observed.network = true,
        _ => return None,
    }
    match (step, plan(wanted, &observed, now)) {
        (Step::AllocateSlot, NextAction::Do(Step::FetchImage(index))) => Some(index),
        (Step::AttachNetwork, NextAction::Do(Step::Start(index))) => Some(index),
        _ => None,
    }
}

/// Returns whether a finished pod has succeeded, or `None` while a container may still run.
pub(crate) fn final_result(restart: RestartPolicy, observed: &ObservedState) -> Option<bool> {
    let of = |role| {
        observed
            .containers
            .iter()
            .filter(move |container| container.role == role)
    };
    let failed_init = of(Role::Init).any(|container| {
        matches!(container.state, State::Finished { ok: false, .. })
            && !container.should_restart(restart, false)
    });
    let ends: Option<Vec<bool>> = of(Role::Main)
        .map(|container| match container.state {
            State::Finished { ok, .. } if !container.should_restart(restart, ok) => Some(ok),
            _ => None,
        })
        .collect();
    match ends {
        Some(ends) => Some(ends.into_iter().all(|ok| ok)),
        None => (failed_init && !of(Role::Main).any(Container::has_current_run)).then_some(false),
    }
}

fn policy_restarts(restart: RestartPolicy, ok: bool) -> bool {
    match restart {
        RestartPolicy::Always => true,
        RestartPolicy::OnFailure => !ok,
        RestartPolicy::Never => false,
    }
}

/// The earliest of several times.
#[derive(Clone, Copy, Debug, Default)]
struct EarliestWakeup(Option<Millis>);

impl EarliestWakeup {
    fn wake_no_later_than(&mut self, at: Millis) {
        self.0 = Some(self.0.map_or(at, |before| before.min(at)));
    }

    fn into_wait_action(self) -> NextAction {
        NextAction::Wait(self.0)
    }
}

fn has_runs(observed: &ObservedState) -> bool {
    let containers = observed.containers.iter().any(Container::has_current_run);
    containers || !observed.strays.is_empty()
}

/// Returns the next teardown step, or `None` when the teardown is complete. It also applies to finished pods that are not deleted: a
/// node has ids and addresses only for running pods, and a Job leaves thousands.
fn plan_teardown(observed: &ObservedState, wait: EarliestWakeup, last: Step) -> Option<NextAction> {
    plan_sandbox_stop(observed, wait).or(match observed.files {
        true => Some(NextAction::Do(Step::RemoveFiles)),
        false => observed.slot.then_some(NextAction::Do(last)),
    })
}

/// Returns `None` once the monitor and the network are removed.
fn plan_sandbox_stop(observed: &ObservedState, wait: EarliestWakeup) -> Option<NextAction> {
    match observed.sandbox {
        Sandbox::Starting => return Some(wait.into_wait_action()),
        Sandbox::Dead => return Some(NextAction::Do(Step::CleanUp)),
        Sandbox::Up if has_runs(observed) => return Some(wait.into_wait_action()),
        Sandbox::Up | Sandbox::Absent => {}
    }
    if observed.network {
        return Some(NextAction::Do(Step::DetachNetwork));
    }
    (observed.sandbox == Sandbox::Up).then_some(NextAction::Do(Step::Shutdown))
}

fn plan_startup(
    wanted: &DesiredState,
    observed: &ObservedState,
    now: Millis,
    mut wait: EarliestWakeup,
) -> NextAction {
    if observed.sandbox == Sandbox::Dead {
        return NextAction::Do(Step::CleanUp);
    }
    if observed.restarts_all {
        let mut containers = observed.containers.iter();
        return match containers.any(|one| one.role != Role::Ephemeral && one.has_current_run()) {
            true => wait.into_wait_action(),
            false => NextAction::Do(Step::ResetContainers),
        };
    }
    if !observed.slot {
        return NextAction::Do(Step::AllocateSlot);
    }
    if observed.sandbox == Sandbox::Absent {
        // Remove the previous sandbox's network first.
        if observed.network {
            return NextAction::Do(Step::DetachNetwork);
        }
        return NextAction::Do(Step::StartSandbox);
    }
    // Fetch images and prepare volumes while the monitor creates the namespaces.
    for (index, container) in observed.containers.iter().enumerate() {
        if !needs_start(wanted.restart, container) {
            continue;
        }
        match container.image {
            Image::Needed => return NextAction::Do(Step::FetchImage(index)),
            Image::Failed { retry_at } if retry_at <= now => return NextAction::Do(Step::FetchImage(index)),
            Image::Failed { retry_at } => wait.wake_no_later_than(retry_at),
            Image::Pulling | Image::Present => {}
        }
    }
    if !observed.volumes {
        return NextAction::Do(Step::PrepareVolumes);
    }
    if observed.sandbox == Sandbox::Starting {
        return wait.into_wait_action();
    }
    if wanted.network && !observed.network {
        return NextAction::Do(Step::AttachNetwork);
    }
    // Start ephemeral containers first, because the pod may be stuck.
    let all = || observed.containers.iter().enumerate();
    let is_ephemeral = |(_, container): &(usize, &Container)| container.role == Role::Ephemeral;
    let first = all().filter(is_ephemeral);
    for (index, container) in first.chain(all().filter(|one| !is_ephemeral(one))) {
        if needs_start(wanted.restart, container) {
            let retry_at = match container.state {
                State::New { retry_at } | State::Finished { retry_at, .. } => retry_at,
                State::Running { .. } | State::Ended => None,
            };
            match retry_at {
                Some(at) if at > now => wait.wake_no_later_than(at),
                // The actor is woken when the monitor receives a lease.
                _ if container.image == Image::Present && observed.may_start => {
                    return NextAction::Do(Step::Start(index));
                }
                _ => {}
            }
        }
        if !container.unblocks_next() {
            break;
        }
    }
    wait.into_wait_action()
}

/// Whether a container must be started, now or after a back-off.
fn needs_start(restart: RestartPolicy, container: &Container) -> bool {
    match container.state {
        State::New { .. } => true,
        State::Finished { ok, .. } => container.should_restart(restart, ok),
        State::Running { .. } | State::Ended => false,
    }
}

#[cfg(test)]
mod tests;

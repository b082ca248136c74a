//! What a pod needs next: pure, from what is wanted, what is there, and the time.
//!
//! Every step's effect shows in what is observed next, so no step is done twice and none relies on another having been
//! done. `execute` carries steps out; a property test walks random histories.

mod tend;

use serde::{Deserialize, Serialize};

use self::tend::{revive, tend};
use super::hook::When;

/// Milliseconds since 1970.
pub(super) type Millis = i64;

/// How long after SIGKILL to send it again: a process in the kernel's hands goes later, but the signal must not be lost.
const KILL_AGAIN_MS: Millis = 10_000;
/// What a container has at least from its signal to SIGKILL where something else came before the signal and used the grace period up
/// (Kubernetes, pkg/kubelet/kuberuntime, minimumGracePeriodInSeconds).
const LAST_WORDS_MS: Millis = 2_000;

/// When a container that ended is started again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Restart {
    Always,
    OnFailure,
    Never,
}

/// What is to be.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted {
    pub(super) restart: Restart,
    /// A network of its own.
    pub(super) network: bool,
    /// It is to go.
    pub(super) stop: Option<Stop>,
    /// Its containers end and none begins: it broke a limit of its own, or the machine stops.
    pub(super) rest: Option<Stop>,
    /// What its containers have to end where nobody says otherwise.
    pub(super) grace: Millis,
}

impl Wanted {
    /// All containers are to end: by what is sooner, when there are two reasons.
    pub(super) fn ending(&self) -> Option<Stop> {
        let reasons = self.stop.into_iter().chain(self.rest);
        reasons.min_by_key(|stop| stop.since.saturating_add(stop.grace))
    }
}

/// An end that was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stop {
    pub(super) since: Millis,
    pub(super) grace: Millis,
}

/// What is.
#[derive(Clone, Debug)]
pub(super) struct Observed {
    /// Ids and addresses are allotted, or something of the pod is on the disk.
    pub(super) slot: bool,
    pub(super) sandbox: Sandbox,
    pub(super) network: bool,
    /// Volumes and files of the pod are there as wanted.
    pub(super) volumes: bool,
    /// Files of the pod are, or may be, on the disk.
    pub(super) files: bool,
    /// A step of the pod as a whole failed: not again before.
    pub(super) retry_at: Option<Millis>,
    /// A step for one container or stray failed: none of these before.
    pub(super) tend_at: Option<Millis>,
    /// The pod may run twice, or its monitor has been told that it may run now.
    pub(super) may_start: bool,
    /// It was ended for good, whatever its containers' policy says.
    pub(super) evicted: bool,
    /// Runs in the monitor that belong to no container as it is known.
    pub(super) strays: Vec<Stray>,
    /// Init containers in their order, then the others.
    pub(super) containers: Vec<Container>,
}

/// The monitor, which holds the pod's namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sandbox {
    Absent,
    Starting,
    Up,
    /// The monitor has died; what it left is to be removed.
    Dead,
}

/// A run that nobody knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Stray {
    pub(super) id: String,
    pub(super) running: bool,
    /// SIGKILL was sent, last.
    pub(super) killed: Option<Millis>,
}

/// A container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Container {
    pub(super) role: Role,
    pub(super) image: Image,
    pub(super) state: State,
    /// It should end although the pod goes on: its image changed, or it is not alive. The grace that it has.
    pub(super) must_stop: Option<Millis>,
    /// Of a sidecar: it has started, once since its pod began here.
    pub(super) has_started: bool,
    /// Of its present run.
    pub(super) post_start: Hook,
    pub(super) pre_stop: Hook,
}

/// What a container is to its pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Runs to its end, before those behind it begin.
    Init,
    /// Stands among the init containers and goes on beside all that come after it.
    Sidecar,
    Main,
    /// Was added to look into the pod: runs once, waits for no other and counts for nothing.
    Ephemeral,
}

/// A hook of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hook {
    /// There is none, or nothing more is to come of it.
    Over,
    /// It is to be begun, or to be taken up again.
    Due,
    /// It is under way; until this time, if it is a wait.
    Runs { until: Option<Millis> },
}

impl Container {
    pub(super) fn is_init(&self) -> bool {
        matches!(self.role, Role::Init | Role::Sidecar)
    }

    /// Whether it is started again after such an end.
    pub(super) fn again(&self, restart: Restart, ok: bool) -> bool {
        match (self.role, restart) {
            (Role::Sidecar, _) => true,
            (Role::Ephemeral, _) | (Role::Init, Restart::Never) => false,
            (Role::Init, _) => !ok,
            (Role::Main, restart) => again(restart, ok),
        }
    }

    /// Whether those behind it may start.
    pub(super) fn lets_on(&self) -> bool {
        match self.role {
            Role::Init => matches!(self.state, State::Finished { ok: true, .. }),
            Role::Sidecar => self.has_started,
            // Kubernetes starts them one by one, and each start ends with its hook (pkg/kubelet/kuberuntime, startContainer): meshes hold
            // a program back by it until their proxy serves.
            Role::Main => self.post_start == Hook::Over,
            Role::Ephemeral => true,
        }
    }

    fn runs(&self) -> bool {
        matches!(self.state, State::Running { .. })
    }
}

/// A container's image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Image {
    /// Not asked for yet, or to be asked for again.
    Wanted,
    Pulling,
    Here,
    Failed {
        retry_at: Millis,
    },
}

/// Where a container is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Has not run, in this sandbox if it is an init container.
    New {
        retry_at: Option<Millis>,
    },
    Running {
        stop: Option<Stopping>,
    },
    /// Has ended; its end is to be recorded and its remains removed.
    Ended,
    /// Has ended, and all of that is done.
    Finished {
        ok: bool,
        retry_at: Option<Millis>,
    },
}

/// A running container that was asked to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stopping {
    pub(super) since: Millis,
    pub(super) grace: Millis,
    pub(super) signal: Signal,
    pub(super) killed: Option<Millis>,
}

/// The signal that asks a container to end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Signal {
    /// It went out when the end began.
    #[default]
    AtOnce,
    /// It waits for a hook, or for others that end first.
    Waits,
    /// It went out then, after a wait.
    Late(Millis),
}

/// One step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Allot,
    StartSandbox,
    PrepareVolumes,
    AttachNetwork,
    /// Looks for a container's image, here or in its registry; by its place in `containers`, as all below.
    FetchImage(usize),
    Start(usize),
    /// Begins a container's end: by SIGTERM, or the image's own stop signal, unless that has to wait.
    Stop {
        container: usize,
        grace: Millis,
        replaced: bool,
        signal: Signal,
    },
    /// That signal, after its wait.
    Signal(usize),
    /// Begins a hook, or takes it up again.
    Hook {
        container: usize,
        when: When,
    },
    Kill(usize),
    /// Records a container's end and removes what is left of the run.
    Collect(usize),
    KillStray(String),
    RemoveStray(String),
    DetachNetwork,
    /// Ends the monitor, which removes namespaces and groups.
    Shutdown,
    /// Removes what a dead monitor left.
    CleanUp,
    RemoveFiles,
    /// Gives back ids and address of a pod that stays.
    Vacate,
    Release,
}

/// What to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Do(Step),
    /// Nothing before this time, unless something changes.
    Wait(Option<Millis>),
    /// Nothing of the pod is left.
    Gone,
}

/// The next step.
pub(super) fn plan(wanted: &Wanted, observed: &Observed, now: Millis) -> Next {
    let mut wait = Wait::default();
    if let Some(next) = tend(wanted, observed, now, &mut wait) {
        return next;
    }
    if let Some(step) = revive(wanted, observed, now, &mut wait) {
        return Next::Do(step);
    }
    // The rest is for the pod as a whole; when it failed, it waits.
    if let Some(at) = observed.retry_at.filter(|at| *at > now) {
        wait.until(at);
        return wait.next();
    }
    if wanted.stop.is_some() {
        return clear(observed, wait, Step::Release).unwrap_or(Next::Gone);
    }
    if observed.evicted || outcome(wanted.restart, observed).is_some() {
        return clear(observed, wait, Step::Vacate).unwrap_or(Next::Wait(None));
    }
    if wanted.rest.is_some() {
        return take_down(observed, wait).unwrap_or(Next::Wait(None)); // its machine stops: it goes on with the next start
    }
    bring_up(wanted, observed, now, wait)
}

/// The container that can be seen to while this step waits, since that would follow unless something changes meanwhile: its image is
/// looked for beside `Allot`, it is built beside `AttachNetwork`.
pub(super) fn beside(step: &Step, wanted: &Wanted, mut observed: Observed, now: Millis) -> Option<usize> {
    match step {
        Step::Allot => (observed.slot, observed.sandbox) = (true, Sandbox::Starting),
        Step::AttachNetwork => observed.network = true,
        _ => return None,
    }
    match (step, plan(wanted, &observed, now)) {
        (Step::Allot, Next::Do(Step::FetchImage(index))) => Some(index),
        (Step::AttachNetwork, Next::Do(Step::Start(index))) => Some(index),
        _ => None,
    }
}

/// How a pod ended: all containers for good. None while something may still run.
pub(super) fn outcome(restart: Restart, observed: &Observed) -> Option<bool> {
    let of = |role| {
        observed
            .containers
            .iter()
            .filter(move |container| container.role == role)
    };
    let failed_init = of(Role::Init).any(|container| {
        matches!(container.state, State::Finished { ok: false, .. }) && restart == Restart::Never
    });
    let main_started = of(Role::Main).any(|container| !matches!(container.state, State::New { .. }));
    if failed_init && !main_started {
        return Some(false);
    }
    let ends: Option<Vec<bool>> = of(Role::Main)
        .map(|container| match container.state {
            State::Finished { ok, .. } if !again(restart, ok) => Some(ok),
            _ => None,
        })
        .collect();
    Some(ends?.into_iter().all(|ok| ok))
}

fn again(restart: Restart, ok: bool) -> bool {
    match restart {
        Restart::Always => true,
        Restart::OnFailure => !ok,
        Restart::Never => false,
    }
}

/// The earliest of several times.
#[derive(Clone, Copy, Debug, Default)]
struct Wait(Option<Millis>);

impl Wait {
    fn until(&mut self, at: Millis) {
        self.0 = Some(self.0.map_or(at, |before| before.min(at)));
    }

    fn next(self) -> Next {
        Next::Wait(self.0)
    }
}

fn runs(observed: &Observed) -> bool {
    let containers = observed
        .containers
        .iter()
        .any(|container| matches!(container.state, State::Running { .. } | State::Ended));
    containers || !observed.strays.is_empty()
}

/// The reverse of how a pod came; none when that is done. Also of one that has finished and stays: a node has ids and addresses for the
/// pods that run, and a Job leaves thousands.
fn clear(observed: &Observed, wait: Wait, last: Step) -> Option<Next> {
    take_down(observed, wait).or(match observed.files {
        true => Some(Next::Do(Step::RemoveFiles)),
        false => observed.slot.then_some(Next::Do(last)),
    })
}

/// None when neither monitor nor network are left.
fn take_down(observed: &Observed, wait: Wait) -> Option<Next> {
    match observed.sandbox {
        Sandbox::Starting => return Some(wait.next()),
        Sandbox::Dead => return Some(Next::Do(Step::CleanUp)),
        Sandbox::Up if runs(observed) => return Some(wait.next()),
        Sandbox::Up | Sandbox::Absent => {}
    }
    if observed.network {
        return Some(Next::Do(Step::DetachNetwork));
    }
    (observed.sandbox == Sandbox::Up).then_some(Next::Do(Step::Shutdown))
}

fn bring_up(wanted: &Wanted, observed: &Observed, now: Millis, mut wait: Wait) -> Next {
    if observed.sandbox == Sandbox::Dead {
        return Next::Do(Step::CleanUp);
    }
    if !observed.slot {
        return Next::Do(Step::Allot);
    }
    if observed.sandbox == Sandbox::Absent {
        // What stood in the network of the sandbox before.
        if observed.network {
            return Next::Do(Step::DetachNetwork);
        }
        return Next::Do(Step::StartSandbox);
    }
    // While the monitor makes its namespaces: images and volumes.
    for (index, container) in observed.containers.iter().enumerate() {
        if !is_due(wanted.restart, container) {
            continue;
        }
        match container.image {
            Image::Wanted => return Next::Do(Step::FetchImage(index)),
            Image::Failed { retry_at } if retry_at <= now => return Next::Do(Step::FetchImage(index)),
            Image::Failed { retry_at } => wait.until(retry_at),
            Image::Pulling | Image::Here => {}
        }
    }
    if !observed.volumes {
        return Next::Do(Step::PrepareVolumes);
    }
    if observed.sandbox == Sandbox::Starting {
        return wait.next();
    }
    if wanted.network && !observed.network {
        return Next::Do(Step::AttachNetwork);
    }
    // Those that look into the pod first: it may be stuck.
    let all = || observed.containers.iter().enumerate();
    let is_ephemeral = |(_, container): &(usize, &Container)| container.role == Role::Ephemeral;
    let first = all().filter(is_ephemeral);
    for (index, container) in first.chain(all().filter(|one| !is_ephemeral(one))) {
        if is_due(wanted.restart, container) {
            let retry_at = match container.state {
                State::New { retry_at } | State::Finished { retry_at, .. } => retry_at,
                State::Running { .. } | State::Ended => None,
            };
            match retry_at {
                Some(at) if at > now => wait.until(at),
                // Who waits for the monitor to be told is woken then.
                _ if container.image == Image::Here && observed.may_start => {
                    return Next::Do(Step::Start(index));
                }
                _ => {}
            }
        }
        if !container.lets_on() {
            break;
        }
    }
    wait.next()
}

/// Whether a container is to be started, now or later.
fn is_due(restart: Restart, container: &Container) -> bool {
    match container.state {
        State::New { .. } => true,
        State::Finished { ok, .. } => container.again(restart, ok),
        State::Running { .. } | State::Ended => false,
    }
}

#[cfg(test)]
#[path = "history_test.rs"]
mod history_tests;
#[cfg(test)]
#[path = "order_test.rs"]
mod order_tests;
#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;

//! Tests `plan` with simulated steps.

mod order;
mod property;

use super::*;
use crate::pod::actor::steps_max;

fn container(init: bool) -> Container {
    Container {
        role: if init { Role::Init } else { Role::Main },
        policy: None,
        restarts_by_rule: false,
        image: Image::Needed,
        state: State::New { retry_at: None },
        must_stop: None,
        has_started: false,
        post_start: Hook::Done,
        pre_stop: Hook::Done,
    }
}

pub(super) fn pod(init: usize, main: usize) -> ObservedState {
    let containers = (0..init + main).map(|index| container(index < init));
    ObservedState {
        slot: false,
        sandbox: Sandbox::Absent,
        network: false,
        volumes: false,
        refresh_at: None,
        files: false,
        retry_at: None,
        container_retry_at: None,
        may_start: true,
        evicted: false,
        restarts_all: false,
        strays: Vec::new(),
        containers: containers.collect(),
    }
}

pub(super) const RUN: DesiredState = DesiredState {
    restart: RestartPolicy::Always,
    network: true,
    stop: None,
    suspend: None,
    grace: 3_000,
};

/// Simulates a successful step of `execute`.
pub(super) fn apply(observed: &mut ObservedState, step: &Step, now: Millis) {
    match step {
        Step::AllocateSlot => observed.slot = true,
        Step::StartSandbox => {
            assert_eq!(observed.sandbox, Sandbox::Absent, "one monitor at a time");
            observed.sandbox = Sandbox::Starting;
            observed.files = true;
            for container in observed
                .containers
                .iter_mut()
                .filter(|container| container.is_init())
            {
                container.state = State::New { retry_at: None };
                container.has_started = false;
            }
        }
        Step::PrepareVolumes => observed.volumes = true,
        Step::RefreshVolumes => observed.refresh_at = None,
        Step::AttachNetwork => {
            assert_eq!(
                observed.sandbox,
                Sandbox::Up,
                "a network is attached to a namespace"
            );
            observed.network = true;
        }
        Step::FetchImage(index) => observed.containers[*index].image = Image::Present,
        Step::Start(index) => {
            let state = &mut observed.containers[*index].state;
            assert!(
                matches!(state, State::New { .. } | State::Finished { .. }),
                "never two runs of one container"
            );
            *state = State::Running { stop: None };
            let container = &mut observed.containers[*index];
            container.has_started = true;
        }
        Step::Hook { container, when } => {
            let container = &mut observed.containers[*container];
            let State::Running { stop } = container.state else {
                panic!("only what runs has hooks");
            };
            let hook = match when {
                HookKind::PostStart => &mut container.post_start,
                HookKind::PreStop => &mut container.pre_stop,
            };
            assert_eq!(*hook, Hook::Due);
            assert_eq!(stop.is_some(), *when == HookKind::PreStop);
            *hook = Hook::Running { until: None };
        }
        Step::Signal(index) => {
            let State::Running { stop: Some(stop) } = &mut observed.containers[*index].state else {
                panic!("only what is to end gets a signal");
            };
            assert_eq!(stop.signal, Signal::Waits, "once");
            stop.signal = Signal::Late(now);
        }
        Step::Stop {
            container,
            grace,
            signal,
            ..
        } => {
            let State::Running { stop } = &mut observed.containers[*container].state else {
                panic!("only what runs is stopped");
            };
            assert_eq!(*stop, None, "asked to end once");
            *stop = Some(Stopping {
                since: now,
                grace: *grace,
                signal: *signal,
                killed: None,
            });
        }
        Step::Kill(index) => {
            let State::Running { stop: Some(stop) } = &mut observed.containers[*index].state else {
                panic!("only what was asked to end is killed");
            };
            stop.killed = Some(now);
        }
        Step::Collect(index) => {
            let retry_at = Some(now + 1_000);
            observed.containers[*index].state = State::Finished { ok: false, retry_at };
            let container = &mut observed.containers[*index];
            container.must_stop = None;
            (container.post_start, container.pre_stop) = (Hook::Done, Hook::Done);
        }
        Step::ResetContainers => {
            observed.restarts_all = false;
            for container in observed
                .containers
                .iter_mut()
                .filter(|one| one.role != Role::Ephemeral)
            {
                assert!(
                    !container.has_current_run(),
                    "all containers exit before the reset"
                );
                container.state = State::New { retry_at: None };
                (container.has_started, container.restarts_by_rule) = (false, false);
            }
        }
        Step::KillStray(id) => {
            for stray in observed.strays.iter_mut().filter(|stray| stray.id == *id) {
                stray.killed = Some(now);
            }
        }
        Step::RemoveStray(id) => observed.strays.retain(|stray| stray.id != *id),
        Step::DetachNetwork => observed.network = false,
        Step::Shutdown => {
            assert!(!has_runs(observed), "a monitor goes after its containers");
            observed.sandbox = Sandbox::Absent;
            observed.strays.clear();
        }
        Step::CleanUp => {
            assert_eq!(observed.sandbox, Sandbox::Dead);
            observed.sandbox = Sandbox::Absent;
            observed.strays.clear();
            for container in &mut observed.containers {
                if matches!(container.state, State::Running { .. }) {
                    container.state = State::Ended;
                }
            }
        }
        Step::RemoveFiles => {
            assert_eq!(observed.sandbox, Sandbox::Absent);
            observed.files = false;
            observed.volumes = false;
        }
        Step::ReleaseSlot | Step::Release => {
            assert!(!observed.files && !observed.network && observed.sandbox == Sandbox::Absent);
            observed.slot = false;
        }
    }
}

/// Applies steps until the plan waits or the pod is removed.
pub(super) fn run_until_idle(
    wanted: &DesiredState,
    observed: &mut ObservedState,
    now: Millis,
) -> (Vec<Step>, NextAction) {
    let mut steps = Vec::new();
    // Half of the actor's limit.
    let most = steps_max(observed.containers.len() + observed.strays.len()) / 2;
    loop {
        match plan(wanted, observed, now) {
            NextAction::Do(step) => {
                apply(observed, &step, now);
                steps.push(step);
                assert!(steps.len() <= most, "the plan does not converge: {steps:?}");
            }
            next => return (steps, next),
        }
    }
}

#[test]
fn largest_pod_starts_and_stops_in_bounded_steps() {
    let mut observed = pod(0, runtime::monitor::CONTAINERS_MAX);
    run_until_idle(&RUN, &mut observed, 0);
    observed.sandbox = Sandbox::Up;
    run_until_idle(&RUN, &mut observed, 0);
    let runs = |container: &Container| matches!(container.state, State::Running { .. });
    assert!(observed.containers.iter().all(runs));
    let stop = Some(StopRequest { since: 0, grace: 0 });
    let wanted = DesiredState { stop, ..RUN };
    run_until_idle(&wanted, &mut observed, 0);
    for container in &mut observed.containers {
        container.state = State::Ended;
    }
    assert_eq!(run_until_idle(&wanted, &mut observed, 1).1, NextAction::Removed);
}

#[test]
fn images_are_fetched_while_the_monitor_starts() {
    let mut observed = pod(1, 1);
    let (steps, next) = run_until_idle(&RUN, &mut observed, 0);
    assert_eq!(
        steps,
        [
            Step::AllocateSlot,
            Step::StartSandbox,
            Step::FetchImage(0),
            Step::FetchImage(1),
            Step::PrepareVolumes
        ]
    );
    assert_eq!(next, NextAction::Wait(None));
    observed.sandbox = Sandbox::Up;
    let (steps, _) = run_until_idle(&RUN, &mut observed, 0);
    assert_eq!(steps, [Step::AttachNetwork, Step::Start(0)]);
    observed.containers[0].state = State::Finished {
        ok: true,
        retry_at: None,
    };
    let (steps, next) = run_until_idle(&RUN, &mut observed, 0);
    assert_eq!((steps, next), (vec![Step::Start(1)], NextAction::Wait(None)));
}

pub(super) fn running(stop: Option<StopRequest>) -> (DesiredState, ObservedState) {
    let mut observed = pod(0, 1);
    run_until_idle(&RUN, &mut observed, 0);
    observed.sandbox = Sandbox::Up;
    run_until_idle(&RUN, &mut observed, 0);
    assert_eq!(observed.containers[0].state, State::Running { stop: None });
    (DesiredState { stop, ..RUN }, observed)
}

#[test]
fn stop_kills_after_the_grace_period() {
    let (wanted, mut observed) = running(Some(StopRequest {
        since: 100,
        grace: 2_000,
    }));
    let stop = Step::Stop {
        container: 0,
        grace: 2_000,
        replaced: false,
        signal: Signal::AtOnce,
    };
    assert_eq!(
        run_until_idle(&wanted, &mut observed, 100),
        (vec![stop], NextAction::Wait(Some(2_100)))
    );
    assert_eq!(plan(&wanted, &observed, 2_099), NextAction::Wait(Some(2_100)));
    assert_eq!(plan(&wanted, &observed, 2_100), NextAction::Do(Step::Kill(0)));
    run_until_idle(&wanted, &mut observed, 2_100);
    observed.containers[0].state = State::Ended;
    let (steps, next) = run_until_idle(&wanted, &mut observed, 2_200);
    assert_eq!(
        steps,
        [
            Step::Collect(0),
            Step::DetachNetwork,
            Step::Shutdown,
            Step::RemoveFiles,
            Step::Release
        ]
    );
    assert_eq!(next, NextAction::Removed);
}

#[test]
fn zero_grace_period_kills_at_once() {
    let (wanted, mut observed) = running(Some(StopRequest { since: 5, grace: 0 }));
    let (steps, _) = run_until_idle(&wanted, &mut observed, 5);
    assert!(
        matches!(steps[..], [Step::Stop { .. }, Step::Kill(0)]),
        "{steps:?}"
    );
}

#[test]
fn shortened_grace_period_counts_from_the_first_request() {
    let (mut wanted, mut observed) = running(Some(StopRequest {
        since: 0,
        grace: 30_000,
    }));
    run_until_idle(&wanted, &mut observed, 0);
    wanted.stop = Some(StopRequest {
        since: 0,
        grace: 1_000,
    });
    assert_eq!(plan(&wanted, &observed, 999), NextAction::Wait(Some(1_000)));
    assert_eq!(plan(&wanted, &observed, 1_000), NextAction::Do(Step::Kill(0)));
}

#[test]
fn exited_container_restarts_after_its_back_off() {
    let (wanted, mut observed) = running(None);
    observed.containers[0].state = State::Ended;
    let (steps, next) = run_until_idle(&wanted, &mut observed, 10);
    assert_eq!(
        (steps, next),
        (vec![Step::Collect(0)], NextAction::Wait(Some(1_010)))
    );
    let (steps, _) = run_until_idle(&wanted, &mut observed, 1_010);
    assert_eq!(steps, [Step::Start(0)]);
}

#[test]
fn finished_pod_releases_its_sandbox() {
    for (restart, ok, finished) in [
        (RestartPolicy::Never, false, Some(false)),
        (RestartPolicy::Never, true, Some(true)),
        (RestartPolicy::OnFailure, true, Some(true)),
        (RestartPolicy::OnFailure, false, None),
        (RestartPolicy::Always, true, None),
    ] {
        let (_, mut observed) = running(None);
        let wanted = DesiredState { restart, ..RUN };
        observed.containers[0].state = State::Finished { ok, retry_at: None };
        assert_eq!(final_result(restart, &observed), finished, "{restart:?} {ok}");
        let (steps, _) = run_until_idle(&wanted, &mut observed, 0);
        if finished.is_some() {
            assert_eq!(steps[..2], [Step::DetachNetwork, Step::Shutdown]);
            assert!(!observed.files && !observed.slot);
        } else {
            assert_eq!(steps, [Step::Start(0)]);
        }
    }
}

#[test]
fn failed_init_container_fails_a_pod_that_never_restarts() {
    let mut observed = pod(2, 1);
    let failed = State::Finished {
        ok: false,
        retry_at: Some(1_000),
    };
    observed.containers[0].state = failed;
    assert_eq!(final_result(RestartPolicy::Never, &observed), Some(false));
    assert_eq!(final_result(RestartPolicy::OnFailure, &observed), None);
}

#[test]
fn shutdown_stops_containers_and_keeps_files_and_slot() {
    let (mut wanted, mut observed) = running(None);
    wanted.suspend = Some(StopRequest {
        since: 100,
        grace: 2_000,
    });
    let stop = Step::Stop {
        container: 0,
        grace: 2_000,
        replaced: false,
        signal: Signal::AtOnce,
    };
    let waits = NextAction::Wait(Some(2_100));
    assert_eq!(run_until_idle(&wanted, &mut observed, 100), (vec![stop], waits));
    assert_eq!(plan(&wanted, &observed, 2_100), NextAction::Do(Step::Kill(0)));
    observed.containers[0].state = State::Ended;
    let (steps, next) = run_until_idle(&wanted, &mut observed, 200);
    assert_eq!(steps, [Step::Collect(0), Step::DetachNetwork, Step::Shutdown]);
    assert_eq!(next, NextAction::Wait(None));
    // The pod stays stopped, regardless of its restart policy and the elapsed time.
    let later = run_until_idle(&wanted, &mut observed, 1_000_000);
    assert_eq!(later, (vec![], NextAction::Wait(None)));
    assert!(observed.files && observed.slot);
    wanted.stop = Some(StopRequest {
        since: 2_000_000,
        grace: 2_000,
    });
    let (steps, next) = run_until_idle(&wanted, &mut observed, 2_000_000);
    assert_eq!(
        (steps, next),
        (vec![Step::RemoveFiles, Step::Release], NextAction::Removed)
    );
}

#[test]
fn finished_or_evicted_pod_releases_its_ids_and_address() {
    for (restart, evicted) in [(RestartPolicy::Never, false), (RestartPolicy::Always, true)] {
        let (mut wanted, mut observed) = running(None);
        wanted.restart = restart;
        wanted.suspend = evicted.then_some(StopRequest { since: 0, grace: 0 });
        observed.evicted = evicted;
        observed.containers[0].state = State::Ended;
        let (steps, next) = run_until_idle(&wanted, &mut observed, 200);
        assert_eq!(steps[2..], [Step::Shutdown, Step::RemoveFiles, Step::ReleaseSlot]);
        assert_eq!(next, NextAction::Wait(None));
        assert_eq!(plan(&wanted, &observed, 1_000_000), NextAction::Wait(None));
    }
}

#[test]
fn deleted_evicted_pod_is_killed_at_the_earlier_deadline() {
    for (deleted_at, grace, kill_at) in [(4_000, 500, 4_500), (1_000, 30_000, 5_000), (2_000, 0, 2_000)] {
        let (mut wanted, mut observed) = running(None);
        wanted.suspend = Some(StopRequest {
            since: 0,
            grace: 5_000,
        });
        run_until_idle(&wanted, &mut observed, 0);
        wanted.stop = Some(StopRequest {
            since: deleted_at,
            grace,
        });
        assert_eq!(
            plan(&wanted, &observed, kill_at - 1),
            NextAction::Wait(Some(kill_at)),
            "{deleted_at}"
        );
        assert_eq!(plan(&wanted, &observed, kill_at), NextAction::Do(Step::Kill(0)));
    }
}

#[test]
fn pod_evicted_before_its_start_never_starts() {
    let mut observed = pod(1, 1);
    run_until_idle(&RUN, &mut observed, 0);
    assert_eq!(observed.sandbox, Sandbox::Starting);
    let wanted = DesiredState {
        suspend: Some(StopRequest { since: 0, grace: 0 }),
        ..RUN
    };
    assert_eq!(
        run_until_idle(&wanted, &mut observed, 0),
        (vec![], NextAction::Wait(None))
    );
    observed.sandbox = Sandbox::Up;
    let (steps, next) = run_until_idle(&wanted, &mut observed, 0);
    assert_eq!((steps, next), (vec![Step::Shutdown], NextAction::Wait(None)));
}

#[test]
fn dead_monitor_is_cleaned_up_and_the_pod_restarts() {
    let (wanted, mut observed) = running(None);
    observed.sandbox = Sandbox::Dead;
    let (steps, _) = run_until_idle(&wanted, &mut observed, 0);
    assert_eq!(
        steps,
        [
            Step::CleanUp,
            Step::Collect(0),
            Step::DetachNetwork,
            Step::StartSandbox
        ]
    );
    observed.sandbox = Sandbox::Up;
    let (steps, _) = run_until_idle(&wanted, &mut observed, 5_000);
    assert_eq!(steps, [Step::AttachNetwork, Step::Start(0)]);
}

#[test]
fn only_the_changed_container_is_restarted() {
    let mut observed = pod(0, 2);
    run_until_idle(&RUN, &mut observed, 0);
    observed.sandbox = Sandbox::Up;
    run_until_idle(&RUN, &mut observed, 0);
    observed.containers[1].must_stop = Some(3_000);
    let stop = Step::Stop {
        container: 1,
        grace: 3_000,
        replaced: true,
        signal: Signal::AtOnce,
    };
    assert_eq!(
        run_until_idle(&RUN, &mut observed, 50),
        (vec![stop], NextAction::Wait(Some(3_050)))
    );
}

#[test]
fn stray_runs_are_killed_and_removed() {
    let (wanted, mut observed) = running(None);
    observed.strays.push(Stray {
        id: "old-3".into(),
        running: true,
        killed: None,
    });
    let (steps, next) = run_until_idle(&wanted, &mut observed, 0);
    assert_eq!(steps, [Step::KillStray("old-3".into())]);
    assert_eq!(next, NextAction::Wait(Some(KILL_RETRY_MS)));
    observed.strays[0].running = false;
    let (steps, _) = run_until_idle(&wanted, &mut observed, 1);
    assert_eq!(steps, [Step::RemoveStray("old-3".into())]);
}

#[test]
fn pod_back_off_does_not_delay_stopping_containers() {
    let (wanted, mut observed) = running(Some(StopRequest { since: 0, grace: 0 }));
    observed.retry_at = Some(9_000);
    let (steps, next) = run_until_idle(&wanted, &mut observed, 0);
    assert_eq!(steps.len(), 2, "stop and kill: {steps:?}");
    assert_eq!(next, NextAction::Wait(Some(9_000)));
}

#[test]
fn at_most_once_pod_is_prepared_but_waits_for_a_lease() {
    let mut observed = pod(1, 1);
    observed.may_start = false;
    let (steps, next) = run_until_idle(&RUN, &mut observed, 0);
    assert!(
        !steps.iter().any(|step| matches!(step, Step::Start(_))),
        "{steps:?}"
    );
    assert_eq!(next, NextAction::Wait(None));
    observed.sandbox = Sandbox::Up;
    let (steps, next) = run_until_idle(&RUN, &mut observed, 0);
    assert_eq!((steps, next), (vec![Step::AttachNetwork], NextAction::Wait(None)));
    observed.may_start = true;
    let (steps, _) = run_until_idle(&RUN, &mut observed, 0);
    assert_eq!(steps, [Step::Start(0)]);
}

#[test]
fn volume_refresh_and_other_steps_back_off_independently() {
    let mut observed = pod(0, 1);
    (observed.slot, observed.network, observed.volumes) = (true, true, true);
    observed.sandbox = Sandbox::Up;
    observed.containers[0].image = Image::Present;
    observed.refresh_at = Some(1_000);
    assert_eq!(plan(&RUN, &observed, 0), NextAction::Do(Step::Start(0)));
    observed.retry_at = Some(5_000);
    assert_eq!(plan(&RUN, &observed, 0), NextAction::Wait(Some(1_000)));
    assert_eq!(plan(&RUN, &observed, 1_000), NextAction::Do(Step::RefreshVolumes));
}

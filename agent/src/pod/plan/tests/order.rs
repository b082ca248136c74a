//! Tests the start and stop order of containers with hooks and sidecars.

use super::{RUN, apply, pod, run_until_idle, running};
use crate::pod::plan::*;

/// Returns a pod whose sandbox is up, with this many sidecars.
fn with_sidecars(sidecars: usize) -> ObservedState {
    let mut observed = pod(sidecars, 1);
    for container in &mut observed.containers[..sidecars] {
        container.role = Role::Sidecar;
    }
    run_until_idle(&RUN, &mut observed, 0);
    observed.sandbox = Sandbox::Up;
    observed
}

#[test]
fn pre_stop_precedes_the_signal_and_uses_the_grace_period() {
    let (wanted, mut observed) = running(Some(StopRequest {
        since: 100,
        grace: 5_000,
    }));
    observed.containers[0].pre_stop = Hook::Due;
    let (steps, next) = run_until_idle(&wanted, &mut observed, 100);
    assert!(
        matches!(
            steps[..],
            [
                Step::Stop {
                    signal: Signal::Waits,
                    ..
                },
                Step::Hook {
                    container: 0,
                    when: HookKind::PreStop
                }
            ]
        ),
        "{steps:?}"
    );
    assert_eq!(next, NextAction::Wait(Some(5_100)));
    let mut late = observed.clone();
    observed.containers[0].pre_stop = Hook::Done;
    let ended = run_until_idle(&wanted, &mut observed, 2_000);
    assert_eq!(ended, (vec![Step::Signal(0)], NextAction::Wait(Some(5_100))));
    assert_eq!(plan(&wanted, &observed, 5_100), NextAction::Do(Step::Kill(0)));
    // After a hook that hangs, the container still gets the minimum grace period.
    let hangs = run_until_idle(&wanted, &mut late, 5_100);
    assert_eq!(hangs, (vec![Step::Signal(0)], NextAction::Wait(Some(7_100))));
    assert_eq!(plan(&wanted, &late, 7_100), NextAction::Do(Step::Kill(0)));
}

#[test]
fn next_container_waits_for_the_previous_post_start_hook() {
    let mut observed = pod(0, 2);
    run_until_idle(&RUN, &mut observed, 0);
    observed.sandbox = Sandbox::Up;
    assert_eq!(plan(&RUN, &observed, 0), NextAction::Do(Step::AttachNetwork));
    observed.network = true;
    apply(&mut observed, &Step::Start(0), 0);
    observed.containers[0].post_start = Hook::Due;
    let (steps, next) = run_until_idle(&RUN, &mut observed, 0);
    let hook = Step::Hook {
        container: 0,
        when: HookKind::PostStart,
    };
    assert_eq!((steps, next), (vec![hook], NextAction::Wait(None)));
    observed.containers[0].post_start = Hook::Done;
    assert_eq!(run_until_idle(&RUN, &mut observed, 0).0, [Step::Start(1)]);
}

#[test]
fn only_the_next_container_is_prepared_during_network_setup() {
    let mut observed = pod(1, 1);
    run_until_idle(&RUN, &mut observed, 0);
    observed.sandbox = Sandbox::Up;
    let behind = |change: fn(&mut ObservedState)| {
        let mut observed = observed.clone();
        change(&mut observed);
        overlapping_container(&Step::AttachNetwork, &RUN, observed, 0)
    };
    assert_eq!(behind(|_| {}), Some(0));
    assert_eq!(behind(|pod| pod.containers[0].image = Image::Pulling), None);
    assert_eq!(behind(|pod| pod.may_start = false), None);
    // An adopted container is already running.
    assert_eq!(
        behind(|pod| pod.containers[0].state = State::Running { stop: None }),
        None
    );
    assert_eq!(
        overlapping_container(&Step::PrepareVolumes, &RUN, observed, 0),
        None
    );
}

#[test]
fn only_a_needed_image_is_fetched_during_allocation() {
    let first_with = |image| {
        let mut observed = pod(0, 1);
        observed.containers[0].image = image;
        assert_eq!(plan(&RUN, &observed, 0), NextAction::Do(Step::AllocateSlot));
        overlapping_container(&Step::AllocateSlot, &RUN, observed, 0)
    };
    assert_eq!(first_with(Image::Needed), Some(0));
    for image in [Image::Present, Image::Pulling, Image::Failed { retry_at: 1 }] {
        assert_eq!(first_with(image), None, "{image:?}");
    }
}

#[test]
fn sidecars_start_in_order_and_stop_last_in_reverse() {
    let mut observed = with_sidecars(2);
    assert_eq!(plan(&RUN, &observed, 0), NextAction::Do(Step::AttachNetwork));
    observed.network = true;
    for index in 0..3 {
        assert_eq!(plan(&RUN, &observed, 0), NextAction::Do(Step::Start(index)));
        observed.containers[index].state = State::Running { stop: None };
        if index < 2 {
            assert_eq!(
                plan(&RUN, &observed, 0),
                NextAction::Wait(None),
                "{index} has not started"
            );
            observed.containers[index].has_started = true;
        }
    }
    let stop = Some(StopRequest {
        since: 0,
        grace: 9_000,
    });
    let wanted = DesiredState { stop, ..RUN };
    run_until_idle(&wanted, &mut observed, 0);
    let signals = |observed: &ObservedState| {
        let containers = observed.containers.iter();
        let signals = containers.map(|container| match container.state {
            State::Running { stop: Some(stop) } => Some(stop.signal),
            _ => None,
        });
        signals.collect::<Vec<_>>()
    };
    let (waits, at_once) = (Some(Signal::Waits), Some(Signal::AtOnce));
    assert_eq!(signals(&observed), [waits, waits, at_once]);
    observed.containers[2].state = State::Ended;
    run_until_idle(&wanted, &mut observed, 10);
    assert_eq!(signals(&observed), [waits, Some(Signal::Late(10)), None]);
    observed.containers[1].state = State::Ended;
    run_until_idle(&wanted, &mut observed, 20);
    assert_eq!(signals(&observed), [Some(Signal::Late(20)), None, None]);
}

#[test]
fn finished_pod_stops_its_sidecars() {
    let mut observed = with_sidecars(1);
    run_until_idle(&RUN, &mut observed, 0);
    let wanted = DesiredState {
        restart: RestartPolicy::Never,
        ..RUN
    };
    observed.containers[1].state = State::Finished {
        ok: true,
        retry_at: None,
    };
    assert_eq!(final_result(RestartPolicy::Never, &observed), Some(true));
    let stop = Step::Stop {
        container: 0,
        grace: RUN.grace,
        replaced: false,
        signal: Signal::AtOnce,
    };
    let (steps, next) = run_until_idle(&wanted, &mut observed, 100);
    assert_eq!(
        (steps, next),
        (vec![stop], NextAction::Wait(Some(100 + RUN.grace)))
    );
    observed.containers[0].state = State::Ended;
    let (steps, _) = run_until_idle(&wanted, &mut observed, 200);
    assert_eq!(
        steps[..3],
        [Step::Collect(0), Step::DetachNetwork, Step::Shutdown]
    );
}

#[test]
fn sidecar_restarts_regardless_of_the_restart_policy() {
    let mut observed = with_sidecars(1);
    run_until_idle(&RUN, &mut observed, 0);
    let wanted = DesiredState {
        restart: RestartPolicy::Never,
        ..RUN
    };
    observed.containers[0].state = State::Ended;
    let (steps, _) = run_until_idle(&wanted, &mut observed, 0);
    assert_eq!(steps, [Step::Collect(0)]);
    assert_eq!(run_until_idle(&wanted, &mut observed, 1_000).0, [Step::Start(0)]);
}

#[test]
fn sidecar_restarts_during_termination_while_it_is_needed() {
    let mut observed = with_sidecars(1);
    run_until_idle(&RUN, &mut observed, 0);
    let stop = Some(StopRequest {
        since: 0,
        grace: 9_000,
    });
    let wanted = DesiredState { stop, ..RUN };
    run_until_idle(&wanted, &mut observed, 0);
    observed.containers[0].state = State::Ended;
    let crashed = run_until_idle(&wanted, &mut observed, 100);
    assert_eq!(crashed, (vec![Step::Collect(0)], NextAction::Wait(Some(1_100))));
    let starts = |mut observed: ObservedState, now| {
        run_until_idle(&wanted, &mut observed, now)
            .0
            .contains(&Step::Start(0))
    };
    assert!(starts(observed.clone(), 1_100));
    assert!(!starts(observed.clone(), 9_000), "the grace period is over");
    observed.containers[1].state = State::Ended;
    assert!(!starts(observed, 1_100), "no container needs it");
}

#[test]
fn sidecar_does_not_wait_for_a_debug_container() {
    let mut observed = with_sidecars(1);
    run_until_idle(&RUN, &mut observed, 0);
    let debugger = Container {
        role: Role::Ephemeral,
        state: State::Running { stop: None },
        ..observed.containers[1]
    };
    observed.containers.push(debugger);
    observed.containers[1].state = State::Finished {
        ok: true,
        retry_at: None,
    };
    let stop = Some(StopRequest {
        since: 0,
        grace: 9_000,
    });
    let step = Step::Stop {
        container: 0,
        grace: 9_000,
        replaced: false,
        signal: Signal::AtOnce,
    };
    assert_eq!(
        plan(&DesiredState { stop, ..RUN }, &observed, 0),
        NextAction::Do(step)
    );
}

#[test]
fn rules_override_the_containers_policy_which_overrides_the_pods() {
    use RestartPolicy::{Always, Never, OnFailure};
    for (of_pod, own, by_rule, expected) in [
        (Always, Never, false, Some(false)),
        (Never, OnFailure, false, None),
        (Never, Never, true, None),
    ] {
        for init in [0, 1] {
            let mut observed = pod(init, 1);
            let first = &mut observed.containers[0];
            (first.policy, first.restarts_by_rule) = (Some(own), by_rule);
            first.state = State::Finished {
                ok: false,
                retry_at: None,
            };
            assert_eq!(final_result(of_pod, &observed), expected);
        }
    }
}

#[test]
fn restart_of_all_containers_kills_them_before_it_starts_any() {
    let mut observed = with_sidecars(1);
    run_until_idle(&RUN, &mut observed, 0);
    observed.containers[0].pre_stop = Hook::Due;
    observed.containers[1].state = State::Finished {
        ok: false,
        retry_at: None,
    };
    observed.restarts_all = true;
    let (steps, _) = run_until_idle(&RUN, &mut observed, 0);
    assert!(
        matches!(steps[..], [Step::Stop { grace: 0, .. }, Step::Kill(0)]),
        "{steps:?}"
    );
    observed.containers[0].state = State::Ended;
    let (steps, _) = run_until_idle(&RUN, &mut observed, 0);
    assert_eq!(
        steps,
        [
            Step::Collect(0),
            Step::ResetContainers,
            Step::Start(0),
            Step::Start(1)
        ]
    );
}

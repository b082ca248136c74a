//! Tests the start and stop order of containers with hooks and sidecars.

use super::tests::{RUN, apply, pod, running, settle};
use super::*;

/// Returns a pod whose sandbox is up, with this many sidecars.
fn with_sidecars(sidecars: usize) -> Observed {
    let mut observed = pod(sidecars, 1);
    for container in &mut observed.containers[..sidecars] {
        container.role = Role::Sidecar;
    }
    settle(&RUN, &mut observed, 0);
    observed.sandbox = Sandbox::Up;
    observed
}

#[test]
fn a_hook_comes_before_the_signal_and_has_a_part_of_its_time() {
    let (wanted, mut observed) = running(Some(Stop {
        since: 100,
        grace: 5_000,
    }));
    observed.containers[0].pre_stop = Hook::Due;
    let (steps, next) = settle(&wanted, &mut observed, 100);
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
                    when: When::PreStop
                }
            ]
        ),
        "{steps:?}"
    );
    assert_eq!(next, Next::Wait(Some(5_100)));
    let mut late = observed.clone();
    observed.containers[0].pre_stop = Hook::Over;
    let ended = settle(&wanted, &mut observed, 2_000);
    assert_eq!(ended, (vec![Step::Signal(0)], Next::Wait(Some(5_100))));
    assert_eq!(plan(&wanted, &observed, 5_100), Next::Do(Step::Kill(0)));
    // After a hook that hangs, the container still gets the minimum grace period.
    let hangs = settle(&wanted, &mut late, 5_100);
    assert_eq!(hangs, (vec![Step::Signal(0)], Next::Wait(Some(7_100))));
    assert_eq!(plan(&wanted, &late, 7_100), Next::Do(Step::Kill(0)));
}

#[test]
fn the_next_program_waits_for_the_hook_after_the_start_of_the_one_before() {
    let mut observed = pod(0, 2);
    settle(&RUN, &mut observed, 0);
    observed.sandbox = Sandbox::Up;
    assert_eq!(plan(&RUN, &observed, 0), Next::Do(Step::AttachNetwork));
    observed.network = true;
    apply(&mut observed, &Step::Start(0), 0);
    observed.containers[0].post_start = Hook::Due;
    let (steps, next) = settle(&RUN, &mut observed, 0);
    let hook = Step::Hook {
        container: 0,
        when: When::PostStart,
    };
    assert_eq!((steps, next), (vec![hook], Next::Wait(None)));
    observed.containers[0].post_start = Hook::Over;
    assert_eq!(settle(&RUN, &mut observed, 0).0, [Step::Start(1)]);
}

#[test]
fn only_what_starts_next_is_prepared_beside_the_network() {
    let mut observed = pod(1, 1);
    settle(&RUN, &mut observed, 0);
    observed.sandbox = Sandbox::Up;
    let behind = |change: fn(&mut Observed)| {
        let mut observed = observed.clone();
        change(&mut observed);
        beside(&Step::AttachNetwork, &RUN, observed, 0)
    };
    assert_eq!(behind(|_| {}), Some(0));
    assert_eq!(behind(|pod| pod.containers[0].image = Image::Pulling), None);
    assert_eq!(behind(|pod| pod.may_start = false), None);
    // An adopted container is already running.
    assert_eq!(
        behind(|pod| pod.containers[0].state = State::Running { stop: None }),
        None
    );
    assert_eq!(beside(&Step::PrepareVolumes, &RUN, observed, 0), None);
}

#[test]
fn an_image_is_looked_for_beside_the_allotment_once_and_not_before_its_time() {
    let first_with = |image| {
        let mut observed = pod(0, 1);
        observed.containers[0].image = image;
        assert_eq!(plan(&RUN, &observed, 0), Next::Do(Step::Allot));
        beside(&Step::Allot, &RUN, observed, 0)
    };
    assert_eq!(first_with(Image::Wanted), Some(0));
    for image in [Image::Here, Image::Pulling, Image::Failed { retry_at: 1 }] {
        assert_eq!(first_with(image), None, "{image:?}");
    }
}

#[test]
fn sidecars_start_in_order_and_end_last_in_reverse() {
    let mut observed = with_sidecars(2);
    assert_eq!(plan(&RUN, &observed, 0), Next::Do(Step::AttachNetwork));
    observed.network = true;
    for index in 0..3 {
        assert_eq!(plan(&RUN, &observed, 0), Next::Do(Step::Start(index)));
        observed.containers[index].state = State::Running { stop: None };
        if index < 2 {
            assert_eq!(
                plan(&RUN, &observed, 0),
                Next::Wait(None),
                "{index} has not started"
            );
            observed.containers[index].has_started = true;
        }
    }
    let stop = Some(Stop {
        since: 0,
        grace: 9_000,
    });
    let wanted = Wanted { stop, ..RUN };
    settle(&wanted, &mut observed, 0);
    let signals = |observed: &Observed| {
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
    settle(&wanted, &mut observed, 10);
    assert_eq!(signals(&observed), [waits, Some(Signal::Late(10)), None]);
    observed.containers[1].state = State::Ended;
    settle(&wanted, &mut observed, 20);
    assert_eq!(signals(&observed), [Some(Signal::Late(20)), None, None]);
}

#[test]
fn a_pod_whose_work_is_done_ends_its_sidecars() {
    let mut observed = with_sidecars(1);
    settle(&RUN, &mut observed, 0);
    let wanted = Wanted {
        restart: Restart::Never,
        ..RUN
    };
    observed.containers[1].state = State::Finished {
        ok: true,
        retry_at: None,
    };
    assert_eq!(outcome(Restart::Never, &observed), Some(true));
    let stop = Step::Stop {
        container: 0,
        grace: RUN.grace,
        replaced: false,
        signal: Signal::AtOnce,
    };
    let (steps, next) = settle(&wanted, &mut observed, 100);
    assert_eq!((steps, next), (vec![stop], Next::Wait(Some(100 + RUN.grace))));
    observed.containers[0].state = State::Ended;
    let (steps, _) = settle(&wanted, &mut observed, 200);
    assert_eq!(
        steps[..3],
        [Step::Collect(0), Step::DetachNetwork, Step::Shutdown]
    );
}

#[test]
fn a_sidecar_that_ends_is_started_again_whatever_the_pod_says() {
    let mut observed = with_sidecars(1);
    settle(&RUN, &mut observed, 0);
    let wanted = Wanted {
        restart: Restart::Never,
        ..RUN
    };
    observed.containers[0].state = State::Ended;
    let (steps, _) = settle(&wanted, &mut observed, 0);
    assert_eq!(steps, [Step::Collect(0)]);
    assert_eq!(settle(&wanted, &mut observed, 1_000).0, [Step::Start(0)]);
}

#[test]
fn a_sidecar_that_crashes_while_its_pod_ends_is_started_again_until_its_turn() {
    let mut observed = with_sidecars(1);
    settle(&RUN, &mut observed, 0);
    let stop = Some(Stop {
        since: 0,
        grace: 9_000,
    });
    let wanted = Wanted { stop, ..RUN };
    settle(&wanted, &mut observed, 0);
    observed.containers[0].state = State::Ended;
    let crashed = settle(&wanted, &mut observed, 100);
    assert_eq!(crashed, (vec![Step::Collect(0)], Next::Wait(Some(1_100))));
    let starts =
        |mut observed: Observed, now| settle(&wanted, &mut observed, now).0.contains(&Step::Start(0));
    assert!(starts(observed.clone(), 1_100));
    assert!(!starts(observed.clone(), 9_000), "the grace period is over");
    observed.containers[1].state = State::Ended;
    assert!(!starts(observed, 1_100), "no container needs it");
}

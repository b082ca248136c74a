//! Property tests of `plan` with random event sequences.

use proptest::prelude::*;

use super::{RUN, pod, run_until_idle};
use crate::pod::plan::*;

#[derive(Clone, Debug)]
enum Event {
    MonitorAnswers,
    MonitorDies,
    ContainerEnds(usize),
    PullFails(usize),
    StepFails,
    HasHooks(usize),
    HooksEnd(usize),
    Changed(usize),
    Later(Millis),
    Stray,
    Delete(Millis),
    Evict(Millis),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => Just(Event::MonitorAnswers),
        1 => Just(Event::MonitorDies),
        3 => (0usize..4).prop_map(Event::ContainerEnds),
        1 => (0usize..4).prop_map(Event::PullFails),
        1 => Just(Event::StepFails),
        1 => (0usize..4).prop_map(Event::HasHooks),
        2 => (0usize..4).prop_map(Event::HooksEnd),
        1 => (0usize..4).prop_map(Event::Changed),
        3 => (1i64..70_000).prop_map(Event::Later),
        1 => Just(Event::Stray),
        1 => (0i64..5_000).prop_map(Event::Delete),
        1 => (0i64..5_000).prop_map(Event::Evict),
    ]
}

proptest! {
    /// For any events, the plan converges (`run_until_idle`), starts no container twice, stops only running containers (`apply`), kills
    /// none before its grace period expires, and a deletion leaves nothing.
    #[test]
    fn plan_always_converges_and_deletion_leaves_nothing(
        init in 0usize..3,
        main in 1usize..3,
        restart in prop_oneof![Just(RestartPolicy::Always), Just(RestartPolicy::OnFailure), Just(RestartPolicy::Never)],
        network: bool,
        sidecars: [bool; 3],
        history in prop::collection::vec(event(), 0..40),
    ) {
        let mut wanted = DesiredState { restart, network, ..RUN };
        let mut observed = pod(init, main);
        for (container, is_sidecar) in observed.containers[..init].iter_mut().zip(sidecars) {
            if is_sidecar {
                container.role = Role::Sidecar;
            }
        }
        let mut now = 0;
        let mut stopped_at = None;
        for event in history.into_iter().chain([Event::Delete(1_000)]) {
            match event {
                Event::MonitorAnswers if observed.sandbox == Sandbox::Starting => observed.sandbox = Sandbox::Up,
                Event::MonitorDies if observed.sandbox != Sandbox::Absent => observed.sandbox = Sandbox::Dead,
                Event::ContainerEnds(index) => {
                    let at = index % observed.containers.len();
                    if matches!(observed.containers[at].state, State::Running { .. }) {
                        observed.containers[at].state = State::Ended;
                    }
                }
                Event::PullFails(index) => {
                    let at = index % observed.containers.len();
                    observed.containers[at].image = Image::Failed { retry_at: now + 2_000 };
                }
                Event::HasHooks(index) => {
                    let at = index % observed.containers.len();
                    let container = &mut observed.containers[at];
                    if container.state == (State::Running { stop: None }) {
                        (container.post_start, container.pre_stop) = (Hook::Due, Hook::Due);
                    }
                }
                Event::HooksEnd(index) => {
                    let at = index % observed.containers.len();
                    let container = &mut observed.containers[at];
                    for hook in [&mut container.post_start, &mut container.pre_stop] {
                        if matches!(hook, Hook::Running { .. }) {
                            *hook = Hook::Done;
                        }
                    }
                }
                Event::StepFails => observed.retry_at = Some(now + 1_000),
                Event::Changed(index) => {
                    let at = index % observed.containers.len();
                    if matches!(observed.containers[at].state, State::Running { .. }) {
                        observed.containers[at].must_stop = Some(500);
                    }
                }
                Event::Later(time) => now += time,
                Event::Stray if observed.sandbox == Sandbox::Up => {
                    observed.strays.push(Stray { id: "old-7".into(), running: true, killed: None });
                }
                Event::Delete(grace) => {
                    let stop = wanted.stop.get_or_insert(StopRequest { since: now, grace });
                    stop.grace = stop.grace.min(grace);
                    stopped_at.get_or_insert(now);
                }
                Event::Evict(grace) if wanted.stop.is_none() => {
                    wanted.suspend.get_or_insert(StopRequest { since: now, grace });
                    observed.evicted = grace % 2 == 0; // otherwise the machine is shutting down
                }
                _ => {}
            }
            // The sidecars of a finished pod are already terminating.
            let is_over = final_result(wanted.restart, &observed).is_some();
            let (steps, _) = run_until_idle(&wanted, &mut observed, now);
            let killed = steps.iter().any(|step| matches!(step, Step::Kill(_)));
            let started = steps.iter().any(|step| match step {
                Step::Start(index) => observed.containers[*index].role != Role::Sidecar,
                step => *step == Step::StartSandbox,
            });
            prop_assert!(!started || wanted.earliest_stop().is_none(), "nothing but sidecars begins in a pod that ends");
            if let (true, Some(stop)) = (killed, wanted.earliest_stop()) {
                let own = observed.containers.iter().any(|container| container.must_stop.is_some());
                prop_assert!(own || is_over || now >= stop.since + stop.grace, "killed before the grace's end");
            }
        }
        // A terminating container exits, at the latest when it is killed.
        for _ in 0..50 {
            match run_until_idle(&wanted, &mut observed, now).1 {
                NextAction::Removed => {
                    prop_assert_eq!(plan(&wanted, &observed, now), NextAction::Removed, "no step after the end");
                    prop_assert!(!observed.slot && !observed.files && !observed.network);
                    return Ok(());
                }
                NextAction::Wait(until) => {
                    if observed.sandbox == Sandbox::Starting {
                        observed.sandbox = Sandbox::Up;
                    }
                    for container in &mut observed.containers {
                        if matches!(container.state, State::Running { stop: Some(Stopping { killed: Some(_), .. }) }) {
                            container.state = State::Ended;
                        }
                    }
                    for stray in &mut observed.strays {
                        stray.running &= stray.killed.is_none();
                    }
                    now = until.map_or(now, |until| until.max(now));
                }
                NextAction::Do(_) => unreachable!("settle ends without a step"),
            }
        }
        prop_assert!(false, "the pod never goes: {observed:?}");
    }
}
